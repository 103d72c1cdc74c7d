//! Failures at inconvenient times. For the conditions that must always be true, see
//! [`Trial::finish`].

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use std::{fs, thread};

use lb_tests::balancer::{DataPath, WRITE_SERVICE};
use lb_tests::cluster::Role;
use lb_tests::lab::{NIC, address};
use lb_tests::privileged;
use lb_tests::traffic::connections::{count_answers, request_node_id};
use lb_tests::wait::{pause, wait_until};
use rustix::process::Signal;

use super::trial::{Trial, name};
use crate::fixture::{WAIT_TIMEOUT, ip, test_each_data_path};

fn writes_continue_when_the_agent_is_killed_together_with_the_leader(path: DataPath) {
    let mut trial = Trial::start(path);
    for round in 0..2 {
        let old_leader = trial.fail_leader(|deployment, leader| {
            deployment.balancer.kill().unwrap();
            deployment.cluster.kill(leader).unwrap();
            // Restart the agent either during the election or after it. In both cases, the kernel's
            // tables still have the previous leader.
            if round % 2 == 0 {
                deployment
                    .cluster
                    .wait_for_leader(Some(leader), WAIT_TIMEOUT)
                    .unwrap();
            }
            deployment.balancer.start_process().unwrap();
        });
        trial.deployment.cluster.start_node(old_leader).unwrap();
    }
    trial.finish();
}

fn a_stopped_agent_follows_a_leader_change_when_it_continues(path: DataPath) {
    let mut trial = Trial::start(path);
    let old_leader = trial.fail_leader(|deployment, leader| {
        deployment.balancer.signal(Signal::STOP).unwrap();
        deployment.cluster.kill(leader).unwrap();
        deployment
            .cluster
            .wait_for_leader(Some(leader), WAIT_TIMEOUT)
            .unwrap();
        // The old leader is restarted as a replica before the agent continues.
        deployment.cluster.start_node(leader).unwrap();
        let is_replica = wait_until(WAIT_TIMEOUT, || {
            deployment.cluster.roles()[&leader] == Role::Replica
        });
        assert!(is_replica, "n{leader} does not get reads again");
        deployment.balancer.signal(Signal::CONT).unwrap();
    });
    trial.wait_for_writes();
    let results = trial.finish();
    let answering_nodes = results.answering_nodes();
    assert_eq!(
        answering_nodes.last().map(|&id| id != old_leader as u64),
        Some(true)
    );
}

fn if_only_the_balancer_cannot_reach_the_leader_there_is_no_target_for_writes(path: DataPath) {
    let mut trial = Trial::start_without_elections(path);
    let leader = trial.wait_until_settled();
    let deployment = &mut trial.deployment;
    let node = deployment.lab.node(leader).clone();
    // Block packets from the node to the balancer. Because of the reverse path filter, the node
    // does not receive packets from the balancer either.
    let blackhole = format!("blackhole {}/32", address::BALANCER);
    ip(&node, &format!("route add {blackhole}"));
    deployment
        .balancer
        .wait_for_status(
            "waiting until the leader gets no writes",
            WAIT_TIMEOUT,
            |status| status.targets(WRITE_SERVICE).is_empty(),
        )
        .unwrap();
    // The node is still the leader, so no other node may get the writes. On a busy host, it reports no role
    // while the answers to its heartbeats are late.
    let leads = || deployment.cluster.roles()[&leader] == Role::Leader;
    assert!(wait_until(WAIT_TIMEOUT, leads));
    let refused = deployment
        .lab
        .client()
        .enter(|| request_node_id(address::WRITE));
    assert_eq!(refused, Err(path.rejection()));
    ip(&node, &format!("route del {blackhole}"));
    deployment
        .balancer
        .wait_for_status(
            "waiting until the leader gets writes again",
            WAIT_TIMEOUT,
            |status| status.targets(WRITE_SERVICE) == [name(leader)],
        )
        .unwrap();
    trial.wait_for_writes();
    let results = trial.finish();
    assert_eq!(results.answering_nodes(), [leader as u64]);
}

fn writes_continue_after_the_balancers_link_was_down(path: DataPath) {
    let mut trial = Trial::start(path);
    trial.wait_until_settled();
    let deployment = &mut trial.deployment;
    ip(deployment.lab.switch(), "link set balancer down");
    let is_reported = || {
        let status = deployment.balancer.lb(&["status"]).unwrap();
        status.contains(match path {
            // The servers stay UP, because the checks fail with an error of the balancer's own host.
            DataPath::Kernel => "SOCKERR",
            // The proxy does not know which interface leads to a server.
            DataPath::Proxy => "DOWN",
        })
    };
    assert!(wait_until(WAIT_TIMEOUT, is_reported));
    ip(deployment.lab.switch(), "link set balancer up");
    trial.wait_for_writes();
    trial.finish();
}

