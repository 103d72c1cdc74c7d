//! Tests the header of the PROXY protocol that the kernel program inserts, with a small server. For
//! MariaDB, nginx and HAProxy, see `examples::proxy_protocol`.

pub mod scenarios;

use std::fs;
use std::io::{self, BufRead as _, BufReader, Read as _, Write as _};
use std::net::{SocketAddr, TcpStream};

use lb_common::wire::proxy_header::{ParseError, parse};
use lb_tests::balancer::{Balancer, Hook};
use lb_tests::fake::{Server, echo};
use lb_tests::lab::address::Family;
use lb_tests::lab::{Cgroup, Lab, Namespace, firewall};
use lb_tests::privileged;
use lb_tests::wait::wait_until;
use rustix::net::{self, SendFlags, SocketType};

use self::scenarios::{PORT, Protocol, Setup};
use crate::fixture::{WAIT_TIMEOUT, tcp_counter, test_each_hook_and_family};

/// Reads the header, answers with its addresses, and then echoes all data.
fn serve(mut stream: TcpStream) -> io::Result<()> {
    let mut bytes = Vec::new();
    while parse(&bytes) == Err(ParseError::Incomplete) {
        let mut byte = [0];
        stream.read_exact(&mut byte)?;
        bytes.extend(byte);
    }
    let header = parse(&bytes).map_err(|_| io::Error::other("no header"))?;
    let version = if bytes.starts_with(b"PROXY") {
        "v1"
    } else {
        "v2"
    };
    match header.addresses {
        Some((client, vip)) => writeln!(stream, "{version} {client} {vip}")?,
        None => writeln!(stream, "{version} check")?,
    }
    echo(stream)
}

/// The protocol of [`serve`].
struct Greeting {
    version: &'static str,
    client_speaks_first: bool,
}

impl Protocol for Greeting {
    fn client_speaks_first(&self) -> bool {
        self.client_speaks_first
    }

    fn begin(&self, stream: &mut TcpStream) {
        if self.client_speaks_first {
            stream.write_all(b"first").unwrap();
        }
        let (client, vip) = (stream.local_addr().unwrap(), stream.peer_addr().unwrap());
        let mut expected = format!("{} {client} {vip}\n", self.version);
        if self.client_speaks_first {
            expected += "first";
        }
        let mut greeting = vec![0; expected.len()];
        stream.read_exact(&mut greeting).unwrap();
        assert_eq!(String::from_utf8_lossy(&greeting), expected);
    }

    fn exchange(&self, stream: &mut TcpStream) {
        let sent: Vec<u8> = (0..20_000_u32).map(|index| (index % 251) as u8).collect();
        stream.write_all(&sent).unwrap();
        let mut received = vec![0; sent.len()];
        stream.read_exact(&mut received).unwrap();
        assert!(received == sent);
    }
}

const fn greeting(version: &'static str, client_speaks_first: bool) -> Greeting {
    Greeting {
        version,
        client_speaks_first,
    }
}

/// Returns the keys of a pool whose server is only UP if its check sends a header.
fn pool(version: &str) -> String {
    format!("send_proxy = \"{version}\"\ncheck.type = \"tcp\"\ncheck.expect = \"{version} \"")
}

fn start(hook: Hook, family: Family, version: &str, balancers: usize) -> (Server, Setup) {
    let lab = scenarios::lab(hook, balancers);
    let address = SocketAddr::new(family.node(1), PORT);
    let server = Server::start(lab.node(1), address, serve).unwrap();
    (server, Setup::start(lab, hook, address, &pool(version)))
}

test_each_hook_and_family!(the_server_gets_the_clients_address, check_headers);

fn check_headers(hook: Hook, family: Family, _: &str) {
    let (_server, mut setup) = start(hook, family, "v1", 1);
    let mut earlier = setup.open(&greeting("v1", false));
    setup.open(&greeting("v1", true));
    setup.check_lost_header(&greeting("v1", true));

    setup.reload(|toml| toml.replace("v1", "v2"));
    greeting("v1", false).exchange(&mut earlier);
    setup.open(&greeting("v2", true));
    setup.check_lost_header(&greeting("v2", false));
    setup.check_queue(&greeting("v2", false));
    for host in [setup.lab.client(), setup.lab.node(1)] {
        assert_eq!(tcp_counter(host, "Tcp:InCsumErrors"), Some(0));
    }
}

test_each_hook_and_family!(a_local_server_gets_the_header, check_local_server);

fn check_local_server(hook: Hook, family: Family, _: &str) {
    let lab = scenarios::lab(hook, 1);
    let address = SocketAddr::new(family.balancer(), PORT);
    let _server = Server::start(lab.balancer(), address, serve).unwrap();
    let mut setup = Setup::start(lab, hook, address, &pool("v1"));
    setup.open(&greeting("v1", false));
    setup.check_lost_header(&greeting("v1", true));
    setup.check_queue(&greeting("v1", true));
}

