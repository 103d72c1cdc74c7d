//! `lb handover`: prepares a planned switch to another balancer.
//!
//! Another program decides which balancer gets the VIPs, so each balancer that may get them must have
//! all connections.

use std::collections::BTreeSet;
use std::io::Write;
use std::path::Path;
use std::thread;
use std::time::{Duration, Instant};

use lb_api::{
    Grade, PauseRequest, PauseResponse, PeerStatus, ResumeRequest, Status, path, printable,
};
use lb_config::ServiceName;
use serde_json::json;

use super::change::parse_duration;
use super::{Connection, Failure, client, print_json};

/// How long to wait for handshakes that began before the pause to finish.
const HANDSHAKE_TIME: Duration = Duration::from_millis(500);
/// How long the other balancers may take to get the last connections.
const REPLICATION_TIME: Duration = Duration::from_secs(5);
/// Time between two requests for the state of the replication.
const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// So many of the longest names fit into the body of a request to the admin API.
const SERVICES_PER_REQUEST: usize = 500;

/// The advice if connections would be lost.
const ACCEPT_LOSS: &str = "to switch anyway, move the VIPs without this command, for example by \
                           stopping keepalived: these clients must then connect again";
/// The advice if another balancer has a problem.
const CHECK_PEER: &str = "run `lb status` there, and try again when it is ready";

#[derive(Debug, clap::Args)]
pub(super) struct Arguments {
    /// Time for the switch. After that, this balancer accepts new connections again
    #[arg(long, value_parser = parse_duration, value_name = "TIME", default_value = "20s")]
    timeout: Duration,
    #[command(flatten)]
    connection: Connection,
}

/// The other balancers at one moment.
struct Successors {
    /// The balancers that may get the VIPs. Never empty.
    peers: Vec<PeerStatus>,
    /// Sentences about the other balancers, and about what would end with the switch.
    warnings: Vec<String>,
    /// The connections that no balancer can continue.
    proxied: u64,
    /// False if the proxy serves all services.
    has_kernel_path: bool,
}

pub(super) fn execute(arguments: &Arguments, out: &mut dyn Write) -> Result<(), Failure> {
    let Connection { socket, json } = &arguments.connection;
    let status: Result<Status, Failure> =
        client::fetch(socket, path::STATUS).map_err(Failure::from);
    if status.as_ref().is_ok_and(is_standby) {
        return report_standby(*json, out);
    }
    let prepared = status.and_then(|status| prepare(socket, &status, arguments.timeout));
    let (peers, warnings) = match &prepared {
        Ok(Successors {
            peers, warnings, ..
        }) => (&peers[..], &warnings[..]),
        Err(_) => Default::default(),
    };
    let addresses: Vec<String> = peers.iter().map(|peer| peer.address.to_string()).collect();
    if *json {
        let mut answer = json!({
            "handed_over": prepared.is_ok(),
            "peer": addresses.first(),
            "connections": peers.first().map(|peer| peer.connections),
            "reason": prepared.as_ref().err().map(reason),
        });
        if addresses.len() > 1 {
            answer["peers"] = json!(addresses);
        }
        if !warnings.is_empty() {
            answer["warnings"] = json!(warnings);
        }
        print_json(&answer, out)?;
    } else if let Some(peer) = peers.first() {
        let (count, places) = (peer.connections, addresses.join(" or "));
        write!(out, "{count} connections continue on {places}")?;
        if prepared.as_ref().is_ok_and(|found| found.has_kernel_path) {
            let timeout = humantime::format_duration(arguments.timeout);
            write!(
                out,
                "; new ones wait for {timeout}, or until the VIPs have moved"
            )?;
        }
        writeln!(out)?;
        for warning in warnings {
            writeln!(out, "warning: {warning}")?;
        }
    }
    out.flush()?;
    prepared.map(|_| ())
}

/// Returns true if the balancer gets no clients, because another one has the VIP. A pause would stop
/// them if the VIP came here next.
fn is_standby(status: &Status) -> bool {
    let standing = status.standing.as_ref();
    standing.is_some_and(|standing| standing.is_standby)
}

