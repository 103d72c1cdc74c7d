//! JSON data of the admin API, version 1: messages between the agent and the command line.
//!
//! Fields that end in `_ms` are times in milliseconds. Counters start when the BPF maps are
//! created, which may be before the start of the agent. A later release may add fields, so clients
//! must ignore unknown fields.
//!
//! A new command must read the answers of the last release's agent, so a field that this agent lacks
//! needs `#[serde(default)]`.

mod change;
mod checks;
mod concern;
mod events;
mod explanation;
mod fate;
mod flows;
mod fresh_reads;
mod haproxy;
mod knowledge;
mod last_minute;
pub mod path;
mod peer;
mod rate;
mod ready;
mod rebalance;
mod requests;
pub mod sample;
mod sessions;
mod text;
mod tls;
mod trace;
mod view;

use std::collections::BTreeMap;
use std::fmt;
use std::net::{IpAddr, SocketAddr};

pub use change::{
    AcceptRequest, AcceptResponse, Change, ChangeRequest, ChangeResponse, Confirmation,
    PauseRequest, PauseResponse, ResumeRequest,
};
pub use checks::{CertificateStatus, CheckCause, CheckCode, CheckStats};
pub use concern::{Concern, NO_CLAIM, Urgency, join_names, lasting};
pub use events::{AgentEvent, EventFilter, EventKind, Events};
pub use explanation::Explanation;
pub use fate::FateStatus;
pub use flows::{
    ClientFlows, FlowFilter, FlowOrder, FlowStatus, Flows, ResetRequest, ResetResponse,
};
pub use fresh_reads::FreshReads;
pub use haproxy::{COLUMNS, HaproxyAction, interpret_haproxy_command, show_stat};
pub use knowledge::{ForgetRequest, Knowledge, StoredReport};
pub use last_minute::{LastMinute, RequestSummary, ServerRequests, Times};
pub use lb_config::AdminState;
use lb_config::{Algorithm, Hook, Mode, PoolName, Route, ServerName, ServiceName, words};
pub use peer::{
    Difference, DrainingTarget, LinkFailure, MissingConnections, PeerReport, PeerStatus,
};
pub use rate::rate;
pub use ready::{Fitness, Grade, Standing};
pub use rebalance::{RebalanceRequest, RebalanceResponse, RebalancedServer};
pub use requests::{ReadsStatus, RequestCounts, service_label};
use serde::{Deserialize, Serialize};
pub use sessions::{BusySessions, MovingStatus, OpenWork, SessionQuery};
pub use text::{count, printable};
pub use tls::{HandshakeCounts, HandshakeFailure, OwnCertificate, TlsStatus};
pub use trace::{Trace, TraceClient, TraceOutcome, TraceQuery, TraceServer, TraceShare, TraceStep};

