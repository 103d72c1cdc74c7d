//! HAProxy's statistics, for scripts and monitoring agents that read `show stat` or `/;csv`.
//!
//! Each service has a line for its frontend, for each server of its pool, and for its backend.

mod admin;
mod commands;
mod times;
mod typed;

use std::collections::{BTreeMap, HashMap};
use std::fmt::Write as _;

pub use admin::HaproxyAction;
pub use commands::interpret_haproxy_command;
use lb_config::{Mode, PoolName, Route, ServerName, ServiceName};

use super::{
    LastMinute, PoolStatus, RequestCounts, Role, ServerState, ServerStatus, ServiceStats,
    ServiceStatus, Stats, Status, TargetStats, printable,
};

/// Columns in HAProxy's order, with their content in `lb`. Empty: not available in `lb`.
pub const COLUMNS: [(&str, &str); 80] = [
    ("pxname", "the service"),
    ("svname", "`FRONTEND`, the server, or `BACKEND`"),
    (
        "qcur",
        "for a backend: connections that wait for a server; for a server: 0",
    ),
    ("qmax", "the largest value of `qcur`"),
    (
        "scur",
        "open connections; for a server in the mode `http`: open requests",
    ),
    ("smax", "the largest value of `scur`"),
    (
        "slim",
        "the limit of open connections; for a service without one: the limit of `lb`",
    ),
    (
        "stot",
        "accepted connections; for a server in the mode `http`: requests",
    ),
    ("bin", "bytes from clients"),
    ("bout", "bytes to clients"),
    (
        "dreq",
        "connections that access rules or limits for the client reject",
    ),
    ("dresp", "0: answers of servers are never rejected"),
    (
        "ereq",
        "in the mode `http`: requests that `lb` has answered itself; otherwise 0",
    ),
    (
        "econ",
        "connections that the server refused; for a backend: these, and rejected connections that \
         are not in `dreq`",
    ),
    (
        "eresp",
        "RST packets of the server for connections that it had accepted, and requests that it has not \
         answered",
    ),
    (
        "wretr",
        "0: a connection is never retried on the same server",
    ),
    (
        "wredis",
        "repeats of requests; for a backend, also connections that were retried on another server",
    ),
    (
        "status",
        "`OPEN`; `UP`, `DOWN`, `DRAIN`, `MAINT`, or `NOLB`: UP, but with the wrong role for this \
         service",
    ),
    (
        "weight",
        "the weight; for a backend: the sum of all servers in use",
    ),
    (
        "act",
        "1 for a regular server, 0 for a backup; for a backend: the number of regular servers in \
         use",
    ),
    (
        "bck",
        "1 for a backup, 0 for a regular server; for a backend: the number of backup servers in use",
    ),
    ("chkfail", "failed checks"),
    ("chkdown", ""),
    (
        "lastchg",
        "seconds since the state changed, or since the start of the agent",
    ),
    ("downtime", ""),
    ("qlimit", ""),
    ("pid", "1"),
    ("iid", "number of the service, from 1"),
    (
        "sid",
        "number of the server in its pool, from 1; otherwise 0",
    ),
    (
        "throttle",
        "share of new connections in percent, during slow start",
    ),
    (
        "lbtot",
        "connections to the server; in the mode `http`: requests",
    ),
    ("tracked", ""),
    ("type", "0: frontend, 1: backend, 2: server"),
    ("rate", "connections in the last second"),
    ("rate_lim", ""),
    ("rate_max", "the largest value of `rate`"),
    ("check_status", "the last check: `L7OK`, `L4CON`, …"),
    ("check_code", ""),
    (
        "check_duration",
        "duration of the last check in milliseconds",
    ),
    (
        "hrsp_1xx",
        "in the mode `http`: answers with a status of 1xx",
    ),
    (
        "hrsp_2xx",
        "in the mode `http`: answers with a status of 2xx",
    ),
    (
        "hrsp_3xx",
        "in the mode `http`: answers with a status of 3xx",
    ),
    (
        "hrsp_4xx",
        "in the mode `http`: answers with a status of 4xx",
    ),
    (
        "hrsp_5xx",
        "in the mode `http`: answers with a status of 5xx",
    ),
    ("hrsp_other", "in the mode `http`: 0"),
    ("hanafail", ""),
    (
        "req_rate",
        "for a frontend in the mode `http`: requests to its servers in the last second",
    ),
    ("req_rate_max", ""),
    ("req_tot", "in the mode `http`: requests"),
    ("cli_abrt", ""),
    ("srv_abrt", ""),
    ("comp_in", ""),
    ("comp_out", ""),
    ("comp_byp", ""),
    ("comp_rsp", ""),
    ("lastsess", ""),
    (
        "last_chk",
        "result of the last check; after `at first`, the first failed check if it had another \
         result",
    ),
    ("last_agt", "values from the agent check"),
    (
        "qtime",
        "for a backend: average waiting time of the connections that waited, in milliseconds",
    ),
    (
        "ctime",
        "in the mode `http`: the part of `ttime` for opening connections to servers",
    ),
    (
        "rtime",
        "in the mode `http`: the rest of the time at a server",
    ),
    (
        "ttime",
        "in the mode `http`: average time to the head of an answer in the last minute, in \
         milliseconds; for a backend, with waits and repeats",
    ),
    ("agent_status", ""),
    ("agent_code", ""),
    ("agent_duration", ""),
    ("check_desc", ""),
    ("agent_desc", ""),
    ("check_rise", ""),
    ("check_fall", ""),
    ("check_health", ""),
    ("agent_rise", ""),
    ("agent_fall", ""),
    ("agent_health", ""),
    ("addr", "the server's address"),
    ("cookie", ""),
    ("mode", "`http` for a service in that mode, otherwise `tcp`"),
    ("algo", "the algorithm, as in the configuration of `lb`"),
    ("conn_rate", ""),
    ("conn_rate_max", ""),
    ("conn_tot", "connections, including rejected ones"),
];

