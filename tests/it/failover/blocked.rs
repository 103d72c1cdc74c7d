//! Clients that wait for a response of a failed leader. They send no packets that the balancer
//! could answer with a RST, so it must send the RST without a packet from the client.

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
use super::{WAIT_TIMEOUT, ip};

/// Maximum time from the leader change until a waiting client is reset. Normally, it takes some
/// milliseconds, and longer on a busy machine.
const RESET_MAX: Duration = Duration::from_millis(1500);

/// Pause between two calls of `lb status`.
const LOOK_PAUSE: Duration = Duration::from_millis(5);

/// How long a client may still be refused after a new leader was elected.
const UPDATE_DELAY: Duration = Duration::from_millis(100);

/// Pause after a refused connection.
const PAUSE: Duration = Duration::from_millis(50);

#[test]
fn idle_clients_of_a_stopped_leader_are_reset() {
    privileged!();
    let mut it = Deployment::start(&Spec::for_test(3)).unwrap();
    let blocked = Blocked::connect(&it);
    let old = blocked.leader;
    // From now on, the node's kernel acknowledges packets, but there is no response.
    blocked.check(&mut it, |it| it.cluster.suspend(old).unwrap());
    it.cluster.resume(old).unwrap();
    it.cluster.wait_until_settled(WAIT_TIMEOUT).unwrap();
    it.shut_down().unwrap();
}

#[test]
fn a_retransmitted_syn_reaches_the_new_leader() {
    privileged!();
    let it = Deployment::start(&Spec::for_test(3)).unwrap();
    let old = it.cluster.wait_until_settled(WAIT_TIMEOUT).unwrap();
    let refusals_before = refusals(&it);
    let status = it.balancer.watch_status(LOOK_PAUSE);
    ip(it.lab.switch(), &format!("link set {} down", name(old)));
    let connecting = it.lab.client().background(|| {
        let begun = Instant::now();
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
                        && begun.elapsed() < WAIT_TIMEOUT =>
                {
                    refused.push(Instant::now());
                    thread::sleep(PAUSE);
                }
                other => break other,
            }
        };
        let node = outcome.map(|answer| answer.json()["node"].clone());
        (begun.elapsed(), refused, node)
    });
    let new = it.cluster.wait_for_leader(Some(old), WAIT_TIMEOUT).unwrap();
    let (took, refused, outcome) = connecting.join().unwrap();
    println!(
        "{outcome:?} after {took:?} and {} refused connections",
        refused.len()
    );
    assert_eq!(outcome.unwrap(), new);
    let looks = status.stop();
    for at in &refused {
        let leaders = leaders_around(&looks, *at);
        let has_one_leader = leaders.len() == 1 && !leaders.contains(&Vec::new());
        assert!(
            !has_one_leader,
            "refused although the leader was always {leaders:?}"
        );
    }
    // No connection may be refused for another reason than a missing leader.
    let [all, leaderless] = refusals(&it);
    let count = refused.len() as u64;
    let [all_before, leaderless_before] = refusals_before;
    assert_eq!(leaderless - leaderless_before, count);
    assert_eq!(all - all_before, count);
    ip(it.lab.switch(), &format!("link set {} up", name(old)));
    it.cluster.wait_until_settled(WAIT_TIMEOUT).unwrap();
    it.shut_down().unwrap();
}

/// Returns the number of refused connections to the write service, and the number of connections
/// to any service that were refused because it had no target.
fn refusals(it: &Deployment) -> [u64; 2] {
    let stats = it.balancer.stats().unwrap();
    let all = stats.service(WRITE_SERVICE).refused;
    [all, stats.packets("no_target")]
}

/// Returns the write service's targets in each status around the time `at`: from the last status
/// that is at least [`UPDATE_DELAY`] older, to the first one that is newer.
fn leaders_around(looks: &[Sample<Result<Status>>], at: Instant) -> BTreeSet<Vec<&str>> {
    let from = looks
        .iter()
        .rposition(|look| look.ended + UPDATE_DELAY <= at);
    let to = looks.iter().position(|look| look.started >= at);
    let looks =
        &looks[from.expect("there is an earlier status")..=to.expect("there is a later status")];
    looks
        .iter()
        .map(|look| {
            look.value
                .as_ref()
                .expect("a status")
                .targets(WRITE_SERVICE)
        })
        .collect()
}

