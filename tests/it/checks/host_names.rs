//! Servers with DNS names, resolved by a DNS server that the test runs. `lb` follows changes of the
//! address, existing connections stay on the old address, and nothing changes while DNS is
//! unavailable.

use std::fs;
use std::io::{self, Read as _, Write as _};
use std::net::{Ipv4Addr, SocketAddr, TcpStream, UdpSocket};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::thread::{self, JoinHandle};
use std::time::Duration;

use lb_tests::balancer::{Balancer, READ_SERVICE, Status};
use lb_tests::cluster::API_PORT;
use lb_tests::fake::Server;
use lb_tests::lab::{Lab, NIC, Spec, address};
use lb_tests::privileged;
use lb_tests::wait::wait_until;

use crate::fixture::WAIT_TIMEOUT;

const NAME: &str = "db.example";

/// A DNS server that knows one name. It stops when it is dropped.
struct Dns {
    addresses: Arc<Mutex<Vec<Ipv4Addr>>>,
    stop_flag: Arc<AtomicBool>,
    thread: Option<JoinHandle<()>>,
}

impl Dns {
    /// Starts the server on the balancer's loopback interface.
    fn start(lab: &Lab, addresses: &[Ipv4Addr]) -> Self {
        let socket = lab.balancer().enter(|| UdpSocket::bind("127.0.0.1:53"));
        let socket = socket.unwrap();
        socket
            .set_read_timeout(Some(Duration::from_millis(50)))
            .unwrap();
        let addresses = Arc::new(Mutex::new(addresses.to_vec()));
        let stop_flag = Arc::new(AtomicBool::new(false));
        let (known, should_stop) = (Arc::clone(&addresses), Arc::clone(&stop_flag));
        let thread = thread::spawn(move || {
            let mut question = [0; 512];
            while !should_stop.load(Ordering::Relaxed) {
                if let Ok((length, client)) = socket.recv_from(&mut question) {
                    let known = known.lock().unwrap_or_else(PoisonError::into_inner);
                    let answer = answer(&question[..length], &known);
                    let _ = socket.send_to(&answer, client);
                }
            }
        });
        Self {
            addresses,
            stop_flag,
            thread: Some(thread),
        }
    }

    fn set(&self, addresses: &[Ipv4Addr]) {
        let mut known = self.addresses.lock();
        let known = known.as_deref_mut().unwrap();
        *known = addresses.to_vec();
    }
}

impl Drop for Dns {
    fn drop(&mut self) {
        self.stop_flag.store(true, Ordering::Relaxed);
        if let Some(thread) = self.thread.take() {
            let _ = thread.join();
        }
    }
}

/// Returns a response according to RFC 1035: the header, the question, and an A record with a TTL
/// of one second for each address. There are no AAAA records.
fn answer(message: &[u8], addresses: &[Ipv4Addr]) -> Vec<u8> {
    let name: Vec<u8> = NAME
        .split('.')
        .flat_map(|label| [&[label.len() as u8], label.as_bytes()].concat())
        .chain([0])
        .collect();
    let end = 12 + message[12..].iter().position(|&byte| byte == 0).unwrap() + 1;
    let question = &message[12..end + 4];
    let is_known = question[..question.len() - 4].eq_ignore_ascii_case(&name);
    let is_a = message[end..end + 2] == [0, 1];
    let addresses = if is_known && is_a { addresses } else { &[] };
    let code = if is_known { 0 } else { 3 };
    let count = addresses.len() as u8;
    let head = [0x84, code, 0, 1, 0, count, 0, 0, 0, 0];
    let records = addresses.iter().flat_map(|address| {
        let head = [0xc0, 12, 0, 1, 0, 1, 0, 0, 0, 1, 0, 4];
        [&head[..], &address.octets()].concat()
    });
    let mut answer = [&message[..2], &head, question].concat();
    answer.extend(records);
    answer
}

/// Starts a server that sends its ID for each byte that it receives.
fn serve(lab: &Lab, id: usize) -> Server {
    let at = (address::node(id), API_PORT);
    let send_id = move |mut stream: TcpStream| {
        while stream.read_exact(&mut [0]).is_ok() {
            stream.write_all(&[id as u8])?;
        }
        Ok(())
    };
    Server::start(lab.node(id), at, send_id).unwrap()
}

/// Returns a configuration with one server.
fn toml(address: &str) -> String {
    format!(
        r#"interface = "{NIC}"
[pool.kv]
server = [{{ name = "db", address = "{address}" }}]
check = {{ type = "tcp", interval = "100ms", timeout = "2s", rise = 1 }}
[service.{READ_SERVICE}]
listen = "{}"
pool = "kv"
route = "any"
"#,
        address::READ
    )
}

fn server_id(mut session: &TcpStream) -> io::Result<usize> {
    let mut answer = [0];
    session.write_all(b"?")?;
    session.read_exact(&mut answer)?;
    Ok(answer[0].into())
}

fn connect(lab: &Lab) -> io::Result<TcpStream> {
    let session = lab.client().enter(|| TcpStream::connect(address::READ))?;
    session.set_read_timeout(Some(WAIT_TIMEOUT))?;
    Ok(session)
}