/// The columns for [`RequestCounts::answers`].
const ANSWER_COLUMNS: [&str; 5] = ["hrsp_1xx", "hrsp_2xx", "hrsp_3xx", "hrsp_4xx", "hrsp_5xx"];

/// Cells of a line, in the order of [`COLUMNS`].
type Cells = Vec<(&'static str, String)>;

/// The kind of a line, with its number in the column `type`.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Kind {
    Frontend = 0,
    Backend = 1,
    Server = 2,
}

/// A line of the statistics.
struct Row {
    kind: Kind,
    /// The column `iid`.
    service_id: usize,
    /// The column `sid`.
    server_id: usize,
    cells: Cells,
}

/// Returns a header and the lines of all services, as HAProxy does at `/;csv`.
#[must_use]
pub fn show_stat(status: &Status, stats: &Stats) -> String {
    let mut csv = csv_header();
    for_each_row(status, stats, |row| write_line(&mut csv, row.cells));
    csv
}

fn csv_header() -> String {
    format!("# {},\n", COLUMNS.map(|(name, _)| name).join(","))
}

/// Calls `visit` with each line of each service.
fn for_each_row(status: &Status, stats: &Stats, mut visit: impl FnMut(Row)) {
    let pools: HashMap<&PoolName, &PoolStatus> =
        status.pools.iter().map(|pool| (&pool.name, pool)).collect();
    let targets = stats.targets.iter();
    let targets: HashMap<(&ServiceName, &ServerName), &TargetStats> = targets
        .map(|target| ((&target.service, &target.server), target))
        .collect();
    let counts: HashMap<&ServiceName, &ServiceStats> = stats
        .services
        .iter()
        .map(|service_stats| (&service_stats.service, service_stats))
        .collect();
    let backends = backends(status);
    for (position, service) in (1..).zip(&status.services) {
        let servers = pools
            .get(&service.pool)
            .map_or(&[][..], |pool| &pool.servers);
        let proxy = ServiceRows {
            position,
            backend: service.name.as_str(),
            service,
            others: Vec::new(),
            servers,
            counts: counts.get(&service.name).copied(),
            max_connections: service
                .max_connections
                .map_or(stats.table.connections_max(), u64::from),
            traffic: servers
                .iter()
                .map(|server| targets.get(&(&service.name, &server.name)).copied())
                .collect(),
        };
        let row = |kind, server_id, cells| Row {
            kind,
            service_id: position,
            server_id,
            cells,
        };
        visit(row(Kind::Frontend, 0, proxy.frontend()));
        let Some((name, services)) = backends.get(&position) else {
            continue;
        };
        let mut proxy = ServiceRows {
            backend: name,
            ..proxy
        };
        for &service in &services[1..] {
            let traffic = servers
                .iter()
                .map(|it| targets.get(&(&service.name, &it.name)).copied());
            proxy.others.push((
                service,
                counts.get(&service.name).copied(),
                traffic.collect(),
            ));
        }
        for (index, server) in servers.iter().enumerate() {
            visit(row(Kind::Server, index + 1, proxy.server(index, server)));
        }
        visit(row(Kind::Backend, 0, proxy.backend()));
    }
}