#[test]
fn idle_clients_of_an_unreachable_leader_are_reset() {
    privileged!();
    let mut it = Deployment::start(&Spec::for_test(3)).unwrap();
    let blocked = Blocked::connect(&it);
    let port = name(blocked.leader);
    // Not even the node's kernel answers.
    blocked.check(&mut it, |it| {
        ip(it.lab.switch(), &format!("link set {port} down"));
    });
    ip(it.lab.switch(), &format!("link set {port} up"));
    it.cluster.wait_until_settled(WAIT_TIMEOUT).unwrap();
    it.shut_down().unwrap();
}

/// Connections to the write service that were answered by the leader.
struct Blocked {
    leader: usize,
    idle: Connection,
    halfway: Connection,
    waiting: Connection,
}

impl Blocked {
    fn connect(it: &Deployment) -> Self {
        let leader = it.cluster.wait_until_settled(WAIT_TIMEOUT).unwrap();
        let connect = || {
            let mut connection = Connection::open(address::WRITE, WAIT_TIMEOUT).unwrap();
            let answer = connection.request("GET", "/whoami", None).unwrap();
            assert_eq!(answer.json()["node"], leader, "the leader has changed");
            connection
        };
        let [idle, halfway, waiting] = it.lab.client().enter(|| [(); 3].map(|()| connect()));
        Self {
            leader,
            idle,
            halfway,
            waiting,
        }
    }

    /// Lets the leader fail. All three connections must be reset shortly after `lb` has removed the
    /// leader.
    fn check(self, it: &mut Deployment, strike: impl FnOnce(&mut Deployment)) {
        let Self {
            leader,
            idle,
            mut halfway,
            mut waiting,
        } = self;
        let status = it.balancer.watch_status(LOOK_PAUSE);
        strike(it);
        halfway
            .send_bytes(b"POST /kv HTTP/1.1\r\nhost: lab\r\ncontent-le")
            .unwrap();
        let body = json!({ "key": "blocked", "value": "for ever" });
        waiting.send("POST", "/kv", Some(&body)).unwrap();
        let ends = [
            ("idle", wait_in_recv(idle)),
            ("half-sent", wait_in_recv(halfway)),
            ("unanswered", wait_in_recv(waiting)),
        ];
        let ends = ends.map(|(client, end)| (client, end.join().unwrap()));
        // Read the status until the leader is removed.
        it.balancer
            .wait_for_status("the update", WAIT_TIMEOUT, |status| {
                !status
                    .targets(WRITE_SERVICE)
                    .contains(&name(leader).as_str())
            })
            .unwrap();
        let looks = status.stop();
        let before_flip = looks
            .iter()
            .filter(|look| look.value.is_ok())
            .take_while(|look| {
                let status = look.value.as_ref().unwrap();
                status.targets(WRITE_SERVICE) == [name(leader)]
            });
        let flipped_after = before_flip
            .last()
            .expect("lb used the old leader before")
            .started;
        for (client, (at, outcome)) in ends {
            assert_eq!(
                outcome,
                Err(io::ErrorKind::ConnectionReset),
                "the {client} connection"
            );
            let took = at.saturating_duration_since(flipped_after);
            println!("the {client} connection was reset {took:?} after the update (maximum)");
            assert!(took < RESET_MAX, "{took:?}");
        }
    }
}

type End = (Instant, std::result::Result<u16, io::ErrorKind>);

/// Waits for a response. Returns the time and the status code or the error.
fn wait_in_recv(mut connection: Connection) -> JoinHandle<End> {
    std::thread::spawn(move || {
        let outcome = connection.receive();
        let outcome = outcome
            .map(|answer| answer.status)
            .map_err(|error| error.kind());
        (Instant::now(), outcome)
    })
}