fn has_node_address(id: usize) -> impl Fn(&Status) -> bool {
    let address = SocketAddr::from((address::node(id), API_PORT));
    move |status| {
        let server = &status.pools[0].servers[0];
        let has_address = server.address == address;
        has_address && status.targets(READ_SERVICE) == ["db"]
    }
}

#[test]
fn a_server_follows_its_dns_name_and_keeps_its_address_while_dns_is_unavailable() {
    privileged!();
    let lab = Lab::new(&Spec::for_test(3)).unwrap();
    let _servers: Vec<Server> = (1..=3).map(|id| serve(&lab, id)).collect();
    let dns = Dns::start(&lab, &[address::node(1)]);
    let run_directory = lab.run_directory();
    fs::write(run_directory.join("resolv.conf"), "nameserver 127.0.0.1\n").unwrap();
    let toml = toml(&format!("{NAME}:{API_PORT}"));
    let mut balancer = Balancer::with_configuration(&lab, &toml).unwrap();
    balancer.use_own_resolver_files();
    balancer.start_process().unwrap();
    balancer
        .wait_for_status("n1", WAIT_TIMEOUT, has_node_address(1))
        .unwrap();
    let session = connect(&lab).unwrap();
    assert_eq!(server_id(&session).unwrap(), 1);

    // The old server stays healthy, as the old writer of a hosted database does.
    dns.set(&[address::node(2)]);
    balancer
        .wait_for_status("n2", WAIT_TIMEOUT, has_node_address(2))
        .unwrap();
    assert_eq!(server_id(&connect(&lab).unwrap()).unwrap(), 2);
    assert_eq!(server_id(&session).unwrap(), 1);

    drop(dns);
    let explained = || balancer.lb(&["explain", "db"]).unwrap();
    assert!(
        wait_until(WAIT_TIMEOUT, || explained()
            .contains("last lookup failed: ")),
        "{}",
        explained()
    );
    let name_and_address = format!("{NAME}:{API_PORT} is {}:{API_PORT}", address::node(2));
    assert!(explained().contains(&name_and_address), "{}", explained());
    assert_eq!(server_id(&connect(&lab).unwrap()).unwrap(), 2);

    // The next agent starts without DNS.
    balancer.kill().unwrap();
    balancer.start_process().unwrap();
    balancer
        .wait_for_status("n2", WAIT_TIMEOUT, has_node_address(2))
        .unwrap();
    assert_eq!(server_id(&connect(&lab).unwrap()).unwrap(), 2);

    let _dns = Dns::start(&lab, &[address::node(2), address::node(3)]);
    let has_both_targets = |status: &Status| status.targets(READ_SERVICE) == ["db", "db.2"];
    balancer
        .wait_for_status("both", WAIT_TIMEOUT, has_both_targets)
        .unwrap();
}

#[test]
fn a_server_added_at_run_time_follows_its_dns_name() {
    privileged!();
    let lab = Lab::new(&Spec::for_test(3)).unwrap();
    let mut servers: Vec<Server> = (1..=3).map(|id| serve(&lab, id)).collect();
    let dns = Dns::start(&lab, &[address::node(2)]);
    let run_directory = lab.run_directory();
    fs::write(run_directory.join("resolv.conf"), "nameserver 127.0.0.1\n").unwrap();
    let toml = toml(&format!("{}:{API_PORT}", address::node(1)));
    let mut balancer = Balancer::with_configuration(&lab, &toml).unwrap();
    balancer.use_own_resolver_files();
    balancer.start_process().unwrap();
    let has_only_db = |status: &Status| status.targets(READ_SERVICE) == ["db"];
    balancer
        .wait_for_status("n1", WAIT_TIMEOUT, has_only_db)
        .unwrap();

    let name_and_port = format!("{NAME}:{API_PORT}");
    balancer.lb(&["add", "kv", "new", &name_and_port]).unwrap();
    let new_server_is_node = |id: usize| {
        let address = SocketAddr::from((address::node(id), API_PORT));
        move |status: &Status| {
            let mut servers = status.pools[0].servers.iter();
            let has_server =
                servers.any(|server| server.name == "new" && server.address == address);
            has_server && status.targets(READ_SERVICE) == ["db", "new"]
        }
    };
    balancer
        .wait_for_status("n2", WAIT_TIMEOUT, new_server_is_node(2))
        .unwrap();
    dns.set(&[address::node(3)]);
    drop(servers.remove(1));
    balancer
        .wait_for_status("n3", WAIT_TIMEOUT, new_server_is_node(3))
        .unwrap();
    // The next agent still knows the server, and starts without DNS.
    drop(dns);
    balancer.kill().unwrap();
    balancer.start_process().unwrap();
    balancer
        .wait_for_status("n3", WAIT_TIMEOUT, new_server_is_node(3))
        .unwrap();
    balancer.lb(&["remove", "kv/new"]).unwrap();
    balancer
        .wait_for_status("n1", WAIT_TIMEOUT, has_only_db)
        .unwrap();
}
