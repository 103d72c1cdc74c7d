//! Reasons for verdicts. This is the only list of them: counters, events, the CLI and the docs are
//! derived from it.

/// What is done with a packet.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum PacketAction {
    /// Passed to the host's own network stack, unchanged.
    Pass,
    /// Rewritten and sent.
    Transmit,
    /// Rewritten and passed to the host's own network stack.
    Deliver,
    /// Answered with a RST.
    Reset,
    /// Answered with an ICMP error.
    Notify,
    /// Dropped.
    Drop,
}

impl PacketAction {
    /// Returns the name in the CLI and in metrics.
    #[must_use]
    pub const fn name(self) -> &'static str {
        match self {
            Self::Pass => "pass",
            Self::Transmit => "transmit",
            Self::Deliver => "deliver",
            Self::Reset => "reset",
            Self::Notify => "notify",
            Self::Drop => "drop",
        }
    }
}

macro_rules! reasons {
    ($($(#[doc = $doc:literal])+ $reason:ident = $action:ident, $name:literal;)+) => {
        /// The reason for a verdict.
        #[repr(u8)]
        #[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
        pub enum Reason {
            $($(#[doc = $doc])+ $reason,)+
        }

        impl Reason {
            /// All reasons, in the order of their numbers.
            pub const ALL: &'static [Self] = &[$(Self::$reason,)+];

            /// Returns what is done with a packet for this reason.
            #[inline(always)]
            #[must_use]
            pub const fn action(self) -> PacketAction {
                match self {
                    $(Self::$reason => PacketAction::$action,)+
                }
            }

            /// Returns the name in the CLI and in metrics.
            #[must_use]
            pub const fn name(self) -> &'static str {
                match self {
                    $(Self::$reason => $name,)+
                }
            }

            /// Returns a description for operators.
            #[must_use]
            pub const fn description(self) -> &'static str {
                match self {
                    $(Self::$reason => concat!($($doc,)+).trim_ascii_start(),)+
                }
            }
        }
    };
}

// Add new reasons at the end: the position in this list is the index of a reason's counter, and
// after an upgrade the agent keeps using the counters of the earlier release.
reasons! {
    /// Too short for Ethernet, IP and TCP headers.
    Truncated = Pass, "truncated";
    /// Neither IPv4 nor IPv6.
    NotIp = Pass, "not_ip";
    /// IPv4 header with options, or IPv6 extension headers.
    Options = Pass, "options";
    /// Fragment of an IP packet that belongs to no known connection.
    Fragment = Pass, "fragment";
    /// IP, but not TCP.
    NotTcp = Pass, "not_tcp";
    /// Headers with contradictory lengths.
    Malformed = Pass, "malformed";
    /// TCP for the host itself or another machine: no service and no known connection.
    NotOurs = Pass, "not_ours";
    /// Established connection, from the client to the server.
    Forward = Transmit, "forward";
    /// Established connection, from the server to the client.
    Reply = Transmit, "reply";
    /// SYN of a new connection.
    Opened = Transmit, "opened";
    /// Retransmitted SYN that the server has already answered.
    SynRetransmitted = Transmit, "syn_retransmitted";
    /// Retransmitted SYN that the server has not answered yet.
    SynUnanswered = Transmit, "syn_unanswered";
    /// Another packet of an unfinished handshake.
    Handshake = Transmit, "handshake";
    /// ACK that finished a handshake.
    Established = Transmit, "established";
    /// FIN of the client or the server.
    Closing = Transmit, "closing";
    /// RST of the client or the server, forwarded to the other end.
    ResetRelayed = Transmit, "reset_relayed";
    /// ICMP error about a connection, forwarded to the other end.
    IcmpTranslated = Transmit, "icmp_translated";
    /// RST with which a server refused a connection.
    BackendRefused = Transmit, "backend_refused";
    /// New connection, but the service has no available server.
    NoTarget = Reset, "no_target";
    /// Packet of a connection that was reset by lb, for example after a leader change.
    CutOff = Reset, "cut_off";
    /// Packet for a service, but its connection is not known.
    UnknownFlow = Reset, "unknown_flow";
    /// Packet of a handshake that was removed to make room for newer ones.
    HandshakeLost = Reset, "handshake_lost";
    /// New connection, but the connection table is full or the total connection limit is reached.
    TableFull = Reset, "table_full";
    /// New connection, but no source port is free for its server.
    PortsExhausted = Reset, "ports_exhausted";
    /// New connection, but all servers that were tried have reached their connection limit.
    ServersFull = Reset, "servers_full";
    /// New connection, but the service has reached its connection limit.
    ServiceFull = Reset, "service_full";
    /// New connection, but the client address has reached its connection limit.
    SourceFull = Reset, "source_full";
    /// Packet that is too big for the link, route or tunnel that it would leave by.
    TooBig = Notify, "too_big";
    /// New connection, but the client address has exceeded its rate limit.
    SourceRate = Drop, "source_rate";
    /// New connection that the access rules of the service deny.
    Denied = Drop, "denied";
    /// RST for a connection that is not known or was already reset.
    StrayReset = Drop, "stray_reset";
    /// SYN that arrived on two CPUs at the same time: the client sends it again.
    SynLost = Drop, "syn_lost";
    /// TTL expired: most likely, two balancers forward packets to each other.
    TtlExpired = Drop, "ttl_expired";
    /// Packet that could not be rewritten: its checksum covers too many bytes, or there is no room
    /// for a tunnel header or an ICMP error.
    Unfinished = Drop, "unfinished";
    /// Refusal of a server that the client does not get: another server may accept the connection.
    RefusalWithheld = Drop, "refusal_withheld";
    /// SYN that is sent to another server, because the previous one refused or did not answer.
    Redispatched = Transmit, "redispatched";
    /// New connection that waits, because no server is available or a limit is reached.
    Queued = Drop, "queued";
    /// Header of the PROXY protocol that is sent again, because the server has not received it.
    HeaderRepeated = Transmit, "header_repeated";
    /// Packet of a client that could overtake or forge the header of the PROXY protocol.
    HeaderPending = Drop, "header_pending";
    /// Packet of an unknown connection, passed to another balancer that may know it.
    Relayed = Transmit, "relayed";
    /// Packet from another balancer that belongs to no connection, and cannot go further; or packet
    /// for the virtual MAC address of a standby.
    NotDelivered = Drop, "not_delivered";
    /// SYN that the host has not accepted, because of its firewall or its reverse path filter.
    Firewall = Drop, "firewall";
    /// Packet of a connection that lb closes at a quiet moment, such as the ACK of its FIN.
    QuietClose = Drop, "quiet_close";
    /// SYN+ACK with which a server answers the path check.
    Probe = Drop, "probe";
    /// New connection for the route `leader`, but no agent has checked the leader for 60 s.
    NoAgent = Reset, "no_agent";
    /// Packet for a leader that no agent has checked for 60 s: the client sends it again.
    Stalled = Drop, "stalled";
}

impl Reason {
    /// Returns true if the packet is forwarded.
    #[inline(always)]
    #[must_use]
    pub const fn is_forwarded(self) -> bool {
        matches!(
            self.action(),
            PacketAction::Transmit | PacketAction::Deliver
        )
    }

    /// Returns true if a connection that is rejected for this reason can wait in the queue instead.
    #[inline(always)]
    #[must_use]
    pub const fn can_wait(self) -> bool {
        matches!(self, Self::NoTarget | Self::ServersFull | Self::ServiceFull)
    }

    /// Number of reasons.
    pub const COUNT: usize = Self::ALL.len();

    /// Returns the reason with this number, which came from the kernel program.
    #[must_use]
    pub fn from_number(number: u8) -> Option<Self> {
        Self::ALL.get(usize::from(number)).copied()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_number_of_a_reason_is_its_index_in_the_list() {
        for (number, reason) in (0..).zip(Reason::ALL) {
            assert_eq!(Reason::from_number(number), Some(*reason));
        }
        assert_eq!(Reason::from_number(Reason::COUNT as u8), None);
    }

    #[test]
    fn released_reasons_keep_their_numbers() {
        const RELEASED: [&str; 34] = [
            "truncated",
            "not_ip",
            "options",
            "fragment",
            "not_tcp",
            "malformed",
            "not_ours",
            "forward",
            "reply",
            "opened",
            "syn_retransmitted",
            "syn_unanswered",
            "handshake",
            "established",
            "closing",
            "reset_relayed",
            "icmp_translated",
            "backend_refused",
            "no_target",
            "cut_off",
            "unknown_flow",
            "handshake_lost",
            "table_full",
            "ports_exhausted",
            "servers_full",
            "service_full",
            "source_full",
            "too_big",
            "source_rate",
            "denied",
            "stray_reset",
            "syn_lost",
            "ttl_expired",
            "unfinished",
        ];
        for (number, name) in (0..).zip(RELEASED) {
            assert_eq!(Reason::from_number(number).map(Reason::name), Some(name));
        }
    }

    #[test]
    fn names_are_unique_and_descriptions_are_sentences() {
        for reason in Reason::ALL {
            let same_name = Reason::ALL.iter().filter(|r| r.name() == reason.name());
            assert_eq!(same_name.count(), 1, "{}", reason.name());
            assert!(reason.description().ends_with('.'), "{reason:?}");
        }
    }
}
