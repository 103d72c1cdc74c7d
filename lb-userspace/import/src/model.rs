//! The common model of an imported configuration: services, pools, and notes about omitted
//! directives. All readers create it.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use ipnet::IpNet;
use lb_common::tables::service::ServiceId;
use lb_config::{
    BreakerKeys, CheckKeys, CheckKind, Condition, Log, Mode, Pattern, ProxyVersion, Route,
    ServerCheck, ServiceKeys, StatisticsPage, StatusRange,
};
use serde::{Serialize, Serializer};

use super::limits::Budget;
use super::line::Line;
use super::systems;

/// An imported configuration.
#[derive(Debug, Default)]
pub(super) struct SourceConfig {
    /// The source addresses of connections to the servers.
    pub(super) snat_addresses: Vec<IpAddr>,
    /// The first lines of all sections. Notes are written next to the table of their section.
    pub(super) sections: BTreeSet<usize>,
    /// The limit for the connections of all services together.
    pub(super) max_connections: Option<u32>,
    /// Whether another program manages the VIPs.
    pub(super) has_external_vips: bool,
    /// The connection log.
    pub(super) log: Option<Log>,
    pub(super) pools: Vec<Pool>,
    pub(super) services: Vec<Service>,
    /// The listeners of the original that have a specific address, also those without a service.
    pub(super) own_addresses: Vec<crate::address::OwnAddress>,
    pub(super) socket: lb_config::HaproxySocket,
    pub(super) running: crate::RunningHaproxy,
    pub(super) statistics: Statistics,
    pub(super) notes: Notes,
    pub(super) budget: Budget,
}

/// How the web port replaces HAProxy's statistics page. This is not written to `lb.toml`.
#[derive(Debug, Default)]
pub(super) struct Statistics {
    pub(super) address: Option<SocketAddr>,
    pub(super) page: StatisticsPage,
    /// These replace the other notes about the same lines.
    pub(super) notes: Notes,
}

impl SourceConfig {
    /// Returns the first line of the section that contains `line`.
    pub(super) fn section_of(&self, line: usize) -> Option<usize> {
        self.sections.range(..=line).next_back().copied()
    }

    /// Returns true if the kernel's table has room for `count` more services. Otherwise, adds a
    /// warning for `line`.
    pub(super) fn has_room_for(&mut self, count: usize, line: &Line) -> bool {
        let maximum = ServiceId::CAPACITY as usize;
        let has_room = self.services.len() + count <= maximum;
        if !has_room {
            let reason = format!("too many ports: `lb` supports {maximum} services");
            line.warn(reason, &mut self.notes);
        }
        has_room
    }
}

impl Pool {
    /// Returns whether the servers have IPv4 addresses. `None`: they only have host names.
    pub(super) fn is_ipv4(&self) -> Option<bool> {
        self.servers
            .iter()
            .find_map(|server| server.address.is_ipv4())
    }
}

/// Servers and their health check.
#[derive(Clone, Debug, Default)]
pub(super) struct Pool {
    pub(super) name: String,
    /// The first line of its section.
    pub(super) line: usize,
    pub(super) servers: Vec<Server>,
    pub(super) check: Check,
    pub(super) slow_start: Option<Duration>,
    pub(super) send_proxy: Option<ProxyVersion>,
    /// Whether the pool includes the servers of a second section, for the case that the first
    /// section has no available server.
    pub(super) has_fallback: bool,
    /// The route of a second section with the same servers, which gets the reads of its services.
    pub(super) reads: Option<Route>,
    /// The name under which Redis Sentinels monitor the primary.
    pub(super) sentinel: Option<String>,
}

/// A server. If a field is `None`, the default of `lb` applies.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
pub(super) struct Server {
    pub(super) name: String,
    pub(super) address: ServerAddress,
    pub(super) check_port: Option<u16>,
    pub(super) agent_port: Option<u16>,
    pub(super) weight: Option<u32>,
    pub(super) max_connections: Option<u32>,
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub(super) backup: bool,
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub(super) disabled: bool,
    pub(super) track: Option<String>,
    #[serde(flatten)]
    pub(super) check: ServerCheck,
}

