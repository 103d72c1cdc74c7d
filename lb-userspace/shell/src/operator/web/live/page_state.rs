//! The state of the web page as a map of facts, each with a name and a JSON value.
//!
//! A page only gets facts that changed since its last update. So facts contain points in time and
//! not ages, which would change with every update.

use std::collections::{BTreeMap, HashMap, VecDeque};
use std::fs;
use std::ops::{AddAssign, Div};
use std::sync::{Arc, LazyLock};
use std::time::{Duration, Instant};

use lb_api::{
    AgentEvent, CheckStatus, EventFilter, Explanation, PoolStatus, ServerState, ServerStatus,
    ServiceState, ServiceStatus, Stats, Status, TargetStats, TargetStatus, VerdictStats,
};
use lb_config::{Hook, Mode, PoolName, ServerName, ServiceName};
use serde::Serialize;
use serde_json::{Value, json};

use super::load_history::{LoadHistory, MinuteHistory, ServiceTrends};
use crate::operator::history::{History, unix_time};
use crate::operator::snapshot::Snapshot;

/// Number of events on the page.
const MAX_EVENTS: u64 = 100;

/// Maximum number of servers that the page names for the writes or the reads of a service.
const MAX_NAMES: usize = 3;

/// How long the page mentions rejected connections.
const REJECTION_PERIOD: Duration = Duration::from_secs(10);

/// All facts at a point in time.
#[derive(Debug)]
pub(super) struct PageState {
    /// Unix time.
    at_ms: u64,
    facts: BTreeMap<String, String>,
    /// Load before this state, for the charts.
    past: LoadHistory,
    trends: ServiceTrends,
    /// Load of the last day.
    pub(super) minutes: MinuteHistory,
}

impl PageState {
    /// Returns the changes since the `previous` state of a page, as JSON. Removed facts are null.
    /// A new page also gets the load of the last minutes.
    pub(super) fn changes_since(&self, previous: Option<&Self>) -> String {
        let empty = BTreeMap::new();
        let old_facts = previous.map_or(&empty, |previous| &previous.facts);
        let new = self
            .facts
            .iter()
            .filter(|(name, fact)| old_facts.get(*name) != Some(*fact));
        let removed = old_facts
            .keys()
            .filter(|name| !self.facts.contains_key(*name));
        let new = new.map(|(name, fact)| (name, fact.as_str()));
        let facts = new.chain(removed.map(|name| (name, "null")));
        let facts: Vec<String> = facts
            .map(|(name, fact)| format!("{}:{fact}", Value::from(name.as_str())))
            .collect();
        let past = match previous {
            None => {
                let (past, trends) = (to_json(&self.past), to_json(&self.trends));
                format!(",\"past\":{past},\"trends\":{trends}")
            }
            Some(_) => String::new(),
        };
        format!(
            "{{\"now\":{},\"facts\":{{{}}}{past}}}",
            self.at_ms,
            facts.join(",")
        )
    }

    fn add(&mut self, name: impl Into<String>, value: &impl Serialize) {
        self.facts.insert(name.into(), to_json(value));
    }
}

/// Converts plain data to JSON, which cannot fail.
pub(in crate::operator::web) fn to_json(value: &impl Serialize) -> String {
    serde_json::to_string(value).unwrap_or_else(|_| "null".to_owned())
}

/// Open connections, and rates per second.
#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize)]
pub(super) struct Load {
    pub(super) open: u64,
    pub(super) opened: f64,
    pub(super) refused: f64,
    pub(super) requests: f64,
    pub(super) failed: f64,
    #[serde(rename = "in")]
    pub(super) incoming: f64,
    #[serde(rename = "out")]
    pub(super) outgoing: f64,
}

impl AddAssign for Load {
    fn add_assign(&mut self, other: Self) {
        self.open += other.open;
        self.opened += other.opened;
        self.refused += other.refused;
        self.requests += other.requests;
        self.failed += other.failed;
        self.incoming += other.incoming;
        self.outgoing += other.outgoing;
    }
}

impl Div<u64> for Load {
    type Output = Self;

    fn div(self, divisor: u64) -> Self {
        let divide = |rate| round_rate(rate / divisor as f64);
        Self {
            open: self.open / divisor,
            opened: divide(self.opened),
            refused: divide(self.refused),
            requests: divide(self.requests),
            failed: divide(self.failed),
            incoming: divide(self.incoming),
            outgoing: divide(self.outgoing),
        }
    }
}

