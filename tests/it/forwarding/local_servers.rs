//! Tests servers that run on the balancer's host.

use std::net::SocketAddr;

use lb_tests::balancer::{Balancer, Configuration, Hook, READ_SERVICE, ServerEntry, WRITE_SERVICE};
use lb_tests::cluster::API_PORT;
use lb_tests::fake::{FakeNode, ReportedRole, echo};
use lb_tests::lab::address::Family;
use lb_tests::lab::{Lab, NIC, ReversePathFilter};
use lb_tests::privileged;
use lb_tests::traffic::bulk;
use lb_tests::wait::wait_until;

use super::narrow_links::Transfers;
use crate::fixture::{
    ServerConnection, WAIT_TIMEOUT, ip, patient_configuration, strict_lab,
    test_each_hook_and_family,
};

test_each_hook_and_family!(a_local_server_sees_the_clients_address, check_connection);

fn check_connection(hook: Hook, family: Family, what: &str) {
    let lab = strict_lab(hook);
    let client = family.client(1);
    let serve = move |stream: std::net::TcpStream| {
        assert_eq!(stream.peer_addr()?.ip(), client);
        echo(stream)
    };
    let (host, own_address) = (lab.balancer(), family.balancer());
    let _node =
        FakeNode::start_with_api(host, 1, own_address, ReportedRole::leader(1), serve).unwrap();
    let mut configuration = patient_configuration(&lab, family);
    configuration.hook = hook;
    configuration.servers = vec![ServerEntry::new("n1", (own_address, API_PORT))];
    configuration.write_service = "mode = \"local\"".to_owned();
    configuration.read_service = "mode = \"local\"".to_owned();
    let mut balancer = Balancer::start(&lab, &configuration).unwrap();
    balancer.wait_until_serving(WAIT_TIMEOUT).unwrap();
    for seed in 0..4 {
        let outcome = bulk::echo(lab.client(), family.write(), 500_000, seed);
        let log = balancer.output();
        let stats = balancer.stats();
        assert!(outcome.is_ok(), "{what}: {outcome:?}\n{stats:?}\n{log}");
    }
    let stats = balancer.stats().unwrap();
    assert_eq!(stats.service(WRITE_SERVICE).connections, 4, "{what}");
    assert_eq!(stats.service(READ_SERVICE).connections, 0, "{what}");
    assert!(balancer.terminate().unwrap().success());
}

/// Starts a leader on the balancer's host and a replica on another host.
fn start_local_and_remote(lab: &Lab, hook: Hook, family: Family) -> ([FakeNode; 2], Configuration) {
    let (own_address, remote_address) = (family.balancer(), lab.node_address(family, 1));
    let nodes = [
        FakeNode::start(lab.balancer(), 1, own_address, ReportedRole::leader(1)).unwrap(),
        FakeNode::start(lab.node(1), 2, remote_address, ReportedRole::replica(1)).unwrap(),
    ];
    let mut configuration = patient_configuration(lab, family);
    configuration.hook = hook;
    configuration.servers = vec![
        ServerEntry::new("n1", (own_address, API_PORT)),
        ServerEntry::new("n2", (remote_address, API_PORT)),
    ];
    (nodes, configuration)
}

test_each_hook_and_family!(
    a_service_can_have_local_and_remote_servers,
    check_local_and_remote
);

/// Uses the default mode `nat`, with several leader changes.
fn check_local_and_remote(hook: Hook, family: Family, what: &str) {
    let lab = strict_lab(hook);
    let (nodes, configuration) = start_local_and_remote(&lab, hook, family);
    let mut balancer = Balancer::start(&lab, &configuration).unwrap();
    let connection = |service| {
        let from = SocketAddr::new(family.unspecified(), 0);
        lab.client()
            .enter(|| ServerConnection::connect(from, service))
            .unwrap()
    };
    for (term, [leader, replica]) in (1..).zip([[1, 2], [2, 1], [1, 2]]) {
        nodes[replica - 1].set_role(ReportedRole::replica(term));
        nodes[leader - 1].set_role(ReportedRole::leader(term));
        let names = [leader, replica].map(|id| format!("n{id}"));
        let description = format!("{what}: waiting for {names:?}");
        let status = balancer.wait_for_status(&description, WAIT_TIMEOUT, |status| {
            status.targets(WRITE_SERVICE) == names[..1]
                && status.targets(READ_SERVICE) == names[1..]
        });
        status.unwrap();
        let (mut write, mut read) = (connection(family.write()), connection(family.read()));
        assert_eq!(
            [write.server, read.server],
            [leader, replica].map(|id| id as u64)
        );

        if term == 2 {
            // Connections must work without the agent, for both servers.
            balancer.kill().unwrap();
            write.ping().unwrap();
            read.ping().unwrap();
            assert_eq!(connection(family.write()).server, leader as u64);
            balancer.start_process().unwrap();
            balancer.wait_until_serving(WAIT_TIMEOUT).unwrap();
            write.ping().unwrap();
        }
        let new_leader = &nodes[replica - 1];
        new_leader.set_role(ReportedRole::leader(term + 1));
        nodes[leader - 1].set_role(ReportedRole::replica(term + 1));
        let was_reset = wait_until(WAIT_TIMEOUT, || write.ping().is_err());
        assert!(
            was_reset,
            "{what}: a connection to the deposed leader n{leader} was not reset"
        );
    }
    assert!(balancer.terminate().unwrap().success());
}

