//! Tests services on several ports of the same servers. Clients reach each port, and each server is
//! only checked once.

use std::io::{Read as _, Write as _};
use std::net::{Ipv4Addr, SocketAddr, SocketAddrV4, TcpStream};

use lb_tests::balancer::Balancer;
use lb_tests::fake::Server;
use lb_tests::lab::{Lab, NIC, Spec, address};
use lb_tests::privileged;
use lb_tests::wait::wait_until;

use crate::fixture::WAIT_TIMEOUT;

const FIRST_PORT: u16 = 9001;
const LAST_PORT: u16 = 9003;

/// Starts a server that sends its port number to each client, and then waits until the client
/// closes the connection.
fn serve(lab: &Lab, port: u16) -> Server {
    let send_port = move |mut stream: TcpStream| {
        stream.write_all(&port.to_be_bytes())?;
        stream.read_exact(&mut [0]).or(Ok(()))
    };
    Server::start(lab.node(1), (Ipv4Addr::UNSPECIFIED, port), send_port).unwrap()
}

/// Connects to `port` of the VIP. Returns the connection and the port of the server that accepted
/// it.
fn connect(lab: &Lab, port: u16) -> (TcpStream, u16) {
    let to = SocketAddrV4::new(address::VIP, port);
    let mut stream = lab.client().enter(|| TcpStream::connect(to)).unwrap();
    stream.set_read_timeout(Some(WAIT_TIMEOUT)).unwrap();
    let mut answer = [0; 2];
    stream.read_exact(&mut answer).unwrap();
    (stream, u16::from_be_bytes(answer))
}

#[test]
fn one_pool_can_be_used_for_a_range_of_ports() {
    privileged!();
    let lab = Lab::new(&Spec::for_test(1)).unwrap();
    let mut servers: Vec<Server> = (FIRST_PORT..=LAST_PORT)
        .map(|port| serve(&lab, port))
        .collect();
    let (vip, server) = (
        address::VIP,
        SocketAddr::from((address::node(1), FIRST_PORT)),
    );
    let toml = format!(
        r#"interface = "{NIC}"
[pool.p]
server = [{{ name = "n1", address = "{server}" }}]
check = {{ type = "tcp", interval = "100ms", timeout = "2s", rise = 1, fall = 1 }}
[service.same]
listen = "{vip}:{FIRST_PORT}-{LAST_PORT}"
server_port = "same"
pool = "p"
route = "any"
[service.last]
listen = ["{vip}:80", "{vip}:81"]
server_port = {LAST_PORT}
pool = "p"
route = "any"
"#
    );
    let mut balancer = Balancer::with_configuration(&lab, &toml).unwrap();
    balancer.start_process().unwrap();
    let names = ["last", "last.2", "same", "same.2", "same.3"];
    let all_have_targets = |status: &lb_tests::balancer::Status| {
        names.iter().all(|name| status.targets(name) == ["n1"])
    };
    balancer
        .wait_for_status("all", WAIT_TIMEOUT, all_have_targets)
        .unwrap();
    let mut open = Vec::new();
    for (port, expected) in [
        (9001, 9001),
        (9002, 9002),
        (9003, 9003),
        (80, LAST_PORT),
        (81, LAST_PORT),
    ] {
        let (stream, server_port) = connect(&lab, port);
        assert_eq!(server_port, expected, "at {port}");
        open.push(stream);
    }
    let flows = balancer.flows().unwrap().flows;
    let services_and_servers: Vec<_> = flows
        .iter()
        .map(|flow| (&*flow.service, &*flow.server_name))
        .collect();
    for name in names {
        assert!(
            services_and_servers.contains(&(name, "n1")),
            "{services_and_servers:?}"
        );
    }
    // The health check uses the first port. If this port is closed, the server is DOWN for the
    // services of all ports.
    drop(servers.remove(0));
    let down = || balancer.status().unwrap().targets("last").is_empty();
    assert!(wait_until(WAIT_TIMEOUT, down));
}