fn report_standby(json: bool, out: &mut dyn Write) -> Result<(), Failure> {
    if json {
        let answer = json!({ "handed_over": true, "peer": null, "connections": 0, "reason": null });
        print_json(&answer, out)?;
    } else {
        writeln!(
            out,
            "another balancer has the VIP, so there is nothing to hand over"
        )?;
    }
    Ok(())
}

/// Returns the reason of a failure without the name of the command.
fn reason(failure: &Failure) -> String {
    match failure {
        Failure::NotHandedOver { reason, .. } => reason.clone(),
        other => other.to_string(),
    }
}

/// Pauses the kernel path until the other balancers have all connections. If this fails, all
/// services that were paused here resume.
fn prepare(socket: &Path, status: &Status, timeout: Duration) -> Result<Successors, Failure> {
    let before = Successors::find(status)?;
    before.check_survival()?;
    let mut paused = Vec::new();
    let mut prepared = pause_services(socket, status, timeout, &mut paused)
        .and_then(|()| wait_until_replicated(socket));
    if let Ok(successors) = &mut prepared {
        successors.warnings.extend(before.lost_pauses(status));
        successors.warnings.extend(proxy_warning(status));
    } else {
        for (service, further_services) in in_requests(&paused) {
            let request = ResumeRequest {
                service,
                further_services,
                local: true,
            };
            // Ignore an error of this request, so that the original failure is reported. The
            // services also resume by themselves after the timeout.
            drop(client::post(socket, path::RESUME, &request));
        }
    }
    prepared
}

/// Returns a warning if the proxy goes on accepting clients.
fn proxy_warning(status: &Status) -> Option<String> {
    let services = status.services.iter();
    let proxied = services.filter(|service| service.mode.is_proxy());
    let reachable = proxied.filter(|service| !service.listen.ip().is_loopback());
    let names = reachable.map(|service| service.name.without_address().to_string());
    let names = Vec::from_iter(names.collect::<BTreeSet<_>>()).join(", ");
    (!names.is_empty()).then(|| {
        format!("the proxy goes on serving {names}; connections that are open when the VIPs move are reset")
    })
}

/// Pauses the services of the kernel path that are not paused yet, and adds them to `paused`. A
/// client that waits in the proxy is already connected to this host, and cannot follow the VIP.
fn pause_services(
    socket: &Path,
    status: &Status,
    timeout: Duration,
    paused: &mut Vec<ServiceName>,
) -> Result<(), Failure> {
    let services = status.services.iter();
    let running = services.filter(|it| it.resumes_in_ms.is_none() && !it.mode.is_proxy());
    let names: BTreeSet<_> = running.map(|it| it.name.without_address()).collect();
    for (service, further_services) in in_requests(&Vec::from_iter(names)) {
        let request = PauseRequest {
            service,
            further_services,
            timeout_ms: u64::try_from(timeout.as_millis()).unwrap_or(u64::MAX),
            drain: false,
            drain_ms: None,
            local: false,
            handover: true,
        };
        let response: PauseResponse = client::parse(&client::post(socket, path::PAUSE, &request)?)?;
        paused.extend(response.services);
    }
    Ok(())
}

/// Splits `names` into the services of a few requests. The agent applies its whole configuration for
/// each request, so with one for each service, the first pauses could end before the last has begun.
fn in_requests(names: &[ServiceName]) -> impl Iterator<Item = (ServiceName, Vec<ServiceName>)> {
    let chunks = names.chunks(SERVICES_PER_REQUEST);
    chunks.map(|names| (names[0].clone(), names[1..].to_vec()))
}

