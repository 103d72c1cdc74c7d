//! Tests server selection: writes reach the leader, reads are distributed evenly over the replicas,
//! and a client port always reaches the same server.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use lb_tests::balancer::DataPath;
use lb_tests::deployment::Deployment;
use lb_tests::http::Connection;
use lb_tests::lab::{Spec, address};
use lb_tests::traffic::connections::{Answers, request_node_id_from_port};
use serde_json::json;

use crate::fixture::{Site, WAIT_TIMEOUT, test_each_data_path};

test_each_data_path!(
    all_writes_reach_the_leader,
    three_thousand_reads_spread_over_both_replicas_within_ten_percent,
    a_client_port_always_reaches_the_same_server_even_after_restarts,
);

fn all_writes_reach_the_leader(path: DataPath) {
    let deployment = Deployment::start_on(path, &Spec::for_test(3).steady_cluster()).unwrap();
    let leader = deployment.cluster.wait_until_settled(WAIT_TIMEOUT).unwrap();
    let leader = leader.to_string();
    deployment.lab.client().enter(|| {
        for number in 0..50 {
            let mut connection = Connection::open(address::WRITE, WAIT_TIMEOUT / 4).unwrap();
            let body = json!({ "key": format!("k{number}"), "value": "v" });
            let answer = connection.request("POST", "/kv", Some(&body)).unwrap();
            assert_eq!(answer.status, 200, "write {number}");
            assert_eq!(answer.header("x-raft-node"), Some(leader.as_str()));
        }
    });
    deployment.shut_down().unwrap();
}

fn three_thousand_reads_spread_over_both_replicas_within_ten_percent(path: DataPath) {
    let site = Site::on(path).start();
    // Use consecutive ports, as a client's kernel does. The result is reproducible, and a weak hash
    // would distribute them badly.
    let answers = read_from_ports(&site, 20_000..23_000);
    println!("{:?}: {:.3} apart", answers.by_node, answers.imbalance());
    assert_eq!(answers.failures, BTreeMap::new());
    assert_eq!(answers.by_node.keys().collect::<Vec<_>>(), [&2, &3]);
    assert!(answers.imbalance() < 0.1);
}

fn a_client_port_always_reaches_the_same_server_even_after_restarts(path: DataPath) {
    let mut site = Site::on(path).start();
    let initial_servers = servers_by_port(&site);
    let nodes: BTreeSet<_> = initial_servers.values().collect();
    assert_eq!(
        nodes.len(),
        2,
        "all ports select the same server, so the test proves nothing"
    );
    for _ in 0..3 {
        assert_eq!(servers_by_port(&site), initial_servers);
    }
    let ways_to_stop: [fn(&mut Site); 2] = [
        |site| site.balancer.kill().unwrap(),
        |site| assert!(site.balancer.terminate().unwrap().success()),
    ];
    for stop in ways_to_stop {
        stop(&mut site);
        site.balancer.start_process().unwrap();
        site.wait_for_all_targets();
        assert_eq!(servers_by_port(&site), initial_servers);
    }
}

fn servers_by_port(site: &Site) -> BTreeMap<u16, u64> {
    site.client().enter(|| {
        let ask = |port| {
            (
                port,
                request_node_id_from_port(address::READ, port).unwrap(),
            )
        };
        (30_000..30_064).map(ask).collect()
    })
}

/// Opens a connection to the read service from each of these ports.
fn read_from_ports(site: &Site, ports: Range<u16>) -> Answers {
    site.client().enter(|| {
        let mut answers = Answers::default();
        for port in ports {
            match request_node_id_from_port(address::READ, port) {
                Ok(node) => *answers.by_node.entry(node).or_default() += 1,
                Err(failure) => *answers.failures.entry(failure).or_default() += 1,
            }
        }
        answers
    })
}
