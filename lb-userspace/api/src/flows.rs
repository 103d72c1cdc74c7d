//! Open connections: `GET /v1/flows`.

use std::net::{IpAddr, SocketAddr};

use ipnet::IpNet;
use lb_config::{ServerName, ServiceName};
use serde::{Deserialize, Serialize};

/// `GET /v1/flows`: entries of the connection table.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Flows {
    /// One entry for each connection, or in HTTP/2 for each of its streams; at most `limit`.
    pub flows: Vec<FlowStatus>,
    /// Number of entries that match the filter.
    pub total: u64,
    /// How many of them are further streams of a connection that is already counted.
    #[serde(default)]
    pub further_streams: u64,
    /// True if some of them are not in the list.
    pub truncated: bool,
    /// The clients with the most connections, at most five. With more than 4096 clients, a count
    /// can be too low by 1/4096 of all connections.
    pub clients: Vec<ClientFlows>,
}

impl Flows {
    /// Maximum length of `clients`.
    pub const CLIENTS: usize = 5;

    /// Returns the number of connections that match the filter.
    pub const fn connections(&self) -> u64 {
        self.total.saturating_sub(self.further_streams)
    }
}

/// Number of connections from one client.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClientFlows {
    /// Address of the client.
    pub client: IpAddr,
    /// Number of connections.
    pub connections: u64,
}

/// A connection.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct FlowStatus {
    /// Name of the service. If it is no longer configured: its VIP and port.
    pub service: ServiceName,
    /// Address of the client.
    pub client: SocketAddr,
    /// VIP and port that the client connected to.
    pub vip: SocketAddr,
    /// Client address and port that the server sees. `None` without a server.
    pub snat: Option<SocketAddr>,
    /// Address of the server. `None`: the connection is in the mode `http`, and has none now.
    pub server: Option<SocketAddr>,
    /// Name of the server. If it is no longer configured: its address. `None` without a server.
    pub server_name: Option<ServerName>,
    /// State in the connection table.
    pub state: String,
    /// Time since the last packet in either direction. In the mode `http`: the age of the request, or the time without one.
    pub idle_ms: u64,
}

/// Body of `POST /v1/reset`: resets the open connections of a client at both ends.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ResetRequest {
    /// Address and port of the client, with port 0 for all connections of the address.
    pub client: SocketAddr,
}

impl ResetRequest {
    /// The port that selects all connections of an address.
    pub const ALL_PORTS: u16 = 0;
}

/// Answer to `POST /v1/reset`: the connections that are reset.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct ResetResponse {
    /// The connections that were open.
    pub connections: Vec<FlowStatus>,
}

/// Order of the connections.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum FlowOrder {
    /// By client address.
    #[default]
    Client,
    /// The longest idle time first.
    Idle,
}

/// Parameters of `GET /v1/flows`.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct FlowFilter {
    /// Only connections of this service.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub service: Option<ServiceName>,
    /// Only connections to this server.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub server: Option<ServerName>,
    /// Only connections from these client addresses.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub source: Option<IpNet>,
    /// Order of the list.
    #[serde(default)]
    pub sort: FlowOrder,
    /// Maximum length of the list. Default: [`FlowFilter::LIMIT`].
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub limit: Option<usize>,
}

impl FlowFilter {
    /// Default for `limit`.
    pub const LIMIT: usize = 1000;

    /// Returns the maximum length of the list.
    pub fn limit(&self) -> usize {
        self.limit.unwrap_or(Self::LIMIT)
    }
}
