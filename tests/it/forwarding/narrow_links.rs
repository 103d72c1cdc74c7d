//! Tests links of the balancer that are narrower than those of clients and servers.

use std::io::{self, Read as _, Write as _};
use std::net::{SocketAddr, TcpStream};
use std::process::Command;

use lb_tests::balancer::{Balancer, Hook, ServerEntry};
use lb_tests::cluster::API_PORT;
use lb_tests::fake::{FakeNode, ReportedRole};
use lb_tests::lab::address::Family;
use lb_tests::lab::{BACK_NIC, Lab, NIC, Namespace, Spec};
use lb_tests::wait::wait_until;

use crate::fixture::{WAIT_TIMEOUT, ip, patient_configuration, test_each_hook_and_family};
use crate::lab::path_mtu;

const BYTES: usize = 100_000;
/// Payloads that fit into one segment, but not through the narrow link of their direction. A large
/// transfer may consist only of merged packets, which pass TC and a veth without an ICMP error.
const SEGMENT_UP: usize = 1410;
const SEGMENT_DOWN: usize = 1300;

/// A connection that sends large packets in one direction at a time.
pub(super) struct Transfers(TcpStream);

impl Transfers {
    /// Answers the requests of [`Self::upload`] and [`Self::download`].
    pub(super) fn serve(mut stream: TcpStream) -> io::Result<()> {
        let (mut request, mut data) = ([0], vec![0; BYTES]);
        loop {
            stream.read_exact(&mut request)?;
            match &request {
                b"u" => stream.read_exact(&mut data)?,
                b"d" => stream.write_all(&data)?,
                b"U" => stream.read_exact(&mut data[..SEGMENT_UP])?,
                b"D" => stream.write_all(&data[..SEGMENT_DOWN])?,
                _ => {}
            }
            stream.write_all(&request)?;
        }
    }

    pub(super) fn connect(client: &Namespace, service: SocketAddr) -> Self {
        let stream = client.enter(|| TcpStream::connect_timeout(&service, WAIT_TIMEOUT));
        let stream = stream.unwrap();
        stream.set_read_timeout(Some(WAIT_TIMEOUT)).unwrap();
        stream.set_write_timeout(Some(WAIT_TIMEOUT)).unwrap();
        Self(stream)
    }

    pub(super) fn upload(&mut self) -> io::Result<()> {
        self.0.write_all(&[b'u'; 1 + BYTES])?;
        self.0.read_exact(&mut [0])
    }

    pub(super) fn download(&mut self) -> io::Result<()> {
        self.0.write_all(b"d")?;
        self.0.read_exact(&mut vec![0; BYTES + 1])
    }

    fn upload_segment(&mut self) -> io::Result<()> {
        self.0.write_all(&[b'U'; 1 + SEGMENT_UP])?;
        self.0.read_exact(&mut [0])
    }

    fn download_segment(&mut self) -> io::Result<()> {
        self.0.write_all(b"D")?;
        self.0.read_exact(&mut [0; SEGMENT_DOWN + 1])
    }

    /// Returns the length of the largest packet that the client sends.
    fn largest_packet(&self, client: &Namespace, family: Family) -> u16 {
        let port = format!(":{}", self.0.local_addr().unwrap().port());
        let mut ss = Command::new("ss");
        ss.args(["--tcp", "--info", "sport", "=", &port]);
        let output = client.enter(move || ss.output()).unwrap().stdout;
        let output = String::from_utf8(output).unwrap();
        let mut words = output.split_whitespace();
        let mss = words.find_map(|word| word.strip_prefix("mss:")).unwrap();
        // The headers of IP and TCP, and the option for timestamps.
        mss.parse::<u16>().unwrap() + if family == Family::V4 { 52 } else { 72 }
    }
}

test_each_hook_and_family!(transfers_follow_the_mtus_of_the_balancer, check_mtus);

fn check_mtus(hook: Hook, family: Family, what: &str) {
    let spec = hook.adapt_spec(Spec::for_test(1).two_arms());
    // Only TC forwards merged packets (GSO) to another NIC, and they need checksum offload.
    let lab = Lab::new(&match hook {
        Hook::Tc => spec,
        Hook::Native | Hook::Generic => spec.checksums_verified(),
    });
    let lab = lab.unwrap();
    let (client, host, server) = (lab.client(), lab.balancer(), lab.node_address(family, 1));
    let role = ReportedRole::leader(1);
    let _node = FakeNode::start_with_api(lab.node(1), 1, server, role, Transfers::serve).unwrap();
    let mut configuration = patient_configuration(&lab, family);
    configuration.hook = hook;
    configuration.interfaces = vec![NIC, BACK_NIC];
    configuration.servers = vec![ServerEntry::new("n1", (server, API_PORT))];
    let mut balancer = Balancer::start(&lab, &configuration).unwrap();
    balancer.wait_until_serving(WAIT_TIMEOUT).unwrap();
    let connect = || Transfers::connect(client, family.write());
    let too_big = || balancer.stats().unwrap().packets("too_big");
    let wait_for_mss = |mtu| {
        let largest = || connect().largest_packet(client, family);
        let is_clamped = wait_until(WAIT_TIMEOUT, || largest() == mtu);
        assert!(is_clamped, "{what}: {} instead of {mtu}", largest());
    };

    let mut open = connect();
    open.upload().expect(what);
    open.download().expect(what);
    assert_eq!(too_big(), 0, "{what}");

    // A new connection gets a smaller MSS, and needs no ICMP error.
    ip(host, &format!("link set {BACK_NIC} mtu 1450"));
    wait_for_mss(1450);
    let mut new = connect();
    new.upload().expect(what);
    new.download().expect(what);
    assert_eq!(too_big(), 0, "{what}");

    ip(host, &format!("route add {server} dev {BACK_NIC} mtu 1440"));
    wait_for_mss(1440);
    let to_client = format!("{} dev {NIC}", family.client(1));
    ip(host, &format!("route add {to_client} mtu 1430"));
    wait_for_mss(1430);

    // The ends of an open connection learn the MTU from ICMP errors.
    open.upload_segment().expect(what);
    open.upload().expect(what);
    assert_eq!(path_mtu(client, family.vip()), Some(1440), "{what}");
    // Linux lowers the MTU of an IPv6 route with that of its link. With the route, the MSS could
    // shrink before the agent has read the link.
    ip(host, &format!("route del {to_client}"));
    ip(host, &format!("link set {NIC} mtu 1300"));
    wait_for_mss(1300);
    let before = too_big();
    new.download_segment().expect(what);
    new.download().expect(what);
    assert!(too_big() > before, "{what}");
}
