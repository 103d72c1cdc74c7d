//! Messages for the operator: current problems and how to fix them. They are derived from the state
//! of the agent and the kernel's counters.

mod down;
mod failures;
mod fresh_reads;
mod headline;
mod no_target;
mod peers;
mod turned_away;

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::time::Duration;

use down::{down_servers, harmless_down_servers, lost_majority};
use lb_common::tables::verdict::Reason;
use lb_config::{Mode, Route, ServiceName, words};
pub use peers::lasting;
use serde::{Deserialize, Serialize};

use super::{
    MovingStatus, PoolStatus, ServerState, ServerStatus, ServiceState, ServiceStatus, Status,
    TableStats, VerdictStats, count,
};

/// The problem of a pool in which there is no leader to select.
pub const NO_CLAIM: &str = "no server claims to lead";

/// A warning is shown if at least this percentage of the connection table is used.
const USAGE_WARNING_PERCENT: u64 = 90;

/// Maximum number of names that a message lists. Further names are only counted.
const NAMES_MAX: usize = 3;

/// If the busiest server has fewer connections, an imbalance is only a note.
const FEW_CONNECTIONS: u64 = 10;

// Sections of the manual for several messages.
const CHECK_RESULTS: &str = "guides/checks.md#check-results";
const FULL_TABLE: &str = "guides/limits.md#connection-table-full";
const IDENTITY: &str = "guides/clusters.md#identity";
const NO_LEADER: &str = "guides/troubleshooting.md#there-is-no-leader";
const NO_MAJORITY: &str = "guides/troubleshooting.md#the-cluster-has-lost-its-majority";
const OVERRIDES: &str = "guides/changes.md#overrides";
const PODS: &str = "guides/kubernetes.md#servers-from-the-kubernetes-api";

/// The verdict reasons that show a lack of capacity, each with a description, a fix and a section
/// of the manual.
const REFUSALS: [(Reason, &str, &str, &str); 3] = [
    (
        Reason::PortsExhausted,
        "all source ports for a server are in use",
        "Add addresses to `snat.addresses`.",
        "guides/limits.md#source-ports",
    ),
    (
        Reason::ServersFull,
        "all servers have reached their limit",
        "Add servers, or increase their `max_connections`.",
        "guides/limits.md#connection-limits",
    ),
    (
        Reason::ServiceFull,
        "a service has reached its limit",
        "Increase its `max_connections`, or that in `[limits]`.",
        "guides/limits.md#connection-limits",
    ),
];

/// How to fix a connection table that is full or almost full.
const FULL_TABLE_FIX: &str = "`lb flows` shows the clients with the most connections. \
    `lb reset ADDRESS` ends those of one client, and frees room now. If the client reconnects, \
    first set `source.connections` of the service (`source.rate` if most are `closed`), and run \
    `lb reload`. A larger `limits.connections` needs a stop and a start of lb, which ends all \
    connections.";

/// A message for the operator.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Concern {
    /// Urgency of the message.
    pub urgency: Urgency,
    /// The problem, as a sentence.
    pub what: String,
    /// How to fix it, or its effect.
    pub mend: String,
    /// Its section of the manual, below `/manual/` on the web port: `guides/changes.md#reload`.
    pub manual: String,
}

words! {
    /// Urgency of a message.
    pub enum Urgency {
        /// Clients are rejected or cannot reach the balancer.
        Now = "now",
        /// Clients are served, but there is a problem.
        Soon = "soon",
        /// There is no problem, but something to know, such as an override or a blocked client.
        Note = "note",
    }
}

