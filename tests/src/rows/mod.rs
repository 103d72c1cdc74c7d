//! Test cases for the data path. A test case is called a row. Each row has a packet, the content of
//! the tables, the expected verdict with its reason, the expected frame, and the expected content
//! of the connection-related tables afterwards.
//!
//! All rows are run twice: on the host ([`host`]), with `lb_common` and tables in memory, and in
//! the kernel ([`kernel`]), with BPF_PROG_TEST_RUN.

mod checksum_offload;
pub mod connection_log;
mod established;
pub mod fuzz_input;
mod handshake;
pub mod host;
mod icmp;
pub mod icmp_message;
pub mod invariants;
pub mod kernel;
mod limits;
mod local;
mod modes;
mod other_icmp;
pub mod random;
mod reclaim;
mod rejected;
mod reset;
mod retry;
pub mod scapy;
mod send_proxy;
pub mod trace;
mod unsupported;
mod unsupported_ipv6;
mod vlan;

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Debug;

use connections::Connections;
use family::{Family as _, map_to_ipv6};
pub use lb_bench::packets::{connections, family, frame, maps, table_state};
use lb_common::packet::nat::PartialChecksum;
use lb_common::tables::verdict::{PacketAction, Reason};
use lb_common::wire::addr::{Address, Ipv4, Ipv6};
use table_state::TableState;

/// A test case.
#[derive(Clone, Debug)]
pub struct Row<A: Address = Ipv4> {
    /// Description of the case.
    pub description: String,
    /// The tables before the packet.
    pub given: TableState<A>,
    /// The hook that gets the packet.
    pub hook: Hook,
    /// The packet.
    pub packet: Vec<u8>,
    /// The expected result.
    pub expected: Outcome<A>,
}

/// The direction of a packet.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Hook {
    /// An incoming packet.
    Ingress,
    /// An outgoing packet of this host. If it does not belong to a connection of the balancer, it
    /// is not counted, and the row has the reason [`Reason::NotOurs`].
    Egress,
}

/// The result of processing a packet.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Outcome<A: Address = Ipv4> {
    /// What happened to the packet.
    pub observed: ObservedPacket,
    /// The connections in the tables afterwards.
    pub connections: Connections<A>,
}

/// What happened to a packet.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct ObservedPacket {
    /// The verdict reason.
    pub reason: Reason,
    /// The action of the hook.
    pub action: PacketAction,
    /// The NIC through which the frame leaves.
    pub exit: ExitNic,
    /// The frame afterwards, or `None` if it was dropped.
    pub frame: Option<Vec<u8>>,
}

/// The NIC through which a frame leaves.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum ExitNic {
    /// The frame does not leave.
    None,
    /// The NIC on which it arrived.
    SameNic,
    /// Another NIC.
    OtherNic,
    /// Unknown, because the hook does not report it.
    Unknown,
}

impl ObservedPacket {
    /// Returns the result as seen at TC, where the NIC of a redirect is unknown.
    #[must_use]
    pub fn at_tc(self) -> Self {
        let exit = match self.exit {
            ExitNic::None => ExitNic::None,
            ExitNic::SameNic | ExitNic::OtherNic | ExitNic::Unknown => ExitNic::Unknown,
        };
        Self { exit, ..self }
    }

    /// Returns a description of the difference to `expected`, or an empty string.
    #[must_use]
    pub fn difference(&self, expected: &Self) -> String {
        let mut text = String::new();
        let verdict = |observed: &Self| (observed.action, observed.reason, observed.exit);
        let (actual, wanted) = (verdict(self), verdict(expected));
        if actual != wanted {
            text += &format!("  verdict {actual:?}, expected {wanted:?}\n");
        }
        if self.frame != expected.frame {
            let hex = |observed: &Self| {
                observed.frame.as_ref().map_or("none".to_owned(), |bytes| {
                    bytes.iter().map(|byte| format!("{byte:02x}")).collect()
                })
            };
            let (actual, wanted) = (hex(self), hex(expected));
            text += &format!("  frame {actual},\n  expected {wanted}\n");
        }
        text
    }
}

impl<A: Address> Outcome<A> {
    /// Returns a description of the difference to `expected`, or `None`.
    #[must_use]
    pub fn difference(&self, expected: &Self) -> Option<String> {
        if self == expected {
            return None;
        }
        let actual = &self.connections;
        let wanted = &expected.connections;
        let mut text = self.observed.difference(&expected.observed);
        text += &table_difference("FLOWS", &actual.flows, &wanted.flows);
        text += &table_difference("PENDING", &actual.pending, &wanted.pending);
        text += &table_difference("SOURCES", &actual.sources, &wanted.sources);
        text += &table_difference("AFFINITIES", &actual.affinities, &wanted.affinities);
        text += &table_difference("LOAD", &actual.open, &wanted.open);
        text += &table_difference(
            "SERVICE_LOAD",
            &actual.open_by_service,
            &wanted.open_by_service,
        );
        Some(text)
    }
}

