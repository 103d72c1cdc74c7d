//! Tests `examples/keepalived`: one balancer has the VIP, and the other one takes over when it
//! fails.

use std::fs;
use std::net::SocketAddr;
use std::process::Command;
use std::thread;
use std::time::{Duration, Instant};

use lb_tests::balancer::{Balancer, Status};
use lb_tests::lab::address::Family;
use lb_tests::lab::{Lab, Process, Spec, address};
use lb_tests::traffic::Failure;
use lb_tests::traffic::writes::Report;
use lb_tests::{binaries, privileged};

use super::WAIT_TIMEOUT;
use super::stage::{Clients, Pair, example, has_vip, replication_settings, wait};
use crate::dataplane::Call;

const EXAMPLE: &str = "keepalived";
/// Settings in the example's file.
const INTERVAL: &str = "advert_int 0.1";
const FALL: &str = "fall 3";
/// For busy machines, where `lb` may take longer to start.
pub const PATIENT_FALL: &str = "fall 15";
/// For busy machines, where advertisements may be late. Otherwise, the VIP can move at any time.
pub const PATIENT_INTERVAL: &str = "advert_int 1";
/// The advertisement intervals that are measured, `ROUNDS` times each.
const INTERVALS: [&str; 3] = ["advert_int 0.1", "advert_int 0.3", "advert_int 1"];
const ROUNDS: usize = 3;
/// How long to wait to make sure that nothing happens. This is longer than any reaction of
/// keepalived takes.
const QUIET: Duration = Duration::from_secs(3);

/// Two balancers with keepalived.
struct KeepalivedPair {
    // Before the pair, because fields are dropped in this order.
    daemons: [Process; 2],
    pair: Pair,
}

impl KeepalivedPair {
    /// Starts the pair with the example's `keepalived.conf` and this `fall` line.
    fn start(fall: &str) -> Option<Self> {
        let pair = Pair::start(EXAMPLE, Spec::for_test(3), &["keepalived"])?;
        let daemons = start_daemons(&pair.lab, &pair.balancers, INTERVAL, fall);
        Some(Self { daemons, pair })
    }

    /// Same as [`start`](Self::start), with replicated connections and settings for busy machines.
    fn start_replicating() -> Option<Self> {
        let replicate = |lab: &Lab| replication_settings(lab, EXAMPLE);
        let pair = Pair::start_with(EXAMPLE, Spec::for_test(3), &["keepalived"], replicate)?;
        let daemons = start_daemons(&pair.lab, &pair.balancers, PATIENT_INTERVAL, PATIENT_FALL);
        Some(Self { daemons, pair })
    }

    /// Restarts keepalived with another interval.
    fn set_interval(&mut self, interval: &str) {
        for number in [1, 2] {
            self.daemons[number - 1].terminate(WAIT_TIMEOUT).unwrap();
            let balancer = &self.pair.balancers[number - 1];
            self.daemons[number - 1] = daemon(&self.pair.lab, balancer, number, interval, FALL);
        }
    }

    /// Waits until exactly one balancer has the VIP. Returns its number and the other one's.
    fn roles(&self) -> (usize, usize) {
        let mut active = 0;
        wait("exactly one balancer with the VIP", || {
            let mut with = vec![1, 2];
            with.retain(|&number| has_vip(self.pair.namespace(number)));
            active = with.first().copied().unwrap_or_default();
            with.len() == 1
        });
        (active, 3 - active)
    }

    /// Checks that balancer `number` has the VIP and the other one does not.
    fn must_be_active(&self, number: usize) {
        let (active, _) = self.roles();
        assert_eq!(active, number, "the VIP has moved:\n{}", self.pair.logs());
    }

    /// Waits until keepalived on balancer `number` is in the BACKUP state.
    fn wait_for_standby(&self, number: usize) {
        wait(&format!("state BACKUP of keepalived {number}"), || {
            let log = self.daemons[number - 1].output();
            let last = log.lines().rfind(|line| line.contains(" STATE"));
            last.is_some_and(|line| line.contains("BACKUP"))
        });
    }

    fn shut_down(mut self) {
        for daemon in &mut self.daemons {
            daemon.terminate(WAIT_TIMEOUT).unwrap();
        }
        self.pair.shut_down();
    }
}

