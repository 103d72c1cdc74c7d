//! Messages about services without a target: the cause, and how to fix it.

use std::collections::BTreeMap;

use lb_config::{Mode, Route};

use super::down::{lost_majority, main_fix};
use super::turned_away::{CHECKS_ACCOUNT, UNCHECKED_FIX};
use super::{
    CHECK_RESULTS, Concern, IDENTITY, NO_LEADER, NO_MAJORITY, OVERRIDES, PODS, join_names,
    leader_advice, refusal, sentence, urgent_concern,
};
use crate::{PoolStatus, Role, ServerState, ServerStatus, ServiceState, ServiceStatus, Status};

/// Why a service has no target, how to fix it, and the section of the manual.
type Cause = (String, String, &'static str);

impl Status {
    /// Returns one message for each reason for which services have no target.
    pub(super) fn services_without_targets(&self) -> Vec<Concern> {
        let mut causes: BTreeMap<Cause, Vec<(ServiceStatus, &str)>> = BTreeMap::new();
        for (service, what) in self.configured_services().flat_map(routes_without_target) {
            let pool = self.pool(&service.pool);
            if pool.is_some_and(|pool| self.is_behind_down_link(pool)) {
                continue;
            }
            let cause = pool.map(|pool| self.why_no_target(&service, pool));
            let cause = cause.unwrap_or_else(|| unknown_cause(&service));
            let routes = causes.entry(cause).or_default();
            match routes.last_mut() {
                // The reads of a service follow its writes.
                Some((last, what)) if last.name == service.name => *what = "requests",
                _ => routes.push((service, what)),
            }
        }
        let concerns = causes.into_iter().map(|((reason, fix, section), routes)| {
            let effects = describe_effects(&routes);
            let history = self.history(&Vec::from_iter(routes.into_iter().map(|(it, _)| it)));
            urgent_concern(format!("{effects}: {reason}.{history}"), fix, section)
        });
        concerns.collect()
    }

    /// Returns since when these services of one pool have had no server, and which one led last.
    fn history(&self, services: &[ServiceStatus]) -> String {
        let seconds = services
            .iter()
            .map(|it| it.since_ms / 1000)
            .max()
            .filter(|&it| it > 0);
        let since = seconds.map(|it| {
            format!(
                " That began {} ago.",
                humantime::format_duration(std::time::Duration::from_secs(it))
            )
        });
        let pool = services
            .first()
            .and_then(|it| self.pool(&it.pool))
            .filter(|it| it.leader.is_none());
        let last = pool
            .and_then(|it| it.last_leader.as_ref())
            .map(|name| format!(" The last leader was {name}."));
        since.into_iter().chain(last).collect()
    }

    /// Returns why a service has no target, and how to fix it.
    fn why_no_target(&self, service: &ServiceStatus, pool: &PoolStatus) -> Cause {
        let name = &pool.name;
        if let Some((reason, fix)) = lost_majority(pool) {
            return (reason, fix, NO_MAJORITY);
        }
        if service.route == Route::Leader && pool.writes_stop_in_ms == Some(0) {
            let reason =
                format!("the checks of {name} have been rejected for check.unchecked_timeout");
            return (reason, UNCHECKED_FIX.to_owned(), CHECKS_ACCOUNT);
        }
        if let Some(cause) = self.servers_out_of_service(service, pool) {
            return cause;
        }
        if pool.servers.is_empty() {
            let fix = "Start a pod that its Service selects.";
            let fix = pool
                .pods_problem
                .as_deref()
                .map_or(fix.to_owned(), sentence);
            return (format!("{name} has no servers"), fix, PODS);
        }
        let needs_leader = service.route == Route::Leader && pool.leader.is_none();
        let mut servers = pool.servers.iter();
        if needs_leader
            && let Some(server) = servers.find(|server| server.only_check_port_refuses())
        {
            let (server, address) = (&server.name, server.check_address);
            return (
                format!("{server} of {name} runs, but its check port refuses connections"),
                format!(
                    "Start the program that answers at {address}: without it, lb does not know \
                     whether {server} leads."
                ),
                "guides/checks.md#leader-detection",
            );
        }
        if pool
            .servers
            .iter()
            .all(|server| server.check.is_none() && server.host.is_none())
        {
            let fix = "That ends with the first answer of a server.".to_owned();
            return (
                format!("the first checks of {name} are still running"),
                fix,
                CHECK_RESULTS,
            );
        }
        let is_up = |server: &ServerStatus| server.state == ServerState::Up;
        // During a failover, the refusal of a server of another cluster is not the cause.
        let refused = pool
            .servers
            .iter()
            .filter(|server| server.role != Role::Replica)
            .find_map(refusal);
        if let Some(refusal) = refused.filter(|_| !pool.servers.iter().any(is_up)) {
            return (
                format!("the servers of {name} that run are refused"),
                refusal,
                IDENTITY,
            );
        }
        if !pool.servers.iter().any(is_up) {
            return (
                format!("no server of {name} is UP"),
                main_fix(pool),
                CHECK_RESULTS,
            );
        }
        if needs_leader {
            let mut advice = leader_advice(pool);
            let claims = pool
                .servers
                .iter()
                .filter(|server| server.role == Role::Leader);
            // Shards have never had a single leader.
            if pool.last_leader.is_none() && claims.count() > 1 {
                advice += " If they are shards, write a pool for each.";
            }
            return (format!("{name} has no leader"), advice, NO_LEADER);
        }
        unknown_cause(service)
    }

    /// Returns the cause and the fix if the servers that the service needs are drained or in
    /// maintenance: the leader for the route `leader`, and all servers for the other routes.
    fn servers_out_of_service(&self, service: &ServiceStatus, pool: &PoolStatus) -> Option<Cause> {
        let is_out_of_service = |server: &&ServerStatus| {
            matches!(server.state, ServerState::Drain | ServerState::Maint)
        };
        let (server, reason) = match service.route {
            Route::Leader => {
                let leads = |server: &&ServerStatus| match &pool.leader {
                    Some(leader) => server.name == *leader,
                    None => server.role == Role::Leader,
                };
                let leader = pool.servers.iter().filter(is_out_of_service).find(leads)?;
                let (name, state) = (&leader.name, leader.state);
                (
                    leader,
                    format!("{name}, the leader of {}, is in state {state}", pool.name),
                )
            }
            Route::Replicas | Route::ReplicasFirst | Route::Any | Route::LeaderFirst => {
                let all_out_of_service =
                    pool.servers.iter().all(|server| is_out_of_service(&server));
                let first = pool.servers.first().filter(|_| all_out_of_service)?;
                (
                    first,
                    format!("every server of {} is in state DRAIN or MAINT", pool.name),
                )
            }
        };
        let key = format!("{}/{}", pool.name, server.name);
        let mut overrides = self.overrides.iter();
        let has_override =
            overrides.any(|known| known.pool == pool.name && known.server == server.name);
        let fix = match (has_override, service.route) {
            (false, _) if pool.members.is_some() => format!("`lb explain {key}` shows the reason."),
            (false, _) => format!("Its agent check has set this: `lb explain {key}` shows it."),
            (true, Route::Leader) => format!(
                "`lb set {key} state ready` ends this. For maintenance, let another server lead, \
                 with the tools of the cluster."
            ),
            (true, _) => format!("`lb set {key} state ready` makes the server available again."),
        };
        Some((reason, fix, OVERRIDES))
    }
}

/// Returns what happens to the new clients of these results of [`routes_without_target`].
fn describe_effects(routes: &[(ServiceStatus, &str)]) -> String {
    let mut groups: BTreeMap<_, Vec<&str>> = BTreeMap::new();
    for (service, what) in routes {
        let has_queue = service.queue.is_some() && !service.queues_only_if_full;
        let names = groups.entry((has_queue, what)).or_default();
        names.push(service.name.as_str());
    }
    let effects = groups.into_iter().map(|((has_queue, what), names)| {
        let services = join_names(&names);
        match (has_queue, names.len()) {
            (false, 1) => format!("{services} rejects new {what}"),
            (false, _) => format!("{services} reject new {what}"),
            (true, 1) => format!("{services} has no server, so new {what} wait"),
            (true, _) => format!("{services} have no server, so new {what} wait"),
        }
    });
    Vec::from_iter(effects).join("; ")
}

/// Returns a service once for each of its routes that has no target, with the word for what takes that
/// route.
fn routes_without_target(
    service: &ServiceStatus,
) -> impl Iterator<Item = (ServiceStatus, &'static str)> {
    let what = match (service.mode, &service.reads) {
        (_, Some(_)) => "writes",
        (Mode::Http, None) => "requests",
        _ => "connections",
    };
    let own = (service.state == ServiceState::NoTarget).then(|| (service.clone(), what));
    let reads = service
        .reads
        .as_ref()
        .filter(|it| it.state == ServiceState::NoTarget);
    let reads = reads.map(|reads| ServiceStatus {
        route: reads.route,
        since_ms: reads.since_ms,
        ..service.clone()
    });
    own.into_iter().chain(reads.map(|reads| (reads, "reads")))
}

fn unknown_cause(service: &ServiceStatus) -> Cause {
    (
        format!("no server of {} can be used", service.pool),
        "`lb explain SERVER` shows the reason for each server.".to_owned(),
        "guides/troubleshooting.md#a-server-is-up-but-gets-no-connections",
    )
}
