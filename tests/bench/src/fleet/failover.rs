//! Kills the leaders of many clusters at once, and measures what their clients and all others notice.

use std::net::SocketAddrV4;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result};
use lb_lab::http;
use lb_lab::lab::{Lab, address, join_result};
use lb_lab::wait::pause;

use super::FIRST_WRITE_PORT;
use super::servers::Servers;

/// Time without a leader.
const ELECTION: Duration = Duration::from_secs(2);
const TIMEOUT: Duration = Duration::from_secs(30);

/// The result of a round.
pub(super) struct Round {
    /// For each cluster, the milliseconds from the promotion until its waiting client has an answer.
    pub(super) added_ms: Vec<f64>,
    /// The milliseconds of each request to another cluster.
    pub(super) others_ms: Vec<f64>,
    /// The number of these requests that have failed.
    pub(super) failed_others: u32,
}

/// Replaces the leader `old` of the `victims` by the node `new`. Meanwhile, one client waits for each
/// victim, and another one writes to the `others` in turn.
pub(super) fn run(
    (lab, servers): (&Lab, &Servers),
    (victims, others): (&[u16], &[u16]),
    (old, new): (usize, usize),
) -> Result<Round> {
    let is_over = AtomicBool::new(false);
    thread::scope(|scope| {
        let bystander = scope.spawn(|| lab.client().enter(|| write_in_turn(others, &is_over)));
        servers.kill(victims, old);
        let wait = |&cluster| {
            scope.spawn(move || lab.client().enter(|| write(cluster).then(Instant::now)))
        };
        let clients: Vec<_> = victims.iter().map(wait).collect();
        // Without the random part, the promotion would always come right after a check.
        pause(ELECTION + Duration::from_millis(fastrand::u64(..100)));
        servers.promote(victims, new);
        let promoted = Instant::now();
        let answered = clients.into_iter().map(|client| join_result(client.join()));
        let answered: Vec<Option<Instant>> = answered.collect();
        is_over.store(true, Ordering::Relaxed);
        let (others_ms, failed_others) = join_result(bystander.join());
        servers.revive(lab, victims, old)?;
        let added = |answered: Option<Instant>| Some(milliseconds(answered? - promoted));
        let added_ms: Option<_> = answered.into_iter().map(added).collect();
        Ok(Round {
            added_ms: added_ms.context("a waiting client has not reached the new leader")?,
            others_ms,
            failed_others,
        })
    })
}

fn write_in_turn(clusters: &[u16], is_over: &AtomicBool) -> (Vec<f64>, u32) {
    let (mut times, mut failed) = (Vec::new(), 0);
    for &cluster in clusters.iter().cycle() {
        let started = Instant::now();
        failed += u32::from(!write(cluster));
        times.push(milliseconds(started.elapsed()));
        if is_over.load(Ordering::Relaxed) {
            break;
        }
        thread::sleep(Duration::from_millis(2));
    }
    (times, failed)
}

/// Returns true if a new connection to the write port of a cluster reaches its leader.
fn write(cluster: u16) -> bool {
    let service = SocketAddrV4::new(address::VIP, FIRST_WRITE_PORT + cluster);
    http::get(service, "/primary", TIMEOUT).is_ok_and(|response| response.status == 200)
}

fn milliseconds(time: Duration) -> f64 {
    time.as_secs_f64() * 1e3
}
