//! Clients and servers that support Multipath TCP.

use std::io::{self, ErrorKind, Read as _, Write as _};
use std::net::{SocketAddr, TcpStream};
use std::time::Duration;

use lb_tests::balancer::{Balancer, Configuration};
use lb_tests::fake::{FakeNode, ReportedRole, Server, multipath_socket};
use lb_tests::lab::address::{Family, WRITE};
use lb_tests::lab::{Cgroup, Lab, Spec};
use lb_tests::privileged;
use rustix::net;

use crate::fixture::{WAIT_TIMEOUT, patient_configuration};

/// Port of the servers.
const PORT: u16 = 9000;

/// Maximum time until a client notices that its server is no longer the leader. If the connection
/// really used Multipath TCP, this would take a minute.
const RESET_MAX: Duration = Duration::from_secs(5);

/// Connects to the leader with a Multipath TCP socket, and then makes the other node the leader.
/// Returns the result of the client's next read. `top` is the beginning of the configuration.
fn read_from_deposed_leader(spec: &Spec, top: String) -> io::Result<usize> {
    let lab = Lab::new(spec).unwrap();
    let roles = [ReportedRole::leader(1), ReportedRole::replica(1)];
    let nodes = [1, 2].map(|id| {
        let address = lab.node_address(Family::V4, id);
        let server = SocketAddr::new(address, PORT);
        let server = Server::echo_with_multipath(lab.node(id), server).unwrap();
        let node = FakeNode::start(lab.node(id), id as u64, address, roles[id - 1]).unwrap();
        (node, server)
    });
    let configuration = Configuration {
        top,
        write_service: format!("server_port = {PORT}\nlocal_clients = \"connect\""),
        ..patient_configuration(&lab, Family::V4)
    };
    let mut balancer = Balancer::start(&lab, &configuration).unwrap();
    balancer.wait_until_serving(WAIT_TIMEOUT).unwrap();
    let mut client = lab.client().enter(|| {
        let socket = multipath_socket().unwrap();
        net::connect(&socket, &SocketAddr::from(WRITE)).unwrap();
        TcpStream::from(socket)
    });
    let mut answer = [0];
    client.write_all(b"a").unwrap();
    client.read_exact(&mut answer).unwrap();
    nodes[0].0.set_role(ReportedRole::replica(2));
    nodes[1].0.set_role(ReportedRole::leader(2));
    client.set_read_timeout(Some(RESET_MAX)).unwrap();
    client.read(&mut answer)
}

#[test]
fn idle_clients_with_multipath_tcp_are_reset() {
    privileged!(Mptcp);
    let error = read_from_deposed_leader(&Spec::for_test(2), String::new()).unwrap_err();
    assert_eq!(error.kind(), ErrorKind::ConnectionReset);
}

#[test]
fn idle_clients_with_multipath_tcp_on_this_host_are_disconnected() {
    privileged!(LocalClients, Mptcp);
    let cgroup = Cgroup::enter().unwrap();
    let spec = Spec::for_test(2).agent_as_root("resets of Multipath TCP need CAP_SYS_PTRACE");
    let result = read_from_deposed_leader(&spec, format!("cgroup = \"{}\"", cgroup.path()));
    match result {
        Ok(length) => assert_eq!(length, 0),
        // The error depends on the kernel. `WouldBlock` would mean that the read has timed out.
        Err(error) => assert_ne!(error.kind(), ErrorKind::WouldBlock),
    }
}