/// The address of a server.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub(super) struct ServerAddress {
    pub(super) host: Host,
    pub(super) port: u16,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(super) enum Host {
    Address(IpAddr),
    Name(String),
}

impl Host {
    /// Returns true if the host is the name of SRV records. These records also contain the ports.
    pub(super) fn has_srv_records(&self) -> bool {
        matches!(self, Self::Name(name) if name.starts_with('_'))
    }
}

impl Default for Host {
    fn default() -> Self {
        Self::Name(String::new())
    }
}

impl ServerAddress {
    /// Returns whether this is an IPv4 address. `None`: it is a host name.
    pub(super) fn is_ipv4(&self) -> Option<bool> {
        match &self.host {
            Host::Address(address) => Some(address.is_ipv4()),
            Host::Name(_) => None,
        }
    }
}

impl fmt::Display for ServerAddress {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.host {
            Host::Address(address) => SocketAddr::new(*address, self.port).fmt(out),
            Host::Name(name) if self.host.has_srv_records() => name.fmt(out),
            Host::Name(name) => write!(out, "{name}:{}", self.port),
        }
    }
}

impl Serialize for ServerAddress {
    fn serialize<S: Serializer>(&self, out: S) -> Result<S::Ok, S::Error> {
        out.collect_str(self)
    }
}

/// The health check of a pool.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Check {
    pub(super) request: CheckRequest,
    /// Headers of each HTTP request, as the file spells them.
    pub(super) headers: BTreeMap<String, String>,
    pub(super) keys: CheckKeys,
    pub(super) breaker: BreakerKeys,
    /// For a `request` that looks for the leader: which other servers can serve reads.
    pub(super) followers: Option<Followers>,
}

/// How a healthy server answers if it does not lead.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Followers {
    /// An HTTP check that it passes.
    pub(super) page: Option<CheckKind>,
    /// Its statuses at the request for the leader. Empty if only replicas pass `page`.
    pub(super) statuses: Vec<StatusRange>,
}

impl Check {
    /// Returns the same check with the default times and thresholds.
    pub(super) fn without_timing(&self) -> Self {
        let keys = CheckKeys {
            interval: None,
            fast_interval: None,
            down_interval: None,
            timeout: None,
            connect_timeout: None,
            rise: None,
            fall: None,
            space_failures: None,
            ..self.keys.clone()
        };
        Self {
            keys,
            ..self.clone()
        }
    }

    /// Returns true if the check requests the paths for roles on the port of Patroni.
    pub(super) fn assumes_patroni(&self) -> bool {
        let CheckRequest::Role { kind, .. } = &self.request else {
            return false;
        };
        matches!(kind, RoleQuery::Pages { .. }) && systems::is_patroni_port(self.keys.port)
    }

    /// Returns the name of the system that has this kind of check.
    pub(super) fn system(&self) -> Option<&'static str> {
        match &self.request {
            CheckRequest::Role { kind, .. } => match kind {
                RoleQuery::Database { system, .. } => Some(system),
                RoleQuery::Mongo => Some(systems::MONGODB),
                _ => self.assumes_patroni().then_some(systems::PATRONI),
            },
            CheckRequest::Health(_) => None,
        }
    }
}

/// The request of a health check.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum CheckRequest {
    /// A request that only shows whether the server is healthy.
    Health(CheckKind),
    /// A request for the server's role. The service only uses servers with the role `role`.
    Role {
        kind: RoleQuery,
        role: Role,
        /// The same request in the form of a plain health check, which only servers with this role
        /// pass.
        health: CheckKind,
    },
}

impl CheckRequest {
    /// Only checks that the port accepts a connection.
    pub(super) const CONNECT: Self = Self::Health(CheckKind::CONNECT);
}

impl Default for CheckRequest {
    fn default() -> Self {
        Self::CONNECT
    }
}