/// `GET /v1/status`: the current state of the agent.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Status {
    /// Version of the running agent.
    pub version: String,
    /// Network interfaces with the XDP or TC program: `eth0, eth1`. Empty: none.
    pub interface: String,
    /// Cgroup for which connections of this host's own processes are balanced in `connect()`.
    pub cgroup: Option<String>,
    /// Hook of the program on the network interfaces.
    pub hook: Hook,
    /// Path of the agent's `lb.toml`. `None`: it runs with a URL or a file of HAProxy.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub config_file: Option<String>,
    /// True if the socket with the commands of HAProxy can change servers.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub has_haproxy_admin: bool,
    /// Process ID of the agent.
    pub pid: u32,
    /// Time since the start of the agent.
    pub uptime_ms: u64,
    /// The services, ordered by name.
    pub services: Vec<ServiceStatus>,
    /// The pools, ordered by name.
    pub pools: Vec<PoolStatus>,
    /// Targets that get no new connections, with connections that are reset at a deadline.
    pub draining: Vec<DrainingStatus>,
    /// Targets that were reset, and may still have connections of local clients.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub resetting: Vec<DrainingTarget>,
    /// Targets that get no new connections, with connections that stay until they are idle.
    pub moving: Vec<MovingStatus>,
    /// All targets that have connections and get no new ones.
    pub fates: Vec<FateStatus>,
    /// Changes by operators at run time, ordered by pool and server.
    pub overrides: Vec<OverrideStatus>,
    /// Why the agent cannot write its log, and how many lines are lost.
    pub log_trouble: Option<String>,
    /// Why the last reload failed. `None`: the configuration file is in use as it was last read.
    pub reload_error: Option<String>,
    /// True if the agent could not start with its configuration file, and runs with the last valid
    /// file. `reload_error` has the reason.
    pub uses_last_valid_file: bool,
    /// State of the connection log. `None`: it is not enabled.
    pub connection_log: Option<ConnectionLogStats>,
    /// Delay of the agent's main loop in its last iteration.
    pub delay_ms: u64,
    /// Reasons why clients cannot reach the VIPs of this host, independent of the servers. One
    /// sentence each.
    pub problems: Vec<String>,
    /// Messages about this host that are not among `problems`, because clients reach it. They are
    /// also in `concerns`. An urgent one means that a feature of the configuration does not work.
    pub host_concerns: Vec<Concern>,
    /// True if new connections are rejected because the connection table is full.
    pub table_full: bool,
    /// Connections in the proxy, including those that wait. They end if this host or the agent fails.
    pub proxied: u64,
    /// With `[peers]`: those of them that end if the VIPs move.
    pub proxied_at_vips: u64,
    /// Messages for the operator, the most urgent first.
    pub concerns: Vec<Concern>,
    /// Replication of connections. `None`: no other balancer is configured.
    pub peer: Option<PeerStatus>,
    /// Replication to each other balancer. [`Self::peer`] is the first of them.
    pub peers: Vec<PeerStatus>,
    /// What `lb ready` compares with the other balancers. `None`: there is no `[peers]`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub standing: Option<Standing>,
    /// The certificates and handshakes of the services and the web port.
    #[serde(default, skip_serializing_if = "TlsStatus::is_empty")]
    pub tls: TlsStatus,
}

impl Status {
    /// Returns the pool with this name.
    pub fn pool(&self, name: &PoolName) -> Option<&PoolStatus> {
        self.pools.iter().find(|pool| pool.name == *name)
    }

    /// Returns the servers of all pools, each with its pool.
    pub fn servers(&self) -> impl Iterator<Item = (&PoolStatus, &ServerStatus)> {
        let pools = self.pools.iter();
        pools.flat_map(|pool| pool.servers.iter().map(move |server| (pool, server)))
    }

    /// Returns where the program is attached: `eth0 (tc), cgroup /apps`.
    pub fn attachment(&self) -> String {
        let Self {
            interface, hook, ..
        } = self;
        if *hook == Hook::None {
            return "the proxy (hook none)".to_owned();
        }
        let nics = (!interface.is_empty()).then(|| format!("{interface} ({hook})"));
        let cgroup = self.cgroup.iter().map(|cgroup| format!("cgroup {cgroup}"));
        nics.into_iter()
            .chain(cgroup)
            .collect::<Vec<_>>()
            .join(", ")
    }
}

/// State of the connection log. Counters start when the BPF maps are created.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ConnectionLogStats {
    /// Lines that were written or will be soon.
    pub lines: u64,
    /// Lines that were lost: there were too many, or they could not be written.
    pub lost: u64,
    /// Why lines cannot be written now. `None`: they can.
    pub trouble: Option<String>,
}

/// Difference to the configuration file for one server.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct OverrideStatus {
    /// Pool of the server.
    pub pool: PoolName,
    /// Name of the server.
    pub server: ServerName,
    /// The settings that differ: `weight 5, drain`. `None`: there are none.
    pub what: Option<String>,
    /// In the status: the server's weight in the file, if the file names it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub configured_weight: Option<u32>,
}

impl fmt::Display for OverrideStatus {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        let what = self.what.as_deref().unwrap_or("no override");
        write!(out, "{}/{}: {what}", self.pool, self.server)
    }
}

/// A target that gets no new connections, and its remaining connections.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct DrainingStatus {
    /// Target ID in the BPF maps.
    pub id: u32,
    /// Name of the service. If it is no longer configured: its VIP and port.
    pub service: ServiceName,
    /// True if the target is for the reads of the service.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_for_reads: bool,
    /// Name of the server. If it is no longer configured: its address.
    pub server: ServerName,
    /// Pool of the server. `None`: the service is no longer configured.
    pub pool: Option<PoolName>,
    /// Address of the server.
    pub address: SocketAddr,
    /// Open connections.
    pub connections: u64,
    /// Time until the remaining connections are reset.
    pub reset_in_ms: u64,
    /// What they are doing.
    pub sessions: BusySessions,
}