impl Status {
    /// Returns the current messages, the most urgent first. `earlier` has the same counters as
    /// `verdicts`, read some seconds before. Rejections are only reported if their counter has
    /// increased since then.
    pub fn concerns(
        &self,
        table: &TableStats,
        verdicts: &[VerdictStats],
        earlier: &[VerdictStats],
    ) -> Vec<Concern> {
        let mut concerns = Vec::from_iter(self.unused_file());
        if !self.problems.is_empty() {
            let why: Vec<String> = self.problems.iter().map(|why| sentence(why)).collect();
            concerns.push(urgent_concern(
                "Clients cannot reach this balancer.",
                why.join(" "),
                "guides/troubleshooting.md#no-client-can-connect",
            ));
        }
        concerns.extend(
            self.host_concerns
                .iter()
                .filter(|it| it.urgency == Urgency::Now)
                .cloned(),
        );
        concerns.extend(self.services_without_targets());
        concerns.extend(self.services.iter().filter_map(silent_targets));
        concerns.extend(self.services.iter().flat_map(failures::failing_requests));
        concerns.extend(self.paused_services());
        concerns.extend(new_rejections(verdicts, earlier));
        let pools = || {
            self.pools
                .iter()
                .filter(|pool| !self.is_behind_down_link(pool))
        };
        concerns.extend(pools().flat_map(|pool| self.turned_away(pool)));
        // The message about a service without a target may already have the same fix.
        let mut problems = Vec::from_iter(pools().filter_map(|pool| self.leader_problem(pool)));
        problems.retain(|problem| {
            let is_same =
                |known: &Concern| known.manual == NO_MAJORITY && known.mend == problem.mend;
            !concerns.iter().any(is_same)
        });
        concerns.extend(problems);
        let leaders = self.leader_addresses();
        let mut down = pools()
            .flat_map(|pool| down_servers(pool, &leaders))
            .chain(pools().flat_map(refused_servers))
            .collect::<Vec<_>>();
        down.retain(|server| concerns.iter().all(|known| known.mend != server.mend));
        concerns.extend(down);
        concerns.extend(pools().filter_map(|pool| outdated_file(pool, self.config_file.is_some())));

        concerns.extend(pools().flat_map(impaired_servers));
        let unlisted = self.pools.iter().filter(|pool| !pool.servers.is_empty());
        concerns.extend(unlisted.filter_map(unlisted_pods));
        concerns.extend(pools().filter_map(unlisted_members));
        // These warnings stay for long, and must not hide what has just happened.
        concerns.extend(
            self.host_concerns
                .iter()
                .filter(|it| it.urgency != Urgency::Now)
                .cloned(),
        );
        concerns.extend(table_usage(table));
        concerns.extend(self.peer_concerns());
        if let Some(error) = &self.log_trouble {
            let fix = "Free space on the disk, or check the program that reads the log. The agent \
                 continues to run.";
            concerns.push(important_concern(
                format!("The agent's log is {error}."),
                fix,
                "reference/cli.md#log",
            ));
        }
        concerns.extend(self.overrides_in_force());
        concerns.extend(pools().flat_map(harmless_down_servers));
        concerns.extend(pools().filter_map(|pool| pool.read_note.clone()));
        concerns.extend(self.services.iter().filter_map(fresh_reads::busy_leader));
        concerns.extend(self.merged_moves().iter().map(remaining_sessions));
        concerns.extend(self.uneven_loads());
        concerns.sort_by_key(|concern| concern.urgency);
        concerns
    }

    /// Returns the check addresses of the leaders of all pools.
    fn leader_addresses(&self) -> BTreeSet<std::net::SocketAddr> {
        let leaders = self
            .servers()
            .filter(|(pool, server)| pool.leader.as_ref() == Some(&server.name));
        leaders.map(|(_, leader)| leader.check_address).collect()
    }

    /// Returns a message if the agent does not use its configuration file.
    #[must_use]
    pub fn unused_file(&self) -> Option<Concern> {
        let error = self.reload_error.as_ref()?;
        let (summary, section) = match self.uses_last_valid_file {
            true => (
                "the agent runs with the last valid file, because it cannot start with its own",
                "guides/changes.md#the-last-valid-file",
            ),
            false => ("the last reload failed", "guides/changes.md#reload"),
        };
        let fix = "Correct the file, and run `lb reload`. Until then, the previous configuration \
                   stays in use.";
        Some(important_concern(
            sentence(&format!("{summary}: {error}")),
            fix,
            section,
        ))
    }

    /// Returns true if all checks of the pool fail because of an interface that `problems` reports.
    /// More messages about the pool would only distract from this cause.
    fn is_behind_down_link(&self, pool: &PoolStatus) -> bool {
        let is_affected = |server: &ServerStatus| {
            let check = server.check.as_ref();
            check.is_some_and(|check| self.problems.contains(&check.detail))
        };
        !pool.servers.is_empty() && pool.servers.iter().all(is_affected)
    }

