//! Injects faults into a pair of balancers while clients read and write. The answers to all clients
//! must be linearizable.

use std::collections::BTreeSet;
use std::path::Path;
use std::time::Duration;
use std::{fs, thread};

use lb_tests::chaos::check::check;
use lb_tests::chaos::clients::{ClientThreads, read_all};
use lb_tests::chaos::history::{Clock, History, Incident};
use lb_tests::lab::address::Family;
use lb_tests::lab::{Lab, Spec, ThreadCgroup};
use lb_tests::privileged;
use lb_tests::wait::wait_until;
use rustix::process::Signal;

use super::replication::move_vip;
use super::setup::{Pair, replication_settings, wait};
use crate::fixture::{WAIT_TIMEOUT, ip};

const CLIENTS: usize = 6;
/// Time between two faults.
const PAUSE: Duration = Duration::from_millis(700);
/// Duration of a replication fault. It is longer than the balancers' timeout for each other.
const FAULT_DURATION: Duration = Duration::from_secs(4);
/// After the last fault, no request may fail for this time.
const STABLE_TIME: Duration = Duration::from_secs(2);

#[derive(Clone, Copy, Debug)]
enum Fault {
    /// The active balancer loses its power, and returns later.
    PowerLoss,
    /// Like `PowerLoss`, and the cluster's leader is killed at the same time.
    PowerLossAndLeaderChange,
    /// The balancers cannot reach each other.
    NoChannel,
    /// The agent of the standby balancer hangs.
    StandbyHangs,
    /// The VIP moves for the clients, but not for the servers yet.
    BothActive,
}

/// The faults in their order. Power losses also follow the faults that disturb the replication.
const FAULTS: [Fault; 7] = [
    Fault::PowerLoss,
    Fault::NoChannel,
    Fault::PowerLossAndLeaderChange,
    Fault::BothActive,
    Fault::StandbyHangs,
    Fault::PowerLoss,
    Fault::PowerLossAndLeaderChange,
];

struct Episode {
    pair: Pair,
    /// Index of the balancer with the VIP.
    active: usize,
    clock: Clock,
    incidents: Vec<Incident>,
}

impl Episode {
    fn record(&mut self, what: String) {
        println!("{what}");
        let at = self.clock.now();
        self.incidents.push(Incident { at, what });
    }

    fn inject(&mut self, fault: Fault) {
        self.record(format!("{fault:?}, active: {}", self.active));
        let standby = 1 - self.active;
        match fault {
            Fault::PowerLoss => self.lose_power(),
            Fault::PowerLossAndLeaderChange => {
                let leader = self.pair.cluster.leader();
                if let Some(leader) = leader {
                    self.pair.cluster.kill(leader).unwrap();
                }
                self.lose_power();
                if let Some(leader) = leader {
                    self.pair.cluster.start_node(leader).unwrap();
                }
            }
            Fault::NoChannel => {
                let peer = Family::V4.nth_balancer(standby + 1);
                let namespace = self.pair.namespace(self.active + 1).clone();
                ip(&namespace, &format!("route add blackhole {peer}/32"));
                thread::sleep(FAULT_DURATION);
                ip(&namespace, &format!("route delete blackhole {peer}/32"));
            }
            Fault::StandbyHangs => {
                self.pair.balancers[standby].signal(Signal::STOP).unwrap();
                thread::sleep(FAULT_DURATION);
                self.pair.balancers[standby].signal(Signal::CONT).unwrap();
            }
            Fault::BothActive => {
                let lab = &self.pair.lab;
                move_vip(lab, lab.clients(), Family::V4, standby);
                thread::sleep(PAUSE);
                move_vip(lab, lab.nodes(), Family::V4, standby);
                self.active = standby;
            }
        }
    }

    fn lose_power(&mut self) {
        let failed = self.active;
        self.active = 1 - failed;
        self.pair.lab.unplug_balancer(failed + 1).unwrap();
        self.pair.balancers[failed].kill().unwrap();
        self.move_vip();
        thread::sleep(PAUSE);
        // A real power loss would also remove the pinned tables.
        let balancer = &mut self.pair.balancers[failed];
        fs::remove_dir_all(balancer.pins().unwrap()).unwrap();
        self.pair.lab.plug_balancer(failed + 1).unwrap();
        balancer.start_process().unwrap();
        wait("the failed balancer", || balancer.lb(&["ready"]).is_ok());
        self.record(format!("balancer {failed} is back"));
    }

    /// Moves the VIP to the active balancer, for clients and servers.
    fn move_vip(&self) {
        let lab = &self.pair.lab;
        move_vip(lab, lab.clients(), Family::V4, self.active);
        move_vip(lab, lab.nodes(), Family::V4, self.active);
    }
}

mod extended {
    use super::*;

    #[test]
    fn client_operations_are_linearizable_while_balancers_fail() {
        privileged!();
        let settings = |lab: &Lab| replication_settings(lab, "keepalived");
        let pair = Pair::start_with("keepalived", Spec::for_test(3), &[], settings).unwrap();
        // Only the neighbours know where the VIP is, but a host must have it to accept a SYN.
        let local_route = format!("route add local {} dev lo", Family::V4.write().ip());
        for number in [1, 2] {
            ip(pair.namespace(number), &local_route);
        }
        let clock = Clock::start();
        let mut episode = Episode {
            pair,
            active: 0,
            clock,
            incidents: Vec::new(),
        };
        episode.move_vip();
        let client = episode.pair.lab.client().clone();
        // `ClientThreads` needs a cgroup, but this test attaches no `connect()` hook to it.
        let cgroup = ThreadCgroup::new().unwrap();
        let clients = ClientThreads::start(&client, &cgroup, clock, 1, CLIENTS);
        for fault in FAULTS {
            thread::sleep(PAUSE);
            episode.inject(fault);
        }
        let is_stable = wait_until(WAIT_TIMEOUT, || {
            let before = clients.progress();
            thread::sleep(STABLE_TIME);
            clients.progress().without_failures_since(&before)
        });
        assert!(is_stable, "requests still fail:\n{}", episode.pair.logs());

        let mut operations = clients.stop();
        let keys = operations.iter().map(|operation| operation.key.clone());
        let keys: BTreeSet<String> = keys.collect();
        let keys: Vec<String> = keys.into_iter().collect();
        operations.extend(read_all(&client, clock, CLIENTS, &keys).unwrap());
        let history = History {
            operations,
            incidents: episode.incidents,
        };
        let violations = check(&history);
        if let Some(first) = violations.first() {
            let file = Path::new(env!("CARGO_MANIFEST_DIR")).join("../target/chaos/pair.jsonl");
            history.write(&file).unwrap();
            let count = violations.len();
            panic!(
                "{count} violations, first: {first}; history: {}",
                file.display()
            );
        }
        println!("{} operations are linearizable", history.operations.len());
        episode.pair.shut_down();
    }
}