/// Returns a rate with a short text. One connection in a minute is still above 0.
fn round_rate(rate: f64) -> f64 {
    (rate * 1000.0).round() / 1000.0
}

/// The current load, and the counters of `lb stats`. They also show traffic that has ended.
#[derive(Clone, Copy, Debug, Default, Serialize)]
pub(super) struct Usage {
    #[serde(flatten)]
    pub(super) load: Load,
    pub(super) connections: u64,
    pub(super) bytes: u64,
}

impl AddAssign for Usage {
    fn add_assign(&mut self, other: Self) {
        self.load += other.load;
        self.connections += other.connections;
        self.bytes += other.bytes;
    }
}

/// Load of each service, of each server, and in total.
#[derive(Debug, Default)]
struct Loads<'a> {
    total: Usage,
    services: BTreeMap<ServiceName, Usage>,
    servers: BTreeMap<(&'a PoolName, &'a ServerName), Usage>,
}

/// Creates the page states. Rates are calculated from the difference to the previous counters.
#[derive(Debug, Default)]
pub(super) struct PageStateBuilder {
    last_stats: Option<(Instant, Arc<Stats>)>,
    /// Verdict counters of the last [`REJECTION_PERIOD`]. The oldest counters are first.
    verdicts: VecDeque<(Instant, Vec<VerdictStats>)>,
    /// Load before the next state.
    past: LoadHistory,
    trends: ServiceTrends,
    minutes: MinuteHistory,
    /// ID of the last event.
    last_event: u64,
}

impl PageStateBuilder {
    /// Creates the page state for a snapshot that was taken at `now`.
    pub(super) fn build(
        &mut self,
        now: Instant,
        snapshot: &Snapshot,
        history: &History,
        may_change: bool,
    ) -> PageState {
        let Snapshot { status, stats, .. } = snapshot;
        let mut page_state = PageState {
            at_ms: unix_time(),
            facts: BTreeMap::new(),
            past: self.past.clone(),
            trends: self.trends.clone(),
            minutes: self.minutes.clone(),
        };
        page_state.add("agent", &agent_fact(status, may_change));
        if let Some(peers) = status.describe_peers() {
            page_state.add("peers", &peers);
        }
        let earlier_verdicts = self
            .verdicts
            .front()
            .map_or(&[][..], |(_, verdicts)| verdicts);
        page_state.add(
            "concerns",
            &status.concerns(&stats.table, &stats.verdicts, earlier_verdicts),
        );
        let loads = self.loads(now, status, stats);
        page_state.add("total", &loads.total);
        for (service, load) in &loads.services {
            page_state.add(format!("rates/{service}"), load);
        }
        for ((pool, server), load) in &loads.servers {
            page_state.add(format!("load/{pool}/{server}"), load);
        }
        for service in status.merged_services() {
            let fact = service_fact(&service, stats.table.refuses);
            page_state.add(format!("service/{}", service.name), &fact);
            if let Some(last_minute) = &service.last_minute {
                page_state.add(format!("requests/{}", service.name), last_minute);
            }
        }
        let serves = services_by_server(status);
        let overrides = status.overrides.iter();
        let configured_weights: HashMap<_, _> = overrides
            .map(|it| ((&it.pool, &it.server), it.configured_weight))
            .collect();
        for pool in &status.pools {
            let fact = json!({
                "name": pool.name, "leader": pool.leader, "term": pool.term,
                "since": pool.leader_since_ms.map(|ms| page_state.unix_seconds_ago(ms)),
                "problem": pool.problem, "members": pool.members,
            });
            page_state.add(format!("pool/{}", pool.name), &fact);
            for server in &pool.servers {
                let serves = serves.get(&(&pool.name, &server.name));
                let serves = serves.map_or(&[][..], Vec::as_slice);
                let mut fact = server_fact(pool, server, serves, |ago_ms| {
                    page_state.unix_seconds_ago(ago_ms)
                });
                if let Some(weight) = configured_weights.get(&(&pool.name, &server.name)) {
                    fact["configured_weight"] = json!(weight);
                }
                page_state.add(format!("server/{}/{}", pool.name, server.name), &fact);
            }
        }
        for event in self.events(history) {
            page_state.add(format!("event/{:020}", event.id), &event);
        }
        self.update_history(now, stats, &loads);
        page_state
    }

    /// Records the load without creating a page state. `stats` was read at `now`.
    pub(super) fn record_load(&mut self, now: Instant, stats: Stats) {
        // The load of each server is not recorded.
        let (stats, no_servers) = (Arc::new(stats), Status::default());
        let loads = self.loads(now, &no_servers, &stats);
        self.update_history(now, &stats, &loads);
    }