/// Waits until the other balancers have all connections that were open before the call.
fn wait_until_replicated(socket: &Path) -> Result<Successors, Failure> {
    thread::sleep(HANDSHAKE_TIME);
    let start = Instant::now();
    loop {
        let status: Status = client::fetch(socket, path::STATUS)?;
        let waited = start.elapsed();
        let successors = Successors::find(&status)?;
        let is_behind = |peer: &&PeerStatus| {
            let age = peer.updated_ms.map(Duration::from_millis);
            age.is_none_or(|age| age >= waited)
        };
        let Some(slow) = successors.peers.iter().find(is_behind) else {
            successors.check_survival()?;
            return Ok(successors);
        };
        if waited > REPLICATION_TIME {
            let reason = format!("balancer {} is too slow", slow.address);
            return Err(failure(reason, CHECK_PEER));
        }
        thread::sleep(POLL_INTERVAL);
    }
}

impl Successors {
    /// Fails if no other balancer is connected.
    fn find(status: &Status) -> Result<Self, Failure> {
        let all = &status.peers;
        if all.is_empty() {
            let reason = "connections are not replicated, because the configuration has no [peers]";
            return Err(failure(reason.to_owned(), ACCEPT_LOSS));
        }
        let works = |peer: &PeerStatus| {
            let report = peer.report.as_ref();
            peer.connected && report.is_none_or(|report| report.fitness.grade > Grade::NoServer)
        };
        // `lb ready` keeps the VIPs away from a balancer without servers while a better one exists.
        let has_working_peer = all.iter().any(works);
        let (peers, absent): (Vec<_>, Vec<_>) = (all.iter().cloned())
            .partition(|peer| works(peer) || peer.connected && !has_working_peer);
        let absent = absent.iter().map(|peer| {
            let problem = match (peer.connected, &peer.problem) {
                (true, _) => "it is not ready".to_owned(),
                (false, Some(problem)) => printable(problem),
                (false, None) => "it is not connected yet".to_owned(),
            };
            format!("balancer {} cannot take over: {problem}", peer.address)
        });
        let warnings: Vec<String> = absent.collect();
        match peers.is_empty() {
            true => Err(failure(warnings.join("; "), CHECK_PEER)),
            false => Ok(Self {
                peers,
                warnings,
                proxied: status.proxied_at_vips,
                has_kernel_path: status
                    .services
                    .iter()
                    .any(|service| !service.mode.is_proxy()),
            }),
        }
    }

    /// Fails if a handover would end connections. Connections that are only waiting to be replicated
    /// are ignored, because the counts are up to a second old. `wait_until_replicated` uses
    /// `updated_ms` instead to check that a balancer has the newest connections.
    fn check_survival(&self) -> Result<(), Failure> {
        let mut reasons = Vec::new();
        if self.proxied > 0 {
            let count = self.proxied;
            reasons.push(format!(
                "{count} connections would be lost: they are in the proxy, which is not replicated"
            ));
        }
        for peer in &self.peers {
            let place = match self.peers.len() + self.warnings.len() {
                1 => String::new(),
                _ => format!(" on {}", peer.address),
            };
            let missing = peer.missing.iter();
            let missing = missing.filter(|missing| missing.reason != PeerStatus::PENDING);
            reasons.extend(missing.map(|missing| {
                let (count, reason) = (missing.connections, printable(&missing.reason));
                format!("{count} connections would be lost{place}: {reason}")
            }));
        }
        match reasons.is_empty() {
            true => Ok(()),
            false => Err(failure(reasons.join("; "), ACCEPT_LOSS)),
        }
    }

    /// Returns a warning for each service that is paused here, but not on a successor.
    fn lost_pauses(&self, status: &Status) -> Vec<String> {
        let services = status.services.iter();
        let paused = services.filter(|s| s.resumes_in_ms.is_some() && !s.name.has_address());
        let warnings = paused.filter_map(|service| {
            let name = &service.name;
            let is_paused = |peer: &PeerStatus| peer.report.iter().any(|r| r.paused.contains(name));
            let peers = self.peers.iter().filter(|peer| !is_paused(peer));
            let peers: Vec<String> = peers.map(|peer| peer.address.to_string()).collect();
            let peers = peers.join(" or ");
            (!peers.is_empty())
                .then(|| format!("the pause of {name} ends if the VIPs move to {peers}"))
        });
        warnings.collect()
    }
}

const fn failure(reason: String, advice: &'static str) -> Failure {
    Failure::NotHandedOver { reason, advice }
}
