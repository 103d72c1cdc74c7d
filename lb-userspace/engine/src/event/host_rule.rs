//! Rules of the host that apply to its sockets, and that the kernel path would bypass.

use std::net::{IpAddr, SocketAddr};
use std::ops::RangeInclusive;

use ipnet::IpNet;
use lb_config::words;

words! {
    /// What a rule does.
    pub enum RuleKind {
        /// It demands encryption, or blocks.
        Ipsec = "an IPsec policy",
        /// It sets the size of segments.
        Mss = "a firewall rule for the MSS",
        /// It answers the SYNs of clients.
        Synproxy = "a SYNPROXY rule",
        /// It changes the source address towards servers.
        Snat = "an SNAT rule",
        /// It marks packets, as for policy routing or shaping.
        Mark = "a firewall rule that sets a mark",
    }
}

/// What a rule demands of one end of a TCP connection. An empty list demands nothing.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct RuleEnd {
    /// The address is in one of these.
    pub networks: Vec<IpNet>,
    /// The port is in one of these.
    pub ports: Vec<RangeInclusive<u16>>,
}

impl RuleEnd {
    fn has_address(&self, address: IpAddr) -> bool {
        self.networks.is_empty() || self.networks.iter().any(|it| it.contains(&address))
    }

    fn has(&self, end: SocketAddr) -> bool {
        let has_port = self.ports.iter().any(|it| it.contains(&end.port()));
        self.has_address(end.ip()) && (has_port || self.ports.is_empty())
    }
}

/// A rule of the host.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct HostRule {
    /// What it does.
    pub kind: RuleKind,
    /// The end on this host.
    pub local: RuleEnd,
    /// The other end.
    pub remote: RuleEnd,
    /// False if it has a further condition that `lb` cannot evaluate.
    pub is_certain: bool,
}

impl HostRule {
    /// Returns true if it applies to a connection from `source` to `server`. Traffic that must be
    /// encrypted from the host's own address must not leave in plain text from a VIP either.
    pub fn applies_to_server(&self, server: SocketAddr, source: IpAddr) -> bool {
        self.kind != RuleKind::Synproxy
            && self.remote.has(server)
            && self.local.ports.is_empty()
            && (self.kind == RuleKind::Ipsec || self.local.has_address(source))
    }

    /// Returns true if it applies to the clients of `listen` in its remote networks.
    pub fn applies_to_clients(&self, listen: SocketAddr) -> bool {
        self.kind != RuleKind::Snat && self.local.has(listen) && self.remote.ports.is_empty()
    }

    /// Returns true if it does not depend on the other end's address.
    pub fn has_any_remote(&self) -> bool {
        self.remote.networks.iter().all(|it| it.prefix_len() == 0)
    }

    /// Returns the warning for a `service` that bypasses this rule.
    pub fn warning(&self, service: &str) -> lb_api::Concern {
        let (urgency, verb) = match self.is_certain {
            true => (lb_api::Urgency::Soon, "bypass"),
            false => (lb_api::Urgency::Note, "may bypass"),
        };
        let effect = if self.kind == RuleKind::Ipsec {
            ", so they are not encrypted"
        } else {
            ""
        };
        lb_api::Concern {
            urgency,
            what: format!(
                "The connections of {service} {verb} {} of this host{effect}.",
                self.kind
            ),
            mend: "If it must apply to them, set `mode = \"proxy\"` in the service.".to_owned(),
        }
    }
}