    fn update_history(&mut self, now: Instant, stats: &Arc<Stats>, loads: &Loads<'_>) {
        if self.last_stats.is_some() {
            let at = unix_time();
            self.past.add(at, loads.total.load);
            self.minutes.add(at, loads.total.load);
            self.trends.add(at, &loads.services);
        }
        self.last_stats = Some((now, Arc::clone(stats)));
        let old = |(at, _): &(Instant, _)| now.saturating_duration_since(*at) > REJECTION_PERIOD;
        while self.verdicts.front().is_some_and(old) {
            self.verdicts.pop_front();
        }
        self.verdicts.push_back((now, stats.verdicts.clone()));
    }

    /// Returns the last events. The newest one is last.
    fn events(&mut self, history: &History) -> Vec<AgentEvent> {
        let filter = EventFilter {
            after: Some(self.last_event.saturating_sub(MAX_EVENTS)),
            ..EventFilter::default()
        };
        let events = history.events(&filter).events;
        self.last_event = events.last().map_or(0, |last| last.id);
        let oldest = self.last_event.saturating_sub(MAX_EVENTS);
        events
            .into_iter()
            .filter(|event| event.id > oldest)
            .collect()
    }

    fn loads<'a>(&self, now: Instant, status: &'a Status, stats: &'a Stats) -> Loads<'a> {
        let mut loads = Loads::default();
        let span = self
            .last_stats
            .as_ref()
            .map(|(at, _)| now.saturating_duration_since(*at));
        // Without previous counters, there are no rates yet.
        let rate = |current, previous| {
            span.map_or(0.0, |span| {
                round_rate(lb_api::rate(previous, current, span))
            })
        };
        let empty = Vec::new();
        let previous = self.last_stats.as_ref().map(|(_, stats)| stats);
        let services = previous.map_or(&empty, |stats| &stats.services);
        let services: HashMap<_, _> = services
            .iter()
            .map(|entry| (&entry.service, entry))
            .collect();
        for entry in &stats.services {
            let previous = services.get(&entry.service);
            let requests = entry.requests.unwrap_or_default();
            let earlier = previous.and_then(|it| it.requests).unwrap_or_default();
            let load = Load {
                open: entry.open.unwrap_or(0),
                opened: rate(
                    entry.connections,
                    previous.map_or(0, |previous| previous.connections),
                ),
                refused: rate(
                    entry.refused,
                    previous.map_or(0, |previous| previous.refused),
                ),
                requests: rate(requests.total, earlier.total),
                failed: rate(requests.failed, earlier.failed),
                ..Load::default()
            };
            let usage = Usage {
                load,
                connections: entry.connections,
                bytes: 0,
            };
            *loads
                .services
                .entry(entry.service.without_address())
                .or_default() += usage;
            loads.total += usage;
        }
        let empty = Vec::new();
        let targets = previous.map_or(&empty, |stats| &stats.targets);
        let targets: HashMap<u32, &TargetStats> =
            targets.iter().map(|entry| (entry.id, entry)).collect();
        let pools = status
            .services
            .iter()
            .map(|entry| (&entry.name, &entry.pool));
        let pools: HashMap<_, _> = pools.collect();
        for entry in &stats.targets {
            let previous = targets.get(&entry.id);
            let previous =
                |count: fn(&TargetStats) -> u64| previous.map_or(0, |previous| count(previous));
            // In the mode `http`, the service has the connections, and a target has requests.
            let has_connections = entry.requests.is_none();
            let load = Load {
                open: if has_connections { entry.open } else { 0 },
                incoming: rate(entry.bytes_in, previous(|entry| entry.bytes_in)),
                outgoing: rate(entry.bytes_out, previous(|entry| entry.bytes_out)),
                ..Load::default()
            };
            let mut usage = Usage {
                load,
                connections: 0,
                bytes: entry.bytes_in + entry.bytes_out,
            };
            *loads
                .services
                .entry(entry.service.without_address())
                .or_default() += usage;
            loads.total += usage;
            if has_connections {
                usage.load.opened = rate(entry.connections, previous(|entry| entry.connections));
                usage.load.refused = rate(entry.refused, previous(|entry| entry.refused));
                usage.connections = entry.connections;
            }
            if let Some(pool) = pools.get(&entry.service) {
                *loads.servers.entry((pool, &entry.server)).or_default() += usage;
            }
        }
        loads
    }
}