    /// Returns the services without the further listeners of wildcards, which would only repeat each
    /// message.
    pub fn configured_services(&self) -> impl Iterator<Item = &ServiceStatus> {
        self.services
            .iter()
            .filter(|service| !service.name.has_address())
    }

    /// Returns `moving`, with one entry for all listeners of a wildcard.
    fn merged_moves(&self) -> Vec<MovingStatus> {
        let mut merged: BTreeMap<_, MovingStatus> = BTreeMap::new();
        for target in &self.moving {
            merged
                .entry((target.service.without_address(), &target.server))
                .and_modify(|sum| {
                    sum.connections += target.connections;
                    sum.sessions.merge(target.sessions.clone());
                })
                .or_insert_with(|| target.clone());
        }
        merged.into_values().collect()
    }

    /// Returns a message for each paused service, with the remaining time.
    fn paused_services(&self) -> impl Iterator<Item = Concern> {
        self.configured_services().filter_map(|service| {
            let seconds = service.resumes_in_ms?.div_ceil(1000);
            let remaining = humantime::format_duration(Duration::from_secs(seconds));
            let name = &service.name;
            let summary = match (&service.paused_with, service.mode) {
                (Some(paused), _) => {
                    format!("The writes of {name} wait, because {paused} is paused.")
                }
                (None, Mode::Http) => {
                    format!("{name} is paused for another {remaining}: new requests wait.")
                }
                (None, _) => {
                    format!("{name} is paused for another {remaining}: new connections wait.")
                }
            };
            let paused = service.paused_with.as_ref().unwrap_or(name);
            Some(important_concern(
                summary,
                format!("`lb resume {paused}` ends the pause."),
                "guides/changes.md#pause-a-service",
            ))
        })
    }

    /// Returns a message for each service with an uneven load.
    pub fn uneven_loads(&self) -> impl Iterator<Item = Concern> {
        let services = self.services.iter().filter(|it| it.is_imbalanced);
        services.filter_map(|service| self.uneven_load(service))
    }

    fn uneven_load(&self, service: &ServiceStatus) -> Option<Concern> {
        let name = &service.name;
        // The readers can be on a server that gets no new connections, such as a promoted follower.
        let others = self.fates.iter().filter(|it| it.service == *name);
        let others = others.map(|it| (it.connections, &it.server));
        let targets = service
            .targets
            .iter()
            .map(|it| (it.connections, &it.server));
        let (fewest, idlest) = targets.clone().min()?;
        let (most, busiest) = targets.chain(others).max()?;
        let mut mend = format!("`lb rebalance {}` evens them out.", name.without_address());
        if self
            .pool(&service.pool)
            .is_some_and(|pool| pool.may_speak_http)
        {
            mend +=
                " If the clients speak HTTP, a service with mode = \"http\" spreads each request.";
        }
        Some(Concern {
            urgency: if most < FEW_CONNECTIONS {
                Urgency::Note
            } else {
                Urgency::Soon
            },
            what: format!(
                "The connections of {name} are uneven: {busiest} has {most}, and {idlest} has {fewest}."
            ),
            mend,
            manual: "guides/connection-pools.md#rebalance-a-service".to_owned(),
        })
    }

    /// Returns the note about a client that has begun a TLS handshake with a service in the mode `http`.
    pub fn tls_note(&self, name: &ServiceName, client: IpAddr) -> Option<Concern> {
        let pool = &self.services.iter().find(|it| it.name == *name)?.pool;
        let services = self.merged_services().into_iter();
        let ports = services.filter(|it| it.pool == *pool && it.mode != Mode::Http);
        let ports = Vec::from_iter(ports.map(|it| format!("{} at {}", it.name, it.listen)));
        let ports = match ports.is_empty() {
            true => "add a service without mode = \"http\"".to_owned(),
            false => format!("use {}", ports.join(" or ")),
        };
        Some(note(
            format!("{client} has begun a TLS handshake with {name}, which only reads plain HTTP."),
            format!(
                "Let the client use http://, or give the service a certificate in `tls`. To pass TLS through to the servers at layer 4, {ports}."
            ),
            "guides/http.md",
        ))
    }

