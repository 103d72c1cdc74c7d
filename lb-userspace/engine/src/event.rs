//! Input of the engine.
//!
//! Events are facts that the `shell` has observed, not commands.

mod lro_nics;

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::time::{Duration, Instant};

pub use lb_api::Role;
use lb_api::{CertificateStatus, CheckCause, CheckCode};
use lb_common::tables::target::{Hop, TargetId};
use lb_common::wire::addr::Mac;
use lb_config::{Config, Host, MemberList, Mode, PoolName, ReplicaTest, ServerKey, ServerName};
pub use lro_nics::LroNics;

pub use crate::host_rules::HostRules;
use crate::server::agent_check::AgentReport;
use crate::server::health::Evidence;

/// An event for [`Agent::handle`](crate::Agent::handle).
#[derive(Clone, Debug, PartialEq)]
pub enum Event {
    /// A check of a server has ended.
    Checked {
        /// Pool of the server.
        pool: PoolName,
        /// The server.
        server: ServerName,
        /// Result of the check.
        report: CheckReport,
    },
    /// The route to a server address was found, has changed, or does not exist. Until a route is
    /// known, servers with this address get no connections.
    RouteChanged {
        /// Address of one or more servers.
        server: IpAddr,
        /// How packets reach the address, or why they cannot.
        route: Result<NextHop, String>,
    },
    /// The route to a server uses an interface without the kernel program.
    Detoured {
        /// The server's address.
        server: IpAddr,
        /// The explanation for the operator.
        why: String,
    },
    /// The marks have changed for which routing rules select another route to a server. This comes before
    /// the first route to a server that has such marks.
    MarksRouted {
        /// The server's address.
        server: IpAddr,
        /// All such marks.
        marks: BTreeSet<u32>,
    },
    /// The host's rules that the kernel path would bypass have changed.
    HostRules {
        /// All of them.
        rules: Arc<HostRules>,
    },
    /// The NICs whose merged packets the kernel path cannot forward have changed.
    LroChanged {
        /// All of them.
        nics: LroNics,
    },
    /// Network interfaces of this host went down or came up again.
    LinksChanged {
        /// Interfaces that cannot send packets: their index, and why.
        down: BTreeMap<u32, String>,
    },
    /// A message arrived on the watch connection of a server, or this connection was lost.
    Watched {
        /// Pool of the server.
        pool: PoolName,
        /// The server.
        server: ServerName,
        /// The message.
        report: WatchReport,
    },
    /// An agent check has ended.
    AgentChecked {
        /// Pool of the server.
        pool: PoolName,
        /// The server.
        server: ServerName,
        /// The answer to the agent check, or why there is none.
        report: Result<AgentReport, String>,
    },
    /// The kernel reported that a client's connection to a server failed.
    ClientFailed {
        /// Target of the connection.
        id: TargetId,
        /// How the connection failed.
        failure: ClientFailure,
    },
    /// The `shell` has counted all connections in the connection tables.
    ConnectionsCounted {
        /// Connections of each target, including half-open, closed and reset ones. Targets that
        /// have no connections are omitted.
        open: BTreeMap<TargetId, u64>,
    },
    /// The `shell` has read the counters of the targets that may not answer their clients.
    Established {
        /// The connections that each target has established so far, by target ID.
        counts: Vec<u64>,
    },
    /// Probes of [`Action::ProbePaths`](crate::Action::ProbePaths) have ended.
    PathsProbed {
        /// The result of each probe.
        results: Vec<(ServerPath, ProbeResult)>,
    },
    /// The services in which connections wait for a server have changed.
    Waiting {
        /// The addresses and ports of all such services.
        services: BTreeSet<SocketAddr>,
    },
    /// A server was asked for the members of the cluster.
    MembersListed {
        /// Pool of the server.
        pool: PoolName,
        /// The server that was asked.
        server: ServerName,
        /// Its answer, or why there is none.
        report: Result<MemberList, String>,
    },
    /// A DNS lookup for a host name in the configuration has ended.
    HostResolved {
        /// The host name.
        host: Host,
        /// The answer, or why there is none.
        report: Result<Answer, LookupFailure>,
    },
    /// The configuration has changed. Only [`Balancer`](crate::Balancer) sends this event.
    Configured {
        /// The whole new configuration.
        config: Box<Config>,
    },
    /// Sent every [`TICK`](crate::TICK), for timeouts.
    Tick,
}

