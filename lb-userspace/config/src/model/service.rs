//! Services: what clients connect to.

use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::{Duration, Instant};

use ipnet::IpNet;
use optfield::optfield;
use serde::{Serialize, Serializer};

use super::service_tls::{PortTls, ServerTls};
use super::{
    AccessRules, Algorithm, ConnectionAction, LocalPath, Mode, OnIdle, QueueWhen, RejectAction,
    ReplicaTest, Route, SourceLimits, print,
};
use crate::base::name::{PoolName, ServiceName};

/// An address and port that clients connect to.
#[optfield(pub ServiceKeys, doc = "The keys that a file sets.", attrs = add(derive(Default)), field_doc, field_attrs)]
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct Service {
    /// The service's name: `kv-write` in `[service.kv-write]`.
    #[serde(skip)]
    pub name: ServiceName,
    /// Whether the file names this entry, or the agent has derived it.
    #[serde(skip)]
    pub kind: ServiceKind,
    /// The VIP and port. They are unique among all services, and never the address of a server.
    /// An unspecified address is a wildcard: see [`Config::expand_wildcards`](super::Config::expand_wildcards).
    pub listen: SocketAddr,
    /// True if `listen` is an address of the host that has replaced a wildcard, and not a VIP.
    #[serde(skip)]
    pub is_wildcard: bool,
    /// The destination port of connections to the servers. Defaults to the port in each server's
    /// address.
    pub server_port: Option<u16>,
    /// A key of [`Config::pools`](super::Config::pools).
    pub pool: PoolName,
    /// The servers of the pool that the service may use. All routes except `any` need a pool with
    /// roles.
    pub route: Route,
    /// A further test for the replicas that the service may use.
    pub replica: Option<Arc<ReplicaTest>>,
    /// How a server is selected for a new connection. Not used with the route `leader`, which has
    /// only one server.
    pub algorithm: Algorithm,
    /// How long a returning client is sent to the same server, even if the set of servers has
    /// changed. Only with `source-hash`.
    #[serde(serialize_with = "print::duration")]
    pub affinity: Option<Duration>,
    /// For services with one server at a time: whether a preferred server takes over again after it
    /// has recovered. Default true.
    pub failback: bool,
    /// How packets are forwarded to the servers.
    pub mode: Mode,
    /// In the mode `http`: the route of reads. `None`: that of `route`.
    pub reads: Option<Route>,
    /// In the mode `http`: a read only goes to a server that has the position of the leader.
    pub fresh_reads: bool,
    /// How long such a read waits for a follower that is behind. It is set exactly with `fresh_reads`.
    #[serde(serialize_with = "print::duration")]
    pub catch_up_time: Option<Duration>,
    /// In the mode `http`: paths whose requests are reads, whatever their method.
    pub read_paths: Vec<String>,
    /// In the mode `http`: paths whose requests are writes, whatever their method.
    pub write_paths: Vec<String>,
    /// In the mode `http`: how the client's address is put into `X-Forwarded-For`.
    pub forwarded_for: ForwardedFor,
    /// The networks of clients to which `forwarded_for` does not apply.
    pub forwarded_for_except: Vec<IpNet>,
    /// In the mode `http`: whether a redirect to the same target on a server of the pool proves that
    /// the request was not applied. Default true.
    pub redirect_is_refusal: bool,
    /// In the mode `http`: whether the servers never take an unread body for the next request, so that
    /// clients can share the connections that have carried one. Default false.
    pub server_reads_bodies: bool,
    /// In the mode `http`: how long a server may take until its answer begins. `None`: no limit.
    #[serde(serialize_with = "print::duration")]
    pub answer_timeout: Option<Duration>,
    /// In the mode `http`: clients speak TLS.
    pub tls: Option<Arc<PortTls>>,
    /// In the mode `http`: requests reach the servers with TLS.
    #[serde(serialize_with = "print::server_tls")]
    pub server_tls: Option<Arc<ServerTls>>,
    /// How clients on this host reach the servers. `None`: it depends on
    /// [the file](super::Config::local_path), and on the host's firewall.
    pub local_clients: Option<LocalPath>,
    /// See [`Config::has_fallback`](super::Config::has_fallback). `None`: it depends on the mode.
    pub proxy_fallback: Option<bool>,
    /// Maximum number of open connections. `None`: no limit.
    pub max_connections: Option<u32>,
    /// How new connections are rejected if no server is available. Default `reset`.
    pub on_no_target: RejectAction,
    /// How new connections are rejected if a limit is reached or a table is full.
    pub on_full: RejectAction,
    /// How long a new connection waits if no server is available or a limit is reached. If this is
    /// zero, the connection is rejected immediately.
    #[serde(serialize_with = "print::duration")]
    pub queue_timeout: Duration,
    /// A longer time that a new connection waits while a limit is reached.
    #[serde(serialize_with = "print::duration")]
    pub full_queue_timeout: Option<Duration>,
    /// When new connections wait. Default `unavailable`.
    pub queue_when: QueueWhen,
    /// How many connections may wait at the same time.
    pub max_queue: u32,
    /// How many other servers are tried if a server refuses a connection or does not respond:
    /// 0 to 3.
    pub retries: u8,
    /// Limits for each client address.
    pub source: SourceLimits,
    /// Which clients may connect.
    #[serde(flatten)]
    pub rules: AccessRules,
    /// Connections from these networks must begin with a header of the PROXY protocol, which names
    /// the client. All other connections are from ordinary clients.
    pub accept_proxy: Vec<IpNet>,
    /// What happens to connections to a server that no longer has the role for the route. See
    /// `ConnectionAction::default_on_change`.
    pub on_change: ConnectionAction,
    /// What happens to connections to a server that is DOWN. Default `reset`.
    /// `None`: in a cluster, it depends on why the server is DOWN; otherwise, they are reset.
    pub on_down: Option<ConnectionAction>,
    /// How long connections to a draining server may continue before they are reset.
    #[serde(serialize_with = "print::duration")]
    pub drain_timeout: Duration,
    /// When a draining connection is closed before its deadline.
    pub quiet_time: QuietTime,
    /// A connection expires if it has no packets for this time.
    #[serde(serialize_with = "print::duration")]
    pub idle_timeout: Duration,
    /// Replaces `idle_timeout` in the kernel path while there is little room for new connections. It
    /// is never longer.
    #[serde(serialize_with = "print::duration")]
    pub min_idle_timeout: Duration,
    /// What happens to an expired connection. Default `reset`.
    pub on_idle: OnIdle,
    /// The pause that an operator has set at run time, or `None` if the service is not paused.
    #[serde(skip)]
    pub pause: Option<Pause>,
}

