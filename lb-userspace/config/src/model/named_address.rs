//! Compares an address in a response with the server that has sent it. Many Raft services only show
//! their leader's address.

use std::net::IpAddr;

use serde::{Serialize, Serializer};

use super::{Endpoint, Extractor, ParsedResponse, Server};
use crate::words;

/// Words with which servers say that there is no address. They would also be valid host names.
const NO_ADDRESS: [&str; 4] = ["null", "nil", "none", "unknown"];

words! {
    /// Whose address a value must be.
    pub enum Whose {
        /// It has the server's host, with any port or none.
        OwnHost = "own-host",
        /// It has another host.
        OtherHost = "other-host",
        /// It has the server's host, and its port for clients or for checks.
        OwnAddress = "own-address",
        /// It has another host or another port.
        OtherAddress = "other-address",
    }
}

/// A condition on an address in a response.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct AddressTest {
    /// Where the address is: at a pointer, or in the group of a regular expression.
    pub place: Extractor,
    /// Whose address it must be.
    pub is: Whose,
}

impl AddressTest {
    /// Returns true if `answer` has such an address.
    #[must_use]
    pub fn matches(&self, answer: &ParsedResponse<'_>) -> bool {
        let text = self.place.extract(answer);
        let named = text.as_deref().and_then(NamedAddress::parse);
        let Some((named, sender)) = named.zip(answer.sender) else {
            return false;
        };
        match self.is {
            Whose::OwnHost => sender.has_host(&named),
            Whose::OtherHost => !sender.has_host(&named),
            Whose::OwnAddress => sender.has_address(&named),
            Whose::OtherAddress => !sender.has_address(&named),
        }
    }
}

impl Serialize for AddressTest {
    fn serialize<S: Serializer>(&self, out: S) -> Result<S::Ok, S::Error> {
        let place = match &self.place {
            Extractor::Pointer(pointer) => Some(("pointer", pointer.as_str())),
            Extractor::Regex(regex) => Some(("regex", regex.as_str())),
            Extractor::NumberAfter { .. } => None,
        };
        out.collect_map(place.into_iter().chain([("is", self.is.word())]))
    }
}

/// An address as a server writes it: `HOST`, `HOST:PORT` or a URL.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NamedAddress {
    /// An IP address, or a host name in lower case.
    host: String,
    port: Option<u16>,
}

impl NamedAddress {
    /// Returns `None` if `text` is no address.
    #[must_use]
    pub fn parse(text: &str) -> Option<Self> {
        let text = text.trim().to_ascii_lowercase();
        let after_scheme = text.split_once("://").map_or(&*text, |(_, rest)| rest);
        // Java writes `/IP:PORT`.
        let authority = after_scheme.trim_start_matches('/').split('/').next()?;
        // A login or a node's ID can come first.
        let address = authority.rsplit('@').next()?;
        if NO_ADDRESS.contains(&address) || address.parse::<i64>().is_ok() {
            return None;
        }
        let with_port = Endpoint::parse(address, None).ok();
        let host = Endpoint::parse(address, Some(u16::MAX)).ok()?.host();
        Some(Self {
            host: host.trim_end_matches('.').to_owned(),
            port: with_port.and_then(|endpoint| endpoint.port()),
        })
    }

    /// Returns true if it cannot be mistaken for a node's name, because it has a port or an IP address.
    #[must_use]
    pub fn is_unmistakable(&self) -> bool {
        self.port.is_some() || self.host.parse::<IpAddr>().is_ok()
    }
}

/// The addresses of the server that has sent a response.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Sender {
    /// Its IP address.
    pub ip: IpAddr,
    /// The host name that the configuration has for it.
    pub host_name: Option<String>,
    /// Its ports for clients and for checks.
    pub ports: [u16; 2],
}

impl Sender {
    /// Returns the addresses of `server`.
    #[must_use]
    pub fn of(server: &Server) -> Self {
        // The name of SRV records belongs to all of their servers.
        let host = server.host.as_ref().filter(|host| host.port().is_some());
        Self {
            ip: server.address.ip(),
            host_name: host.map(|host| host.name().to_owned()),
            ports: [server.address.port(), server.check_address.port()],
        }
    }

    /// Returns true if `named` has its IP address or its host name. Either name may lack the domain.
    #[must_use]
    pub fn has_host(&self, named: &NamedAddress) -> bool {
        if let Ok(ip) = named.host.parse::<IpAddr>() {
            return ip.to_canonical() == self.ip;
        }
        let Some(own) = &self.host_name else {
            return false;
        };
        let own_labels = own.trim_end_matches('.').split('.');
        let mut pairs = own_labels.zip(named.host.split('.'));
        pairs.all(|(own, named)| own.eq_ignore_ascii_case(named))
    }

    /// Returns true if `named` has its host and one of its ports.
    #[must_use]
    pub fn has_address(&self, named: &NamedAddress) -> bool {
        self.has_host(named) && named.port.is_some_and(|port| self.ports.contains(&port))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_address_is_compared_in_each_usual_spelling() {
        let sender = |ip: &str| Sender {
            ip: ip.parse().unwrap(),
            host_name: Some("n1.raft".to_owned()),
            ports: [8081, 9000],
        };
        for (ip, text, has_host, has_address) in [
            ("10.0.0.1", "10.0.0.1:8300", true, false),
            ("10.0.0.1", "10.0.0.1", true, false),
            ("10.0.0.1", "10.0.0.11:8081", false, false),
            ("10.0.0.1", "https://10.0.0.1:9000/api", true, true),
            ("10.0.0.1", "/10.0.0.1:8081", true, true),
            ("10.0.0.1", "3@N1:8081\n", true, true),
            ("10.0.0.1", "n1.raft.svc.cluster.local.:8300", true, false),
            ("10.0.0.1", "n1.other:8081", false, false),
            ("10.0.0.1", "n11:8081", false, false),
            ("127.0.0.1", "localhost:8081", true, true),
            ("fd00::1", "[fd00:0::1]:8081", true, true),
            ("fd00::1", "fd00::1", true, false),
        ] {
            let (named, sender) = (NamedAddress::parse(text).expect(text), sender(ip));
            let found = (sender.has_host(&named), sender.has_address(&named));
            assert_eq!(found, (has_host, has_address), "{text}");
        }
        for text in ["", ":8300", "0", "-1", "null", "None", "<nil>", "no leader"] {
            assert_eq!(NamedAddress::parse(text), None, "{text}");
        }
    }
}
