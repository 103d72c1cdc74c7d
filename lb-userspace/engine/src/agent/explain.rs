//! Explains the state of a server and which connections it gets, for `lb explain`.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::time::Instant;

use lb_api::Explanation;
use lb_config::{Algorithm, Mode, Route, Service, ServiceName};

use crate::agent::Agent;
use crate::event::{CheckReport, Role};
use crate::fate::Row;
use crate::pool::Pool;
use crate::pool::member::{LEAVING, Member, Proof};
use crate::pool::route::{RouteCandidate, Usability};
use crate::pool::suspicion::FULL_BACKLOG_GRACE;
use crate::server::circuit::Circuit;
use crate::server::health::{Phase, Thresholds};
use crate::verdict::{Link, Reason};

/// Data for the explanations of one pool's servers.
pub struct Explainer<'a> {
    agent: &'a Agent,
    pool: &'a Pool,
    now: Instant,
    /// One candidate for each member of the pool, in the same order.
    candidates: Vec<RouteCandidate>,
    /// Services of the pool, each with the sorted addresses of the servers that get its new
    /// connections.
    services: Vec<(&'a Service, Vec<SocketAddr>)>,
    /// The fates of open connections, by service and server.
    fates: BTreeMap<(ServiceName, SocketAddr), (Row, String)>,
}