impl PageState {
    /// Converts an age in milliseconds to Unix time. It is rounded to seconds, so that small
    /// differences do not look like a change.
    fn unix_seconds_ago(&self, ago_ms: u64) -> u64 {
        (self.at_ms.saturating_sub(ago_ms) + 500) / 1000
    }
}

fn agent_fact(status: &Status, may_change: bool) -> Value {
    // The host name is read only once, so that the page can still show it when the agent has run
    // out of file descriptors.
    static HOST: LazyLock<String> =
        LazyLock::new(|| fs::read_to_string("/proc/sys/kernel/hostname").unwrap_or_default());
    let servers = || status.pools.iter().flat_map(|pool| &pool.servers);
    json!({
        "version": status.version, "place": status.attachment(),
        "pid": status.pid, "host": HOST.trim(), "changes": may_change,
        "proxy_only": status.hook == Hook::None,
        "services": status.configured_services().count(), "servers": servers().count(),
        "up": servers().filter(|server| server.state == ServerState::Up).count(),
    })
}

/// Returns the fact about a service. Only one in the mode `http` has `writes` and `reads`.
fn service_fact(service: &ServiceStatus, is_table_full: bool) -> Value {
    let lacks_reads = (service.reads.as_ref()).is_some_and(|it| it.state == ServiceState::NoTarget);
    let state = match service.state {
        ServiceState::Serving if lacks_reads => "no-reads",
        ServiceState::NoTarget if service.reads.is_some() && !lacks_reads => "no-writes",
        ServiceState::Paused if service.paused_with.is_some() => "writes-paused",
        ServiceState::NoTarget if service.queue.is_some() => "waiting",
        state => state.label(is_table_full),
    };
    let is_silent = service.targets.iter().any(|target| target.is_silent);
    let mut fact = json!({
        "name": service.name, "listen": service.listen, "route": service.route,
        "pool": service.pool, "state": state, "queue": service.queue,
        "wrong": state != ServiceState::Serving.word() || is_silent,
    });
    if service.mode == Mode::Http {
        let receivers = |route, targets: &[TargetStatus]| {
            let names = targets.iter().take(MAX_NAMES).map(|target| &target.server);
            json!({ "route": route, "names": Vec::from_iter(names), "count": targets.len() })
        };
        fact["writes"] = receivers(service.route, &service.targets);
        fact["reads"] = match &service.reads {
            Some(reads) => receivers(reads.route, &reads.targets),
            None => fact["writes"].clone(),
        };
    }
    fact
}

/// Returns the services that send new connections to each server.
fn services_by_server(status: &Status) -> HashMap<(&PoolName, &ServerName), Vec<&ServiceName>> {
    let mut serves: HashMap<_, Vec<_>> = HashMap::new();
    for service in status.configured_services() {
        for target in service.all_targets() {
            let server = (&service.pool, &target.server);
            serves.entry(server).or_default().push(&service.name);
        }
    }
    serves
}

/// Returns the fact about a server. `at` converts an age in milliseconds to Unix time.
fn server_fact(
    pool: &PoolStatus,
    server: &ServerStatus,
    serves: &[&ServiceName],
    at: impl Fn(u64) -> u64,
) -> Value {
    let describe_check = |check: &CheckStatus| match &check.detail[..] {
        "" => check.code.clone(),
        detail => format!("{}: {detail}", check.code),
    };
    let check = server.check.as_ref().map(|check| {
        let took = rounded_duration(check.took_ms);
        let took = took.map_or_else(String::new, |ms| format!(", slow: {ms} ms or more"));
        describe_check(check) + &took
    });
    let first = server.first_failure.as_ref();
    let first =
        first.map(|first| json!({ "found": describe_check(first), "at": at(first.ago_ms) }));
    let follows = pool.is_unused_follower(server);
    let has_no_problem = (server.state == ServerState::Up || follows)
        && server.unreachable.is_none()
        && server.refusal.is_none()
        && server.broken_paths.is_empty()
        && !(server.lagging || server.is_full || server.is_disconnected || server.rejects_login);
    // Omit the sentences about checks from `why`. They contain ages, which change all the time, and
    // the checks have their own fields.
    let why = server
        .why
        .iter()
        .filter(|why| !matches!(why, Explanation::Check(_)));
    json!({
        "name": server.name, "pool": pool.name, "address": server.address,
        "weight": server.weight, "state": server.state, "since": at(server.since_ms),
        "role": server.role, "leads": pool.leader.as_ref() == Some(&server.name),
        "check": check, "first": first, "unreachable": server.unreachable, "wrong": !has_no_problem,
        "follows": follows, "serves": serves, "why": why.collect::<Vec<_>>(),
    })
}