/// How a server reports its role.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum RoleQuery {
    /// HTTP paths that return 200, as in Patroni. `None`: the file does not use this path.
    Pages {
        leader: Option<String>,
        replica: Option<String>,
    },
    /// The answer to these bytes. `None`: the file does not look for this role.
    Answer {
        server: KnownServer,
        send: Vec<u8>,
        leader: Option<Pattern>,
        replica: Option<Pattern>,
    },
    /// A query in the protocol of a database. `None`: the condition of the system applies.
    Database {
        system: &'static str,
        request: Box<CheckKind>,
        leader: Option<Condition>,
        replica: Option<Condition>,
    },
    /// A health check that only the leader passes.
    Leader {
        request: Box<CheckKind>,
        /// The answer of a replica, if it is known.
        replica: Option<Pattern>,
        /// Whether a server is known to lead only after an election.
        is_elected: bool,
    },
    /// `hello` in MongoDB's protocol.
    Mongo,
}

/// A server that reports its role in a single answer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum KnownServer {
    /// The answer to `INFO replication`.
    Redis,
    /// The answer to `SELECT pg_is_in_recovery()`.
    Postgres,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Role {
    Leader,
    Replica,
}

impl Role {
    /// Returns the key of this role in the table `role`.
    pub(super) const fn key(self) -> &'static str {
        match self {
            Self::Leader => "leader",
            Self::Replica => "replica",
        }
    }
}

impl Pool {
    /// Returns the path that the replicas of a service with this pool must pass.
    pub(super) fn replica_path(&self) -> Option<&str> {
        match &self.check.request {
            CheckRequest::Role {
                kind: RoleQuery::Pages { replica, .. },
                role: Role::Replica,
                ..
            } => replica.as_deref(),
            _ => None,
        }
    }

    /// Returns which servers a service with this pool uses.
    pub(super) fn route(&self) -> Route {
        match &self.check.request {
            CheckRequest::Role { role, .. } => match role {
                Role::Leader => Route::Leader,
                Role::Replica if self.has_fallback => Route::ReplicasFirst,
                Role::Replica => Route::Replicas,
            },
            _ => Route::Any,
        }
    }
}

/// A service. The keys that are fields here have another form in `lb_config`, such as a range of ports.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub(super) struct Service {
    #[serde(skip)]
    pub(super) name: String,
    /// The first line of its section.
    #[serde(skip)]
    pub(super) line: usize,
    pub(super) listen: SocketAddr,
    /// The last port of the range that begins at the port of `listen`. Without a range, both ports
    /// are equal.
    #[serde(skip)]
    pub(super) last_port: u16,
    /// `"same"`: the servers use the same port that the client connected to.
    pub(super) server_port: Option<&'static str>,
    pub(super) pool: String,
    pub(super) route: Route,
    /// The path that selects the replicas. It is removed if the pool tests the same path.
    pub(super) replica: Option<String>,
    pub(super) allow: Vec<IpNet>,
    pub(super) deny: Vec<IpNet>,
    /// All other keys.
    #[serde(flatten)]
    pub(super) keys: ServiceKeys,
}

impl Service {
    pub(super) fn new(name: &str, line: usize, listen: SocketAddr, pool: &Pool) -> Self {
        Self {
            name: name.to_owned(),
            line,
            listen,
            last_port: listen.port(),
            server_port: None,
            pool: pool.name.clone(),
            route: pool.route(),
            replica: pool.replica_path().map(str::to_owned),
            allow: Vec::new(),
            deny: Vec::new(),
            keys: ServiceKeys::default(),
        }
    }

    pub(super) fn is_http(&self) -> bool {
        self.keys.mode == Some(Mode::Http)
    }

    /// Selects the mode `proxy`, unless the service has the mode `http`, which can do the same.
    pub(super) fn use_proxy(&mut self) {
        self.keys.mode = Some(self.keys.mode.unwrap_or_default().without_kernel());
    }

    /// Selects the proxy for a `line` that turns on TCP keepalives, which the kernel path cannot send.
    /// Call this after `idle_timeout` is set.
    pub(super) fn send_keepalives(&mut self, line: &Line, notes: &mut Notes) {
        if self
            .keys
            .idle_timeout
            .is_some_and(|it| it <= Duration::from_secs(60))
        {
            return line.info(
                "not imported: idle connections end before a keepalive is due",
                notes,
            );
        }
        if self.is_http() {
            return;
        }
        self.use_proxy();
        let reason = "mode = \"proxy\", which sends keepalives after 60 s of silence. If the clients \
                      or the servers send their own, remove `mode` to use the faster kernel path";
        line.info(reason, notes);
    }

