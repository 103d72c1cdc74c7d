//! Tests `examples/keepalived`: one balancer has the VIP, and the other balancer takes over when
//! the first one fails.

use std::io::ErrorKind;
use std::net::SocketAddr;
use std::process::Command;
use std::time::{Duration, Instant};
use std::{fs, thread};

use lb_tests::balancer::{Balancer, Status};
use lb_tests::http::Connection;
use lb_tests::lab::address::Family;
use lb_tests::lab::{Lab, Process, Spec, address};
use lb_tests::traffic::Failure;
use lb_tests::traffic::writes::Report;
use lb_tests::{binaries, privileged};

use crate::fixture::{ServerConnection, WAIT_TIMEOUT};
use crate::pair::setup::{Clients, Pair, example, has_vip, replication_settings, wait};

const EXAMPLE: &str = "keepalived";
/// Lines of the example's `keepalived.conf` that the tests replace.
const INTERVAL: &str = "advert_int 0.1";
const FALL: &str = "fall 3";
/// Replaces `FALL` to tolerate busy machines, where `lb` may take longer to start.
pub const PATIENT_FALL: &str = "fall 15";
/// Replaces `INTERVAL` to tolerate busy machines, where advertisements may be late. With the short
/// interval, the VIP could move at any time.
pub const PATIENT_INTERVAL: &str = "advert_int 1";
/// On a busy machine, a slow replica would lose its readers to the other one.
const PATIENT_CHECK: &str = "[pool.kv.check]\ntimeout = \"10s\"\n";
/// The advertisement intervals that are measured, `ROUNDS` times each.
const INTERVALS: [&str; 3] = ["advert_int 0.1", "advert_int 0.3", "advert_int 1"];
const ROUNDS: usize = 3;
/// How long to wait to make sure that nothing happens. This is longer than any reaction of
/// keepalived takes.
const QUIET_TIME: Duration = Duration::from_secs(3);

/// Two balancers with keepalived.
struct KeepalivedPair {
    // Declared before the pair, so that the daemons are dropped first.
    daemons: [Process; 2],
    pair: Pair,
}

impl KeepalivedPair {
    /// Starts the pair with the example's `keepalived.conf` and this `fall` line.
    fn start(fall: &str) -> Option<Self> {
        let spec = Spec::for_test(3).without_elections();
        let pair = Pair::start(EXAMPLE, spec, &["keepalived"])?;
        let daemons = start_daemons(&pair.lab, &pair.balancers, INTERVAL, fall);
        Some(Self { daemons, pair })
    }