fn a_node_that_lost_its_data_comes_back_as_a_replica_and_no_write_is_lost(path: DataPath) {
    let mut trial = Trial::start(path);
    let leader = trial.wait_until_settled();
    let deployment = &mut trial.deployment;
    let wiped_node = deployment.cluster.ids().find(|&id| id != leader).unwrap();
    deployment.cluster.kill(wiped_node).unwrap();
    fs::remove_dir_all(deployment.lab.data_directory().join(name(wiped_node))).unwrap();
    deployment.cluster.start_node(wiped_node).unwrap();
    trial.wait_for_writes();
    trial.wait_until_settled();
    // By now, the restarted node must have all data: it forms a majority with one other node.
    let old_leader =
        trial.fail_leader(|deployment, leader| deployment.cluster.kill(leader).unwrap());
    trial.deployment.cluster.start_node(old_leader).unwrap();
    trial.finish();
}

mod variants {
    use super::*;

    test_each_data_path!(
        a_node_that_lost_its_data_comes_back_as_a_replica_and_no_write_is_lost,
        a_stopped_agent_follows_a_leader_change_when_it_continues,
        if_only_the_balancer_cannot_reach_the_leader_there_is_no_target_for_writes,
        writes_continue_after_the_balancers_link_was_down,
        writes_continue_when_the_agent_is_killed_together_with_the_leader
    );

    #[test]
    fn a_node_that_comes_back_with_another_mac_address_is_found() {
        privileged!();
        let mut trial = Trial::start(DataPath::Kernel);
        let old_leader = trial.fail_leader(|deployment, leader| {
            deployment.cluster.kill(leader).unwrap();
            let node = deployment.lab.node(leader);
            // Announce the new MAC address, as in a failover to another machine.
            let announce = format!("ipv4/conf/{NIC}/arp_notify");
            node.set_sysctl(&announce, "1").unwrap();
            let address = "02:00:00:00:77:01";
            ip(node, &format!("link set {NIC} address {address}"));
        });
        trial.deployment.cluster.start_node(old_leader).unwrap();
        trial.wait_until_settled();
        let client = trial.deployment.lab.client();
        let answers = count_answers(client, address::READ, 100, 4);
        assert_eq!(answers.failures, BTreeMap::new());
        assert!(
            answers.by_node.contains_key(&(old_leader as u64)),
            "{answers:?}"
        );
        trial.finish();
    }
}

mod endurance {
    use super::*;

    test_each_data_path!(
        without_cpu_time_lb_is_slow_but_correct,
        leader_changes_are_correct_while_the_leaders_link_flaps,
    );

    fn without_cpu_time_lb_is_slow_but_correct(path: DataPath) {
        let mut trial = Trial::start(path);
        trial.wait_until_settled();
        {
            let _load = Load::start(6);
            // Long enough for several elections, if the load causes any.
            pause(Duration::from_secs(3));
            let old_leader =
                trial.fail_leader(|deployment, leader| deployment.cluster.suspend(leader).unwrap());
            trial.deployment.cluster.resume(old_leader).unwrap();
        }
        trial.wait_for_writes();
        trial.finish();
    }

    /// Threads that use as much CPU time as possible. They stop when this value is dropped.
    struct Load {
        stop: &'static AtomicBool,
        threads: Vec<thread::JoinHandle<()>>,
    }

    impl Load {
        fn start(threads: usize) -> Self {
            let stop: &AtomicBool = Box::leak(Box::default());
            let spin = move || {
                while !stop.load(Ordering::Relaxed) {
                    std::hint::spin_loop();
                }
            };
            Self {
                stop,
                threads: (0..threads).map(|_| thread::spawn(spin)).collect(),
            }
        }
    }

    impl Drop for Load {
        fn drop(&mut self) {
            self.stop.store(true, Ordering::Relaxed);
            for thread in self.threads.drain(..) {
                let _ = thread.join();
            }
        }
    }

    fn leader_changes_are_correct_while_the_leaders_link_flaps(path: DataPath) {
        let mut trial = Trial::start(path);
        let leader = trial.wait_until_settled();
        let deployment = &mut trial.deployment;
        // Some outages are shorter than a check or an election, and some are longer than both.
        for down_ms in [20, 50, 100, 200, 300, 400, 600, 800] {
            ip(
                deployment.lab.switch(),
                &format!("link set {} down", name(leader)),
            );
            pause(Duration::from_millis(down_ms));
            ip(
                deployment.lab.switch(),
                &format!("link set {} up", name(leader)),
            );
            pause(Duration::from_millis(100));
        }
        trial.wait_for_writes();
        trial.finish();
    }
}
