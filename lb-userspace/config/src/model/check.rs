//! Types for health checks.

use std::time::Duration;

use optfield::optfield;
use serde::{Serialize, Serializer};

use super::condition::{Condition, JsonTest, Pattern};
use super::credentials::{Header, Login, Tls};
use super::print;
use super::secrets::Secrets;
use crate::words;

/// A health check.
#[optfield(pub CheckKeys, doc = "The keys that a file sets.", attrs = add(derive(Default)), field_doc, field_attrs)]
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct Check {
    /// The request and the expected response.
    #[serde(flatten)]
    pub kind: CheckKind,
    /// TLS settings for the check port. `None`: no TLS.
    #[serde(serialize_with = "print::tls")]
    pub tls: Option<Tls>,
    /// Headers of each HTTP request, for example with a token.
    #[serde(serialize_with = "print::headers")]
    pub headers: Vec<Header>,
    /// The pool's `login`.
    #[serde(skip)]
    pub login: Option<Login>,
    /// The check port of servers without `check_port`. If it is `None`, they are checked on the
    /// port for clients' connections.
    pub port: Option<u16>,
    /// Whether the port for clients' connections must accept connections, too, if it differs from
    /// the check port. Default true.
    pub service_port: bool,
    /// If an answer fails the check but meets this condition, its server counts as a backup server.
    pub last_resort: Option<Condition>,
    /// A server that fails the check, but answers this path with status 200, is a last resort, too.
    pub last_resort_path: Option<String>,
    /// If a check gets no answer in time but this HTTP path does, the server is only busy.
    pub alive_path: Option<String>,
    /// The HTTP path that exchanges the login for a token, as in etcd.
    pub login_path: Option<String>,
    /// True if an HTTP or gRPC check keeps its connection for the next few checks.
    pub keep_alive: bool,
    /// Whether checks begin with a header of the PROXY protocol. For the default, see
    /// [`Pool::check_proxy_version`](super::Pool::check_proxy_version).
    pub send_proxy: Option<bool>,
    /// Time from the start of a check to the start of the next one. Default 1 s.
    #[serde(serialize_with = "print::duration")]
    pub interval: Duration,
    /// The interval while a server changes between UP and DOWN, or its pool has no leader.
    /// Default: a quarter of `interval`, but at least 20 ms and at most 100 ms.
    #[serde(serialize_with = "print::duration")]
    pub fast_interval: Duration,
    /// The interval while connections wait in the queue for a server. Default: `fast_interval`.
    #[serde(serialize_with = "print::duration")]
    pub queue_interval: Duration,
    /// The interval while a server is DOWN. Default: `interval`.
    #[serde(serialize_with = "print::duration")]
    pub down_interval: Duration,
    /// A check fails if it takes longer. If the timeout is longer than the interval, the next check
    /// waits for the end of this one. Default: `interval`.
    #[serde(serialize_with = "print::duration")]
    pub timeout: Duration,
    /// Maximum duration of the TCP handshake. `None`: only `timeout` applies.
    #[serde(serialize_with = "print::duration")]
    pub connect_timeout: Option<Duration>,
    /// Consecutive passed checks until a DOWN server is UP. Default 2.
    pub rise: u32,
    /// Consecutive failed checks until an UP server is DOWN. Default 3.
    pub fall: u32,
    /// If true, a failed check only counts towards `fall` if `fast_interval` has passed since the end
    /// of the last one that has counted.
    pub space_failures: bool,
    /// How long the leader keeps the writes while the checks are rejected. Default: 10 minutes, or
    /// off with `evidence = "raft"`.
    pub unchecked_timeout: UncheckedTimeout,
    /// The state of a server before its first check. Default `down`.
    pub init_state: InitState,
    /// Settings for agent checks.
    #[serde(flatten)]
    pub agent: AgentCheck,
    /// Whether failed client connections count as errors of the server.
    pub observe: Observe,
    /// The circuit breaker for failed client connections.
    #[serde(flatten)]
    pub breaker: Breaker,
    /// The values of the environment variables in the pool's table.
    #[serde(skip)]
    pub variables: Secrets,
}

impl Check {
    /// Default of `interval`.
    pub const INTERVAL: Duration = Duration::from_secs(1);
    /// Default of `rise`.
    pub const RISE: u32 = 2;
    /// Default of `fall`.
    pub const FALL: u32 = 3;

    /// Returns the default of `fast_interval`.
    pub fn default_fast_interval(interval: Duration) -> Duration {
        let quarter = interval / 4;
        let fast = quarter.clamp(Duration::from_millis(20), Duration::from_millis(100));
        fast.min(interval)
    }