/// Describes the entries of a table that differ from `expected`.
fn table_difference<K: Ord + Debug, V: PartialEq + Debug>(
    table: &str,
    actual: &BTreeMap<K, V>,
    expected: &BTreeMap<K, V>,
) -> String {
    let keys: BTreeSet<&K> = actual.keys().chain(expected.keys()).collect();
    keys.into_iter()
        .map(|key| (key, actual.get(key), expected.get(key)))
        .filter(|(_, actual, expected)| actual != expected)
        .map(|(key, actual, expected)| {
            format!("  {table} {key:?}:\n    {actual:?},\n    expected {expected:?}\n")
        })
        .collect()
}

/// Returns the rows that apply to both address families, in their IPv4 form. `partial` says whether
/// the hook finishes or keeps partial checksums.
fn common_rows(partial: PartialChecksum) -> Vec<Row> {
    let rows = [
        handshake::rows(),
        established::rows(),
        reset::rows(),
        rejected::rows(),
        retry::rows(),
        reclaim::rows(),
        limits::rows(),
        modes::rows(),
        local::rows(),
        vlan::rows(),
        checksum_offload::rows(partial),
    ];
    rows.concat()
}

/// Returns all rows for IPv4. `partial` says whether the hook finishes or keeps partial checksums.
#[must_use]
pub fn ipv4(partial: PartialChecksum) -> Vec<Row> {
    [
        common_rows(partial),
        icmp::rows(),
        send_proxy::rows(partial),
        unsupported::rows(),
        scapy::rows(),
    ]
    .concat()
}

/// Returns all rows for IPv6.
#[must_use]
pub fn ipv6(partial: PartialChecksum) -> Vec<Row<Ipv6>> {
    let common = common_rows(partial);
    let common = common.iter().map(Row::over_ipv6);
    common
        .chain(icmp::rows())
        .chain(send_proxy::rows(partial))
        .chain(unsupported_ipv6::rows())
        .collect()
}

impl Row {
    /// Converts the row to IPv6.
    fn over_ipv6(&self) -> Row<Ipv6> {
        let frame = |frame: &[u8]| frame::convert_to_ipv6(frame, map_to_ipv6, Ipv6::map_port);
        let ObservedPacket {
            reason,
            action,
            exit,
            ..
        } = self.expected.observed;
        let then = TableState {
            connections: self.expected.connections.clone(),
            targets: self.given.targets.clone(),
            ..TableState::empty()
        };
        Row {
            description: format!("over IPv6: {}", self.description),
            given: self.given.translate(),
            hook: self.hook,
            packet: frame(&self.packet),
            expected: Outcome {
                observed: ObservedPacket {
                    reason,
                    action,
                    exit,
                    frame: self.expected.observed.frame.as_deref().map(frame),
                },
                connections: then.translate().connections,
            },
        }
    }
}

/// Verdict reasons without a row. `Unfinished` cannot occur with packets in memory, which always have
/// headroom, and never have a checksum that covers too many bytes. The others need `[peers]`, a firewall
/// or the passing of time. The kernel is tested for these reasons in `headroom.rs` and `peers.rs` of
/// `tests/it/kernel`, in `tests/it/host/firewall.rs`, and in `tests/it/leader/absent_agent.rs`.
pub const REASONS_WITHOUT_ROW: [Reason; 6] = [
    Reason::Unfinished,
    Reason::Relayed,
    Reason::NotDelivered,
    Reason::Firewall,
    Reason::NoAgent,
    Reason::Stalled,
];

/// A row without its expected result.
struct RowBuilder<A: Address> {
    description: String,
    given: TableState<A>,
    packet: Vec<u8>,
}

/// Starts a row: `packet` is processed with the tables `given`.
fn row<A: Address>(
    description: impl Into<String>,
    given: TableState<A>,
    packet: Vec<u8>,
) -> RowBuilder<A> {
    RowBuilder {
        description: description.into(),
        given,
        packet,
    }
}

impl<A: Address> RowBuilder<A> {
    /// Expects that the packet is forwarded as `frame`, and that the connections are as in `then`.
    fn transmits(self, reason: Reason, frame: Vec<u8>, then: TableState<A>) -> Row<A> {
        self.finish(PacketAction::Transmit, reason, Some(frame), then)
    }

    /// Like [`transmits`](Self::transmits), but expects that the frame leaves through a different
    /// NIC from the one on which the packet arrived.
    fn redirects(self, reason: Reason, frame: Vec<u8>, then: TableState<A>) -> Row<A> {
        let mut row = self.transmits(reason, frame, then);
        row.expected.observed.exit = ExitNic::OtherNic;
        row
    }