impl Service {
    /// Default of `idle_timeout`.
    pub const IDLE_TIMEOUT: Duration = Duration::from_hours(24);

    /// Default of `min_idle_timeout`: the idle timeout of other network load balancers.
    pub const MIN_IDLE_TIMEOUT: Duration = Duration::from_secs(350);

    /// Default of `drain_timeout`.
    pub const DRAIN_TIMEOUT: Duration = Duration::from_secs(30);

    /// Maximum of `queue_timeout`. Clients give up earlier: Linux after about two minutes.
    pub const QUEUE_TIMEOUT_MAX: Duration = Duration::from_mins(10);

    /// Default of `queue_timeout` in the mode `http`.
    pub const HTTP_QUEUE_TIMEOUT: Duration = Duration::from_secs(10);

    /// Default of `max_queue`.
    pub const MAX_QUEUE: u32 = 10_000;

    /// Default and maximum of `retries`. HAProxy has the same default. The kernel program can only
    /// remember this many servers that a connection has already tried.
    pub const RETRIES: u8 = 3;

    /// Returns the VIP, unless the service listens on all addresses of the host, or [on none](super::Config::expand_reads).
    pub fn vip(&self) -> Option<IpAddr> {
        let is_vip =
            |ip: &IpAddr| !self.is_wildcard && !ip.is_unspecified() && !self.is_for_reads();
        Some(self.listen.ip()).filter(is_vip)
    }

    /// Returns true if the file names this entry.
    pub fn is_configured(&self) -> bool {
        self.kind == ServiceKind::Configured
    }

    /// Returns true if this entry only has the targets for the reads of a service.
    pub fn is_for_reads(&self) -> bool {
        self.kind == ServiceKind::Reads
    }

