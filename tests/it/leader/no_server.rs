//! Services without servers: connections are refused immediately, and are accepted again as soon as
//! a server is available.

use std::net::SocketAddrV4;

use lb_tests::balancer::{Balancer, Configuration, DataPath, READ_SERVICE, Server, WRITE_SERVICE};
use lb_tests::cluster::RaftCluster;
use lb_tests::deployment::Deployment;
use lb_tests::lab::{Lab, Spec, address, firewall};
use lb_tests::traffic::connections::request_node_id;
use lb_tests::traffic::writes::{Plan, WriteStream};

use super::trial::name;
use crate::fixture::{WAIT_TIMEOUT, ip, test_each_data_path};

test_each_data_path!(without_hosts_connections_are_refused_immediately);

fn without_servers_connections_are_refused_immediately(path: DataPath) {
    let lab = lab_without_retransmissions();
    let mut cluster = RaftCluster::new(&lab);
    let mut balancer = start_balancer(path, &lab);
    balancer
        .wait_for_status("waiting for the first checks", WAIT_TIMEOUT, |status| {
            let servers = &status.pools[0].servers;
            servers.iter().all(Server::has_failed)
        })
        .unwrap();
    expect_immediate_refusal(path, &lab);

    for id in cluster.ids() {
        cluster.start_node(id).unwrap();
    }
    balancer.wait_until_serving(WAIT_TIMEOUT).unwrap();
    let stream = WriteStream::start(lab.client(), address::WRITE, &Plan::steady("first"));
    assert!(stream.wait_for_more(50, WAIT_TIMEOUT), "no write succeeds");

    // Kill all nodes at once, while clients write.
    for id in cluster.ids() {
        cluster.kill(id).unwrap();
    }
    balancer
        .wait_for_status(
            "waiting until no service has a target",
            WAIT_TIMEOUT,
            |status| {
                let services = [WRITE_SERVICE, READ_SERVICE];
                services.iter().all(|name| status.targets(name).is_empty())
            },
        )
        .unwrap();
    expect_immediate_refusal(path, &lab);

    for id in cluster.ids() {
        cluster.start_node(id).unwrap();
    }
    assert!(stream.wait_for_more(50, WAIT_TIMEOUT), "no write succeeds");
    let report = stream.stop();
    let lost = report.lost(lab.client(), address::WRITE).unwrap();
    assert_eq!(lost, Vec::<String>::new());
    assert!(balancer.terminate().unwrap().success());
    cluster.terminate_all().unwrap();
}

fn without_hosts_connections_are_refused_immediately(path: DataPath) {
    let lab = lab_without_retransmissions();
    let nodes = 1..=3;
    for id in nodes.clone() {
        ip(lab.switch(), &format!("link set {} down", name(id)));
    }
    let mut balancer = start_balancer(path, &lab);
    balancer
        .wait_for_status("waiting for the first checks", WAIT_TIMEOUT, |status| {
            let servers = &status.pools[0].servers;
            servers.iter().all(Server::has_failed)
        })
        .unwrap();
    expect_immediate_refusal(path, &lab);

    for id in nodes {
        ip(lab.switch(), &format!("link set {} up", name(id)));
    }
    let cluster = RaftCluster::start(&lab).unwrap();
    balancer.wait_until_serving(WAIT_TIMEOUT).unwrap();
    let mut deployment = Deployment {
        balancer,
        cluster,
        lab,
    };
    let client = deployment.lab.client();
    assert!(client.enter(|| request_node_id(address::READ)).is_ok());
    // The quorum is lost: the remaining node cannot be the leader.
    for id in [1, 2] {
        deployment.cluster.kill(id).unwrap();
    }
    deployment
        .balancer
        .wait_for_status(
            "waiting for a status without a leader",
            WAIT_TIMEOUT,
            |status| status.targets(WRITE_SERVICE).is_empty(),
        )
        .unwrap();
    deployment
        .lab
        .client()
        .enter(|| expect_refusal(path, address::WRITE));
    deployment.cluster.start_node(1).unwrap();
    deployment
        .balancer
        .wait_until_serving(WAIT_TIMEOUT)
        .unwrap();
    deployment.shut_down().unwrap();
}

/// In this lab, a client that is refused has got an answer to its first SYN.
fn lab_without_retransmissions() -> Lab {
    let lab = Lab::new(&Spec::for_test(3).data_in_memory()).unwrap();
    firewall::drop_retransmitted_syns(lab.client()).unwrap();
    lab
}

fn start_balancer(data_path: DataPath, lab: &Lab) -> Balancer {
    let configuration = Configuration {
        data_path,
        ..Configuration::for_nodes(lab)
    };
    Balancer::start(lab, &configuration).unwrap()
}

fn expect_immediate_refusal(path: DataPath, lab: &Lab) {
    lab.client().enter(|| {
        for _ in 0..10 {
            expect_refusal(path, address::WRITE);
            expect_refusal(path, address::READ);
        }
    });
}

fn expect_refusal(path: DataPath, target: SocketAddrV4) {
    assert_eq!(request_node_id(target), Err(path.rejection()), "{target}");
}

mod variants {
    use super::*;

    test_each_data_path!(without_servers_connections_are_refused_immediately);
}
