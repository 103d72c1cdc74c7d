//! The types of a valid configuration, their defaults, and how they are printed.
//!
//! A field declares its key, for all programs that write a file. `optfield` derives types such as
//! [`ServiceKeys`], in which each field is optional, for files that leave the other keys out.

pub(crate) mod access;
pub(crate) mod check;
pub(crate) mod condition;
pub(crate) mod config;
pub(crate) mod credentials;
mod digest;
pub(crate) mod discover;
pub(crate) mod endpoint;
pub(crate) mod host;
mod identity;
mod kubernetes;
pub(crate) mod log;
mod named_address;
pub(crate) mod peers;
pub(crate) mod policy;
pub(crate) mod pool;
pub mod print;
pub(crate) mod role;
pub mod secrets;
pub(crate) mod service;
pub(crate) mod service_tls;
mod sessions;
pub mod slot_count;
pub(crate) mod system;
pub(crate) mod web;

pub use access::AccessRules;
pub use check::{
    AgentCheck, Breaker, BreakerKeys, Check, CheckKeys, CheckKind, CheckType, InitState, Method,
    Observe, Protocol, ServerCheck, StatusRange, UncheckedTimeout,
};
pub use condition::{Condition, Expected, Extractor, JsonTest, ParsedResponse, Pattern, Regex};
pub use config::{
    Config, FileKeys, Firewall, Hook, LimitKeys, Limits, LocalClients, OnStop, Snat, SnatKeys,
    Timeouts, Vips,
};
pub use credentials::{
    FileReference, Header, HeaderSource, Login, Password, RESERVED_HEADERS, Tls, TlsKeys,
    parse_header_value,
};
pub use discover::{
    Discover, HostLookups, ListEntry, ListRequest, ListedMembers, MEMBERS_MAX, Member, MemberList,
    Template,
};
pub use endpoint::Endpoint;
pub use host::{Host, HostServers, ResolvedAddresses, ResolvedHosts};
pub use identity::IdentityCheck;
pub use kubernetes::{KnownPods, Kubernetes, KubernetesService, Pod, PodPort};
pub use log::{Facility, LineFormat, LineHeader, Log, LogOutput, LoggedConnections};
pub use named_address::{AddressTest, NamedAddress, Sender, Whose};
pub use peers::{ActiveBalancers, Delivery, PeerKeys, Peers};
pub use policy::{
    Access, AdminState, Algorithm, ConnectionAction, LocalPath, Mode, OnIdle, QueueWhen, Rate,
    RejectAction, Route, SourceLimits,
};
pub use pool::{DnsAnswers, Drain, Origin, Pool, ProxyVersion, Server};
pub use role::{
    Evidence, FollowerStatus, GrpcService, ReplicaTest, RoleCheck, RolePage, RoleRequest,
    RoleSource, Sentinel,
};
pub use secrets::Secrets;
pub use service::{
    ForwardedFor, Pause, QuietTime, RULES_MAX, Service, ServiceKeys, ServiceKind, ServiceLabel,
};
pub use service_tls::{Alpn, PortTls, ServerTls};
pub use sessions::{SessionState, Sessions};
pub use system::{Advice, InitHints, MemberSearch, System};
pub use web::{Certificate, HaproxySocket, StatisticsPage, Web};