impl Event {
    /// Returns the server that has caused the event by its answer, or by the lack of one.
    #[must_use]
    pub fn server(&self) -> Option<ServerKey> {
        match self {
            Self::Checked { pool, server, .. }
            | Self::Watched { pool, server, .. }
            | Self::AgentChecked { pool, server, .. }
            | Self::MembersListed { pool, server, .. } => Some((pool.clone(), server.clone())),
            _ => None,
        }
    }
}

/// Answer to a DNS lookup.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Answer {
    /// Addresses of both families.
    pub addresses: Vec<SocketAddr>,
    /// How long the answer is valid.
    pub ttl: Duration,
    /// False if addresses may be missing. For a host name with a port, this means that the query
    /// for one address family has failed. For SRV records, it means that one of the host names in
    /// the records could not be resolved.
    pub complete: bool,
    /// True if these are the containers that Docker runs under this name. An address that a later
    /// answer lacks may belong to another application a moment later.
    pub is_from_docker: bool,
}

/// Why a DNS lookup has returned no address.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LookupFailure {
    /// The reason, for operators.
    pub reason: String,
    /// True if DNS has answered that the name has no address.
    pub is_answer: bool,
}

impl From<String> for LookupFailure {
    fn from(reason: String) -> Self {
        let is_answer = false;
        Self { reason, is_answer }
    }
}

/// How a client's connection to a server failed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ClientFailure {
    /// The server answered the SYN with a RST.
    Refused,
    /// The client retransmitted its SYN because the server had not answered.
    Unanswered,
    /// The server has answered a request with a refusal or with the status 503, or it is slow in a
    /// handshake after that of TCP. This only starts a check.
    TurnedAway,
}

/// A message from the watch connection of a server.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum WatchReport {
    /// The server's current role.
    Role(RoleReport),
    /// The leader that a Sentinel names.
    SentinelLeader(SentinelLeader),
    /// A Sentinel runs, but no longer publishes on this server, and does not tell `lb` which server leads.
    SentinelWithholds,
    /// The connection works, but no Sentinel publishes on it. The pool does not require Sentinels.
    NoSentinel,
    /// The connection was lost or could not be opened, with the reason.
    Disconnected(String),
}

/// Leader of a pool according to a Redis Sentinel.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct SentinelLeader {
    /// The name under which the Sentinel monitors it.
    pub name: String,
    /// Address for clients.
    pub address: SocketAddr,
    /// Epoch of the failover in which it became the leader.
    pub term: u64,
}

/// How packets reach a server.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct NextHop {
    /// Destination and source MAC address, and the network interface.
    pub hop: Hop,
    /// MTU of the route, in bytes.
    pub mtu: u16,
    /// Source address of the route. The server sees it as the client's address if `snat.addresses`
    /// contains no address of this family.
    pub snat: IpAddr,
    /// True if the server runs on this host.
    pub local: bool,
}

impl NextHop {
    /// The next hop of all servers of the proxy, whose packets are routed by the host.
    pub const PROXY: Self = Self {
        hop: Hop {
            destination: Mac([0; 3]),
            source: Mac([0; 3]),
            ifindex: 0,
        },
        mtu: 0,
        snat: IpAddr::V4(Ipv4Addr::UNSPECIFIED),
        local: false,
    };

    /// Returns the mode for this server. Packets always reach a server on this host in `local` mode.
    #[must_use]
    pub const fn mode(&self, mode: Mode) -> Mode {
        match mode {
            Mode::Proxy => mode,
            _ if self.local => Mode::Local,
            _ => mode,
        }
    }
}

/// The kernel path to a server from one source address.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct ServerPath {
    /// The address and the port for clients.
    pub server: SocketAddr,
    /// The address that the server sees.
    pub source: IpAddr,
}