test_each_hook_and_family!(
    a_service_and_a_local_server_can_share_one_address,
    check_shared_address
);

/// Lets the services listen on the host's own address instead of a VIP, as on a database server
/// that clients only know by this address.
fn check_shared_address(hook: Hook, family: Family, what: &str) {
    let lab = strict_lab(hook);
    let (_nodes, configuration) = start_local_and_remote(&lab, hook, family);
    let own_address = family.balancer();
    let listen_address =
        |service: SocketAddr| SocketAddr::new(own_address, 5000 + service.port() % 1000);
    let services = [family.write(), family.read()];
    let mut toml = configuration.to_toml();
    for service in services {
        toml = toml.replace(
            &format!("listen = \"{service}\""),
            &format!("listen = \"{}\"", listen_address(service)),
        );
    }
    let mut balancer = Balancer::with_configuration(&lab, &toml).unwrap();
    balancer.start_process().unwrap();
    let description = format!("{what}: waiting for both servers");
    let status = balancer.wait_for_status(&description, WAIT_TIMEOUT, |status| {
        status.targets(WRITE_SERVICE) == ["n1"] && status.targets(READ_SERVICE) == ["n2"]
    });
    status.unwrap();
    for (service, server) in services.into_iter().zip([1, 2]) {
        let from = SocketAddr::new(family.unspecified(), 0);
        let connection = lab
            .client()
            .enter(|| ServerConnection::connect(from, listen_address(service)));
        let mut connection =
            connection.unwrap_or_else(|error| panic!("{what}: {service}: {error:?}"));
        assert_eq!(connection.server, server, "{what}");
        connection.ping().unwrap();
    }
    // The local server can still be reached directly at its own port, and `lb` does not remove the
    // host's address when it stops.
    let direct = SocketAddr::new(own_address, API_PORT);
    let direct_call = lab
        .client()
        .enter(|| ServerConnection::connect(SocketAddr::new(family.unspecified(), 0), direct));
    assert_eq!(direct_call.unwrap().server, 1);
    assert!(balancer.terminate().unwrap().success());
    let direct_call = lab
        .client()
        .enter(|| ServerConnection::connect(SocketAddr::new(family.unspecified(), 0), direct));
    assert_eq!(direct_call.unwrap().server, 1);
}

mod variants {
    use super::*;

    #[test]
    fn replies_leave_by_the_nic_on_which_the_clients_packets_arrive() {
        privileged!();
        for (hook, family, interfaces) in [
            (Hook::Tc, Family::V4, vec![NIC]),
            (Hook::Native, Family::V6, vec![NIC]),
            (Hook::Tc, Family::V6, vec![NIC, "other"]),
        ] {
            let what = &format!("{hook:?} {family:?} {interfaces:?}");
            let lab = strict_lab(hook);
            let (host, own_address, client) = (lab.balancer(), family.balancer(), family.client(1));
            let role = ReportedRole::leader(1);
            let _node =
                FakeNode::start_with_api(host, 1, own_address, role, Transfers::serve).unwrap();
            let mut configuration = patient_configuration(&lab, family);
            (configuration.hook, configuration.interfaces) = (hook, interfaces);
            configuration.servers = vec![ServerEntry::new("n1", (own_address, API_PORT))];
            let mut balancer = Balancer::start(&lab, &configuration).unwrap();
            balancer.wait_until_serving(WAIT_TIMEOUT).unwrap();

            // The host's route to the client now uses a new NIC, on which packets get nowhere. A strict
            // reverse path filter would drop the client's packets.
            host.set_reverse_path_filter(ReversePathFilter::Loose)
                .unwrap();
            for line in [
                "link add other type veth peer name nowhere".to_owned(),
                "link set nowhere up".to_owned(),
                "link set other up".to_owned(),
                "address add 192.0.2.1/24 dev other".to_owned(),
                format!("neighbour add {client} lladdr 02:00:00:00:00:99 dev other"),
                format!("route add {client} dev other"),
            ] {
                ip(host, &line);
            }
            let mut connection = Transfers::connect(lab.client(), family.write());
            connection.upload().expect(what);
            connection.download().expect(what);

            balancer.kill().unwrap();
            connection.download().expect(what);
            balancer.start_process().unwrap();
            balancer.wait_until_serving(WAIT_TIMEOUT).unwrap();
            // The host only knows the MTU of its own route.
            ip(host, &format!("link set {NIC} mtu 1300"));
            let has_sent_error = wait_until(WAIT_TIMEOUT, || {
                connection.download().expect(what);
                balancer.stats().unwrap().packets("too_big") > 0
            });
            assert!(has_sent_error, "{what}");
            assert!(balancer.terminate().unwrap().success());
        }
    }
}
