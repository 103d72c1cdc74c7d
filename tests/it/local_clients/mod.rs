//! Tests connections of local processes, which are redirected in `connect()` by cgroup programs.
//! The tests use real sockets in a cgroup of their own and in two network namespaces, mostly
//! without any program on a NIC.

mod in_containers;
mod load;
mod owners;
mod resets;
mod retries;
mod tables;
mod waiting;

use std::fs;
use std::io::ErrorKind;
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::os::fd::OwnedFd;
use std::time::Instant;

use lb_tests::balancer::{Balancer, Configuration, READ_SERVICE, Status, WRITE_SERVICE};
use lb_tests::fake::{FakeNode, ReportedRole};
use lb_tests::http::Connection;
use lb_tests::lab::address::{Family, READ, WRITE};
use lb_tests::lab::{Cgroup, Lab, Namespace, Spec};
use lb_tests::privileged;
use lb_tests::traffic::Failure;
use lb_tests::traffic::connections::{count_answers, request_node_id};
use lb_tests::wait::wait_until;
use rustix::io::Errno;
use rustix::net::{self, Protocol, SocketFlags, SocketType, ipproto};

use crate::fixture::{Site, WAIT_TIMEOUT, ip, patient_configuration};

/// Starts `lb` without a NIC, and two fake nodes. The agent can list and reset the connections of
/// containers, so they connect directly.
fn site(family: Family, service_settings: &str) -> Site {
    let spec = Spec::for_test(2).agent_as_root("other namespaces need CAP_SYS_ADMIN");
    site_in_lab(spec, family, service_settings)
}

/// Like [`site`], with the privileges of `lb.service`.
fn site_as_service(family: Family, service_settings: &str) -> Site {
    site_in_lab(Spec::for_test(2), family, service_settings)
}

fn site_in_lab(spec: Spec, family: Family, service_settings: &str) -> Site {
    Site::builder()
        .spec(spec)
        .family(family)
        .local_clients_only()
        .log_filter("info,lb_kernel::sockets=debug")
        .start_with(|configuration| configuration.write_service = service_settings.to_owned())
}

impl Site {
    /// Returns the balancer's own network namespace, and a second namespace that represents a
    /// container.
    fn namespaces(&self) -> [&Namespace; 2] {
        [self.lab.balancer(), self.lab.client()]
    }

    /// Returns the number of connections to the target for writes.
    fn writer_connections(&self) -> u64 {
        let status = self.balancer.status().unwrap();
        let mut services = status.services.iter();
        let service = services.find(|service| service.name == WRITE_SERVICE);
        let targets = service.unwrap().targets.iter();
        targets.map(|target| target.connections).sum()
    }

    /// Opens an idle connection to `target` in each namespace.
    fn sessions(&self, target: SocketAddr) -> Vec<Connection> {
        let sessions = self.namespaces().map(|namespace| {
            namespace.enter(|| {
                let mut session = Connection::open(target, WAIT_TIMEOUT).unwrap();
                session.request("GET", "/whoami", None).unwrap();
                session
            })
        });
        sessions.into()
    }

    /// Opens a connection with Multipath TCP to the target for writes.
    fn connect_with_multipath(&self, family: Family) -> OwnedFd {
        self.lab.client().enter(|| {
            let socket = open_socket(family, Some(ipproto::MPTCP));
            net::connect(&socket, &family.write()).unwrap();
            socket
        })
    }

    /// Waits until the target for writes has no connections. Checks that the kernel program has
    /// removed their entries, and not the agent's search for sockets that no longer exist.
    fn wait_for_end_of_connections(&self) {
        let have_ended = wait_until(WAIT_TIMEOUT, || self.writer_connections() == 0);
        assert!(have_ended, "{:?}", self.balancer.flows());
        let log = self.balancer.output();
        assert!(!log.contains("removed the entries"), "{log}");
    }
}

/// Checks that the sessions are reset while their server is running and sends nothing.
fn expect_reset(sessions: Vec<Connection>) {
    let begun = Instant::now();
    for mut session in sessions {
        let error = session.receive().unwrap_err().kind();
        let expected = [ErrorKind::ConnectionAborted, ErrorKind::ConnectionReset];
        assert!(expected.contains(&error), "{error:?}");
    }
    assert!(
        begun.elapsed() < WAIT_TIMEOUT,
        "the connections were not reset"
    );
}

#[test]
fn processes_in_any_namespace_reach_the_leader_and_see_the_vip_as_peer() {
    privileged!(LocalClients);
    for family in Family::BOTH {
        let site = site(family, "");
        for namespace in site.namespaces() {
            assert_eq!(namespace.enter(|| request_node_id(family.write())), Ok(1));
            assert_eq!(namespace.enter(|| request_node_id(family.read())), Ok(2));
            let peer = namespace.enter(|| {
                let stream = std::net::TcpStream::connect(family.write()).unwrap();
                stream.peer_addr().unwrap()
            });
            assert_eq!(peer, family.write());
        }
        // Connections to other addresses are not changed.
        let node = SocketAddr::new(site.lab.node_address(family, 2), 8081);
        assert_eq!(site.lab.client().enter(|| request_node_id(node)), Ok(2));
    }
}