    /// Makes all clients begin with a header of the PROXY protocol, as `line` does. Call this after
    /// the access rules are set.
    pub(super) fn expect_proxy_headers(&mut self, line: &Line, notes: &mut Notes) {
        self.use_proxy();
        let everywhere = IpNet::new(self.listen.ip(), 0).ok();
        self.keys.accept_proxy = everywhere.map(|network| vec![network.trunc()]);
        if self.allow.is_empty() && self.deny.is_empty() {
            line.info("every client can name any address. Restrict `accept_proxy` to the balancers in front", notes);
        } else {
            line.warn_about_access("`allow` and `deny` apply to the address in the header. Move the addresses of the balancers in front to `accept_proxy`", notes);
        }
    }
}

/// A note about a line of the file.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Note {
    pub(super) line: usize,
    /// The directive.
    pub(super) directive: String,
    /// What happens to the directive.
    pub(super) reason: String,
    pub(super) severity: Severity,
}

/// How much a difference matters.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Severity {
    /// Clients and servers do not notice it.
    Info,
    /// They can notice it, but the same clients still reach suitable servers.
    Minor,
    /// An operator has to decide, but nothing is opened.
    Major,
    /// The loss may admit a client or a request, remove encryption, or let a header be forged. So the
    /// result must not run before an operator has decided.
    Access,
}

impl Note {
    /// Returns true if clients or servers can notice the difference.
    pub(super) fn is_warning(&self) -> bool {
        self.severity != Severity::Info
    }
}

/// The notes in the order of the file, without duplicates.
#[derive(Debug, Default)]
pub(super) struct Notes(BTreeSet<Note>);

impl Notes {
    /// Adds a note about something that clients and servers do not notice.
    pub(super) fn info(
        &mut self,
        line: usize,
        directive: impl Into<String>,
        reason: impl Into<String>,
    ) {
        self.add(line, directive.into(), reason.into(), Severity::Info);
    }

    /// Adds a note about a difference that clients or servers can notice.
    pub(super) fn warn(
        &mut self,
        line: usize,
        directive: impl Into<String>,
        reason: impl Into<String>,
    ) {
        self.add(line, directive.into(), reason.into(), Severity::Major);
    }

    /// Like [`Self::warn`], for a difference with which the agent can run.
    pub(super) fn warn_minor(
        &mut self,
        line: usize,
        directive: impl Into<String>,
        reason: impl Into<String>,
    ) {
        self.add(line, directive.into(), reason.into(), Severity::Minor);
    }

    /// Like [`Self::warn`], for a difference that may open something.
    pub(super) fn warn_about_access(
        &mut self,
        line: usize,
        directive: impl Into<String>,
        reason: impl Into<String>,
    ) {
        self.add(line, directive.into(), reason.into(), Severity::Access);
    }

    /// Removes a note; no-op if it does not exist.
    pub(super) fn remove(&mut self, note: &Note) {
        self.0.remove(note);
    }

    /// Removes the notes about these lines.
    pub(super) fn remove_lines(&mut self, lines: &BTreeSet<usize>) {
        self.0.retain(|note| !lines.contains(&note.line));
    }

    /// Adds the notes of `other`, in place of the minor warnings about the same lines.
    pub(super) fn replace_lines(&mut self, other: Self) {
        let lines: BTreeSet<usize> = other.all().map(|note| note.line).collect();
        self.0
            .retain(|note| note.severity != Severity::Minor || !lines.contains(&note.line));
        self.0.extend(other.0);
    }

    pub(super) fn add(
        &mut self,
        line: usize,
        directive: String,
        reason: String,
        severity: Severity,
    ) {
        self.0.insert(Note {
            line,
            directive,
            reason,
            severity,
        });
    }

    pub(super) fn all(&self) -> impl Iterator<Item = &Note> {
        self.0.iter()
    }

    pub(super) fn warnings(&self) -> impl Iterator<Item = &Note> {
        self.all().filter(|note| note.is_warning())
    }
}