#[test]
fn headers_arrive_with_offloaded_checksums_syn_cookies_and_without_timestamps() {
    privileged!();
    for hook in Hook::ALL {
        let lab = Lab::new(&hook.adapt_spec(lb_tests::lab::Spec::for_test(1))).unwrap();
        let address = SocketAddr::new(Family::V4.node(1), PORT);
        let _server = Server::start(lab.node(1), address, serve).unwrap();
        let setup = Setup::start(lab, hook, address, &pool("v2"));
        setup.open(&greeting("v2", false));
        setup.check_lost_header(&greeting("v2", true));
        setup
            .lab
            .node(1)
            .set_sysctl("ipv4/tcp_syncookies", "2")
            .unwrap();
        setup.open(&greeting("v2", false));
        setup
            .lab
            .client()
            .set_sysctl("ipv4/tcp_timestamps", "0")
            .unwrap();
        setup.open(&greeting("v2", false));
    }
}

/// Makes `host` answer SYNs to [`PORT`] from the balancer's SNAT ports with `answer`. The checks use
/// higher ports.
fn refuse(host: &Namespace, answer: &str) {
    let rules = format!(
        "table inet refuse
        flush table inet refuse
        table inet refuse {{
            chain input {{
                type filter hook input priority filter
                tcp dport {PORT} tcp sport < 32768 reject with {answer}
            }}
        }}"
    );
    firewall::load(host, &rules).unwrap();
}

#[test]
fn refusals_reach_the_client_and_retries_get_the_header() {
    privileged!();
    for family in Family::BOTH {
        let lab = Lab::new(&lb_tests::lab::Spec::for_test(2).checksums_verified()).unwrap();
        let [first, second] = [1, 2].map(|id| SocketAddr::new(family.node(id), PORT));
        let _servers = [(1, first), (2, second)]
            .map(|(id, at)| Server::start(lab.node(id), at, serve).unwrap());
        let mut setup = Setup::start(lab, Hook::Native, first, &pool("v1"));
        setup.reload(|toml| toml.replace(scenarios::QUEUE, ""));
        for answer in ["icmpx port-unreachable", "tcp reset"] {
            refuse(setup.lab.node(1), answer);
            let connect = || TcpStream::connect_timeout(&family.write(), WAIT_TIMEOUT);
            let error = setup.lab.client().enter(connect).unwrap_err();
            assert_eq!(
                error.kind(),
                io::ErrorKind::ConnectionRefused,
                "{family:?} {answer}"
            );
        }
        let both = format!("{first}\", \"{second}");
        setup.reload(|toml| {
            toml.replace(&first.to_string(), &both)
                + "algorithm = \"round-robin\"\n"
                + scenarios::QUEUE
        });
        setup.wait_for_targets(2);
        for _ in 0..2 {
            setup.open(&greeting("v1", false));
        }
        assert!(setup.packets("redispatched") > 0);
    }
}

#[test]
fn data_in_a_syn_follows_the_header() {
    privileged!();
    /// Both ends use TCP Fast Open for all sockets, without cookies.
    const WITHOUT_COOKIES: &str = "0x607";
    const MSG_FASTOPEN: u32 = 0x2000_0000;
    let lab = scenarios::lab(Hook::Native, 1);
    for host in [lab.client(), lab.node(1)] {
        host.set_sysctl("ipv4/tcp_fastopen", WITHOUT_COOKIES)
            .unwrap();
    }
    let address = SocketAddr::new(Family::V4.node(1), PORT);
    let _server = Server::start(lab.node(1), address, serve).unwrap();
    let setup = Setup::start(lab, Hook::Native, address, &pool("v1"));
    let (vip, forged) = (Family::V4.write(), "PROXY TCP4 1.1.1.1 2.2.2.2 3 4\r\n");
    let stream = setup.lab.client().enter(|| {
        let socket = net::socket(Family::V4.address_family(), SocketType::STREAM, None).unwrap();
        let fast_open = SendFlags::from_bits_retain(MSG_FASTOPEN);
        net::sendto(&socket, forged.as_bytes(), fast_open, &vip).unwrap();
        TcpStream::from(socket)
    });
    stream.set_read_timeout(Some(WAIT_TIMEOUT)).unwrap();
    let mut lines = BufReader::new(&stream).lines().map(Result::unwrap);
    let client = stream.local_addr().unwrap();
    assert_eq!(lines.next().unwrap(), format!("v1 {client} {vip}"));
    assert_eq!(lines.next().unwrap(), forged.trim_end());
    let unacknowledged = tcp_counter(setup.lab.client(), "TcpExt:TCPFastOpenActiveFail");
    assert!(unacknowledged > Some(0), "the SYN had no data");
}