/// A service and its targets.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct ServiceStatus {
    /// Name of the service.
    pub name: ServiceName,
    /// VIP and port.
    pub listen: SocketAddr,
    /// The servers that it may use.
    pub route: Route,
    /// How a server is selected.
    pub algorithm: Algorithm,
    /// How packets reach its servers.
    pub mode: Mode,
    /// Name of its pool.
    pub pool: PoolName,
    /// Whether it has a target.
    pub state: ServiceState,
    /// For a paused service: time until it resumes by itself.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub resumes_in_ms: Option<u64>,
    /// In the mode `http`: the service whose pause holds the writes of this one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub paused_with: Option<ServiceName>,
    /// Targets for new connections, ordered by server. With `reads`: the targets for writes.
    pub targets: Vec<TargetStatus>,
    /// The route and the targets of reads. `None`: reads have no route of their own.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub reads: Option<ReadsStatus>,
    /// In the mode `http`: its requests. The first listener of a wildcard has those of all listeners.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub requests: Option<RequestCounts>,
    /// Its requests of the last minute, at the same listener. `None`: it has had none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub last_minute: Option<LastMinute>,
    /// In the mode `http`: the requests that are open at the servers of `route`, including upgraded ones.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub open_writes: Option<u64>,
    /// Open connections, including those to servers that get no new ones. In the mode `http`: the
    /// connections of the clients.
    pub connections: u64,
    /// True if, for a minute, a target has had far fewer connections than its share, or one server has
    /// had all of several connections.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_imbalanced: bool,
    /// Its queue. In the mode `http`, it counts reads and writes. `None`: the service has no queue.
    pub queue: Option<QueueStatus>,
    /// True if connections only wait for a server that is full, and are rejected if there is none.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub queues_only_if_full: bool,
    /// Limit of open connections. `None`: it has no limit of its own.
    pub max_connections: Option<u32>,
    /// Time since the last change of `state`, or since the start of the agent.
    pub since_ms: u64,
}

/// Connections that wait for a server. The counters are 0 when the agent starts.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct QueueStatus {
    /// Connections that wait now.
    pub waiting: u64,
    /// Largest number of connections that waited at the same time.
    pub waiting_max: u64,
    /// How long the oldest connection in the queue has been waiting.
    pub longest_ms: u64,
    /// Connections that waited and were established.
    pub admitted: u64,
    /// How long admitted connections have waited on average.
    pub average_ms: u64,
    /// Connections that were rejected after the timeout, or because the queue was full.
    pub rejected: u64,
    /// Connections that were sent to a server that did not answer within the timeout.
    pub unanswered: u64,
    /// Connections that the client gave up.
    pub abandoned: u64,
}

impl QueueStatus {
    /// Adds the counts of another queue.
    pub fn merge(&mut self, other: Self) {
        let waited_ms = self.average_ms * self.admitted + other.average_ms * other.admitted;
        self.waiting += other.waiting;
        self.waiting_max = self.waiting_max.max(other.waiting_max).max(self.waiting);
        self.longest_ms = self.longest_ms.max(other.longest_ms);
        self.admitted += other.admitted;
        self.average_ms = waited_ms / self.admitted.max(1);
        self.rejected += other.rejected;
        self.unanswered += other.unanswered;
        self.abandoned += other.abandoned;
    }
}

words! {
    /// State of a service.
    pub enum ServiceState {
        /// It has at least one target.
        Serving = "serving",
        /// It has no target. New connections are rejected, or wait in its queue.
        NoTarget = "no-target",
        /// An operator has paused it. New connections wait.
        Paused = "paused",
    }
}

impl ServiceState {
    /// Returns the state for display. If the connection table is full, even a service with a target
    /// rejects new connections, so it is shown as `table-full`.
    pub fn label(self, table_is_full: bool) -> &'static str {
        match self {
            Self::Serving if table_is_full => "table-full",
            state => state.word(),
        }
    }
}

/// One server of one service.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct TargetStatus {
    /// Target ID in the BPF maps.
    pub id: u32,
    /// Name of the server.
    pub server: ServerName,
    /// Address for connections.
    pub address: SocketAddr,
    /// Open connections, from the agent's last count. In the mode `http`: open requests.
    pub connections: u64,
    /// True if the server passes its checks, but does not answer the clients.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_silent: bool,
}

