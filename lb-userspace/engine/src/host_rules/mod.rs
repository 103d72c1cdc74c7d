//! Rules of the host that apply to its sockets, and that the kernel path would bypass.
//!
//! For a connection, a rule applies, does not apply, or is not understood.

mod concerns;
mod owners;
mod packet;
mod ranges;
mod rule;
mod search;
mod treatment;

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

pub(crate) use concerns::{NOT_REPLICATED, list};
pub use concerns::{ServiceFindings, describe_findings};
use ipnet::IpNet;
pub(crate) use owners::LOOPBACK_NIC;
pub use owners::{Destination, OwnerFinding, OwnerRules};
use packet::Connection;
pub use ranges::Ranges;
pub use rule::{Chain, Condition, Effect, End, Hook, Rule, RuleKind, State, Table, Test};
use search::Matches;
pub use treatment::Treatment;
pub(crate) use treatment::may_proxy_to_protect;

/// All that is known about the rules of the host.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct HostRules {
    /// The IPsec policies, in the order of their priority.
    pub ipsec: Table,
    /// The firewall's tables that can change packets.
    pub firewall: Arc<Vec<Table>>,
    /// The rules for the owners of sockets. `None` until the first attempt to read the firewall has ended.
    pub owners: Option<OwnerRules>,
    /// True if a rule of the firewall limits the number of open connections.
    pub counts_connections: bool,
    /// The NICs with the kernel program, by index.
    pub nics: BTreeMap<u32, AttachedNic>,
    /// Why some rules cannot be read.
    pub failures: Vec<String>,
    /// False until the first attempt to read the firewall has ended, and the policies have been read.
    pub is_loaded: bool,
}

/// A NIC whose packets pass the kernel program.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct AttachedNic {
    /// The name, such as `eth0`.
    pub name: String,
    /// The NIC's addresses, with their prefix lengths.
    pub addresses: BTreeSet<IpNet>,
}

/// One side of the connections of a service.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Side {
    /// From any client to this address.
    Clients(SocketAddr),
    /// From this host to a server.
    Server {
        /// The server's address and port.
        server: SocketAddr,
        /// The source address of the kernel path.
        source: IpAddr,
        /// The index of the NIC that leads to the server.
        nic: u32,
    },
}

/// Rules of one kind that apply to connections, or that are not understood.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Finding {
    /// What the rules do.
    pub kind: RuleKind,
    /// False if the rules are not understood.
    pub applies: bool,
    /// The networks of the affected clients. `None` if all connections are affected.
    pub clients: Option<Arc<[IpNet]>>,
    /// The chain and table of the first rule.
    pub place: String,
    /// The bits that the rules can set in the mark of a packet.
    pub mark_bits: u32,
    /// True for an IPsec policy that is gone, but still counts.
    pub is_removed: bool,
}

impl HostRules {
    /// Returns true if the host has no rule that the kernel path could bypass.
    pub fn is_empty(&self) -> bool {
        self.ipsec.chains.is_empty() && self.firewall.is_empty()
    }

    /// Returns false if all rules are known, and none of them limits the number of open connections.
    pub fn may_count_connections(&self) -> bool {
        self.counts_connections || !self.is_loaded || !self.failures.is_empty()
    }

    /// Returns the rules that apply to one side of a service, and those that are not understood.
    pub fn find(&self, side: Side) -> Vec<Finding> {
        let remotes = match side {
            // The clients of such an address are sockets of this host.
            Side::Clients(listen) if listen.ip().is_loopback() => return Vec::new(),
            Side::Clients(listen) => Ranges::of_family(listen.ip()),
            Side::Server { server, .. } => Ranges::of_network(server.ip().into()),
        };
        let mut matches = Matches::default();
        let server_nic = match side {
            Side::Server { nic, .. } => self.nics.get(&nic),
            Side::Clients(_) => None,
        };
        let any_nic = Connection {
            side,
            nic: None,
            own_addresses: server_nic.map(|nic| &nic.addresses),
            is_certain: true,
            may_be_marked: false,
        };
        for (nic, is_certain) in self.nics_of(side) {
            let connection = Connection {
                nic,
                is_certain,
                ..any_nic
            };
            for table in self.firewall.iter() {
                matches.search(table, connection, &remotes);
            }
        }
        matches.search(&self.ipsec, any_nic, &remotes);
        // A mark can select further policies.
        let marked_remotes = match self.failures.is_empty() {
            true => matches.possibly_marked(),
            false => remotes.clone(),
        };
        let marked = Connection {
            may_be_marked: true,
            ..any_nic
        };
        matches.search(&self.ipsec, marked, &marked_remotes);
        matches.into_findings(&remotes)
    }

    /// Adds a finding to the `findings` for a server if its packets may get one of the `routed_marks`,
    /// for which the host has another route to the server. With `is_incomplete`, rules that were not read
    /// may set any mark.
    pub fn add_mark_route(
        findings: &mut Vec<Finding>,
        routed_marks: &BTreeSet<u32>,
        is_incomplete: bool,
    ) {
        let is_routed = |bits: u32| routed_marks.iter().any(|mark| mark & !bits == 0);
        // Several rules can each set a part of a mark.
        let bits = findings.iter().fold(0, |bits, it| bits | it.mark_bits);
        let sets_part = |it: &&Finding| routed_marks.iter().any(|mark| mark & it.mark_bits != 0);
        let place = match findings.iter().find(sets_part) {
            Some(finding) if is_routed(bits) => format!("`ip rule`, and {}", finding.place),
            _ if is_incomplete && !routed_marks.is_empty() => "`ip rule`".to_owned(),
            _ => return,
        };
        // The new finding explains these doubts.
        findings.retain(|finding| finding.applies || finding.kind != RuleKind::Mark);
        findings.push(Finding {
            kind: RuleKind::Route,
            applies: false,
            clients: None,
            place,
            mark_bits: 0,
            is_removed: false,
        });
    }

    /// Returns the NICs that the connections use, each with whether that is certain.
    fn nics_of(&self, side: Side) -> Vec<(Option<&str>, bool)> {
        match side {
            Side::Server { nic, .. } => {
                vec![(self.nics.get(&nic).map(|nic| nic.name.as_str()), true)]
            }
            Side::Clients(listen) => {
                // Clients arrive in the network of the address. Only a route of theirs, which this
                // host cannot see, would lead them to another NIC.
                let has_network = |nic: &AttachedNic| {
                    let mut networks = nic.addresses.iter();
                    networks.any(|network| network.contains(&listen.ip()))
                };
                let is_routed = !self.nics.values().any(has_network);
                let nics = self.nics.values();
                nics.map(|nic| (Some(nic.name.as_str()), is_routed || has_network(nic)))
                    .collect()
            }
        }
    }
}