/// Returns the duration of a slow check, rounded down to 100, 200, 500, 1000 … ms, so that small
/// differences do not look like a change. Returns `None` for a fast check.
fn rounded_duration(ms: u64) -> Option<u64> {
    let unit = 10_u64.pow(ms.checked_ilog10().filter(|&digits| digits > 1)?);
    let steps = [5, 2, 1].into_iter();
    steps.map(|step| step * unit).find(|&step| step <= ms)
}

#[cfg(test)]
mod tests {
    use lb_api::EventKind;
    use serde_json::json;

    use super::*;

    fn snapshot(state: &str, connections: u64, bytes: u64) -> Snapshot {
        let status = json!({
            "services": [{
                "name": "s", "listen": "10.0.0.9:80", "route": "any", "algorithm": "maglev",
                "pool": "p", "state": "serving",
                "targets": [{ "id": 1, "server": "n1", "address": "10.0.0.1:80", "connections": 2 }],
            }],
            "pools": [{ "name": "p", "leader": null, "term": null, "problem": null, "servers": [{
                "name": "n1", "address": "10.0.0.1:80", "check_address": "10.0.0.1:80",
                "state": state, "role": "unknown", "term": null, "since_ms": 5000,
                "check": { "code": "L7OK", "detail": "<b>", "took_ms": 700, "ago_ms": connections },
                "why": ["checks: UP"],
            }] }],
        });
        let stats = json!({
            "verdicts": [],
            "services": [{ "service": "s", "listen": "10.0.0.9:80", "connections": connections, "refused": 0 }],
            "targets": [{
                "service": "s", "server": "n1", "id": 1, "open": 2, "connections": connections,
                "packets_in": 0, "bytes_in": bytes, "packets_out": 0, "bytes_out": 0, "refused": 0,
            }],
            "table": { "flows": 0, "flows_max": 9, "pending_max": 9 },
        });
        let mut status: Status = lb_api::sample::status(status);
        let last_check = Explanation::Check(format!("last check: {connections} ms ago"));
        status.pools[0].servers[0].why.push(last_check);
        Snapshot {
            times: Arc::default(),
            status: Arc::new(status),
            stats: Arc::new(lb_api::sample::stats(stats)),
        }
    }

    fn facts(changes: &str) -> BTreeMap<String, Value> {
        let changes: Value = serde_json::from_str(changes).unwrap();
        serde_json::from_value(changes["facts"].clone()).unwrap()
    }

    #[test]
    fn a_page_shows_interface_and_cgroup() {
        let mut status = (*snapshot("UP", 0, 0).status).clone();
        assert_eq!(agent_fact(&status, false)["place"], "eth0 (tc)");
        status.cgroup = Some("/apps".to_owned());
        assert_eq!(
            agent_fact(&status, false)["place"],
            "eth0 (tc), cgroup /apps"
        );
        status.interface.clear();
        assert_eq!(agent_fact(&status, false)["place"], "cgroup /apps");
    }

    #[test]
    fn a_service_in_the_mode_http_names_its_servers_and_counts_no_request_as_a_connection() {
        let mut snapshot = snapshot("UP", 0, 0);
        let requests = Some(lb_api::RequestCounts {
            total: 9,
            ..Default::default()
        });
        let service = &mut Arc::make_mut(&mut snapshot.status).services[0];
        let reads =
            json!({ "route": "replicas", "state": "no-target", "targets": [], "since_ms": 0 });
        (service.mode, service.reads) = (Mode::Http, serde_json::from_value(reads).unwrap());
        let stats = Arc::make_mut(&mut snapshot.stats);
        (stats.services[0].open, stats.targets[0].requests) = (Some(5), requests);
        let state = PageStateBuilder::default().build(
            Instant::now(),
            &snapshot,
            &History::default(),
            false,
        );
        let facts = facts(&state.changes_since(None));
        let fact = &facts["service/s"];
        assert_eq!(fact["state"], "no-reads");
        assert_eq!(fact["writes"]["names"], json!(["n1"]));
        let reads = json!({ "route": "replicas", "names": [], "count": 0 });
        assert_eq!(fact["reads"], reads);
        assert_eq!(facts["rates/s"]["open"], 5);
        assert_eq!(facts["load/p/n1"]["open"], 0);
    }