    /// Returns a check of this kind with default settings.
    pub fn with_defaults(kind: CheckKind) -> Self {
        Self {
            // Unlike a script that answers HTTP, each gRPC server serves other clients meanwhile.
            keep_alive: matches!(kind, CheckKind::Grpc { .. }),
            kind,
            tls: None,
            headers: Vec::new(),
            login: None,
            port: None,
            service_port: true,
            last_resort: None,
            alive_path: None,
            login_path: None,
            last_resort_path: None,
            send_proxy: None,
            interval: Self::INTERVAL,
            fast_interval: Self::default_fast_interval(Self::INTERVAL),
            queue_interval: Self::default_fast_interval(Self::INTERVAL),
            down_interval: Self::INTERVAL,
            timeout: Self::INTERVAL,
            connect_timeout: None,
            rise: Self::RISE,
            fall: Self::FALL,
            space_failures: false,
            unchecked_timeout: UncheckedTimeout::DEFAULT,
            init_state: InitState::Down,
            agent: AgentCheck::default(),
            observe: Observe::None,
            breaker: Breaker::default(),
            variables: Secrets::default(),
        }
    }

    /// Returns the check for one server: the settings in `server_check` override those of the pool.
    #[must_use]
    pub fn for_server(&self, server_check: ServerCheck) -> Self {
        let interval = server_check.interval.unwrap_or(self.interval);
        // If the interval of DOWN servers is the default, it follows the server's own interval.
        let down_interval = match self.down_interval == self.interval {
            true => interval,
            false => self.down_interval,
        };
        Self {
            interval,
            fast_interval: self.fast_interval.min(interval),
            queue_interval: self.queue_interval.min(interval),
            down_interval,
            rise: server_check.rise.unwrap_or(self.rise),
            fall: server_check.fall.unwrap_or(self.fall),
            ..self.clone()
        }
    }

    /// Returns the longest time between the starts of two checks.
    pub fn longest_interval(&self) -> Duration {
        self.interval
            .max(self.fast_interval)
            .max(self.down_interval)
    }
}

/// How long the last leader keeps the writes while rejected logins or certificates hide a failover.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum UncheckedTimeout {
    /// Without a limit.
    Off,
    /// For this time.
    After(Duration),
}

impl UncheckedTimeout {
    /// The default if a replaced leader can acknowledge writes.
    pub const DEFAULT: Self = Self::After(Duration::from_mins(10));
}

impl Serialize for UncheckedTimeout {
    fn serialize<S: Serializer>(&self, out: S) -> Result<S::Ok, S::Error> {
        match self {
            Self::Off => out.serialize_str("off"),
            Self::After(time) => print::duration(time, out),
        }
    }
}

/// Settings of one server that differ from the pool's health check. If a field is `None`, the
/// pool's setting applies.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize)]
pub struct ServerCheck {
    /// Time between the starts of two checks.
    #[serde(serialize_with = "print::duration")]
    pub interval: Option<Duration>,
    /// Consecutive passed checks until the server is UP.
    pub rise: Option<u32>,
    /// Consecutive failed checks until the server is DOWN.
    pub fall: Option<u32>,
}

/// The request of a health check and the expected response.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
#[serde(tag = "type", rename_all = "lowercase")]
pub enum CheckKind {
    /// The port accepts a connection and, if configured, sends the expected response.
    Tcp {
        /// Bytes to send first. May be empty.
        #[serde(serialize_with = "print::bytes")]
        send: Vec<u8>,
        /// The expected response. If it is `None`, the check does not wait for a response.
        expect: Option<Pattern>,
    },
    /// The port answers an HTTP request.
    Http {
        /// The HTTP method.
        method: Method,
        /// The path to request. If it is `None`, the check only asks for the role, and the server
        /// is UP if it reports a role.
        path: Option<String>,
        /// The expected status codes. Default 200 to 299. A redirect does not show that the server
        /// is healthy.
        expect_status: Vec<StatusRange>,
        /// A pattern that the body must contain.
        expect_body: Option<Pattern>,
        /// A condition on the JSON in the body.
        json: Option<JsonTest>,
    },
    /// The server is SERVING in gRPC's health service, `grpc.health.v1`.
    Grpc {
        /// The service to ask for; the empty name stands for the whole server. If it is `None`, the
        /// check only asks for the role.
        service: Option<String>,
    },
    /// The server answers queries in its own protocol, after a login if it needs one.
    #[serde(untagged)]
    Query {
        /// The protocol.
        #[serde(rename = "type")]
        protocol: Protocol,
        /// The queries. Their results together are the response, as a JSON object.
        query: Vec<String>,
        /// A condition on the response.
        expect: Option<Condition>,
    },
}

words! {
    /// The values of `type`.
    pub enum CheckType {
        /// The port accepts a connection.
        Tcp = "tcp",
        /// The port answers an HTTP request.
        Http = "http",
        /// The port answers an HTTPS request.
        Https = "https",
        /// The port answers a call of gRPC's health service.
        Grpc = "grpc",
        /// PostgreSQL answers a query.
        Postgresql = "postgresql",
        /// MySQL or MariaDB answers a query.
        Mysql = "mysql",
        /// Redis or Valkey answers a command.
        Redis = "redis",
        /// MongoDB answers a command.
        Mongodb = "mongodb",
    }
}

impl CheckType {
    /// Returns true if the check sends HTTP requests, with or without TLS.
    pub const fn is_http(self) -> bool {
        matches!(self, Self::Http | Self::Https)
    }