    /// Returns a problem with the pool's leader, unless [`Self::services_without_targets`] reports
    /// it for a service. Only the caller can tell that for a lost majority.
    fn leader_problem(&self, pool: &PoolStatus) -> Option<Concern> {
        let problem = pool.problem.as_ref()?;
        if pool.leader.is_some() {
            let summary = format!("There is a problem with the leader of {}.", pool.name);
            return Some(important_concern(
                summary,
                sentence_about(pool, problem),
                "reference/leader-decision.md#the-decision",
            ));
        }
        if let Some((reason, fix)) = lost_majority(pool) {
            return Some(important_concern(format!("{reason}."), fix, NO_MAJORITY));
        }
        let needs_leader = |service: &ServiceStatus| {
            service.route == Route::Leader
                && service.pool == pool.name
                && service.state != ServiceState::Paused
        };
        let is_reported = self.services.iter().any(needs_leader);
        (!is_reported).then(|| {
            important_concern(
                format!("{} has no leader.", pool.name),
                leader_advice(pool),
                NO_LEADER,
            )
        })
    }

    fn overrides_in_force(&self) -> Vec<Concern> {
        if self.overrides.len() > NAMES_MAX {
            let summary = format!("{} servers have overrides.", self.overrides.len());
            let fix = "`lb status` lists them, and `lb clear` removes them.";
            return vec![note(summary, fix, OVERRIDES)];
        }
        let notes = self.overrides.iter().map(|server_override| {
            let server = format!("{}/{}", server_override.pool, server_override.server);
            let summary = server_override.what.as_deref().unwrap_or("nothing");
            note(
                format!("{server} has an override: {summary}."),
                format!("`lb clear {server}` removes it."),
                OVERRIDES,
            )
        });
        notes.collect()
    }
}

fn silent_targets(service: &ServiceStatus) -> Option<Concern> {
    let silent = service.targets.iter().filter(|target| target.is_silent);
    let names: Vec<&str> = silent.map(|target| target.server.as_str()).collect();
    (!names.is_empty()).then(|| Concern {
        urgency: if names.len() == service.targets.len() { Urgency::Now } else { Urgency::Soon },
        what: format!("Clients of {} get no answer from {}, although the checks pass.", service.name, join_names(&names)),
        mend: "The server's firewall must admit the source address of these connections: with [peers], the VIP. \
               A firewall on the way, such as the provider's, must let the replies reach the source ports in snat.ports, \
            which by default are below 32768. A full listen queue has the same effect.".to_owned(),
        manual: "guides/firewall.md#the-servers-firewalls".to_owned(),
    })
}

fn remaining_sessions(target: &MovingStatus) -> Concern {
    let (pool, server) = (&target.pool, &target.server);
    let service = target.service.without_address();
    if target.is_harmless {
        let connections = count(target.connections, "connection");
        return note(
            format!("{pool}/{server} keeps {connections} of {service}."),
            "It passes its checks; the service only prefers another one for new connections.",
            "guides/failover.md#open-connections",
        );
    }
    important_concern(
        format!(
            "{pool}/{server} no longer suits {service}, but keeps {}: {}.",
            count(target.connections, "connection"),
            target.sessions.describe(target.connections)
        ),
        format!(
            "lb only moves idle ones; `on_change = \"move\"` also resets the others. `lb pause {service} --drain -- true` does that once, but on all servers."
        ),
        "guides/failover.md#readers",
    )
}

/// Returns why a pool has no leader, and how to fix it.
fn leader_advice(pool: &PoolStatus) -> String {
    let general = "lb uses a new leader as soon as there is one, but promotes no server. If the \
         servers elect it, check that most of them run and can reach each other.";
    match pool.problem.as_deref().unwrap_or(NO_CLAIM) {
        NO_CLAIM
            if pool.servers.iter().any(|it| {
                it.check
                    .as_ref()
                    .is_some_and(crate::CheckStatus::is_inconclusive)
            }) =>
        {
            "No server that lb can check claims to lead, so it may be one of the others.".to_owned()
        }
        NO_CLAIM => {
            let advice = pool.advice.no_leader.as_deref().unwrap_or(general);
            let newcomer = match pool.members {
                None => {
                    " If the leader is a server that the file does not name, add it, or set `discover`."
                }
                Some(_) => "",
            };
            format!("{} {advice}{newcomer}", sentence(NO_CLAIM))
        }
        problem => sentence_about(pool, problem),
    }
}