#[test]
fn source_hash_selects_the_server_by_the_address_of_the_host() {
    privileged!(LocalClients);
    let cgroup = Cgroup::enter().unwrap();
    let lab = Lab::new(&Spec::for_test(3).balancers(4).without_peer_program()).unwrap();
    let _nodes = [1, 2, 3].map(|id| {
        let address = lab.node_address(Family::V4, id);
        FakeNode::start(lab.node(id), id as u64, address, ReportedRole::replica(1)).unwrap()
    });
    let configuration = Configuration {
        interfaces: Vec::new(),
        top: format!("cgroup = \"{}\"", cgroup.path()),
        read_service: "algorithm = \"source-hash\"".to_owned(),
        ..patient_configuration(&lab, Family::V4)
    };
    let balancers = Balancer::on_each(&lab, &configuration.to_toml()).unwrap();
    // The agents run one after the other, because they share the cgroup.
    let hosts = balancers.into_iter().zip(lab.balancers());
    let mut servers = hosts.map(|(mut balancer, host)| {
        balancer.start_process().unwrap();
        let has_all_servers = |status: &Status| status.targets(READ_SERVICE).len() == 3;
        balancer
            .wait_for_status("waiting for all servers", WAIT_TIMEOUT, has_all_servers)
            .unwrap();
        let answers = count_answers(host, READ, 20, 1);
        assert!(answers.by_node.values().eq(&[20]), "{answers:?}");
        assert!(balancer.terminate().unwrap().success());
        answers.by_node
    });
    let first = servers.next().unwrap();
    assert!(
        servers.any(|other| other != first),
        "all hosts use {first:?}"
    );
}

/// The static pod for the API servers runs beside one of them.
#[test]
fn without_an_interface_another_program_may_have_the_port_of_a_service() {
    privileged!(LocalClients);
    let lab = Lab::new(&Spec::for_test(1)).unwrap();
    let bind = || TcpListener::bind(("0.0.0.0", WRITE.port()));
    let _server = lab.balancer().enter(bind).unwrap();
    let site = Site::builder().lab(lab).local_clients_only().start();
    assert_eq!(site.lab.balancer().enter(|| request_node_id(WRITE)), Ok(1));
}

#[test]
fn an_ipv6_socket_can_connect_to_an_ipv4_service() {
    privileged!(LocalClients);
    let site = site(Family::V4, "");
    let mapped = SocketAddr::new(WRITE.ip().to_ipv6_mapped().into(), WRITE.port());
    site.lab.client().enter(|| {
        assert_eq!(request_node_id(mapped), Ok(1));
        let stream = std::net::TcpStream::connect(mapped).unwrap();
        assert_eq!(stream.peer_addr().unwrap(), mapped);
    });
}

#[test]
fn idle_clients_of_a_deposed_leader_are_reset_in_every_namespace() {
    privileged!(LocalClients);
    for family in Family::BOTH {
        let mut site = site(family, "");
        let sessions = site.sessions(family.write());
        let readers = site.sessions(family.read());
        // There are two writers and two readers. Wait until `lb` has looked up all four sockets, so
        // that it can reset connections without a search.
        site.balancer.expect_log(" known=4");
        site.set_role(1, ReportedRole::replica(2));
        site.set_role(2, ReportedRole::leader(2));
        expect_reset(sessions);
        site.balancer.expect_log(" at_once=2");
        site.wait_for_writer(Some(2));
        assert_eq!(
            site.lab.client().enter(|| request_node_id(family.write())),
            Ok(2)
        );
        // Readers keep their connections when their server becomes the leader.
        for mut reader in readers {
            assert_eq!(reader.request("GET", "/whoami", None).unwrap().status, 200);
        }
    }
}

#[test]
fn an_operator_can_reset_a_single_connection() {
    privileged!(LocalClients);
    let site = site(Family::V4, "");
    let mut sessions = site.sessions(WRITE.into());
    let reset_session = sessions.pop().unwrap();
    let client = reset_session.local_address().unwrap().to_string();
    let output = site.balancer.lb(&["reset", &client]).unwrap();
    let expected = format!("{client}: reset, service {WRITE_SERVICE}, server n1\n");
    assert_eq!(output, expected);
    expect_reset(vec![reset_session]);
    let response = sessions[0].request("GET", "/whoami", None).unwrap();
    assert_eq!(response.status, 200);
}