    /// Same as [`start`](Self::start), with replicated connections and settings for busy machines.
    fn start_replicating() -> Option<Self> {
        let replicate = |lab: &Lab| replication_settings(lab, EXAMPLE) + PATIENT_CHECK;
        let spec = Spec::for_test(3).without_elections();
        let pair = Pair::start_with(EXAMPLE, spec, &["keepalived"], replicate)?;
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

    /// Waits until exactly one balancer has the VIP. Returns the numbers of the active balancer and
    /// of the standby balancer.
    fn roles(&self) -> (usize, usize) {
        let mut active = 0;
        wait("exactly one balancer with the VIP", || {
            let mut with_vip = vec![1, 2];
            with_vip.retain(|&number| has_vip(self.pair.namespace(number)));
            active = with_vip.first().copied().unwrap_or_default();
            with_vip.len() == 1
        });
        (active, 3 - active)
    }

    /// Checks that balancer `number` has the VIP and the other one does not.
    fn expect_active(&self, number: usize) {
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
    for (original, replacement) in [
        // This option requires that only root can write to the program's directory, which is not
        // true for a developer's build.
        ("enable_script_security", ""),
        (INTERVAL, interval),
        (FALL, fall),
    ] {
        assert_eq!(text.matches(original).count(), 1, "{original}");
        text = text.replace(original, replacement);
    }
    let run = lab.run_directory();
    let path = |name: &str| run.join(format!("keepalived{number}{name}"));
    fs::write(path(".conf"), text).unwrap();
    let mut command = Command::new("keepalived");
    // `keepalived.conf` runs `lb` without a path.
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
    privileged!();
    let Some(mut setup) = KeepalivedPair::start(PATIENT_FALL) else {
        return;
    };
    let client = setup.pair.lab.client().clone();
    let (active, standby) = setup.roles();
    let changes = setup.pair.role_changes();
    let clients = Clients::start(&client);
    setup.pair.wait_for_writes(&clients);

    // Only the agent is killed and restarted: this must have no effect.
    setup.pair.balancer(active).kill().unwrap();
    setup.pair.balancer(active).start_process().unwrap();
    thread::sleep(QUIET_TIME);
    setup.pair.wait_for_writes(&clients);
    setup.expect_active(active);

    // The active balancer loses its link.
    println!("{}", setup.pair.balancer(active).output());
    let mut idle = client.enter(|| Connection::open(address::WRITE, WAIT_TIMEOUT).unwrap());
    let unplugged_at = Instant::now();
    setup.pair.lab.unplug_balancer(active).unwrap();
    setup.pair.wait_for_writes(&clients);
    assert!(has_vip(setup.pair.namespace(standby)));
    // The standby balancer does not know the connections of the failed balancer, and resets them.
    // The writers cannot show this: a writer that waits for a response sends no packets.
    let error = idle.request("GET", "/whoami", None).unwrap_err();
    assert_eq!(error.kind(), ErrorKind::ConnectionReset);
    // Let such a writer time out. Otherwise, it would get its response when the link is back, and
    // its next write would be reset.
    thread::sleep(QUIET_TIME);

    // When the link is back, the other balancer keeps the VIP.
    setup.pair.lab.plug_balancer(active).unwrap();
    setup.wait_for_standby(active);
    let plugged_at = Instant::now();
    thread::sleep(QUIET_TIME);
    setup.expect_active(standby);
    setup.pair.wait_for_writes(&clients);

    let reports = clients.stop();
    println!(
        "the active balancer was disconnected: {}",
        reports.outage(unplugged_at)
    );
    let failures = failures_outside(&reports.patient_writes, unplugged_at, plugged_at);
    setup
        .pair
        .expect_none(&failures, changes, "writes with both links");
    for report in [&reports.frequent_writes, &reports.patient_writes] {
        assert_eq!(report.lost(&client, address::WRITE).unwrap(), [""; 0]);
    }
    let stats = setup.pair.balancer(standby).stats().unwrap();
    assert!(stats.packets("unknown_flow") > 0);
    setup.shut_down();
}

#[test]
fn open_connections_continue_when_the_vip_moves() {
    privileged!();
    const CONNECTIONS: usize = 40;
    let Some(mut setup) = KeepalivedPair::start_replicating() else {
        return;
    };
    let (active, standby) = setup.roles();
    let changes = setup.pair.role_changes();
    let from = SocketAddr::new(Family::V4.unspecified(), 0);
    let services = [Family::V4.read(), Family::V4.write()].into_iter().cycle();
    let client = setup.pair.lab.client().clone();
    let mut connections: Vec<ServerConnection> = client.enter(|| {
        let services = services.take(CONNECTIONS);
        services
            .map(|service| ServerConnection::connect(from, service).unwrap())
            .collect()
    });
    let is_replicated = |status: &Status| {
        let peer = status.peer.as_ref();
        peer.is_some_and(|peer| peer.synced && peer.replicated == CONNECTIONS as u64)
    };
    let balancer = setup.pair.balancer(active);
    balancer
        .wait_for_status(
            "all connections are replicated",
            WAIT_TIMEOUT,
            is_replicated,
        )
        .unwrap();
    setup.pair.lab.unplug_balancer(active).unwrap();
    wait("the VIP on the other balancer", || {
        has_vip(setup.pair.namespace(standby))
    });
    let failures = failures_of(&mut connections);
    setup
        .pair
        .expect_none(&failures, changes, "the VIP has moved");

    // The link between the balancers times out at about this moment. Until then, it looks good
    // enough for a handover.
    let is_alone = |status: &Status| status.peer.as_ref().is_some_and(|peer| !peer.connected);
    for balancer in &mut setup.pair.balancers {
        balancer
            .wait_for_status("the loss of the peer", WAIT_TIMEOUT, is_alone)
            .unwrap();
    }

    // The VIP returns in a planned switchover.
    setup.pair.lab.plug_balancer(active).unwrap();
    setup.wait_for_standby(active);
    let balancer = setup.pair.balancer(standby);
    balancer
        .wait_for_status(
            "all connections are replicated",
            WAIT_TIMEOUT,
            is_replicated,
        )
        .unwrap();
    balancer.lb(&["handover"]).unwrap();
    setup.daemons[standby - 1].terminate(WAIT_TIMEOUT).unwrap();
    setup.expect_active(active);
    let failures = failures_of(&mut connections);
    setup
        .pair
        .expect_none(&failures, changes, "the VIP has returned");
    setup.shut_down();
}

/// Sends a request on each connection and returns the failures.
fn failures_of(connections: &mut [ServerConnection]) -> Vec<Failure> {
    let results = connections.iter_mut().map(ServerConnection::ping);
    results.filter_map(Result::err).collect()
}

/// Returns the writes that failed before `from`, and those that started after `until` and failed.
fn failures_outside(report: &Report, from: Instant, until: Instant) -> Vec<String> {
    let outside = report
        .failures()
        .filter(|(attempt, _)| attempt.ended < from || attempt.started >= until);
    outside
        .map(|(attempt, failure)| format!("{}: {failure}", attempt.key))
        .collect()
}

#[test]
fn the_vip_moves_when_lb_or_keepalived_is_stopped() {
    privileged!();
    let Some(mut setup) = KeepalivedPair::start(FALL) else {
        return;
    };
    let (first, second) = setup.roles();
    let clients = Clients::start(setup.pair.lab.client());
    setup.pair.wait_for_writes(&clients);

    // The agent is terminated: this removes the data path, and the check script fails.
    let stopped = Instant::now();
    assert!(setup.pair.balancer(first).terminate().unwrap().success());
    wait("the VIP on the other balancer", || {
        has_vip(setup.pair.namespace(second)) && !has_vip(setup.pair.namespace(first))
    });
    setup.pair.wait_for_writes(&clients);
    println!("lb was terminated: {}", clients.stop().outage(stopped));

    // After the restart, the first balancer remains the backup until keepalived on the second
    // balancer is stopped.
    setup.pair.balancer(first).start_process().unwrap();
    setup.wait_for_standby(first);
    thread::sleep(QUIET_TIME);
    setup.expect_active(second);
    let clients = Clients::start(setup.pair.lab.client());
    setup.pair.wait_for_writes(&clients);
    let terminated_at = Instant::now();
    setup.daemons[second - 1].terminate(WAIT_TIMEOUT).unwrap();
    setup.pair.wait_for_writes(&clients);
    setup.expect_active(first);
    println!(
        "keepalived was terminated: {}",
        clients.stop().outage(terminated_at)
    );
    setup.shut_down();
}

mod bench {
    use super::*;

    #[test]
    fn time_without_writes_after_the_active_balancer_is_disconnected() {
        privileged!();
        let Some(mut setup) = KeepalivedPair::start(FALL) else {
            return;
        };
        for interval in INTERVALS {
            setup.set_interval(interval);
            for _ in 0..ROUNDS {
                let (active, standby) = setup.roles();
                let clients = Clients::start(setup.pair.lab.client());
                setup.pair.wait_for_writes(&clients);
                let unplugged_at = Instant::now();
                setup.pair.lab.unplug_balancer(active).unwrap();
                setup.pair.wait_for_writes(&clients);
                println!("{interval}: {}", clients.stop().outage(unplugged_at));
                setup.pair.lab.plug_balancer(active).unwrap();
                setup.wait_for_standby(active);
                setup.expect_active(standby);
            }
        }
        setup.shut_down();
    }
}