/// Returns messages about the servers that the agent does not count as a part of their cluster: one
/// for each reason.
fn refused_servers(pool: &PoolStatus) -> impl Iterator<Item = Concern> {
    let mut by_reason: BTreeMap<String, Vec<&ServerStatus>> = BTreeMap::new();
    for server in &pool.servers {
        if let Some(reason) = &server.refusal {
            let reason = reason.replace(&format!("{}/{}", pool.name, server.name), "");
            by_reason.entry(reason).or_default().push(server);
        }
    }
    by_reason.into_values().filter_map(|servers| {
        let verb = if servers.len() == 1 { "gets" } else { "get" };
        let summary = format!("{} {verb} no clients.", names_in_pool(pool, &servers));
        Some(important_concern(summary, refusal(servers[0])?, IDENTITY))
    })
}

fn refusal(server: &ServerStatus) -> Option<String> {
    Some(format!("{} {}.", server.name, server.refusal.as_ref()?))
}

fn outdated_file(pool: &PoolStatus, has_file: bool) -> Option<Concern> {
    let (source, command) = match has_file {
        true => ("file", "run `lb reload`"),
        false => ("URL", "restart lb"),
    };
    let summary = format!(
        "No server that the {source} names for {} is in its cluster now.",
        pool.name
    );
    let fix = format!(
        "Without its stored state, lb would not find the cluster. Write the current servers into the {source}, and {command}."
    );
    pool.has_outdated_file
        .then(|| important_concern(summary, fix, "guides/clusters.md#members"))
}

/// Returns a message if the servers of a pool may be outdated.
fn unlisted_pods(pool: &PoolStatus) -> Option<Concern> {
    let problem = pool.pods_problem.as_ref()?;
    let summary = sentence(&format!("the pods of {} are unknown: {problem}", pool.name));
    let effect = "Its last known servers stay in use, and are still checked.";
    Some(important_concern(summary, effect, PODS))
}

/// Returns a message if a cluster works, but does not list its members. In an outage, the missing
/// list is only a consequence.
fn unlisted_members(pool: &PoolStatus) -> Option<Concern> {
    let problem = pool.members_problem.as_ref()?;
    let works = match pool.has_roles {
        true => pool.leader.is_some(),
        false => pool.servers.iter().all(|it| it.state == ServerState::Up),
    };
    let summary = format!("the members of {} cannot be listed: {problem}", pool.name);
    let fix = "Its known servers stay in use, but lb may miss a new one, even if it leads. \
               Check `discover` of the pool, and that the servers allow this request.";
    works.then(|| important_concern(sentence(&summary), fix, "guides/clusters.md#members"))
}

/// Returns messages about servers that are UP, but get no connections or too few.
fn impaired_servers(pool: &PoolStatus) -> Vec<Concern> {
    let up = || {
        pool.servers
            .iter()
            .filter(|server| server.state == ServerState::Up)
    };
    let mut concerns = Vec::new();
    let unreachable: Vec<_> = up().filter(|server| server.unreachable.is_some()).collect();
    if let Some(reason) = unreachable
        .first()
        .and_then(|first| first.unreachable.as_ref())
    {
        let summary = format!(
            "There is no route to {}.",
            names_in_pool(pool, &unreachable)
        );
        concerns.push(important_concern(
            summary,
            sentence(reason),
            "guides/network.md#routes-to-the-servers",
        ));
    }
    let disconnected: Vec<_> = up().filter(|server| server.is_disconnected).collect();
    if !disconnected.is_empty() {
        let summary = format!(
            "No data from the leader reaches {}.",
            names_in_pool(pool, &disconnected)
        );
        let fix = "Check the replication. Until it works, other servers are preferred for reads.";
        concerns.push(important_concern(
            summary,
            fix,
            "reference/leader-decision.md#replicas-that-get-no-reads",
        ));
    }
    let lagging: Vec<_> = up().filter(|server| server.lagging).collect();
    if !lagging.is_empty() {
        let summary = format!(
            "The lag is too large for reads, or the history is not the leader's: {}.",
            names_in_pool(pool, &lagging)
        );
        let lag = lagging
            .iter()
            .filter_map(|server| server.lag)
            .max()
            .filter(|&lag| lag > 0);
        let lag = lag.map(|lag| format!("The lag is up to {}. ", pool.advice.lag(lag)));
        concerns.push(important_concern(
            summary,
            lag.unwrap_or_default() + "Check their replication.",
            "reference/leader-decision.md#replicas-that-get-no-reads",
        ));
    }
    concerns
}