#[test]
fn refused_connections_look_like_a_closed_port() {
    privileged!(LocalClients);
    let mut site = site(Family::V4, "max_connections = 2");
    let client = site.lab.client().clone();
    let sessions = site.sessions(WRITE.into());
    assert_eq!(
        client.enter(|| request_node_id(WRITE)),
        Err(Failure::Refused)
    );
    assert_eq!(site.writer_connections(), 2);
    let flows = site.balancer.flows().unwrap();
    assert_eq!(flows.total, 2, "{flows:?}");
    let flow = &flows.flows[0];
    assert_eq!(
        (&flow.snat, flow.state.as_str()),
        (&flow.client, "established")
    );
    drop(sessions);
    assert_eq!(client.enter(|| request_node_id(WRITE)), Ok(1));
    site.set_role(1, ReportedRole::none());
    site.wait_for_writer(None);
    assert_eq!(
        client.enter(|| request_node_id(WRITE)),
        Err(Failure::Refused)
    );
    let stats = site.balancer.stats().unwrap();
    assert_eq!(stats.packets("service_full"), 1);
    assert_eq!(stats.packets("no_target"), 1);
    let service = stats.service(WRITE_SERVICE);
    assert_eq!((service.connections, service.refused), (3, 2));
}

#[test]
fn a_refused_socket_can_connect_to_another_address() {
    privileged!(LocalClients);
    for family in Family::BOTH {
        // The leader does not listen on this port.
        let site = site(family, "server_port = 9");
        let other_address = SocketAddr::new(site.lab.node_address(family, 2), 8081);
        let peer = site.lab.client().enter(|| {
            let socket = open_socket(family, None);
            let refused = net::connect(&socket, &family.write()).unwrap_err();
            assert_eq!(refused, Errno::CONNREFUSED);
            assert_eq!(site.writer_connections(), 0);
            net::connect(&socket, &other_address).unwrap();
            TcpStream::from(socket).peer_addr().unwrap()
        });
        assert_eq!(peer, other_address);
        assert_eq!(site.balancer.flows().unwrap().total, 0);
    }
}

#[test]
fn connections_with_multipath_tcp_are_counted_until_they_end() {
    privileged!(LocalClients, Mptcp);
    for family in Family::BOTH {
        let site = site(family, "");
        let socket = site.connect_with_multipath(family);
        assert_eq!(site.writer_connections(), 1);
        drop(socket);
        site.wait_for_end_of_connections();
    }
}

fn open_socket(family: Family, protocol: Option<Protocol>) -> OwnedFd {
    let cloexec = SocketFlags::CLOEXEC;
    net::socket_with(
        family.address_family(),
        SocketType::STREAM,
        cloexec,
        protocol,
    )
    .unwrap()
}

#[test]
fn local_connections_are_in_the_connection_log() {
    privileged!(LocalClients);
    let site = site(Family::V4, "");
    let path = site.lab.run_directory().join("connections.log");
    let file = site.balancer.configuration();
    let before = fs::read_to_string(file).unwrap();
    let log = format!(
        "log = {{ connections = \"all\", output = \"{}\" }}",
        path.display()
    );
    fs::write(file, format!("{log}\n{before}")).unwrap();
    site.balancer.reload().unwrap();
    let has_line = wait_until(WAIT_TIMEOUT, || {
        assert_eq!(site.lab.client().enter(|| request_node_id(WRITE)), Ok(1));
        let lines = fs::read_to_string(&path).unwrap_or_default();
        let mut lines = lines.lines();
        lines.any(|line| line.contains(" kv-write kv/n1 ") && line.ends_with(" socket_closed"))
    });
    assert!(has_line, "{:?}", fs::read_to_string(&path));
}

#[test]
fn the_next_agent_resets_connections_to_a_leader_that_was_deposed_without_an_agent() {
    privileged!(LocalClients);
    let mut site = site(Family::V4, "");
    let sessions = site.sessions(WRITE.into());
    site.balancer.kill().unwrap();
    let answers = count_answers(site.lab.client(), WRITE, 100, 4);
    assert_eq!(
        (answers.by_node.get(&1), answers.total()),
        (Some(&100), 100)
    );
    site.set_role(1, ReportedRole::replica(2));
    site.set_role(2, ReportedRole::leader(2));
    site.balancer.start_process().unwrap();
    expect_reset(sessions);
    site.wait_for_writer(Some(2));
    site.balancer.expect_log("adopted=true");
    let answers = count_answers(site.lab.client(), WRITE, 100, 4);
    assert_eq!(
        (answers.by_node.get(&2), answers.total()),
        (Some(&100), 100)
    );
}