impl<'a> Explainer<'a> {
    /// Collects the data. `services` are the services of the pool.
    pub fn new(agent: &'a Agent, pool: &'a Pool, services: &[&'a Service], now: Instant) -> Self {
        let fates = agent.draining.fates().filter_map(|(id, fate)| {
            let target = agent.installed.targets.get(&id)?;
            let service = services.iter().find(|it| it.listen == target.listen)?;
            let name = match service.is_for_reads() {
                true => service.name.clone(),
                false => service.name.without_address(),
            };
            Some(((name, target.server), fate))
        });
        let fates = fates.collect();
        let services = services
            .iter()
            .filter(|service| service.is_configured() || service.is_for_reads());
        let services = services.map(|&service| {
            let targets = agent
                .services
                .serving(&service.listen)
                .into_iter()
                .flatten();
            let targets = agent.installed.targets_of(targets);
            let mut servers: Vec<_> = targets.map(|(_, target)| target.server).collect();
            servers.sort_unstable();
            (service, servers)
        });
        Self {
            agent,
            pool,
            now,
            candidates: pool.route_candidates(),
            services: services.collect(),
            fates,
        }
    }

    /// Returns the explanation for the server with this index, one sentence per item: first its own
    /// state, then each service.
    pub fn explain(&self, index: usize, member: &Member) -> Vec<Explanation> {
        let mut reasons = explain_server(self.agent, self.pool, member, self.now);
        reasons.extend(
            self.pool
                .explain_verdict(index, self.agent.unix_ms(self.now)),
        );
        if let Some(candidate) = self.candidates.get(index) {
            let services = self.services.iter();
            let service_reasons = services.map(|(service, serving)| {
                let mut text = explain_service(self.agent, service, serving, (member, candidate));
                let key = (
                    service.name.clone(),
                    service.server_address(candidate.server),
                );
                if let Some((row, fate)) = self.fates.get(&key) {
                    let (row, cause) = (*row as u8, row.cause());
                    text += &format!("; open ones {fate} (row {row}: it {cause})");
                }
                Explanation::Service(service.name.without_address(), text)
            });
            reasons.extend(service_reasons);
        }
        reasons
    }
}

/// Explains the state of the server itself.
fn explain_server(agent: &Agent, pool: &Pool, member: &Member, now: Instant) -> Vec<Explanation> {
    let mut reasons = Vec::new();
    if let Some(host) = &member.server.host {
        let (address, answer) = (member.server.address, agent.lookups.describe(host, now));
        reasons.push(format!("address: {host} is {address}, {answer}"));
        let missing = agent.lookups.missing_answers(host, address);
        if missing > 0 {
            let answers = match missing {
                1 => "DNS answer".to_owned(),
                _ => format!("{missing} DNS answers"),
            };
            reasons.push(format!(
                "address: {address} was not in the last {answers}; the server is removed if the \
                 address stays missing"
            ));
        }
    }
    reasons.push(health(pool, member));
    let mut reasons: Vec<_> = reasons.into_iter().map(Explanation::Other).collect();
    let describe_check = |which: &str, (report, at): &(CheckReport, Instant)| {
        let detail = match &report.detail[..] {
            "" => String::new(),
            detail => format!(": {detail}"),
        };
        let (code, ago) = (report.outcome.code(), now.saturating_duration_since(*at));
        Explanation::Check(format!("{which}: {code}{detail}, {ago:.1?} ago"))
    };
    reasons.extend(
        member
            .last_check
            .iter()
            .map(|last| describe_check("last check", last)),
    );
    let first = member.first_failure();
    reasons.extend(first.map(|first| describe_check("first failed check", first)));
    reasons.extend(
        explain_usability(pool, member, now)
            .into_iter()
            .map(Explanation::Other),
    );
    reasons
}

/// Explains what decides about the use of the server, apart from its health.
fn explain_usability(pool: &Pool, member: &Member, now: Instant) -> Vec<String> {
    let mut reasons = Vec::from_iter(role(pool, member));
    if member.server.agent_address.is_some() {
        reasons.push(match &member.agent_check_error {
            Some(error) => format!(
                "agent: {error}; its last answer still applies: {}",
                member.agent_check
            ),
            None => format!("agent: {}", member.agent_check),
        });
    }
    reasons.extend(circuit(pool, member, now));
    if let Some(remaining) = member.slow_start.remaining(now) {
        let percent = pool.slow_start_percent(member);
        reasons.push(format!(
            "slow start: gets {percent} % of its share, and the full share in {remaining:.0?}"
        ));
    }
    reasons.extend(watch(pool, member));
    reasons
}

fn health(pool: &Pool, member: &Member) -> String {
    let Thresholds { rise, fall } = pool.thresholds(&member.server);
    match member.phase {
        Phase::Unchecked => "checks: none has finished yet".to_owned(),
        Phase::Up { failures: 0 } if member.suspicion.has_full_backlog() => format!(
            "checks: only the service port does not answer, so its listen queue may be full; open \
             connections continue for at least {FULL_BACKLOG_GRACE:?}"
        ),
        Phase::Up { .. } if member.is_full() => {
            "checks: it takes no new clients now; open connections continue".to_owned()
        }
        Phase::Up { failures: 0 } => "checks: UP".to_owned(),
        Phase::Up { failures } => {
            format!("checks: UP; {failures} failed in a row, DOWN after {fall}")
        }
        Phase::Down { passes } => {
            format!("checks: DOWN; {passes} passed in a row, UP after {rise}")
        }
    }
}

fn role(pool: &Pool, member: &Member) -> Option<String> {
    let report = member.present_role().filter(|_| pool.has_roles())?;
    let unreadable = report.unreadable_term.as_ref();
    let unreadable = unreadable.map(|text| format!(" in a term that cannot be read (\"{text}\")"));
    let term = report.term.map(|term| format!(" in term {term}"));
    let term = term.or(unreadable);
    let leader_address = pool.leader().map(|(leader, _)| leader.server.address);
    let rejection = match report.role {
        Role::Leader if leader_address != Some(member.server.address) => ", which is not accepted",
        Role::Leader | Role::Replica | Role::Unknown => "",
    };
    let lag = member.lag.map(|lag| pool.settings.advice.lag(lag));
    let lag = lag.map(|lag| match pool.is_lagging(member) {
        true => format!(", lag {lag}, too large for reads"),
        false => format!(", lag {lag}"),
    });
    let (term, lag) = (term.unwrap_or_default(), lag.unwrap_or_default());
    let claim = match pool.fails_with_lag(member) {
        true => "it fails the check for replicas, but replicates".to_owned(),
        false if member.only_follows() => "it reports that it does not lead".to_owned(),
        false => report.role.claim_text(),
    };
    Some(format!("role: {claim}{term}{rejection}{lag}"))
}

/// Explains the state of the watch connection, or the last message from the Sentinels.
fn watch(pool: &Pool, member: &Member) -> Option<String> {
    Some(match (member.watch.as_ref()?, &pool.leadership.vote) {
        (Ok(()), Some(vote)) => {
            format!(
                "Sentinels: {} is the primary in epoch {}",
                vote.address, vote.epoch
            )
        }
        (Ok(()), None) => "watch: connected".to_owned(),
        (Err(error), _) => format!("watch: disconnected, retrying: {error}"),
    })
}

fn circuit(pool: &Pool, member: &Member, now: Instant) -> Option<String> {
    match &member.circuit {
        Circuit::Closed { failures } if failures.is_empty() => None,
        Circuit::Closed { failures } => Some(format!(
            "circuit: closed; {} client connections failed recently, opens after {}",
            failures.len(),
            pool.error_limit()
        )),
        Circuit::Open { until } => {
            let remaining = until.saturating_duration_since(now);
            Some(format!(
                "circuit: open, too many client connections failed; checks can close it in \
                 {remaining:.0?}"
            ))
        }
        Circuit::HalfOpen { passes } => Some(format!(
            "circuit: half-open; {passes} {} passed in a row, closes after {}",
            if *passes == 1 { "check" } else { "checks" },
            pool.thresholds(&member.server).rise
        )),
    }
}

/// Explains why a service sends new connections to the server or not.
fn explain_service(
    agent: &Agent,
    service: &Service,
    serving: &[SocketAddr],
    (member, candidate): (&Member, &RouteCandidate),
) -> String {
    let what = match service.mode {
        _ if service.is_for_reads() => "reads",
        _ if agent.config.reads_of(service).is_some() => "writes",
        Mode::Http => "requests",
        _ => "connections",
    };
    let is_fresh = service.is_for_reads() && service.fresh_reads;
    match (serving.binary_search(&candidate.server), candidate.role) {
        (Ok(_), Role::Replica) if is_fresh => {
            return "gets new reads if it shows the leader's position".to_owned();
        }
        (Ok(_), _) => return format!("gets new {what}"),
        (Err(_), Role::Leader)
            if is_fresh && candidate.usability == Usability::Up && service.pause.is_none() =>
        {
            return "gets the reads for which no follower shows its position".to_owned();
        }
        (Err(_), _) => {}
    }
    if agent.refuses_plain_text(service, candidate.server) {
        return "gets no new connections: the kernel path would bypass an IPsec policy".to_owned();
    }
    let pool = agent.pools.get(&service.pool);
    if pool.is_some_and(|pool| pool.withholds_leader_from(service)) {
        return format!("gets no new {what}: check.unchecked_timeout has expired");
    }
    let reason = why_unused(service, !serving.is_empty(), (member, candidate));
    let unreachable = match agent.paths.why_unreachable(candidate.server.ip()) {
        Some(why) if !agent.reaches(service, candidate.server.ip()) => {
            format!("; unreachable: {why}")
        }
        _ => String::new(),
    };
    format!("gets no new {what}: {reason}{unreachable}")
}

/// Returns why a service sends no new connections to the server.
pub(super) fn why_unused(
    service: &Service,
    has_servers: bool,
    (member, candidate): (&Member, &RouteCandidate),
) -> &'static str {
    match (candidate.usability, service.route) {
        _ if service.pause.is_some() => "the service is paused",
        (Usability::Unchecked, _) => "not checked yet",
        _ if member.verdict.usability != Usability::Up && member.has_passed() => {
            "it does not count as a further server of the cluster"
        }
        (Usability::Down, _) => "DOWN",
        (Usability::Maint, _) => "MAINT",
        (Usability::Draining, _) => "draining",
        (Usability::NoWeight, _) if member.server.weight == 0 => "its weight is 0",
        (Usability::NoWeight, _) => "its agent check reports weight 0",
        (Usability::Up, _) if candidate.suspect_leader => {
            "its role is in doubt; open connections continue"
        }
        (Usability::Up, _) if member.proof == Proof::Presumed => {
            "no check has passed since it has returned"
        }
        (Usability::Up, _) if candidate.rejects_clients => {
            "it accepts no connections; open connections continue"
        }
        (Usability::Up, Route::Leader | Route::LeaderFirst) if candidate.role != Role::Leader => {
            "not the leader"
        }
        (Usability::Up, Route::Replicas | Route::ReplicasFirst)
            if candidate.role == Role::Unknown =>
        {
            "not a replica"
        }
        (Usability::Up, Route::Replicas) if candidate.role == Role::Leader => "it is the leader",
        (Usability::Up, Route::ReplicasFirst) if candidate.role == Role::Leader => {
            "it is the leader, and a replica is available"
        }
        (Usability::Up, _) if !member.passes_test_of(service) => {
            "it does not pass the service's test in `replica`"
        }
        (Usability::Up, _) if matches!(member.verdict.reason, Reason::Follows(link) if !matches!(link, Link::Current | Link::Unproven)) => {
            "it does not replicate from the leader"
        }
        (Usability::Up, _) if candidate.is_outdated => "its lag is too large or unknown",
        (Usability::Up, _) if member.server.is_leaving => LEAVING,
        (Usability::Up, _) if member.is_demoted() => "it is only a last resort",
        (Usability::Up, _) if candidate.is_last_choice => "its circuit is open",
        (Usability::Up, _) if service.algorithm == Algorithm::First && has_servers => {
            "the service uses one server at a time, and another one is in use"
        }
        (Usability::Up, _) if member.only_follows() && has_servers => {
            "the leader serves reads before followers that do not pass `role.replica`"
        }
        (Usability::Up, _) if member.is_last_resort && has_servers => "it is only a last resort",
        (Usability::Up, _) if candidate.backup && has_servers => "it is a backup server",
        (Usability::Up, _) => "no usable network route to it",
    }
}