    /// Returns the name that operators see for this entry.
    pub fn label(&self) -> ServiceLabel {
        ServiceLabel {
            name: match self.kind {
                ServiceKind::Configured | ServiceKind::FurtherListener => self.name.clone(),
                ServiceKind::Reads => self.name.without_address(),
            },
            is_for_reads: self.is_for_reads(),
        }
    }

    /// Returns the route of the reads if they need their own [entry](super::Config::expand_reads).
    pub(crate) fn separate_reads(&self) -> Option<Route> {
        self.reads.filter(|&route| route != self.route)
    }

    /// Returns true if connections from `peer` must begin with a header of the PROXY protocol.
    pub fn expects_proxy_header(&self, peer: IpAddr) -> bool {
        let peer = peer.to_canonical();
        self.accept_proxy
            .iter()
            .any(|network| network.contains(&peer))
    }

    /// Returns the destination of the service's connections to the server with this address.
    pub fn server_address(&self, address: SocketAddr) -> SocketAddr {
        let port = self.server_port.unwrap_or(address.port());
        SocketAddr::new(address.ip(), port)
    }
}

/// What an entry of [`Config::services`](super::Config::services) stands for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ServiceKind {
    /// A listener of the file. For a wildcard, it has the first address.
    Configured,
    /// A [wildcard](super::Config::expand_wildcards) at a further address.
    FurtherListener,
    /// The targets for [the reads](super::Config::expand_reads) of a service. It accepts no connection, and
    /// its name and address are only keys.
    Reads,
}

/// The name that operators see for an entry of the tables.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ServiceLabel {
    /// The name of the listener. For reads, it is that of their service.
    pub name: ServiceName,
    /// True for [`ServiceKind::Reads`].
    pub is_for_reads: bool,
}

/// How the client's address is put into the header `X-Forwarded-For`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum ForwardedFor {
    /// The header passes unchanged.
    #[default]
    Off,
    /// The address follows those that the client has sent.
    Append,
    /// The address replaces those that the client has sent.
    Replace,
    /// Only a request without the header gets the address.
    IfNone,
}

impl ForwardedFor {
    /// The word for [`Self::Replace`].
    pub const REPLACE: &str = "replace";
    /// The word for [`Self::IfNone`].
    pub const IF_NONE: &str = "if-none";
}

impl Serialize for ForwardedFor {
    fn serialize<S: Serializer>(&self, out: S) -> Result<S::Ok, S::Error> {
        match self {
            Self::Off => out.serialize_bool(false),
            Self::Append => out.serialize_bool(true),
            Self::Replace => out.serialize_str(Self::REPLACE),
            Self::IfNone => out.serialize_str(Self::IF_NONE),
        }
    }
}

/// When a draining connection is closed before its deadline.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum QuietTime {
    /// Never.
    Off,
    /// If its server confirms that it is idle, and otherwise only in the last seconds.
    Auto,
    /// If the server spoke last, this long ago, and does not report that it is busy.
    After(Duration),
}

impl QuietTime {
    /// The word for [`Self::Auto`].
    pub const AUTO: &str = "auto";
}

impl Serialize for QuietTime {
    fn serialize<S: Serializer>(&self, out: S) -> Result<S::Ok, S::Error> {
        match self {
            Self::Off => print::duration(&Duration::ZERO, out),
            Self::Auto => out.serialize_str(Self::AUTO),
            Self::After(time) => print::duration(time, out),
        }
    }
}

/// Maximum number of `allow` and `deny` prefixes of all services together.
pub const RULES_MAX: usize = 1024;

/// The pause of a service. New connections wait until it ends.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Pause {
    /// When the service resumes by itself.
    pub until: Instant,
    /// When connections that are still open are reset, or `None` if they may continue.
    pub reset_at: Option<Instant>,
    /// True for a pause of `lb handover`, after which the same leader gets the writes.
    pub is_handover: bool,
}

impl Pause {
    /// Returns how long connections may finish in a pause with this `timeout`. At least half of the
    /// pause is left for the planned work.
    pub fn drain_time(drain_timeout: Duration, timeout: Duration) -> Duration {
        drain_timeout.min(timeout / 2)
    }
}