/// Starts keepalived on both balancers. `interval` and `fall` replace these lines of the example.
pub fn start_daemons(
    lab: &Lab,
    balancers: &[Balancer],
    interval: &str,
    fall: &str,
) -> [Process; 2] {
    [1, 2].map(|number| daemon(lab, &balancers[number - 1], number, interval, fall))
}

fn daemon(lab: &Lab, balancer: &Balancer, number: usize, interval: &str, fall: &str) -> Process {
    let mut text = fs::read_to_string(example(EXAMPLE, "keepalived.conf")).unwrap();
    for (theirs, ours) in [
        // This option requires that only root can write to the program's directory, which is not
        // true for a developer's build.
        ("enable_script_security", ""),
        (INTERVAL, interval),
        (FALL, fall),
    ] {
        assert_eq!(text.matches(theirs).count(), 1, "{theirs}");
        text = text.replace(theirs, ours);
    }
    let run = lab.run_directory();
    let path = |name: &str| run.join(format!("keepalived{number}{name}"));
    fs::write(path(".conf"), text).unwrap();
    let mut command = Command::new("keepalived");
    // The file calls `lb` by its name.
    command.env("PATH", binaries::search_path().unwrap());
    command.env("LB_SOCKET", balancer.socket());
    command.args(["--dont-fork", "--log-console", "--log-detail", "--vrrp"]);
    command.args(["--config-id", &format!("lb{number}")]);
    command.arg("--use-file").arg(path(".conf"));
    command.arg("--pid").arg(path(".pid"));
    command.arg("--vrrp_pid").arg(path("-vrrp.pid"));
    let namespace = &lab.balancers()[number - 1];
    namespace.spawn(command, &path(".log")).unwrap()
}

#[test]
fn the_vip_moves_to_the_working_balancer_and_stays_there() {
    privileged!(alone);
    let Some(mut it) = KeepalivedPair::start(PATIENT_FALL) else {
        return;
    };
    let client = it.pair.lab.client().clone();
    let (active, standby) = it.roles();
    let term = it.pair.cluster_term();
    let clients = Clients::start(&client);
    it.pair.wait_for_writes(&clients);

    // Only the agent is killed and restarted: this must have no effect.
    it.pair.balancer(active).kill().unwrap();
    it.pair.balancer(active).start_again().unwrap();
    thread::sleep(QUIET);
    it.pair.wait_for_writes(&clients);
    it.must_be_active(active);

    // The active balancer loses its link.
    let before = it.pair.balancer(active).output();
    let cut = Instant::now();
    it.pair.lab.unplug_balancer(active).unwrap();
    it.pair.wait_for_writes(&clients);
    assert!(has_vip(it.pair.namespace(standby)));

    // When the link is back, the other balancer keeps the VIP.
    it.pair.lab.plug_balancer(active).unwrap();
    it.wait_for_standby(active);
    let back = Instant::now();
    thread::sleep(QUIET);
    it.must_be_active(standby);
    it.pair.wait_for_writes(&clients);

    let seen = clients.stop();
    println!("the active balancer was disconnected: {}", seen.outage(cut));
    // Clients may also see errors because of an election of the cluster, on a busy machine.
    if it.pair.cluster_term() == term {
        let failures = failures_outside(&seen.patient_writes, cut, back);
        assert_eq!(failures, [""; 0], "{before}\n{}", it.pair.logs());
    }
    for report in [&seen.frequent_writes, &seen.patient_writes] {
        assert_eq!(report.lost(&client, address::WRITE).unwrap(), [""; 0]);
    }
    // The other balancer does not know the connections of the failed one, and resets them.
    let mut failures = seen.patient_writes.failures();
    assert!(failures.any(|(_, how)| *how == Failure::Reset));
    let stats = it.pair.balancer(standby).stats().unwrap();
    assert!(stats.packets("unknown_flow") > 0);
    it.shut_down();
}

