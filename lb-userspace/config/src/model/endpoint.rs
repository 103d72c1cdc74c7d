//! The address of a server that an operator adds: an IP address or a host name.

use std::fmt;
use std::net::{Ipv4Addr, SocketAddr};
use std::str::FromStr;

use serde::{Deserialize, Serialize};

use super::Host;
use crate::base::address::parse_socket_address;

/// An address and port, a host name and port, or the name of SRV records.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub enum Endpoint {
    /// `10.0.0.1:8080`
    Address(SocketAddr),
    /// `db.example:8080`
    Host(Host),
}

impl FromStr for Endpoint {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        // The rules of the pool are checked later.
        if let Ok(address) = text.parse() {
            return Ok(Self::Address(address));
        }
        parse_endpoint(text)
    }
}

impl TryFrom<String> for Endpoint {
    type Error = String;

    fn try_from(text: String) -> Result<Self, String> {
        text.parse()
    }
}

impl From<Endpoint> for String {
    fn from(endpoint: Endpoint) -> Self {
        endpoint.to_string()
    }
}

impl fmt::Display for Endpoint {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Address(address) => address.fmt(out),
            Self::Host(host) => host.fmt(out),
        }
    }
}

/// Parses an IP address with a port, or a host name.
pub(crate) fn parse_endpoint(text: &str) -> Result<Endpoint, String> {
    // A text that looks like an incomplete IP address is not parsed as host name.
    let host_part = text.rsplit_once(':').map_or(text, |(host, _)| host);
    match host_part.contains([':', '[', ']', '%'])
        || host_part.is_empty()
        || host_part.parse::<Ipv4Addr>().is_ok()
    {
        true => parse_socket_address(text).map(Endpoint::Address),
        false => Host::parse(text).map(Endpoint::Host),
    }
}