/// A pool and its servers.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct PoolStatus {
    /// Name of the pool.
    pub name: PoolName,
    /// The leader according to the leader decision, not just to its own claim.
    pub leader: Option<ServerName>,
    /// Term of the leader, if the servers report terms.
    pub term: Option<u64>,
    /// How long the current leader has led, or how long there has been none. A restart of the agent
    /// does not reset this time.
    pub leader_since_ms: Option<u64>,
    /// Number of leader changes.
    pub leader_changes: u64,
    /// Total time without a leader.
    pub without_leader_ms: u64,
    /// True if the servers are asked for their roles.
    pub has_roles: bool,
    /// Statistics about the checks of its servers.
    pub checks: CheckStats,
    /// Why there is no leader, or another problem with the leader decision.
    pub problem: Option<String>,
    /// If there is no leader because the cluster has lost its majority: the servers that do not answer.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub missing_voters: Vec<ServerName>,
    /// What the servers could add to their answers for a safer leader decision.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub note: Option<String>,
    /// Why healthy followers get no reads, why their reads may be very old, or why fresh reads wait.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub read_note: Option<Concern>,
    /// Source and age of the cluster's member list, or why there is none. `None`: the servers are
    /// from the configuration file.
    pub members: Option<String>,
    /// Why the last request for the member list has failed, or its answer is incomplete.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub members_problem: Option<String>,
    /// Why the pods of the pool's Kubernetes Service are unknown, or cannot be used.
    pub pods_problem: Option<String>,
    /// What the agent has stored about the cluster. `None`: the pool has no roles and no identity.
    pub knowledge: Option<Knowledge>,
    /// True if the cluster has a leader, but none of the file's servers is a member any more.
    pub has_outdated_file: bool,
    /// The server that leads, or has led last.
    pub last_leader: Option<ServerName>,
    /// True if no server can be checked, so that a failover would not be seen.
    pub is_blind: bool,
    /// While the checks are rejected: the time until `check.unchecked_timeout` stops the writes, or 0
    /// if it has.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub writes_stop_in_ms: Option<u64>,
    /// True if a switchover loses the writes of open connections, so that a pause with a command drains them.
    pub loses_writes_in_switchover: bool,
    /// False if its checks show that the servers are databases.
    pub may_speak_http: bool,
    /// The parts of messages that depend on its system.
    pub advice: lb_config::Advice,
    /// The servers, in the order of the configuration file or of the member list.
    pub servers: Vec<ServerStatus>,
}

/// A server and its last check.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct ServerStatus {
    /// Name of the server.
    pub name: ServerName,
    /// Address for connections. `0.0.0.0` until `host` is resolved.
    pub address: SocketAddr,
    /// Host name of the server: `db.example:5432`. `None`: it is configured by address.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub host: Option<String>,
    /// Address for checks.
    pub check_address: SocketAddr,
    /// Weight, relative to the other servers.
    pub weight: u32,
    /// True for a backup server, which is only used if no other server is available.
    pub backup: bool,
    /// Current share of new connections in percent. Less than 100 during slow start.
    pub warmth: u32,
    /// Limit of open connections. `None`: no limit.
    pub max_connections: Option<u32>,
    /// State according to its checks, its agent check and the operator.
    pub state: ServerState,
    /// Role that the server reports.
    pub role: Role,
    /// Term that the server last reported.
    pub term: Option<u64>,
    /// Last check. `None`: none has finished yet.
    pub check: Option<CheckStatus>,
    /// First failed check, if the last check failed with another code. The first failure often
    /// shows the cause better. For example, a server process that hangs still accepts connections,
    /// but does not answer (`L7TOUT`). Later, its accept queue is full, and connections time out
    /// (`L4TOUT`).
    pub first_failure: Option<CheckStatus>,
    /// Time since the last change of `state`.
    pub since_ms: u64,
    /// Number of changes of `state` since the agent knows the server.
    pub changes: u64,
    /// Number of failed checks since the agent knows the server.
    pub failed_checks: u64,
    /// Lag behind the leader that the server last reported, in its own unit.
    pub lag: Option<u64>,
    /// True if this lag exceeds `max_lag`.
    pub lagging: bool,
    /// Values from its agent check, or the last error: `up 50%`. `None`: it has no agent check.
    pub agent: Option<String>,
    /// Explanation of its state and of the connections that it gets. One sentence each.
    pub why: Vec<Explanation>,
    /// Why packets cannot reach the server, independent of its checks. `None`: they can.
    pub unreachable: Option<String>,
    /// Why the server gets no clients although its checks may pass, and the way out.
    pub refusal: Option<String>,
    /// True if it takes no new client now, although its open connections may work.
    pub is_full: bool,
    /// True if it rejects the login of the checks.
    pub rejects_login: bool,
    /// True if its cluster has removed it.
    pub is_removed: bool,
    /// True for a replica that receives nothing from the working leader.
    pub is_disconnected: bool,
    /// The source addresses from which the kernel path does not reach it, by the path check.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub broken_paths: Vec<IpAddr>,
    /// True if it is DOWN, and has passed its last check, but fewer than `rise` in a row.
    pub is_rising: bool,
    /// The last certificate that has passed the verification of the checks.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub certificate: Option<CertificateStatus>,
}