    /// Expects that the packet is passed to this host's network stack as `frame`, and that the
    /// connections are as in `then`.
    fn delivers(self, reason: Reason, frame: Vec<u8>, then: TableState<A>) -> Row<A> {
        self.finish(PacketAction::Deliver, reason, Some(frame), then)
    }

    /// Expects the ICMP error `frame` as an answer. The connections do not change.
    fn answers_with_icmp(self, reason: Reason, frame: Vec<u8>) -> Row<A> {
        let then = self.given.clone();
        self.finish(PacketAction::Notify, reason, Some(frame), then)
    }

    /// Expects the RST `frame` as an answer, and that the connections are as in `then`.
    fn resets(self, reason: Reason, frame: Vec<u8>, then: TableState<A>) -> Row<A> {
        self.finish(PacketAction::Reset, reason, Some(frame), then)
    }

    /// Expects that the packet is dropped, and that the connections are as in `then`.
    fn drops(self, reason: Reason, then: TableState<A>) -> Row<A> {
        self.finish(PacketAction::Drop, reason, None, then)
    }

    /// Expects that the packet is passed to the host without changes. The connections do not
    /// change.
    fn passes(self, reason: Reason) -> Row<A> {
        let then = self.given.clone();
        self.passes_and_changes(reason, then)
    }

    /// Expects that the packet is passed to the host without changes, and that the connections are
    /// as in `then`.
    fn passes_and_changes(self, reason: Reason, then: TableState<A>) -> Row<A> {
        let frame = self.packet.clone();
        self.finish(PacketAction::Pass, reason, Some(frame), then)
    }

    fn finish(
        self,
        action: PacketAction,
        reason: Reason,
        frame: Option<Vec<u8>>,
        then: TableState<A>,
    ) -> Row<A> {
        let Self {
            description,
            given,
            packet,
        } = self;
        Row {
            description,
            given,
            hook: Hook::Ingress,
            packet,
            expected: Outcome {
                observed: ObservedPacket {
                    reason,
                    action,
                    exit: match action {
                        PacketAction::Transmit | PacketAction::Reset | PacketAction::Notify => {
                            ExitNic::SameNic
                        }
                        PacketAction::Pass | PacketAction::Deliver | PacketAction::Drop => {
                            ExitNic::None
                        }
                    },
                    frame,
                },
                connections: then.expected_connections(),
            },
        }
    }
}

impl<A: Address> Row<A> {
    /// Returns true if a target of the row has the PROXY protocol, so the end of a packet may change.
    #[must_use]
    pub fn has_proxy_header(&self) -> bool {
        self.given
            .targets
            .values()
            .any(|target| target.proxy_version != 0)
    }

    /// Changes the row to an outgoing packet of this host.
    fn at_egress(self) -> Self {
        Self {
            hook: Hook::Egress,
            ..self
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::rows::family::Family;

    /// Returns a description of the rows that fail on the host.
    fn describe_failures<A: Family>(rows: &[Row<A>], partial: PartialChecksum) -> String {
        let mut failures = String::new();
        for row in rows {
            let outcome = host::run(&row.given.to_fake_tables(), row.hook, &row.packet, partial);
            if let Some(difference) = outcome.difference(&row.expected) {
                failures += &format!("{} ({partial:?}):\n{difference}", row.description);
            }
        }
        failures
    }

    #[test]
    fn every_row_holds_on_the_host() {
        let mut all = String::new();
        for partial in [PartialChecksum::Finish, PartialChecksum::Keep] {
            all += &describe_failures(&ipv4(partial), partial);
            all += &describe_failures(&ipv6(partial), partial);
        }
        assert!(all.is_empty(), "{all}");
    }

    #[test]
    fn row_descriptions_are_unique() {
        let ipv4 = ipv4(PartialChecksum::Finish).into_iter();
        let ipv6 = ipv6(PartialChecksum::Finish).into_iter();
        let descriptions = ipv4.map(|row| row.description);
        let descriptions: Vec<_> = descriptions
            .chain(ipv6.map(|row| row.description))
            .collect();
        let unique: BTreeSet<_> = descriptions.iter().collect();
        assert_eq!(descriptions.len(), unique.len());
    }

    #[test]
    fn every_reason_has_a_row() {
        let ipv4: BTreeSet<_> = ipv4(PartialChecksum::Finish)
            .into_iter()
            .map(|row| row.expected.observed.reason)
            .collect();
        let ipv6: BTreeSet<_> = ipv6(PartialChecksum::Finish)
            .into_iter()
            .map(|row| row.expected.observed.reason)
            .collect();
        for reason in Reason::ALL {
            let needs_row = !REASONS_WITHOUT_ROW.contains(reason);
            assert_eq!(ipv4.contains(reason), needs_row, "{reason:?}");
            assert_eq!(ipv6.contains(reason), needs_row, "{reason:?}");
        }
    }
}