    #[test]
    fn a_wildcard_is_one_service_with_the_load_of_all_its_listeners() {
        let mut snapshot = snapshot("UP", 0, 0);
        let services = &mut Arc::make_mut(&mut snapshot.status).services;
        services.push(services[0].clone());
        services[1].name = "s@127.0.0.1".into();
        let targets = &mut Arc::make_mut(&mut snapshot.stats).targets;
        targets.push(targets[0].clone());
        targets[1].service = "s@127.0.0.1".into();
        let state = PageStateBuilder::default().build(
            Instant::now(),
            &snapshot,
            &History::default(),
            false,
        );
        let text = state.changes_since(None);
        assert!(!text.contains('@'), "{text}");
        let facts = facts(&text);
        assert_eq!(facts["service/s"]["listen"], "0.0.0.0:80");
        assert_eq!(facts["rates/s"]["open"], 4);
        assert_eq!(facts["agent"]["services"], 1);
    }

    #[test]
    fn a_page_gets_only_changed_facts() {
        let history = History::default();
        let (mut builder, start) = (PageStateBuilder::default(), Instant::now());
        let mut build = |seconds, snapshot| {
            let now = start + Duration::from_secs(seconds);
            builder.build(now, &snapshot, &history, false)
        };
        let first = build(0, snapshot("UP", 1000, 5000));
        let all_facts = facts(&first.changes_since(None));
        assert_eq!(all_facts["total"]["opened"], 0.0, "{all_facts:?}");
        assert_eq!(
            all_facts["server/p/n1"]["check"],
            "L7OK: <b>, slow: 500 ms or more"
        );
        assert_eq!(all_facts["server/p/n1"]["serves"], json!(["s"]));

        let second = build(2, snapshot("UP", 1001, 5400));
        let changed_facts = facts(&second.changes_since(Some(&first)));
        let names: Vec<&str> = changed_facts.keys().map(String::as_str).collect();
        assert_eq!(names, ["load/p/n1", "rates/s", "total"]);
        let load = json!({
            "open": 2, "opened": 0.5, "refused": 0.0, "in": 200.0, "out": 0.0,
            "requests": 0.0, "failed": 0.0, "connections": 1001, "bytes": 5400,
        });
        assert!(
            changed_facts.values().all(|value| *value == load),
            "{changed_facts:?}"
        );

        history.add(AgentEvent::new(EventKind::Agent, "it starts".to_owned()));
        let mut third = build(3, snapshot("DOWN", 1001, 5400));
        third.facts.remove("service/s");
        let changes = facts(&third.changes_since(Some(&second)));
        assert_eq!(changes["service/s"], Value::Null);
        assert_eq!(changes["server/p/n1"]["wrong"], true);
        assert_eq!(changes["event/00000000000000000001"]["text"], "it starts");
        // A page that missed the second state gets its changes, too.
        assert!(facts(&third.changes_since(Some(&first))).contains_key("server/p/n1"));
    }

    #[test]
    fn a_new_page_gets_the_load_history() {
        let history = History::default();
        let (mut builder, start) = (PageStateBuilder::default(), Instant::now());
        let stats = |connections| (*snapshot("UP", connections, 5000).stats).clone();
        builder.record_load(start, stats(1000));
        builder.record_load(start + Duration::from_secs(5), stats(1050));
        let now = start + Duration::from_secs(10);
        let page_state = builder.build(now, &snapshot("UP", 1250, 5000), &history, false);
        let first: Value = serde_json::from_str(&page_state.changes_since(None)).unwrap();
        let past = first["past"].as_array().unwrap();
        assert_eq!(past.len(), 1, "{first}");
        assert_eq!(
            (&past[0]["opened"], &past[0]["open"]),
            (&10.0.into(), &2.into())
        );
        assert_eq!(first["trends"]["at"][0], past[0]["at"]);
        assert_eq!(first["trends"]["opened"], json!({ "s": [10.0] }));
        // The rates are available at once.
        assert_eq!(first["facts"]["total"]["opened"], 40.0);
        assert!(!page_state.changes_since(Some(&page_state)).contains("past"));
    }

    #[test]
    fn only_slow_checks_show_a_rounded_duration() {
        let table = [
            (0, None),
            (99, None),
            (100, Some(100)),
            (499, Some(200)),
            (2300, Some(2000)),
        ];
        for (ms, shown) in table {
            assert_eq!(rounded_duration(ms), shown, "{ms}");
        }
    }
}