words! {
    /// State of a server, in HAProxy's terms.
    pub enum ServerState {
        /// It can get connections.
        Up = "UP",
        /// Its checks fail, or none has finished yet.
        Down = "DOWN",
        /// It gets no new connections. Existing ones may finish.
        Drain = "DRAIN",
        /// An operator has taken it out of service.
        Maint = "MAINT",
    }
}

words! {
    /// Role that a server reports.
    #[derive(Default)]
    pub enum Role {
        /// The leader, which accepts writes.
        Leader = "leader",
        /// It follows a leader and may serve reads.
        Replica = "replica",
        /// It has reported neither role, or was not asked.
        #[default]
        Unknown = "unknown",
    }
}

impl Role {
    /// Returns the reported role as part of a sentence.
    pub fn claim_text(self) -> String {
        match self {
            Self::Unknown => "it reports no role".to_owned(),
            role => format!("it reports {role}"),
        }
    }
}

/// Result of a check.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct CheckStatus {
    /// HAProxy's code: `L4OK`, `L4CON`, `L4TOUT`, `L6OK`, `L6TOUT`, `L6RSP`, `L7OK`, `L7STS`,
    /// `L7TOUT`, `L7RSP` or `SOCKERR`. `lb` adds `L7AUTH` and `L7FULL`.
    pub code: String,
    /// Details for people: `503 Service Unavailable`.
    pub detail: String,
    /// Why the check has failed, if `code` has several causes.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cause: Option<CheckCause>,
    /// The status of the first HTTP response that has failed the check.
    /// A gRPC server that denies leading has 503.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub http_status: Option<u16>,
    /// True if the check has passed at its own port, and the port for clients accepts no connection.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub only_service_port_fails: bool,
    /// Duration of the check.
    pub took_ms: u64,
    /// Time since the check ended.
    pub ago_ms: u64,
}

/// `GET /v1/stats`: counters of the kernel.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Stats {
    /// Packets by verdict reason, including reasons that never occurred.
    pub verdicts: Vec<VerdictStats>,
    /// Counters of the services, ordered by name.
    pub services: Vec<ServiceStats>,
    /// Counters of the targets, ordered by service and server.
    pub targets: Vec<TargetStats>,
    /// Usage of the connection tables.
    pub table: TableStats,
    /// State of the connection log. `None`: it is not enabled.
    pub connection_log: Option<ConnectionLogStats>,
    /// Events from the kernel that the agent did not get, because there were too many.
    pub events_dropped: u64,
    /// Resets by `lb` that an end did not confirm, since the start of the agent.
    pub unconfirmed_resets: UnconfirmedResets,
}

/// Ends of connections that `lb` has reset, and has removed without a confirmation.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct UnconfirmedResets {
    /// Clients, which may still wait for an answer.
    pub clients: u64,
    /// Servers, which may still have the session.
    pub servers: u64,
}

/// Packets with the same verdict reason.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct VerdictStats {
    /// Verdict reason: `not_ours`, `no_target`, ….
    pub reason: String,
    /// `pass`, `transmit`, `reset`, `notify` or `drop`.
    pub action: String,
    /// Number of packets.
    pub packets: u64,
    /// Bytes on the wire, without the frame check sequence.
    pub bytes: u64,
}