/// Returns the name and the services of each backend, by the position of its first service. Commands
/// change a server in all services of its pool, so if they are allowed, a backend is a pool.
fn backends(status: &Status) -> BTreeMap<usize, (&str, Vec<&ServiceStatus>)> {
    let (mut positions, mut backends) = (HashMap::new(), BTreeMap::new());
    for (position, service) in (1..).zip(&status.services) {
        let name = match status.has_haproxy_admin {
            true => service.pool.as_str(),
            false => service.name.as_str(),
        };
        let first = *positions.entry(name).or_insert(position);
        backends
            .entry(first)
            .or_insert((name, Vec::new()))
            .1
            .push(service);
    }
    backends
}

/// A service with its counters, and the traffic of each server.
type Counted<'a> = (
    &'a ServiceStatus,
    Option<&'a ServiceStats>,
    Vec<Option<&'a TargetStats>>,
);

/// The data for the lines of one service: its frontend, its servers and its backend.
struct ServiceRows<'a> {
    position: usize,
    backend: &'a str,
    service: &'a ServiceStatus,
    /// The further services of the backend.
    others: Vec<Counted<'a>>,
    servers: &'a [ServerStatus],
    /// The counters of the service. `None`: the agent has none for it yet.
    counts: Option<&'a ServiceStats>,
    /// Limit of open connections.
    max_connections: u64,
    /// Traffic of each server. `None`: it was never a target.
    traffic: Vec<Option<&'a TargetStats>>,
}