#[test]
fn sockets_that_are_closed_after_a_restart_are_removed_from_the_tables() {
    privileged!(LocalClients);
    let mut site = site(Family::V4, "");
    for has_cells in [true, false] {
        let sessions = site.sessions(WRITE.into());
        site.balancer.kill().unwrap();
        if !has_cells {
            tables::remove_cells(&site.balancer.pins().unwrap());
        }
        site.balancer.start_process().unwrap();
        site.wait_for_writer(Some(1));
        assert_eq!(site.writer_connections(), 2);
        assert_eq!(site.balancer.flows().unwrap().total, 2);
        drop(sessions);
        let have_ended = wait_until(WAIT_TIMEOUT, || site.writer_connections() == 0);
        assert!(
            have_ended,
            "connections remain; release with cells: {has_cells}"
        );
    }
}

#[test]
fn a_program_that_an_older_release_did_not_have_is_attached() {
    privileged!(LocalClients, Mptcp);
    let mut site = site(Family::V4, "");
    let sessions = site.sessions(WRITE.into());
    site.balancer.kill().unwrap();
    tables::detach_program(&site.balancer.pins().unwrap(), "lb_ended");
    site.balancer.start_process().unwrap();
    site.wait_for_writer(Some(1));
    assert_eq!(site.writer_connections(), 2);
    // Only `lb_ended` notices the end of a Multipath TCP connection.
    let socket = site.connect_with_multipath(Family::V4);
    assert_eq!(site.writer_connections(), 3);
    drop((socket, sessions));
    site.wait_for_end_of_connections();
}

#[test]
fn sockets_without_a_free_cell_work_like_other_sockets() {
    privileged!(LocalClients);
    let site = site(Family::V4, "");
    tables::fill_all_cells(&site.balancer.pins().unwrap());
    drop(site.sessions(WRITE.into()));
    assert!(wait_until(WAIT_TIMEOUT, || site.writer_connections() == 0));
    let sessions = site.sessions(WRITE.into());
    assert_eq!(site.writer_connections(), 2);
    let peer = site.lab.client().enter(|| {
        let stream = std::net::TcpStream::connect(WRITE).unwrap();
        stream.peer_addr().unwrap()
    });
    assert_eq!(peer, WRITE.into());
    site.set_role(1, ReportedRole::replica(2));
    site.set_role(2, ReportedRole::leader(2));
    expect_reset(sessions);
}

#[test]
fn sigterm_removes_the_cgroup_programs_and_resets_their_connections() {
    privileged!(LocalClients);
    let mut site = site(Family::V4, "");
    let sessions = site.sessions(READ.into());
    assert!(site.balancer.pins().is_ok());
    site.balancer.terminate().unwrap();
    assert!(site.balancer.pins().is_err());
    expect_reset(sessions);
    // No host has the VIP. With this route, a connection that is not redirected fails immediately.
    let route = format!("route add unreachable {}/32", WRITE.ip());
    ip(site.lab.client(), &route);
    let is_unreachable = wait_until(WAIT_TIMEOUT, || {
        let found = site.lab.client().enter(|| request_node_id(WRITE));
        matches!(found, Err(Failure::Other(_)))
    });
    assert!(is_unreachable);
}

/// A client on another host is not in the cgroup, and uses the program on the NIC. A client on the
/// balancer's host is redirected by the cgroup program, although this host has the VIP on its NIC.
#[test]
fn a_balancer_on_a_nic_can_also_serve_its_own_host() {
    privileged!(LocalClients);
    let cgroup = Cgroup::new().unwrap();
    let lab = Lab::new(&Spec::for_test(1)).unwrap();
    let address = lab.node_address(Family::V4, 1);
    let _node = FakeNode::start(lab.node(1), 1, address, ReportedRole::leader(1)).unwrap();
    let configuration = Configuration {
        top: format!("cgroup = \"{}\"", cgroup.path()),
        ..patient_configuration(&lab, Family::V4)
    };
    let mut balancer = Balancer::start(&lab, &configuration).unwrap();
    balancer.wait_until_serving(WAIT_TIMEOUT).unwrap();
    assert_eq!(lab.client().enter(|| request_node_id(WRITE)), Ok(1));
    let packets = balancer.stats().unwrap().targets[0].packets_in;

    let (ip, port) = (WRITE.ip(), WRITE.port());
    let request_script = format!(
        "exec 3<>/dev/tcp/{ip}/{port} && printf 'GET /whoami HTTP/1.0\\r\\n\\r\\n' >&3 && cat <&3"
    );
    let log = lab.run_directory().join("ask.log");
    let mut client_process = lab
        .balancer()
        .spawn(cgroup.shell(&request_script), &log)
        .unwrap();
    let answered = wait_until(WAIT_TIMEOUT, || {
        client_process.output().contains("\"node\":1")
    });
    assert!(answered, "{}", client_process.output());
    client_process.kill().unwrap();
    let stats = balancer.stats().unwrap();
    assert_eq!(stats.service(WRITE_SERVICE).connections, 2);
    assert_eq!(stats.targets[0].packets_in, packets);
}
