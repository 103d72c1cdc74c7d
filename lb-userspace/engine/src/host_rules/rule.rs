//! One type for the rules of nftables and iptables, and for IPsec policies.

use std::collections::{BTreeMap, BTreeSet};

use lb_config::words;

use super::Ranges;

words! {
    /// How a rule changes packets.
    pub enum RuleKind {
        /// It demands encryption, or blocks.
        Ipsec = "an IPsec policy",
        /// It encrypts if the host has a key, and allows plain text otherwise.
        OptionalIpsec = "an optional IPsec policy",
        /// It sets a mark for which the host has another route to a server, as into a VPN.
        Route = "a route for marked packets",
        /// It sets the size of segments.
        Mss = "a firewall rule for the MSS",
        /// It answers the SYNs of clients.
        Synproxy = "a SYNPROXY rule",
        /// It changes the source address towards servers.
        Snat = "an SNAT rule",
        /// It marks packets, as for policy routing or shaping.
        Mark = "a firewall rule that sets a mark",
        /// Its effect is not understood.
        Unknown = "a firewall rule",
    }
}

impl RuleKind {
    /// Returns true for both kinds of IPsec policies.
    pub const fn is_ipsec(self) -> bool {
        matches!(self, Self::Ipsec | Self::OptionalIpsec)
    }

    /// Returns true if a connection that bypasses such a rule may expose its data.
    pub const fn protects_data(self) -> bool {
        self.is_ipsec() || matches!(self, Self::Route)
    }
}

/// Chains that can jump to each other.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Table {
    /// The family and the name, such as `ip nat`.
    pub name: String,
    /// `None` if the table is for both address families.
    pub is_ipv4: Option<bool>,
    /// The chains, by name.
    pub chains: BTreeMap<String, Chain>,
}

/// A list of rules.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Chain {
    /// `None` if the packets of this host only get here by a jump.
    pub hook: Option<Hook>,
    /// True if the hook only gets the first packet of a connection.
    pub is_nat: bool,
    /// True if the hook drops the packets that no rule accepts.
    pub drops_by_default: bool,
    /// The rules, in their order.
    pub rules: Vec<Rule>,
}

/// The hooks of netfilter that the packets of the host's sockets pass.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Hook {
    /// Incoming packets, before the route is known.
    Prerouting,
    /// Incoming packets for this host.
    Input,
    /// Outgoing packets, before or after routing.
    Output,
}

/// A rule with one effect. A rule of the host with several effects becomes several rules.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Rule {
    /// All must hold.
    pub conditions: Vec<Condition>,
    /// What happens then.
    pub effect: Effect,
}

/// What a rule does with a packet.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Effect {
    /// Changes it in a way that the kernel path would bypass.
    Change(RuleKind),
    /// Sets at most these bits of its mark.
    Mark(u32),
    /// Lets it skip the remaining rules, also those of the calling chains.
    Accept,
    /// Drops or rejects it.
    Drop,
    /// Lets it skip the remaining rules of this chain.
    Return,
    /// Passes it to another chain.
    Jump(String),
    /// Like a jump that is followed by a return.
    Goto(String),
}

impl Effect {
    /// Returns how the packet changes, or `None` for a verdict.
    pub const fn change(&self) -> Option<RuleKind> {
        match self {
            Self::Change(kind) => Some(*kind),
            Self::Mark(_) => Some(RuleKind::Mark),
            _ => None,
        }
    }

    /// Returns the bits that the rule can set in the mark.
    pub(super) const fn mark_bits(&self) -> u32 {
        match self {
            Self::Mark(bits) => *bits,
            Self::Change(RuleKind::Mark | RuleKind::Unknown) => u32::MAX,
            _ => 0,
        }
    }
}

/// A test, or its negation.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Condition {
    /// What is tested.
    pub test: Test,
    /// True if the test must fail.
    pub is_negated: bool,
}

impl From<Test> for Condition {
    fn from(test: Test) -> Self {
        Self {
            test,
            is_negated: false,
        }
    }
}

/// A property of a packet.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Test {
    /// The test is not understood.
    Unknown,
    /// A test of the user, the group or the cgroup of the socket.
    Owner,
    /// The result is the same for all connections of `lb`, as for the protocol.
    Constant(bool),
    /// The packet has IPv4 if true, and IPv6 otherwise.
    IsIpv4(bool),
    /// The address is one of these.
    Address(End, Ranges),
    /// The port is one of these.
    Port(End, Ranges),
    /// The address belongs to this host.
    IsLocal(End),
    /// The NIC towards this end has one of these names. A `*` at the end of a name matches any rest.
    Nic(End, Vec<String>),
    /// Connection tracking has one of these states.
    State(Vec<State>),
    /// The packet goes to the end that has opened the connection if true, and comes from it otherwise.
    IsReply(bool),
    /// The TCP flags have a value.
    Flags {
        /// The flags that are compared.
        mask: u8,
        /// Those that must be set.
        value: u8,
    },
    /// A test of the mark. A socket's packets have no mark, unless a rule sets one: that rule is found
    /// by itself.
    Mark {
        /// The result for a packet without a mark.
        matches_unmarked: bool,
    },
}

/// One end of a packet's way.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum End {
    /// The sender.
    Source,
    /// The receiver.
    Destination,
}

/// The states that the packets of a healthy connection have in connection tracking.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum State {
    /// The SYN.
    New,
    /// All later packets.
    Established,
    /// A SYN that is meant for SYNPROXY.
    Untracked,
}

impl Table {
    /// Removes the chains of all hooks that change no packet. On most hosts, nothing remains.
    pub fn retain_changes(&mut self) {
        let is_change = |rule: &Rule| rule.effect.change().is_some();
        let mut needed = BTreeSet::new();
        for (name, chain) in &self.chains {
            if chain.hook.is_some() && self.leads_to(name, is_change) {
                needed.extend(self.reachable_from(name).into_keys().map(str::to_owned));
            }
        }
        self.chains.retain(|name, _| needed.contains(name));
        for chain in self.chains.values_mut() {
            // The path of a dropped connection does not matter, and lists of bans can be long.
            chain.rules.retain(|rule| rule.effect != Effect::Drop);
            chain.rules.shrink_to_fit();
        }
    }

    pub(super) fn leads_to(&self, start: &str, is_wanted: impl Fn(&Rule) -> bool) -> bool {
        let chains = self.reachable_from(start).into_values();
        chains.flat_map(|chain| &chain.rules).any(is_wanted)
    }

    pub(super) fn reachable_from<'a>(&'a self, start: &'a str) -> BTreeMap<&'a str, &'a Chain> {
        let mut reached = BTreeMap::new();
        let mut pending = vec![start];
        while let Some(name) = pending.pop() {
            if let Some(chain) = self.chains.get(name)
                && reached.insert(name, chain).is_none()
            {
                for rule in &chain.rules {
                    if let Effect::Jump(target) | Effect::Goto(target) = &rule.effect {
                        pending.push(target);
                    }
                }
            }
        }
        reached
    }
}
