//! `lb handover`: prepares a planned switch to the other balancer of a pair.

use std::io::Write;
use std::path::Path;
use std::thread;
use std::time::{Duration, Instant};

use lb_api::{PauseRequest, PauseResponse, PeerStatus, ResumeRequest, Status, path, printable};
use lb_config::ServiceName;
use serde_json::json;

use super::change::parse_duration;
use super::{Connection, Failure, client, print_json};

/// How long to wait for handshakes that began before the pause to finish.
const HANDSHAKE_TIME: Duration = Duration::from_millis(500);
/// How long the other balancer may take to get the last connections.
const REPLICATION_TIME: Duration = Duration::from_secs(5);
/// Time between two requests for the state of the replication.
const POLL_INTERVAL: Duration = Duration::from_millis(50);

#[derive(Debug, clap::Args)]
pub(super) struct Arguments {
    /// Time for the switch. After that, this balancer accepts new connections again
    #[arg(long, value_parser = parse_duration, value_name = "TIME", default_value = "20s")]
    timeout: Duration,
    #[command(flatten)]
    connection: Connection,
}

pub(super) fn execute(arguments: &Arguments, out: &mut dyn Write) -> Result<(), Failure> {
    let Connection { socket, json } = &arguments.connection;
    let prepared = prepare(socket, arguments.timeout);
    if *json {
        let answer = json!({
            "handed_over": prepared.is_ok(),
            "peer": prepared.as_ref().ok().map(|peer| peer.address),
            "connections": prepared.as_ref().ok().map(|peer| peer.connections),
            "reason": prepared.as_ref().err().map(reason),
        });
        print_json(&answer, out)?;
    } else if let Ok(peer) = &prepared {
        writeln!(
            out,
            "{} connections continue on {}; new ones wait for {}, or until the VIPs have moved",
            peer.connections,
            peer.address,
            humantime::format_duration(arguments.timeout)
        )?;
    }
    out.flush()?;
    prepared.map(|_| ())
}

/// Returns the reason of a failure without the name of the command.
fn reason(failure: &Failure) -> String {
    match failure {
        Failure::NotHandedOver { reason } => reason.clone(),
        other => other.to_string(),
    }
}

/// Pauses all services until the other balancer has all connections. If this fails, all services
/// that were paused here resume.
fn prepare(socket: &Path, timeout: Duration) -> Result<PeerStatus, Failure> {
    let status: Status = client::fetch(socket, path::STATUS)?;
    check_survival(connected_peer(&status)?)?;
    let mut paused = Vec::new();
    let prepared = pause_services(socket, &status, timeout, &mut paused)
        .and_then(|()| wait_until_replicated(socket));
    if prepared.is_err() {
        for service in paused {
            let request = ResumeRequest { service };
            // Ignore an error of this request, so that the original failure is reported. The
            // service also resumes by itself after the timeout.
            drop(client::post(socket, path::RESUME, &request));
        }
    }
    prepared
}

/// Pauses all services that are not paused yet, and adds them to `paused`.
fn pause_services(
    socket: &Path,
    status: &Status,
    timeout: Duration,
    paused: &mut Vec<ServiceName>,
) -> Result<(), Failure> {
    for service in &status.services {
        if service.resumes_in_ms.is_some() || paused.contains(&service.name) {
            continue;
        }
        let request = PauseRequest {
            service: service.name.clone(),
            timeout_ms: u64::try_from(timeout.as_millis()).unwrap_or(u64::MAX),
            drain: false,
        };
        let response: PauseResponse = client::parse(&client::post(socket, path::PAUSE, &request)?)?;
        paused.extend(response.services);
    }
    Ok(())
}

/// Waits until the other balancer has all connections that were open before the call.
fn wait_until_replicated(socket: &Path) -> Result<PeerStatus, Failure> {
    thread::sleep(HANDSHAKE_TIME);
    let start = Instant::now();
    loop {
        let status: Status = client::fetch(socket, path::STATUS)?;
        let waited = start.elapsed();
        let peer = connected_peer(&status)?;
        let is_current = peer
            .updated_ms
            .is_some_and(|age| Duration::from_millis(age) < waited);
        if is_current {
            check_survival(peer)?;
            return Ok(peer.clone());
        }
        if waited > REPLICATION_TIME {
            return Err(failure("the other balancer is too slow".to_owned()));
        }
        thread::sleep(POLL_INTERVAL);
    }
}

/// Fails if a handover would end connections. Connections that are only waiting to be replicated
/// are ignored, because the counts are up to a second old. `wait_until_replicated` uses
/// `updated_ms` instead to check that the other balancer has the newest connections.
fn check_survival(peer: &PeerStatus) -> Result<(), Failure> {
    let missing = peer.missing.iter();
    let missing = missing.filter(|missing| missing.reason != PeerStatus::PENDING);
    let reasons = missing.map(|missing| {
        let reason = printable(&missing.reason);
        format!(
            "{} connections would be lost: {reason}",
            missing.connections
        )
    });
    let reasons: Vec<String> = reasons.collect();
    match reasons.is_empty() {
        true => Ok(()),
        false => Err(failure(reasons.join("; "))),
    }
}

/// Returns the state of the replication, or why connections are not replicated.
fn connected_peer(status: &Status) -> Result<&PeerStatus, Failure> {
    let Some(peer) = &status.peer else {
        let reason = "connections are not replicated, because the configuration has no [peers]";
        return Err(failure(reason.to_owned()));
    };
    match (peer.connected, &peer.problem) {
        (true, _) => Ok(peer),
        (false, Some(problem)) => Err(failure(printable(problem))),
        (false, None) => Err(failure(
            "the other balancer is not connected yet".to_owned(),
        )),
    }
}

const fn failure(reason: String) -> Failure {
    Failure::NotHandedOver { reason }
}
