//! `GET /v1/trace`: what would happen to a connection, and why.

use std::fmt;
use std::net::{IpAddr, SocketAddr};
use std::str::FromStr;

use lb_config::{ServerName, ServiceName, words};
use serde::{Deserialize, Serialize};

/// Parameters of `GET /v1/trace`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct TraceQuery {
    /// The client: `10.0.0.50` or `10.0.0.50:4711`.
    pub client: TraceClient,
    /// Destination: the name of a service, or an address and port.
    pub service: String,
}

/// Client of the connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct TraceClient {
    /// Address of the client.
    pub address: IpAddr,
    /// Port of the client. `None`: any.
    pub port: Option<u16>,
}

impl FromStr for TraceClient {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let (address, port) = match text.parse::<SocketAddr>() {
            Ok(client) => (client.ip(), Some(client.port())),
            Err(_) => {
                let brackets = text
                    .strip_prefix('[')
                    .and_then(|rest| rest.strip_suffix(']'));
                let address = brackets.unwrap_or(text).parse();
                let expected = "write an address, or an address and port: 10.0.0.50, \
                     10.0.0.50:4711, [fd00::50]:4711";
                (address.map_err(|_| expected)?, None)
            }
        };
        if port == Some(0) {
            return Err("port 0 is invalid; write only the address for any port");
        }
        let address = address.to_canonical();
        Ok(Self { address, port })
    }
}

impl TryFrom<String> for TraceClient {
    type Error = &'static str;

    fn try_from(text: String) -> Result<Self, Self::Error> {
        text.parse()
    }
}

impl From<TraceClient> for String {
    fn from(client: TraceClient) -> Self {
        client.to_string()
    }
}

impl fmt::Display for TraceClient {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.port {
            Some(port) => SocketAddr::new(self.address, port).fmt(out),
            None => self.address.fmt(out),
        }
    }
}

/// What would happen to a new connection now.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Trace {
    /// The client. If the query has no port: one with the most informative result.
    pub client: SocketAddr,
    /// Destination of the connection.
    pub listen: SocketAddr,
    /// Service at this address. `None`: there is none.
    pub service: Option<ServiceName>,
    /// What would happen to the connection.
    pub outcome: TraceOutcome,
    /// The result as a sentence: `forwarded to n1 (10.0.0.11:8081)`.
    pub conclusion: String,
    /// Verdict reason, as in `GET /v1/stats`. `None`: there is no answer from the kernel.
    pub reason: Option<String>,
    /// The server that would get the connection.
    pub server: Option<TraceServer>,
    /// The steps of the decision.
    pub steps: Vec<TraceStep>,
    /// Number of attempts for `shares`. It is 0 if all attempts would have the same result.
    pub attempts: u32,
    /// Results for other client ports, or for repeated attempts if the selection is random. The
    /// most frequent one is first.
    pub shares: Vec<TraceShare>,
    /// Why there is no answer from the kernel. Then the result only shows what the agent knows.
    pub trouble: Option<String>,
}

words! {
    /// What would happen to a connection.
    pub enum TraceOutcome {
        /// It is forwarded to a server.
        Served = "served",
        /// It is answered with a RST.
        Refused = "refused",
        /// It waits for a server.
        Queued = "queued",
        /// It gets no answer.
        Dropped = "dropped",
        /// It is passed to the network stack of this host.
        Passed = "passed",
        /// There is no answer from the kernel.
        Unknown = "unknown",
    }
}

/// The server that would get the connection.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct TraceServer {
    /// Name of the server. If it is no longer configured: its address.
    pub name: ServerName,
    /// Address of the server.
    pub address: SocketAddr,
    /// Client address and port that the server would see.
    pub snat: SocketAddr,
}

/// One step of the decision.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct TraceStep {
    /// What was checked: `service`, `client`, `rules`, `limits`, `choice`, `server`, `way`, ….
    pub step: String,
    /// The result, in words.
    pub found: String,
}

/// Attempts with the same result.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct TraceShare {
    /// Verdict reason.
    pub reason: String,
    /// The server, if there is one.
    pub server: Option<ServerName>,
    /// Number of attempts.
    pub count: u32,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_client_is_an_address_with_or_without_a_port() {
        for (text, port, printed) in [
            ("10.0.0.50", None, "10.0.0.50"),
            ("10.0.0.50:4711", Some(4711), "10.0.0.50:4711"),
            ("fd00::50", None, "fd00::50"),
            ("[fd00::50]", None, "fd00::50"),
            ("[fd00::50]:4711", Some(4711), "[fd00::50]:4711"),
            ("::ffff:10.0.0.50", None, "10.0.0.50"),
        ] {
            let client: TraceClient = text.parse().unwrap();
            assert_eq!((client.port, client.to_string()), (port, printed.into()));
        }
        for text in ["", "n1", "10.0.0.50:", "10.0.0.50:0", "10.0.0.0/8", "1.2.3"] {
            assert!(text.parse::<TraceClient>().is_err(), "{text}");
        }
    }
}