    /// Returns the protocol of a check that sends queries.
    pub const fn protocol(self) -> Option<Protocol> {
        match self {
            Self::Tcp | Self::Http | Self::Https | Self::Grpc => None,
            Self::Postgresql => Some(Protocol::Postgresql),
            Self::Mysql => Some(Protocol::Mysql),
            Self::Redis => Some(Protocol::Redis),
            Self::Mongodb => Some(Protocol::Mongodb),
        }
    }
}

words! {
    /// The protocol of a database.
    pub enum Protocol {
        /// PostgreSQL.
        Postgresql = "postgresql",
        /// MySQL and MariaDB.
        Mysql = "mysql",
        /// Redis and Valkey.
        Redis = "redis",
        /// MongoDB.
        Mongodb = "mongodb",
    }
}

impl Protocol {
    /// Returns the default of `query`.
    pub const fn default_query(self) -> &'static str {
        match self {
            Self::Postgresql | Self::Mysql => "SELECT 1",
            Self::Redis => "PING",
            Self::Mongodb => "ping",
        }
    }

    /// Returns true if TLS starts inside the protocol, so the server can decline it.
    pub const fn negotiates_tls(self) -> bool {
        matches!(self, Self::Postgresql | Self::Mysql)
    }
}

impl CheckKind {
    /// Only checks that the port accepts a connection.
    pub const CONNECT: Self = Self::Tcp {
        send: Vec::new(),
        expect: None,
    };

    /// Returns the protocol of a check that sends queries.
    pub const fn protocol(&self) -> Option<Protocol> {
        match self {
            Self::Query { protocol, .. } => Some(*protocol),
            Self::Tcp { .. } | Self::Http { .. } | Self::Grpc { .. } => None,
        }
    }

    /// Returns a check that expects a status of 200 to 299 for a GET of `path`.
    pub fn http_get(path: Option<String>) -> Self {
        Self::Http {
            method: Method::Get,
            path,
            expect_status: vec![StatusRange::SUCCESS],
            expect_body: None,
            json: None,
        }
    }
}

words! {
    /// The HTTP method of a check.
    #[derive(Default)]
    pub enum Method {
        /// The response has a body.
        #[default]
        Get = "GET",
        /// The response has no body.
        Head = "HEAD",
        /// The default of HAProxy's `option httpchk`.
        Options = "OPTIONS",
    }
}

words! {
    /// The state of a server before its first check. The values are those of HAProxy.
    #[derive(Default)]
    pub enum InitState {
        /// UP. `fall` failed checks make it DOWN.
        FullyUp = "fully-up",
        /// UP. The first check decides.
        Up = "up",
        /// Not available. The first check decides.
        #[default]
        Down = "down",
        /// DOWN. `rise` passed checks make it UP.
        FullyDown = "fully-down",
    }
}

words! {
    /// Which client connections count as errors. The values are those of HAProxy.
    #[derive(Default)]
    pub enum Observe {
        /// None.
        #[default]
        None = "none",
        /// Connections that the server refused or did not answer.
        Layer4 = "layer4",
    }
}

/// Settings for agent checks, as in HAProxy.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
pub struct AgentCheck {
    /// The agent port of servers without `agent_port`. If it is `None`, these servers get no agent
    /// checks.
    #[serde(rename = "agent_port")]
    pub port: Option<u16>,
    /// Bytes to send first. May be empty.
    #[serde(rename = "agent_send", serialize_with = "print::bytes")]
    pub send: Vec<u8>,
    /// TLS settings for agent checks. `None`: no TLS.
    #[serde(rename = "agent_tls", serialize_with = "print::tls")]
    pub tls: Option<Tls>,
    /// Time between the starts of two agent checks. Defaults to the interval of the health check.
    #[serde(rename = "agent_interval", serialize_with = "print::duration")]
    pub interval: Option<Duration>,
}

/// Circuit breaker: a server with too many failed client connections gets no new ones.
#[optfield(pub BreakerKeys, doc = "The keys that a file sets.", attrs = add(derive(Default)), field_doc, field_attrs)]
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
pub struct Breaker {
    /// Number of errors within `error_window` that open the circuit.
    pub error_limit: u32,
    /// How long an error counts.
    #[serde(serialize_with = "print::duration")]
    pub error_window: Duration,
    /// How long the circuit stays open before health checks can close it.
    #[serde(serialize_with = "print::duration")]
    pub open_time: Duration,
}

impl Default for Breaker {
    fn default() -> Self {
        Self {
            error_limit: 5,
            error_window: Duration::from_secs(10),
            open_time: Duration::from_secs(60),
        }
    }
}

/// A range of HTTP status codes, `first` and `last` included.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct StatusRange {
    /// At least 100.
    pub first: u16,
    /// At most 599, and not below `first`.
    pub last: u16,
}

impl StatusRange {
    /// 200 to 299.
    pub const SUCCESS: Self = Self {
        first: 200,
        last: 299,
    };

    /// Returns true if `status` is in the range.
    pub const fn contains(self, status: u16) -> bool {
        self.first <= status && status <= self.last
    }
}
