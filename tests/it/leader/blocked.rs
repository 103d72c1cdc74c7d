//! Clients that wait for a response of a failed leader. They send no packets that the balancer
//! could answer with a RST, so the balancer must send the RST on its own initiative.

use std::collections::BTreeSet;
use std::io::{self, ErrorKind};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use anyhow::Result;
use lb_tests::balancer::{Status, WRITE_SERVICE};
use lb_tests::deployment::Deployment;
use lb_tests::http::Connection;
use lb_tests::lab::{Spec, address};
use lb_tests::privileged;
use lb_tests::traffic::sampling::Sample;
use serde_json::json;

use super::trial::name;
use crate::fixture::{WAIT_TIMEOUT, ip};

/// Maximum time from the leader change until a waiting client is reset. The reset normally takes a
/// few milliseconds, but longer on a busy machine.
const RESET_MAX: Duration = Duration::from_millis(1500);

/// Pause between two calls of `lb status`.
const STATUS_PAUSE: Duration = Duration::from_millis(5);

/// How long a client may still be refused after a new leader was elected.
const UPDATE_DELAY: Duration = Duration::from_millis(100);

/// Pause after a refused connection.
const RETRY_PAUSE: Duration = Duration::from_millis(50);

#[test]
fn idle_clients_of_a_stopped_leader_are_reset() {
    privileged!();
    let mut deployment = Deployment::start(&Spec::for_test(3)).unwrap();
    let blocked = Blocked::connect(&deployment);
    let old_leader = blocked.leader;
    // From now on, the node's kernel acknowledges packets, but there is no response.
    blocked.check(&mut deployment, |deployment| {
        deployment.cluster.suspend(old_leader).unwrap()
    });
    deployment.cluster.resume(old_leader).unwrap();
    deployment.cluster.wait_until_settled(WAIT_TIMEOUT).unwrap();
    deployment.shut_down().unwrap();
}

#[test]
fn a_retransmitted_syn_reaches_the_new_leader() {
    privileged!();
    let deployment = Deployment::start(&Spec::for_test(3)).unwrap();
    let old_leader = deployment.cluster.wait_until_settled(WAIT_TIMEOUT).unwrap();
    let refusals_before = refusals(&deployment);
    let status = deployment.balancer.watch_status(STATUS_PAUSE);
    ip(
        deployment.lab.switch(),
        &format!("link set {} down", name(old_leader)),
    );
    let connecting = deployment.lab.client().background(|| {
        let start = Instant::now();
        let mut refused = Vec::new();
        // The kernel retransmits the SYN after one second, and again after two more. If the
        // election takes longer than that, there is no leader, and the client is refused and tries
        // again.
        let outcome = loop {
            let outcome = Connection::open(address::WRITE, WAIT_TIMEOUT)
                .and_then(|mut connection| connection.request("GET", "/whoami", None));
            match outcome {
                Err(error)
                    if error.kind() == ErrorKind::ConnectionRefused
                        && start.elapsed() < WAIT_TIMEOUT =>
                {
                    refused.push(Instant::now());
                    thread::sleep(RETRY_PAUSE);
                }
                other => break other,
            }
        };
        let node = outcome.map(|answer| answer.json()["node"].clone());
        (start.elapsed(), refused, node)
    });
    let new_leader = deployment
        .cluster
        .wait_for_leader(Some(old_leader), WAIT_TIMEOUT)
        .unwrap();
    let (took, refused, outcome) = connecting.join().unwrap();
    println!(
        "{outcome:?} after {took:?} and {} refused connections",
        refused.len()
    );
    assert_eq!(outcome.unwrap(), new_leader);
    let samples = status.stop();
    for time in &refused {
        let leaders = leaders_around(&samples, *time);
        let has_one_leader = leaders.len() == 1 && !leaders.contains(&Vec::new());
        assert!(
            !has_one_leader,
            "refused although the leader was always {leaders:?}"
        );
    }
    // No connection may be refused for any reason other than a missing leader.
    let [all, leaderless] = refusals(&deployment);
    let count = refused.len() as u64;
    let [all_before, leaderless_before] = refusals_before;
    assert_eq!(leaderless - leaderless_before, count);
    assert_eq!(all - all_before, count);
    ip(
        deployment.lab.switch(),
        &format!("link set {} up", name(old_leader)),
    );
    deployment.cluster.wait_until_settled(WAIT_TIMEOUT).unwrap();
    deployment.shut_down().unwrap();
}

/// Returns the number of refused connections to the write service, and the number of connections
/// to any service that were refused because it had no target.
fn refusals(deployment: &Deployment) -> [u64; 2] {
    let stats = deployment.balancer.stats().unwrap();
    let all = stats.service(WRITE_SERVICE).refused;
    [all, stats.packets("no_target")]
}