/// The result of a SYN on a [`ServerPath`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ProbeResult {
    /// The server has answered.
    Answered {
        /// As for a loss, but only set if the path is broken.
        has_served_client: bool,
    },
    /// It was lost or refused, and then the server has answered a SYN of the host's own stack.
    Lost {
        /// True if a client has finished a handshake with the server since that was last looked up.
        has_served_client: bool,
    },
    /// The server has not answered the host's own stack either, or the probe could not be sent.
    Inconclusive,
}

/// The identity that a server reports. See [`lb_config::IdentityCheck`].
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Identity {
    /// The name and the ID of its cluster.
    pub cluster: Option<String>,
    /// The number of servers in its part of the cluster.
    pub cluster_size: Option<u32>,
    /// A value that no other server has.
    pub server: Option<String>,
}

/// Result of a health check.
#[derive(Clone, Debug, PartialEq)]
pub struct CheckReport {
    /// How the check ended.
    pub outcome: Outcome,
    /// Human-readable details of the outcome.
    pub detail: String,
    /// Role that the server reported, or `None` if the server was not asked or did not answer.
    pub role: Option<RoleReport>,
    /// The identity in the answer.
    pub identity: Identity,
    /// The status of the first HTTP response that has failed the check. A gRPC server that denies
    /// leading with NOT_SERVING has 503.
    pub http_status: Option<u16>,
    /// When the check began. Watch messages that arrived after that may be newer than the answer.
    pub began: Instant,
    /// Duration of the check.
    pub took: Duration,
    /// Result of a connection to the service port, if checks use another port. It is `None` if no
    /// such connection was attempted. If the check has passed in an open session of a database, it
    /// is the failure of a new login.
    pub service: Option<Outcome>,
    /// True if the check has passed at its own port, so `outcome` is that of the service port.
    pub only_service_port_fails: bool,
    /// When the newest connection of the checks was opened that the service port has accepted. A check
    /// may use the connection of an earlier one.
    pub service_port_reached: Option<Instant>,
    /// What the checks know about the server's certificate. `None` if they do not verify it.
    pub certificate: Option<Box<Certificate>>,
}

/// The results of the full TLS handshakes with a server.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Certificate {
    /// When a certificate has last passed the verification.
    pub verified_at: Option<Instant>,
    /// The expiry of that certificate.
    pub expiry: Option<CertificateStatus>,
    /// Since when each certificate has failed the verification.
    pub rejected_since: Option<Instant>,
}

impl CheckReport {
    /// Returns the cause of a failure, if the code of the outcome does not show it.
    #[must_use]
    pub fn cause(&self) -> Option<CheckCause> {
        let has_no_role = self
            .role
            .as_ref()
            .is_some_and(|report| report.role == Role::Unknown);
        match self.outcome {
            Outcome::ConnectFailed => Some(CheckCause::Network),
            Outcome::LoginRejected
                if self
                    .certificate
                    .as_ref()
                    .is_some_and(|it| it.rejected_since.is_some()) =>
            {
                Some(CheckCause::Certificate)
            }
            Outcome::OnlyHttp2 => Some(CheckCause::OnlyHttp2),
            Outcome::UnknownService => Some(CheckCause::UnknownService),
            _ if self.only_check_port_refuses() => Some(CheckCause::OnlyCheckPort),
            Outcome::UnexpectedStatus | Outcome::UnexpectedContent
                if self.only_denies_leading() =>
            {
                Some(CheckCause::NotLeader)
            }
            Outcome::UnexpectedStatus | Outcome::UnexpectedContent if has_no_role => {
                Some(CheckCause::NoRole)
            }
            _ => None,
        }
    }

    /// Returns true if the server takes no new client now, although its open sessions may work.
    #[must_use]
    pub fn shows_full_server(&self) -> bool {
        match self.service.filter(|_| self.outcome.passed()) {
            Some(Outcome::LoginRejected | Outcome::LoginRequired | Outcome::NotChecked) => false,
            Some(new) => !new.passed(),
            None => self.outcome == Outcome::TooManyConnections,
        }
    }

    /// Returns true if an open session answers, and a new login does not.
    pub(crate) fn shows_hanging_login(&self) -> bool {
        self.outcome.passed() && self.service.is_some_and(Outcome::is_timeout)
    }