/// Connections of a service.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct ServiceStats {
    /// Name of the service.
    pub service: ServiceName,
    /// VIP and port.
    pub listen: SocketAddr,
    /// Accepted connections.
    pub connections: u64,
    /// Rejected connections, for example without a target, a source port or space in a table, or by
    /// the queue.
    pub refused: u64,
    /// Rejected connections by verdict reason, without those of the queue.
    pub refusals: BTreeMap<String, u64>,
    /// Connections that were retried on another server, because a server refused them or did not
    /// answer.
    pub redispatched: u64,
    /// In the mode `http`: the open connections of the clients.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub open: Option<u64>,
    /// In the mode `http`: its requests. The first listener of a wildcard has those of all listeners.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub requests: Option<RequestCounts>,
    /// Rate and maxima.
    pub load: LoadStats,
}

/// Rate and maxima of connections, measured once per second since the start of the agent. Peaks
/// that last less than a second can be missed.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct LoadStats {
    /// Largest number of open connections.
    pub open_max: u64,
    /// Connections in the last second.
    pub rate: u64,
    /// Largest value of `rate`.
    pub rate_max: u64,
}

/// Traffic of a target. In the mode `http`, each request counts as a connection, and a server has one
/// entry for reads and writes.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct TargetStats {
    /// Name of the service.
    pub service: ServiceName,
    /// Name of the server.
    pub server: ServerName,
    /// Target ID in the BPF maps.
    pub id: u32,
    /// Open connections.
    pub open: u64,
    /// All connections so far.
    pub connections: u64,
    /// Packets from clients to the server.
    pub packets_in: u64,
    /// Bytes from clients to the server.
    pub bytes_in: u64,
    /// Packets from the server to clients.
    pub packets_out: u64,
    /// Bytes from the server to clients.
    pub bytes_out: u64,
    /// Connections that the server refused.
    pub refused: u64,
    /// Packets that were answered with a RST, because the connections of the target were reset
    /// after a leader change or a failure.
    pub cut_off: u64,
    /// RST packets of the server for connections that it had accepted. A connection can have
    /// several.
    pub resets: u64,
    /// In the mode `http`: the requests that the server has got.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub requests: Option<RequestCounts>,
    /// Rate and maxima.
    pub load: LoadStats,
}

impl TargetStats {
    /// Adds the counts of another target of the same server.
    pub fn merge(&mut self, other: &Self) {
        self.open += other.open;
        self.connections += other.connections;
        self.packets_in += other.packets_in;
        self.bytes_in += other.bytes_in;
        self.packets_out += other.packets_out;
        self.bytes_out += other.bytes_out;
        self.refused += other.refused;
        self.cut_off += other.cut_off;
        self.resets += other.resets;
        if let Some(requests) = other.requests {
            *self.requests.get_or_insert_default() += requests;
        }
        self.load.rate += other.load.rate;
        // The two maxima may be from different times.
        self.load.rate_max = self
            .load
            .rate_max
            .max(other.load.rate_max)
            .max(self.load.rate);
        self.load.open_max = self.load.open_max.max(other.load.open_max);
    }
}

/// Usage of the connection tables. Each connection has two entries ("flows").
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct TableStats {
    /// Entries of established connections.
    pub flows: u64,
    /// Maximum for `flows`.
    pub flows_max: u64,
    /// Entries of unfinished handshakes.
    pub pending: u64,
    /// Maximum for `pending`.
    pub pending_max: u64,
    /// Used part of the connection table in percent: for IPv4 or IPv6, or for the limit on open
    /// connections, whichever is highest.
    pub used_percent: u64,
    /// CPU time of the last scan of the tables.
    pub sweep_us: u64,
    /// True if new connections are rejected because there is no space.
    pub refuses: bool,
}

impl TableStats {
    /// Returns the limit of open connections of all services.
    pub const fn connections_max(&self) -> u64 {
        self.flows_max / 2
    }
}

/// Answer to `POST /v1/reload`: size of the new configuration.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct ReloadResponse {
    /// Number of services.
    pub services: usize,
    /// Number of pools.
    pub pools: usize,
    /// Number of servers in all pools.
    pub servers: usize,
}

impl fmt::Display for ReloadResponse {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        let services = count(self.services as u64, "service");
        let pools = count(self.pools as u64, "pool");
        let servers = count(self.servers as u64, "server");
        write!(out, "{services}, {pools}, {servers}")
    }
}

/// Body of all answers with another status than 200.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct ErrorResponse {
    /// The error in one line. With status 422, the text has one line for each error.
    pub error: String,
}