#[test]
fn the_log_does_not_count_the_header_and_a_reset_reaches_both_ends() {
    privileged!();
    let (_server, mut setup) = start(Hook::Tc, Family::V4, "v2", 1);
    setup.reload(|toml| format!("log = {{ connections = \"all\", format = \"json\" }}\n{toml}"));
    let mut stream = setup.open(&greeting("v2", false));
    let balancer: &Balancer = &setup.balancers[0];
    let server = format!("p/{}", Family::V4.node(1));
    balancer
        .lb(&["drain", &server, "--deadline", "1s"])
        .unwrap();
    let error = stream.read(&mut [0]).unwrap_err();
    assert_eq!(error.kind(), io::ErrorKind::ConnectionReset);
    let has_ended = || tcp_counter(setup.lab.node(1), "Tcp:CurrEstab") == Some(0);
    assert!(wait_until(WAIT_TIMEOUT, has_ended));
    balancer.expect_log("\"bytes_uploaded\":20000,");
}

#[test]
fn the_proxy_sends_the_header_and_takes_the_client_from_that_of_a_listed_balancer() {
    privileged!();
    for (family, version) in [(Family::V4, "v1"), (Family::V6, "v2")] {
        let (_server, mut setup) = start(Hook::Tc, family, version, 1);
        setup.reload(|toml| toml + "mode = \"proxy\"\n");
        let own_address = setup.open(&greeting(version, false)).local_addr().unwrap();
        setup.open(&greeting(version, true));
        assert_eq!(setup.packets("forward"), 0);

        let send = |setup: &Setup, text: &str| {
            let connect = || TcpStream::connect_timeout(&family.write(), WAIT_TIMEOUT);
            let mut stream = setup.lab.client().enter(connect).unwrap();
            stream.set_read_timeout(Some(WAIT_TIMEOUT)).unwrap();
            stream.write_all(text.as_bytes()).unwrap();
            BufReader::new(stream).lines()
        };
        let header = "PROXY TCP4 192.0.2.7 192.0.2.8 3000 4000";
        let request = format!("{header}\r\nrequest\n");
        // The header of a client that is not listed is ordinary data.
        let length = if family == Family::V4 { 32 } else { 128 };
        let [other, own] = [family.node(1), own_address.ip()].map(|ip| format!("{ip}/{length}"));
        setup.reload(|toml| format!("{toml}accept_proxy = [{other:?}]\n"));
        let mut lines = send(&setup, &request).map(Result::unwrap);
        assert!(
            lines
                .next()
                .unwrap()
                .contains(&own_address.ip().to_string())
        );
        assert_eq!(lines.next().unwrap(), header);

        setup.reload(|toml| toml.replace(&other, &own));
        let mut lines = send(&setup, &request).map(Result::unwrap);
        let addresses = format!("{version} 192.0.2.7:3000 192.0.2.8:4000");
        assert_eq!(lines.next().unwrap(), addresses);
        assert_eq!(lines.next().unwrap(), "request");
        let error = send(&setup, "no header\n").next().unwrap().unwrap_err();
        assert_eq!(error.kind(), io::ErrorKind::ConnectionReset);
    }
}

#[test]
fn a_local_client_gets_its_header_from_the_proxy() {
    privileged!(LocalClients);
    let cgroup = Cgroup::enter().unwrap();
    for (family, version) in [(Family::V4, "v2"), (Family::V6, "v1")] {
        let (_server, mut setup) = start(Hook::Tc, family, version, 1);
        let balancer = &mut setup.balancers[0];
        assert!(balancer.terminate().unwrap().success());
        let toml = fs::read_to_string(balancer.configuration()).unwrap();
        let toml = format!(
            "cgroup = {:?}\n{toml}\nlocal_clients = \"connect\"",
            cgroup.path()
        );
        fs::write(balancer.configuration(), toml).unwrap();
        balancer.start_process().unwrap();
        setup.wait_for_targets(1);
        let connect = || TcpStream::connect_timeout(&family.write(), WAIT_TIMEOUT);
        let mut stream = setup.lab.balancer().enter(connect).unwrap();
        stream.set_read_timeout(Some(WAIT_TIMEOUT)).unwrap();
        greeting(version, false).begin(&mut stream);
    }
}

mod variants {
    use super::*;

    #[test]
    fn connections_survive_the_failure_of_their_balancer() {
        privileged!();
        for (hook, family, version) in [
            (Hook::Native, Family::V6, "v1"),
            (Hook::Tc, Family::V4, "v2"),
        ] {
            let (_server, mut setup) = start(hook, family, version, 2);
            setup.check_failover(&greeting(version, false));
        }
    }
}
