//! The address of a server that an operator adds: an IP address or a host name.

use std::fmt;
use std::net::SocketAddr;
use std::str::FromStr;

use serde::{Deserialize, Serialize};

use super::{Host, value};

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
        value::parse_endpoint(text)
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
