//! The address of a server: an IP address or a host name.

use std::collections::BTreeMap;
use std::fmt;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::str::FromStr;

use serde::{Deserialize, Serialize};

use super::Host;
use super::host::is_localhost;
use crate::base::address::parse_socket_address;
use crate::base::name::{NAME_LENGTH_MAX, ServerName};

/// An address and port, a host name and port, or the name of SRV records.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub enum Endpoint {
    /// `10.0.0.1:8080`
    Address(SocketAddr),
    /// `db.example:8080`
    Host(Host),
}

impl Endpoint {
    /// Parses an address or a host name. If it has no port, it gets `port`.
    ///
    /// # Errors
    /// The reason why `text` is invalid, and how to fix it.
    pub fn parse(text: &str, port: Option<u16>) -> Result<Self, String> {
        let bare = text
            .strip_prefix('[')
            .and_then(|text| text.strip_suffix(']'));
        match (bare.unwrap_or(text).parse::<IpAddr>(), port) {
            (Ok(address), Some(port)) => {
                parse_endpoint(&SocketAddr::new(address, port).to_string())
            }
            // SRV records contain their ports.
            (Err(_), Some(port)) if !text.contains(':') && !text.starts_with('_') => {
                parse_endpoint(&format!("{text}:{port}"))
            }
            _ => parse_endpoint(text),
        }
    }

    /// Returns the IP address or the host name.
    pub fn host(&self) -> String {
        match self {
            Self::Address(address) => address.ip().to_string(),
            Self::Host(host) => host.name().to_owned(),
        }
    }

    /// Returns the port. SRV records have none.
    pub const fn port(&self) -> Option<u16> {
        match self {
            Self::Address(address) => Some(address.port()),
            Self::Host(host) => host.port(),
        }
    }

    /// Returns a name for each server of a pool: its host, and also its port if several servers
    /// have this host.
    pub(crate) fn default_names<'a>(
        endpoints: impl Iterator<Item = &'a Self> + Clone,
    ) -> Vec<ServerName> {
        let mut counts: BTreeMap<String, usize> = BTreeMap::new();
        for endpoint in endpoints.clone() {
            *counts.entry(endpoint.host()).or_default() += 1;
        }
        let name = |endpoint: &Self| {
            let host = endpoint.host();
            let port = endpoint.port().filter(|_| counts[&host] > 1);
            let suffix = port.map(|port| format!("-{port}")).unwrap_or_default();
            let host = host.replace(':', "-");
            let host = host.trim_matches(|letter: char| !letter.is_ascii_alphanumeric());
            // The labels at the start differ, as in the names of Kubernetes pods.
            let host = &host[..host.len().min(NAME_LENGTH_MAX - suffix.len())];
            ServerName::from(format!("{host}{suffix}"))
        };
        endpoints.map(name).collect()
    }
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

/// Parses an IP address with a port, or a host name. `localhost` is 127.0.0.1.
pub(crate) fn parse_endpoint(text: &str) -> Result<Endpoint, String> {
    // A text that looks like an incomplete IP address is not parsed as host name.
    let host_part = text.rsplit_once(':').map_or(text, |(host, _)| host);
    if is_localhost(host_part) {
        let port = &text[host_part.len()..];
        return parse_endpoint(&format!("{}{port}", Ipv4Addr::LOCALHOST));
    }
    match host_part.contains([':', '[', ']', '%'])
        || host_part.is_empty()
        || host_part.parse::<Ipv4Addr>().is_ok()
    {
        true => parse_socket_address(text).map(Endpoint::Address),
        false => Host::parse(text).map(Endpoint::Host),
    }
}