    /// Returns true if the server rejects the checks' account, even if an open session still answers.
    #[must_use]
    pub fn shows_rejected_login(&self) -> bool {
        let outcomes = [Some(self.outcome), self.service];
        outcomes
            .iter()
            .any(|it| matches!(it, Some(Outcome::LoginRejected | Outcome::LoginRequired)))
    }

    /// Returns true if the answer is that of a healthy follower that cannot call itself a replica.
    pub(crate) fn only_denies_leading(&self) -> bool {
        // The followers of orchestrator answer 404, and those of Vault 429 or 473.
        matches!(self.http_status, Some(200 | 404 | 429 | 473 | 503))
            && self
                .role
                .as_ref()
                .is_some_and(|report| report.may_follow && !report.fails_check_path)
    }

    /// Returns true if the server only counts as a replica because of `role.follower_status`.
    pub(crate) fn presumes_replica(&self) -> bool {
        let role = self.role.as_ref();
        self.outcome == Outcome::Answered && role.is_some_and(|report| report.may_follow)
    }

    /// Returns true if the port for clients has refused the connection.
    #[must_use]
    pub fn service_port_refuses(&self) -> bool {
        self.outcome == Outcome::Refused
            && self
                .service
                .is_none_or(|service| service == Outcome::Refused)
    }

    /// Returns true if the check passed and repeats the `outcome` and the role of the previous one.
    #[must_use]
    pub fn repeats(&self, previous_outcome: Outcome, previous_role: Option<&RoleReport>) -> bool {
        self.outcome.passed()
            && self.outcome == previous_outcome
            && self.role.as_ref() == previous_role
    }

    /// Returns true if only the port for checks refuses connections, and the service port accepts
    /// them.
    #[must_use]
    pub fn only_check_port_refuses(&self) -> bool {
        self.outcome == Outcome::Refused && self.service == Some(Outcome::Connected)
    }
}

/// How a check ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Outcome {
    /// The connection was accepted. The check expected no more than that.
    Connected,
    /// The server sent the expected answer.
    Answered,
    /// The answer only meets `last_resort`.
    LastResort,
    /// The connection was refused: no process listens on this port.
    Refused,
    /// The connection failed for another reason, such as a router without a route to the server.
    ConnectFailed,
    /// There was no connection before the timeout.
    ConnectTimeout,
    /// The check passed at the check port, but there was no connection to the service port before
    /// the timeout. Usually, the listen queue of the service port is full.
    ServicePortTimeout,
    /// The TLS handshake succeeded. The check expected no more than that.
    TlsConnected,
    /// The TLS handshake failed.
    TlsFailed,
    /// The TLS handshake did not finish before the timeout.
    TlsTimeout,
    /// The answer has an unexpected status.
    UnexpectedStatus,
    /// The answer has an unexpected content.
    UnexpectedContent,
    /// There was no complete answer before the timeout.
    AnswerTimeout,
    /// The answer violates the protocol or is incomplete.
    InvalidAnswer,
    /// The server has answered a request of HTTP/1 with a frame of HTTP/2.
    OnlyHttp2,
    /// The gRPC server has no health service, or that does not know the service.
    UnknownService,
    /// The server accepted the connection and closed it without an answer.
    Closed,
    /// This host could not check the server, for example because it has no free file descriptors.
    NotChecked,
    /// The server has rejected the login, or the user lacks a privilege.
    LoginRejected,
    /// The server demands a password, and the pool has no `login`.
    LoginRequired,
    /// The server has rejected the check, because it has reached its connection limit.
    TooManyConnections,
    /// The check has timed out, but the server answers its `alive_path`.
    Busy,
}

impl Outcome {
    /// Returns HAProxy's code for the outcome.
    #[must_use]
    pub const fn code(self) -> CheckCode {
        match self {
            Self::Connected => CheckCode::Connected,
            Self::Answered | Self::LastResort => CheckCode::Answered,
            Self::Refused | Self::ConnectFailed => CheckCode::ConnectFailed,
            Self::ConnectTimeout | Self::ServicePortTimeout => CheckCode::ConnectTimeout,
            Self::TlsConnected => CheckCode::TlsConnected,
            Self::TlsFailed => CheckCode::TlsFailed,
            Self::TlsTimeout => CheckCode::TlsTimeout,
            Self::UnexpectedStatus | Self::UnknownService => CheckCode::UnexpectedStatus,
            Self::AnswerTimeout => CheckCode::AnswerTimeout,
            Self::UnexpectedContent | Self::InvalidAnswer | Self::OnlyHttp2 | Self::Closed => {
                CheckCode::UnexpectedAnswer
            }
            Self::NotChecked => CheckCode::NotChecked,
            Self::LoginRejected | Self::LoginRequired => CheckCode::LoginRejected,
            Self::TooManyConnections | Self::Busy => CheckCode::Full,
        }
    }