/// Joins the names: `n1 of kv`, `n1 and n2 of kv` or `n1, n2, n3 and 12 more of kv`.
fn names_in_pool(pool: &PoolStatus, servers: &[&ServerStatus]) -> String {
    let servers: Vec<&str> = servers.iter().map(|server| server.name.as_str()).collect();
    format!("{} of {}", join_names(&servers), pool.name)
}

/// Joins the names: `n1`, `n1 and n2` or `n1, n2, n3 and 12 more`.
pub fn join_names(names: &[&str]) -> String {
    let (shown, omitted) = names.split_at(names.len().min(NAMES_MAX));
    match (shown, omitted.len()) {
        ([name], 0) => (*name).to_owned(),
        ([first @ .., last], 0) => format!("{} and {last}", first.join(", ")),
        (shown, omitted) => format!("{} and {omitted} more", shown.join(", ")),
    }
}

/// Returns a message for each reason in [`REFUSALS`] with a higher counter in `verdicts` than in
/// `earlier`.
fn new_rejections(verdicts: &[VerdictStats], earlier: &[VerdictStats]) -> Vec<Concern> {
    let packets = |stats: &[VerdictStats], reason: Reason| {
        let mut stats = stats.iter();
        let found = stats.find(|verdict| verdict.reason == reason.name());
        found.map(|verdict| verdict.packets)
    };
    let increased = REFUSALS.into_iter().filter(|&(reason, ..)| {
        let previous = packets(earlier, reason);
        previous.is_some_and(|previous| packets(verdicts, reason) > Some(previous))
    });
    increased
        .map(|(_, cause, fix, section)| {
            urgent_concern(
                format!("New connections are rejected: {cause}."),
                fix,
                section,
            )
        })
        .collect()
}

fn table_usage(table: &TableStats) -> Option<Concern> {
    if table.refuses {
        let summary = "New connections are rejected: the connection table is full.";
        return Some(urgent_concern(summary, FULL_TABLE_FIX, FULL_TABLE));
    }
    let percent = table.used_percent;
    let summary = format!("The connection table is {percent} % full.");
    (percent >= USAGE_WARNING_PERCENT)
        .then(|| important_concern(summary, FULL_TABLE_FIX, FULL_TABLE))
}

fn urgent_concern(summary: impl Into<String>, fix: impl Into<String>, manual: &str) -> Concern {
    Concern {
        urgency: Urgency::Now,
        what: summary.into(),
        mend: fix.into(),
        manual: manual.to_owned(),
    }
}

fn important_concern(summary: impl Into<String>, fix: impl Into<String>, manual: &str) -> Concern {
    Concern {
        urgency: Urgency::Soon,
        ..urgent_concern(summary, fix, manual)
    }
}

fn note(summary: impl Into<String>, effect: impl Into<String>, manual: &str) -> Concern {
    Concern {
        urgency: Urgency::Note,
        ..urgent_concern(summary, effect, manual)
    }
}

/// Like [`sentence`], but leaves the name of a server at the start as it is.
fn sentence_about(pool: &PoolStatus, line: &str) -> String {
    let first_word = line.split([' ', ',', ':']).next().unwrap_or_default();
    let mut text = sentence(line);
    if pool
        .servers
        .iter()
        .any(|server| server.name.as_str() == first_word)
    {
        text.replace_range(..first_word.len(), first_word);
    }
    text
}

/// Turns a log message into a sentence.
fn sentence(line: &str) -> String {
    let mut characters = line.chars();
    let first = characters
        .next()
        .map(|character| character.to_uppercase().to_string());
    let end = if line.ends_with('?') { "" } else { "." };
    format!(
        "{}{}{end}",
        first.unwrap_or_default(),
        characters.as_str().trim_end_matches('.')
    )
}

#[cfg(test)]
mod tests;