#[test]
fn open_connections_continue_when_the_vip_moves() {
    privileged!(alone);
    const CONNECTIONS: usize = 40;
    let Some(mut it) = KeepalivedPair::start_replicating() else {
        return;
    };
    let (active, standby) = it.roles();
    let term = it.pair.cluster_term();
    let from = SocketAddr::new(Family::V4.unspecified(), 0);
    let services = [Family::V4.read(), Family::V4.write()].into_iter().cycle();
    let client = it.pair.lab.client().clone();
    let mut calls: Vec<Call> = client.enter(|| {
        let services = services.take(CONNECTIONS);
        services
            .map(|service| Call::connect(from, service).unwrap())
            .collect()
    });
    let is_replicated = |status: &Status| {
        let peer = status.peer.as_ref();
        peer.is_some_and(|peer| peer.replicated == CONNECTIONS as u64)
    };
    let balancer = it.pair.balancer(active);
    balancer
        .wait_for_status(
            "all connections are replicated",
            WAIT_TIMEOUT,
            is_replicated,
        )
        .unwrap();
    it.pair.lab.unplug_balancer(active).unwrap();
    wait("the VIP on the other balancer", || {
        has_vip(it.pair.namespace(standby))
    });
    let failures = failures_of(&mut calls);
    // On a busy machine, the leader may change during the test. Its connections are reset then.
    if it.pair.cluster_term() == term {
        assert_eq!(failures, [], "{}", it.pair.logs());
    }

    // The VIP returns in a planned switchover.
    it.pair.lab.plug_balancer(active).unwrap();
    it.wait_for_standby(active);
    let balancer = it.pair.balancer(standby);
    balancer
        .wait_for_status(
            "all connections are replicated",
            WAIT_TIMEOUT,
            is_replicated,
        )
        .unwrap();
    balancer.lb(&["handover"]).unwrap();
    it.daemons[standby - 1].terminate(WAIT_TIMEOUT).unwrap();
    it.must_be_active(active);
    let failures = failures_of(&mut calls);
    if it.pair.cluster_term() == term {
        assert_eq!(failures, [], "{}", it.pair.logs());
    }
    it.shut_down();
}

/// Returns the failures of open connections.
fn failures_of(calls: &mut [Call]) -> Vec<Failure> {
    let results = calls.iter_mut().map(Call::ping);
    results.filter_map(Result::err).collect()
}

/// Returns the writes that failed before `from`, and those that started after `until` and failed.
fn failures_outside(report: &Report, from: Instant, until: Instant) -> Vec<String> {
    let outside = report
        .failures()
        .filter(|(attempt, _)| attempt.ended < from || attempt.started >= until);
    outside
        .map(|(attempt, how)| format!("{}: {how}", attempt.key))
        .collect()
}

#[test]
fn the_vip_moves_when_lb_or_keepalived_is_stopped() {
    privileged!();
    let Some(mut it) = KeepalivedPair::start(FALL) else {
        return;
    };
    let (first, second) = it.roles();
    let clients = Clients::start(it.pair.lab.client());
    it.pair.wait_for_writes(&clients);

    // The agent is terminated: this removes the data path, and the check script fails.
    let stopped = Instant::now();
    assert!(it.pair.balancer(first).terminate().unwrap().success());
    wait("the VIP on the other balancer", || {
        has_vip(it.pair.namespace(second)) && !has_vip(it.pair.namespace(first))
    });
    it.pair.wait_for_writes(&clients);
    println!("lb was terminated: {}", clients.stop().outage(stopped));

    // After the restart, it remains the backup until the other one is stopped.
    it.pair.balancer(first).start_again().unwrap();
    it.wait_for_standby(first);
    thread::sleep(QUIET);
    it.must_be_active(second);
    let clients = Clients::start(it.pair.lab.client());
    it.pair.wait_for_writes(&clients);
    let planned = Instant::now();
    it.daemons[second - 1].terminate(WAIT_TIMEOUT).unwrap();
    it.pair.wait_for_writes(&clients);
    it.must_be_active(first);
    println!(
        "keepalived was terminated: {}",
        clients.stop().outage(planned)
    );
    it.shut_down();
}

#[test]
fn time_without_writes_after_the_active_balancer_is_disconnected() {
    privileged!(alone);
    let Some(mut it) = KeepalivedPair::start(FALL) else {
        return;
    };
    for interval in INTERVALS {
        it.set_interval(interval);
        for _ in 0..ROUNDS {
            let (active, standby) = it.roles();
            let clients = Clients::start(it.pair.lab.client());
            it.pair.wait_for_writes(&clients);
            let cut = Instant::now();
            it.pair.lab.unplug_balancer(active).unwrap();
            it.pair.wait_for_writes(&clients);
            println!("{interval}: {}", clients.stop().outage(cut));
            it.pair.lab.plug_balancer(active).unwrap();
            it.wait_for_standby(active);
            it.must_be_active(standby);
        }
    }
    it.shut_down();
}