impl ServiceRows<'_> {
    fn frontend(&self) -> Cells {
        let accepted = self.count(|service| service.connections);
        let rejected = self.count(|service| service.refused);
        let (requests, rate) = (self.requests(), self.sum(|target| target.load.rate));
        let mut cells = vec![
            ("pxname", self.service.name.to_string()),
            ("svname", "FRONTEND".to_owned()),
            ("scur", self.open().to_string()),
            ("smax", self.open_max().to_string()),
            ("slim", self.max_connections.to_string()),
            ("stot", accepted.to_string()),
            ("bin", self.sum(|target| target.bytes_in).to_string()),
            ("bout", self.sum(|target| target.bytes_out).to_string()),
            ("dreq", self.rejected_clients().to_string()),
            ("dresp", "0".to_owned()),
            ("ereq", requests.errors.to_string()),
            ("status", "OPEN".to_owned()),
            ("pid", "1".to_owned()),
            ("iid", self.position.to_string()),
            ("sid", "0".to_owned()),
            ("type", "0".to_owned()),
            ("rate", self.count(|service| service.load.rate).to_string()),
            (
                "rate_max",
                self.count(|service| service.load.rate_max).to_string(),
            ),
        ];
        self.add_requests(&mut cells, requests, Some(rate));
        cells.push(("mode", self.mode().to_owned()));
        cells.push(("conn_tot", (accepted + rejected).to_string()));
        cells
    }

    fn server(&self, index: usize, server: &ServerStatus) -> Cells {
        let count = |counter: fn(&TargetStats) -> u64| {
            let targets = self.all_traffic().filter_map(|traffic| traffic[index]);
            targets.map(counter).sum::<u64>().to_string()
        };
        let status = match server.state {
            ServerState::Up if self.has_wrong_role(server) => "NOLB",
            state => state.word(),
        };
        let mut requests = RequestCounts::default();
        for counts in self.all_traffic().filter_map(|it| it[index]?.requests) {
            requests += counts;
        }
        let flag = |condition: bool| u8::from(condition).to_string();
        let mut cells = vec![
            ("pxname", self.backend.to_owned()),
            ("svname", server.name.to_string()),
            ("qcur", "0".to_owned()),
            ("qmax", "0".to_owned()),
            ("scur", count(|target| target.open)),
            (
                "smax",
                count(|target| target.load.open_max.max(target.open)),
            ),
            (
                "slim",
                server
                    .max_connections
                    .map_or_else(String::new, |limit| limit.to_string()),
            ),
            ("stot", count(|target| target.connections)),
            ("bin", count(|target| target.bytes_in)),
            ("bout", count(|target| target.bytes_out)),
            ("dresp", "0".to_owned()),
            ("econ", count(|target| target.refused)),
            ("eresp", count(failed_answers)),
            ("wretr", "0".to_owned()),
            ("wredis", requests.repeats.to_string()),
            ("status", status.to_owned()),
            ("weight", server.weight.to_string()),
            ("act", flag(!server.backup)),
            ("bck", flag(server.backup)),
            ("chkfail", server.failed_checks.to_string()),
            ("lastchg", (server.since_ms / 1000).to_string()),
            ("pid", "1".to_owned()),
            ("iid", self.position.to_string()),
            ("sid", (index + 1).to_string()),
        ];
        if server.warmth < 100 {
            cells.push(("throttle", server.warmth.to_string()));
        }
        cells.push(("lbtot", count(|target| target.connections)));
        cells.push(("type", "2".to_owned()));
        cells.push(("rate", count(|target| target.load.rate)));
        cells.push(("rate_max", count(|target| target.load.rate_max)));
        if let Some(check) = &server.check {
            cells.push(("check_status", check.code.clone()));
            cells.push(("check_duration", check.took_ms.to_string()));
        }
        self.add_requests(&mut cells, requests, None);
        if let Some(check) = &server.check {
            let mut messages = vec![check.detail.clone()];
            messages.retain(|detail| !detail.is_empty());
            let first = server.first_failure.iter();
            messages.extend(first.map(|first| format!("at first {first}")));
            cells.push(("last_chk", messages.join("; ")));
        }
        cells.push(("last_agt", server.agent.clone().unwrap_or_default()));
        if self.reads_requests() {
            cells.push(("qtime", "0".to_owned()));
            let own = Vec::from_iter(self.minutes().filter_map(|it| it.server(&server.name)));
            cells.extend(times::cells(&own, &own));
        }
        cells.push(("addr", server.address.to_string()));
        cells.push(("mode", self.mode().to_owned()));
        cells
    }

    fn backend(&self) -> Cells {
        let used_servers = |backup| {
            let servers = self.servers.iter();
            servers.filter(move |server| server.backup == backup && self.uses(server))
        };
        let weight: u32 = used_servers(false)
            .chain(used_servers(true))
            .map(|server| server.weight)
            .sum();
        let queue = self.service.queue.unwrap_or_default();
        let rejected = self.count(|service| service.refused) - self.rejected_clients();
        let status = if self.service.targets.is_empty() {
            ServerState::Down
        } else {
            ServerState::Up
        };
        let requests = self.requests();
        let mut cells = vec![
            ("pxname", self.backend.to_owned()),
            ("svname", "BACKEND".to_owned()),
            ("qcur", queue.waiting.to_string()),
            ("qmax", queue.waiting_max.to_string()),
            ("scur", self.open().to_string()),
            ("smax", self.open_max().to_string()),
            ("slim", self.max_connections.to_string()),
            (
                "stot",
                self.count(|service| service.connections).to_string(),
            ),
            ("bin", self.sum(|target| target.bytes_in).to_string()),
            ("bout", self.sum(|target| target.bytes_out).to_string()),
            ("dreq", self.rejected_clients().to_string()),
            ("dresp", "0".to_owned()),
            (
                "econ",
                (rejected + self.sum(|target| target.refused)).to_string(),
            ),
            ("eresp", self.sum(failed_answers).to_string()),
            ("wretr", "0".to_owned()),
            (
                "wredis",
                (self.count(|service| service.redispatched) + requests.repeats).to_string(),
            ),
            ("status", status.to_string()),
            ("weight", weight.to_string()),
            ("act", used_servers(false).count().to_string()),
            ("bck", used_servers(true).count().to_string()),
            ("lastchg", (self.service.since_ms / 1000).to_string()),
            ("pid", "1".to_owned()),
            ("iid", self.position.to_string()),
            ("sid", "0".to_owned()),
            ("lbtot", self.sum(|target| target.connections).to_string()),
            ("type", "1".to_owned()),
            ("rate", self.count(|service| service.load.rate).to_string()),
            (
                "rate_max",
                self.count(|service| service.load.rate_max).to_string(),
            ),
        ];
        self.add_requests(&mut cells, requests, None);
        cells.push(("qtime", queue.average_ms.to_string()));
        if self.reads_requests() {
            let servers = self.minutes().flat_map(|it| &it.servers).map(|it| &it.all);
            let services = Vec::from_iter(self.minutes().map(|it| &it.all));
            cells.extend(times::cells(&Vec::from_iter(servers), &services));
        }
        cells.push(("mode", self.mode().to_owned()));
        cells.push(("algo", self.service.algorithm.to_string()));
        cells
    }

    fn services(&self) -> impl Iterator<Item = &ServiceStatus> {
        let others = self.others.iter().map(|other| other.0);
        [self.service].into_iter().chain(others)
    }

    fn minutes(&self) -> impl Iterator<Item = &LastMinute> {
        self.services().filter_map(|it| it.last_minute.as_ref())
    }

    fn reads_requests(&self) -> bool {
        self.services().any(|service| service.mode == Mode::Http)
    }

    fn mode(&self) -> &'static str {
        if self.reads_requests() { "http" } else { "tcp" }
    }

    /// Returns the requests of all services.
    fn requests(&self) -> RequestCounts {
        let others = self.others.iter().filter_map(|other| other.1);
        let mut sum = RequestCounts::default();
        for requests in self
            .counts
            .into_iter()
            .chain(others)
            .filter_map(|it| it.requests)
        {
            sum += requests;
        }
        sum
    }

    /// Adds the columns from `hrsp_1xx` to `req_tot`. HAProxy leaves them empty in its mode `tcp`.
    fn add_requests(&self, cells: &mut Cells, requests: RequestCounts, rate: Option<u64>) {
        if self.reads_requests() {
            let answers = requests.answers().map(|count| count.to_string());
            cells.extend(ANSWER_COLUMNS.into_iter().zip(answers));
            cells.push(("hrsp_other", "0".to_owned()));
            cells.extend(rate.map(|rate| ("req_rate", rate.to_string())));
            cells.push(("req_tot", requests.total.to_string()));
        }
    }

    /// Returns true if the server gets new connections.
    fn uses(&self, server: &ServerStatus) -> bool {
        let mut targets = self.services().flat_map(ServiceStatus::all_targets);
        targets.any(|target| target.server == server.name)
    }

    /// Returns true if the role keeps a server out of the service. In HAProxy, a server that only stands
    /// by is UP, and scripts wait for that.
    fn has_wrong_role(&self, server: &ServerStatus) -> bool {
        let stands_by = match self.service.route {
            Route::Any => true,
            Route::Leader | Route::LeaderFirst => false,
            Route::Replicas | Route::ReplicasFirst => {
                server.role == Role::Replica && (server.backup || server.weight == 0)
            }
        };
        !stands_by && !self.uses(server)
    }

    /// Returns a counter of the service.
    fn count(&self, counter: fn(&ServiceStats) -> u64) -> u64 {
        let others = self.others.iter().filter_map(|other| other.1);
        self.counts.into_iter().chain(others).map(counter).sum()
    }

    /// Returns the traffic of each server, for each service.
    fn all_traffic(&self) -> impl Iterator<Item = &Vec<Option<&TargetStats>>> {
        [&self.traffic]
            .into_iter()
            .chain(self.others.iter().map(|other| &other.2))
    }

    /// Returns the sum of a counter of all targets.
    fn sum(&self, counter: fn(&TargetStats) -> u64) -> u64 {
        let targets = self.all_traffic().flatten().flatten();
        targets.map(|target| counter(target)).sum()
    }

    fn open(&self) -> u64 {
        // The targets of the mode `http` count requests.
        self.count(|service| service.open.unwrap_or(0))
            + self.sum(|target| target.requests.map_or(target.open, |_| 0))
    }

    /// Returns the largest number of open connections. The maximum is only measured once per
    /// second, so the current number can be higher.
    fn open_max(&self) -> u64 {
        self.count(|service| service.load.open_max).max(self.open())
    }

    /// Returns the number of connections that were rejected because of the client's address.
    fn rejected_clients(&self) -> u64 {
        self.count(|service| {
            let reasons = ["denied", "source_rate", "source_full"].into_iter();
            let counts = reasons.filter_map(|reason| service.refusals.get(reason));
            counts.sum()
        })
    }
}

/// Returns the column `eresp` of a target.
fn failed_answers(target: &TargetStats) -> u64 {
    target.resets + target.requests.map_or(0, |requests| requests.errors)
}

/// Writes a line, with each cell in its column.
fn write_line(csv: &mut String, cells: Cells) {
    let mut cells = cells.into_iter().peekable();
    for (column, _) in COLUMNS {
        if let Some((_, text)) = cells.next_if(|(name, _)| *name == column) {
            write_field(csv, &text);
        }
        csv.push(',');
    }
    debug_assert_eq!(cells.next(), None, "unknown column, or wrong order");
    csv.push('\n');
}

/// Writes a field with quotes if RFC 4180 requires them.
fn write_field(csv: &mut String, text: &str) {
    let text = printable(text);
    if text.contains(['"', ',']) {
        // Writing to a String cannot fail.
        let _ = write!(csv, "\"{}\"", text.replace('"', "\"\""));
    } else {
        csv.push_str(&text);
    }
}