/// Returns the write service's targets in each status around the time `time`: from the last status
/// that is at least [`UPDATE_DELAY`] older, to the first one that is newer.
fn leaders_around(samples: &[Sample<Result<Status>>], time: Instant) -> BTreeSet<Vec<&str>> {
    let from = samples
        .iter()
        .rposition(|sample| sample.ended + UPDATE_DELAY <= time);
    let to = samples.iter().position(|sample| sample.started >= time);
    let samples =
        &samples[from.expect("there is an earlier status")..=to.expect("there is a later status")];
    samples
        .iter()
        .map(|sample| {
            sample
                .value
                .as_ref()
                .expect("a status")
                .targets(WRITE_SERVICE)
        })
        .collect()
}

#[test]
fn idle_clients_of_an_unreachable_leader_are_reset() {
    privileged!();
    let mut deployment = Deployment::start(&Spec::for_test(3)).unwrap();
    let blocked = Blocked::connect(&deployment);
    let port = name(blocked.leader);
    // Not even the node's kernel answers.
    blocked.check(&mut deployment, |deployment| {
        ip(deployment.lab.switch(), &format!("link set {port} down"));
    });
    ip(deployment.lab.switch(), &format!("link set {port} up"));
    deployment.cluster.wait_until_settled(WAIT_TIMEOUT).unwrap();
    deployment.shut_down().unwrap();
}

/// Connections to the write service that were answered by the leader.
struct Blocked {
    leader: usize,
    /// Sends nothing after the leader has failed.
    idle: Connection,
    /// Sends half of a request after the leader has failed.
    half_sent: Connection,
    /// Sends a complete request after the leader has failed.
    waiting: Connection,
}

impl Blocked {
    fn connect(deployment: &Deployment) -> Self {
        let leader = deployment.cluster.wait_until_settled(WAIT_TIMEOUT).unwrap();
        let connect = || {
            let mut connection = Connection::open(address::WRITE, WAIT_TIMEOUT).unwrap();
            let answer = connection.request("GET", "/whoami", None).unwrap();
            assert_eq!(answer.json()["node"], leader, "the leader has changed");
            connection
        };
        let [idle, half_sent, waiting] = deployment
            .lab
            .client()
            .enter(|| [(); 3].map(|()| connect()));
        Self {
            leader,
            idle,
            half_sent,
            waiting,
        }
    }

    /// Makes the leader fail. All three connections must be reset shortly after `lb` has removed
    /// the leader.
    fn check(self, deployment: &mut Deployment, inject_fault: impl FnOnce(&mut Deployment)) {
        let Self {
            leader,
            idle,
            mut half_sent,
            mut waiting,
        } = self;
        let status = deployment.balancer.watch_status(STATUS_PAUSE);
        inject_fault(deployment);
        half_sent
            .send_bytes(b"POST /kv HTTP/1.1\r\nhost: lab\r\ncontent-le")
            .unwrap();
        let body = json!({ "key": "blocked", "value": "for ever" });
        waiting.send("POST", "/kv", Some(&body)).unwrap();
        let ends = [
            ("idle", wait_in_recv(idle)),
            ("half-sent", wait_in_recv(half_sent)),
            ("unanswered", wait_in_recv(waiting)),
        ];
        let ends = ends.map(|(client, end)| (client, end.join().unwrap()));
        // Read the status until the leader is removed.
        deployment
            .balancer
            .wait_for_status("the update", WAIT_TIMEOUT, |status| {
                !status
                    .targets(WRITE_SERVICE)
                    .contains(&name(leader).as_str())
            })
            .unwrap();
        let samples = status.stop();
        let before_update = samples
            .iter()
            .filter(|sample| sample.value.is_ok())
            .take_while(|sample| {
                let status = sample.value.as_ref().unwrap();
                status.targets(WRITE_SERVICE) == [name(leader)]
            });
        let last_seen_as_leader = before_update
            .last()
            .expect("lb used the old leader before")
            .started;
        for (client, (time, outcome)) in ends {
            assert_eq!(
                outcome,
                Err(io::ErrorKind::ConnectionReset),
                "the {client} connection"
            );
            let took = time.saturating_duration_since(last_seen_as_leader);
            println!("the {client} connection was reset {took:?} after the update (maximum)");
            assert!(took < RESET_MAX, "{took:?}");
        }
    }
}

type TimedOutcome = (Instant, std::result::Result<u16, io::ErrorKind>);

/// Starts a thread that waits for a response. The thread returns the time at which the wait ended,
/// and the status code or the error.
fn wait_in_recv(mut connection: Connection) -> JoinHandle<TimedOutcome> {
    std::thread::spawn(move || {
        let outcome = connection.receive();
        let outcome = outcome
            .map(|answer| answer.status)
            .map_err(|error| error.kind());
        (Instant::now(), outcome)
    })
}