    /// Returns true if the check passed.
    #[must_use]
    pub const fn passed(self) -> bool {
        matches!(
            self,
            Self::Connected | Self::TlsConnected | Self::Answered | Self::LastResort
        )
    }

    /// Returns true if the server runs, but does not admit the check.
    #[must_use]
    pub const fn is_rejection(self) -> bool {
        matches!(
            self,
            Self::LoginRejected | Self::LoginRequired | Self::TooManyConnections | Self::Busy
        )
    }

    /// Returns true if the check failed because its time was up.
    #[must_use]
    pub const fn is_timeout(self) -> bool {
        matches!(
            self,
            Self::ConnectTimeout
                | Self::ServicePortTimeout
                | Self::TlsTimeout
                | Self::AnswerTimeout
        )
    }

    /// Returns what the outcome means for the server's health, or `None` if it means nothing
    /// because the server could not be checked.
    #[must_use]
    pub const fn evidence(self) -> Option<Evidence> {
        match self {
            Self::Connected | Self::TlsConnected | Self::Answered | Self::LastResort => {
                Some(Evidence::Passed)
            }
            Self::Refused
            | Self::ConnectFailed
            | Self::ConnectTimeout
            | Self::ServicePortTimeout
            | Self::TlsFailed
            | Self::TlsTimeout
            | Self::UnexpectedStatus
            | Self::UnexpectedContent
            | Self::AnswerTimeout
            | Self::InvalidAnswer
            | Self::OnlyHttp2
            | Self::UnknownService
            | Self::Closed => Some(Evidence::Failed),
            Self::NotChecked
            | Self::LoginRejected
            | Self::LoginRequired
            | Self::TooManyConnections
            | Self::Busy => None,
        }
    }
}

/// Role of a server, as the server reports it.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct RoleReport {
    /// The role. It is `Unknown` if the server reports being neither the leader nor a replica.
    pub role: Role,
    /// Its term, if it reports one.
    pub term: Option<u64>,
    /// True if it accepts writes, and replicates at the same time.
    pub has_both_roles: bool,
    /// True if it says that it does not lead, and has no way to say that it follows.
    pub may_follow: bool,
    /// True if it may only lack a role because the request has failed. The engine sets this, because it
    /// knows the earlier answers.
    pub is_error: bool,
    /// True if the server has failed `check.path`, so it is unhealthy in any role.
    pub fails_check_path: bool,
    /// True if it has no connection to the server from which it replicates.
    pub is_disconnected: bool,
    /// True if its cluster is in maintenance mode, in which no replica takes a free lock.
    pub is_in_maintenance: bool,
    /// True if it says that it runs as a replica, even if it refuses reads because of its lag.
    pub runs_as_replica: bool,
    /// True if it replicates, and an operator has told it to refuse reads.
    pub is_withdrawn: bool,
    /// If the reported term is not a number, the beginning of the reported text.
    pub unreadable_term: Option<String>,
    /// The leader that it follows, usually a node ID.
    pub leader: Option<String>,
    /// Its own node ID, if it reports one.
    pub node_id: Option<String>,
    /// Its lag behind the leader, if it reports one. The unit depends on the server: log entries,
    /// bytes or seconds.
    pub lag: Option<u64>,
    /// Its position in the replication log, if it reports one.
    pub position: Option<u64>,
    /// The position for `fresh_reads`: that of `role.position`, or else the header `X-Raft-Last-Applied`.
    pub applied: Option<u64>,
    /// The tests of the pool's services that it passes, if it is a replica.
    pub passed_tests: Vec<Arc<ReplicaTest>>,
}
