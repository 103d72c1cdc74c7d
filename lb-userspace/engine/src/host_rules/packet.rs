//! Compares one rule with the packets that a connection would have as a socket of the host.

use std::borrow::Cow;
use std::collections::BTreeSet;
use std::net::IpAddr;

use ipnet::IpNet;

use super::{Chain, Effect, End, Hook, Ranges, Rule, RuleKind, Side, State, Test};

pub(super) const SYN: u8 = 0x02;
const ACK: u8 = 0x10;

/// The source ports that Linux selects by default.
const EPHEMERAL_PORTS: (u128, u128) = (32_768, 60_999);

/// What is known about a connection, except for the address of its remote end.
#[derive(Clone, Copy)]
pub(super) struct Connection<'a> {
    pub side: Side,
    /// `None` if the NIC is unknown.
    pub nic: Option<&'a str>,
    /// The addresses of the NIC that leads to the server.
    pub own_addresses: Option<&'a BTreeSet<IpNet>>,
    /// False if perhaps no connection uses this NIC.
    pub is_certain: bool,
    pub may_be_marked: bool,
}

/// A typical packet of a connection.
#[derive(Clone, Copy)]
pub(super) struct Packet<'a> {
    connection: Connection<'a>,
    is_reply: bool,
    flags: u8,
    state: State,
}

impl<'a> Connection<'a> {
    /// Returns the packets that pass the hook of a chain.
    pub fn packets(self, chain: &Chain) -> impl Iterator<Item = Packet<'a>> {
        let packet = |is_reply, flags, state| Packet {
            connection: self,
            is_reply,
            flags,
            state,
        };
        let packets = [
            packet(false, SYN, State::New),
            packet(false, SYN, State::Untracked),
            packet(true, SYN | ACK, State::Established),
            packet(false, ACK, State::Established),
            packet(true, ACK, State::Established),
        ];
        packets.into_iter().filter(|packet| packet.passes(chain))
    }

    pub fn local_address(self) -> IpAddr {
        match self.side {
            Side::Clients(listen) => listen.ip(),
            Side::Server { source, .. } => source,
        }
    }

    /// Returns true if the kernel path or a socket of the host would send from one of the `addresses`.
    fn may_send_from(self, addresses: &Ranges) -> bool {
        let own = self.own_addresses.into_iter().flatten().map(IpNet::addr);
        own.chain([self.local_address()])
            .any(|address| addresses.contains(Ranges::number(address)))
    }

    fn is_to_server(self) -> bool {
        matches!(self.side, Side::Server { .. })
    }
}

impl Packet<'_> {
    /// Returns those of the `remotes` for which the rule can match, and whether all its conditions are
    /// understood. Returns `None` if it matches for none of them.
    pub fn compare(&self, rule: &Rule, remotes: &Ranges) -> Option<(Ranges, bool)> {
        let change = rule.effect.change();
        if change.is_some_and(|kind| !self.can_be_changed_by(kind)) {
            return None;
        }
        let protects_server =
            change.is_some_and(RuleKind::is_ipsec) && self.connection.is_to_server();
        let mut remotes = Cow::Borrowed(remotes);
        let mut is_understood = rule.effect != Effect::Change(RuleKind::Unknown);
        for condition in &rule.conditions {
            match &condition.test {
                Test::Address(end, addresses) if !self.is_local(*end) => {
                    remotes = Cow::Owned(match condition.is_negated {
                        true => remotes.difference(addresses),
                        false => remotes.intersection(addresses),
                    });
                }
                // What must be encrypted from the host's own address must not leave in plain text from
                // a VIP. A policy for another source may only be meant for forwarded packets.
                Test::Address(_, addresses) if protects_server => {
                    is_understood &= self.connection.may_send_from(addresses);
                }
                test => match self.evaluate(test) {
                    Some(result) if result == condition.is_negated => return None,
                    Some(_) => {}
                    None => is_understood = false,
                },
            }
        }
        (!remotes.is_empty()).then(|| (remotes.into_owned(), is_understood))
    }

    /// Returns the result of a test that is not about the remote address, or `None` if it is unknown.
    fn evaluate(&self, test: &Test) -> Option<bool> {
        let local_address = self.connection.local_address();
        Some(match test {
            Test::Unknown | Test::Owner => return None,
            Test::Constant(result) => *result,
            Test::IsIpv4(is_ipv4) => local_address.is_ipv4() == *is_ipv4,
            Test::Address(_, addresses) => addresses.contains(Ranges::number(local_address)),
            Test::Port(end, ports) => self.has_port(*end, ports),
            Test::IsLocal(end) => self.is_local(*end),
            Test::Nic(end, _) if self.is_local(*end) => false,
            Test::Nic(_, names) => matches_nic(names, self.connection.nic?),
            Test::State(states) => states.contains(&self.state),
            Test::IsReply(is_reply) => self.is_reply == *is_reply,
            Test::Flags { mask, value } => self.flags & mask == *value,
            Test::Mark { .. } if self.connection.may_be_marked => return None,
            Test::Mark { matches_unmarked } => *matches_unmarked,
        })
    }

    fn has_port(&self, end: End, ports: &Ranges) -> bool {
        let (Side::Clients(listener)
        | Side::Server {
            server: listener, ..
        }) = self.connection.side;
        let is_listener = (end == End::Source) == self.is_reply;
        if is_listener {
            return ports.contains(listener.port().into());
        }
        has_most_ephemeral_ports(ports)
    }

    fn is_outgoing(&self) -> bool {
        self.connection.is_to_server() != self.is_reply
    }

    fn is_local(&self, end: End) -> bool {
        (end == End::Source) == self.is_outgoing()
    }

    fn passes(&self, chain: &Chain) -> bool {
        let has_direction = match chain.hook {
            Some(Hook::Output) => self.is_outgoing() && self.state != State::Untracked,
            Some(Hook::Prerouting | Hook::Input) => !self.is_outgoing(),
            None => false,
        };
        has_direction && (!chain.is_nat || self.state == State::New)
    }

    fn can_be_changed_by(&self, kind: RuleKind) -> bool {
        match kind {
            RuleKind::Unknown => true,
            RuleKind::Synproxy => self.flags == SYN && !self.is_outgoing(),
            _ if self.state == State::Untracked => false,
            RuleKind::Snat => self.flags == SYN && self.is_outgoing(),
            RuleKind::Mss => self.flags & SYN != 0,
            RuleKind::Ipsec | RuleKind::OptionalIpsec | RuleKind::Mark | RuleKind::Route => true,
        }
    }
}

/// Returns true if `nic` has one of the `names` of a [`Test::Nic`].
pub(super) fn matches_nic(names: &[String], nic: &str) -> bool {
    names.iter().any(|name| match name.strip_suffix('*') {
        Some(prefix) => nic.starts_with(prefix),
        None => nic == name,
    })
}

/// Returns true if a port that the kernel selects is probably one of the `ports`. A rule for a few of
/// these ports is meant for another service, and only matches by chance.
pub(super) fn has_most_ephemeral_ports(ports: &Ranges) -> bool {
    let listed = ports.within(EPHEMERAL_PORTS);
    let count: u128 = listed.map(|(first, last)| last - first + 1).sum();
    count > (EPHEMERAL_PORTS.1 - EPHEMERAL_PORTS.0) / 2
}
