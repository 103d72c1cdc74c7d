//! Replicated connections: connections that another balancer forwards. This balancer
//! stores them in FLOWS, too, so that they continue here if the other balancer fails.

use crate::tables::flow::{Direction, Flow, FlowKey, Progress, Tick};
use crate::tables::target::Hop;
use crate::wire::addr::{Address, Port};

/// Identifies a connection as replicated. This mark is not one of the [`Progress`] bits: the
/// forward flow stores it in place of the Ethernet addresses of the client's packets. As soon as a
/// packet from the client passes through this balancer, real addresses overwrite the mark, and the
/// connection belongs to this balancer.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct ReplicaMark {
    /// The ID of the other balancer's connection table.
    pub origin: u32,
    /// When the other balancer last reported the connection.
    pub reported: Tick,
    /// True if the other balancer is active and this one is on standby. The mark is then also set
    /// on reported connections that this balancer has forwarded before.
    pub by_active: bool,
}

impl ReplicaMark {
    /// The first byte of the mark. No packet comes from such an address, because it is a multicast
    /// (group) address.
    const GROUP: u8 = 1;
    /// The [`Self::origin`] of a connection that no balancer is known to forward.
    pub const NO_ORIGIN: u32 = 0;

    /// Returns the mark, encoded as the Ethernet addresses of a next hop.
    pub fn to_hop(self) -> Hop {
        let [a, b, c, d] = self.origin.to_ne_bytes();
        let [e, f, g, h] = self.reported.0.to_ne_bytes();
        Hop {
            destination: [Self::GROUP, self.by_active.into(), a, b, c, d].into(),
            source: [0, 0, e, f, g, h].into(),
            ifindex: 0,
        }
    }

    /// Returns the mark of a connection. Returns `None` if `flow` is not a forward flow, or if this
    /// balancer forwards the connection.
    pub fn of<A: Address>(flow: &Flow<A>) -> Option<Self> {
        let [first, by_active, a, b, c, d] = <[u8; 6]>::from(flow.hop.destination);
        let is_marked = first == Self::GROUP && flow.direction() == Direction::Forward;
        is_marked.then(|| Self {
            origin: u32::from_ne_bytes([a, b, c, d]),
            reported: Self::time_of(flow),
            by_active: by_active != 0,
        })
    }

    /// Returns [`Self::reported`] of a flow that has a mark.
    #[inline(always)]
    pub(crate) fn time_of<A>(flow: &Flow<A>) -> Tick {
        let [_, _, a, b, c, d] = <[u8; 6]>::from(flow.hop.source);
        Tick(u32::from_ne_bytes([a, b, c, d]))
    }
}

/// Returns true if this forward flow has a [`ReplicaMark`].
#[inline(always)]
pub(crate) const fn is_replicated<A>(flow: &Flow<A>) -> bool {
    let [first_word, ..] = flow.hop.destination.0;
    let [group, _] = first_word.to_ne_bytes();
    group == ReplicaMark::GROUP
}

/// Returns true if the mark of this reported connection has [`ReplicaMark::by_active`].
#[inline(always)]
pub(crate) const fn is_reported_by_active<A>(flow: &Flow<A>) -> bool {
    let [first_word, ..] = flow.hop.destination.0;
    let [_, by_active] = first_word.to_ne_bytes();
    by_active != 0
}

/// A connection as one balancer reports it to the other one.
#[repr(C)]
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub struct ReportedConnection<A> {
    /// The client's address.
    pub client: A,
    /// The client's address as the server sees it.
    pub source: A,
    /// Milliseconds since the client's last packet.
    pub idle: u32,
    /// State of the connection, as [`Progress`].
    pub progress: u32,
    /// Ethernet address of the next hop to the client.
    pub client_mac: [u8; 6],
    /// The NIC for packets to the client, as its position in the configuration.
    pub nic: u16,
    /// The client's port.
    pub client_port: Port,
    /// The client's port as the server sees it.
    pub source_port: Port,
    /// ID of the target on the balancer that reports the connection.
    pub target: u16,
    /// Nonzero if the sender only has this connection from the report of another balancer.
    pub is_replica: u16,
}

/// Returns the bits of `progress` that the other balancer needs: which end has sent a FIN or a RST.
pub const fn reported_progress(progress: Progress) -> Progress {
    if progress.contains(Progress::REMOVED) {
        return Progress::RESET;
    }
    Progress(
        progress.0
            & (Progress::CLIENT_FIN.0
                | Progress::SERVER_FIN.0
                | Progress::SERVER_CLOSED_FIRST.0
                | Progress::RESET.0),
    )
}

/// A connection that the agent passes to the kernel program, which adds it to FLOWS.
#[repr(C)]
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub struct ReplicatedConnection<A> {
    /// Key of the forward flow.
    pub key: FlowKey<A>,
    /// The forward flow.
    pub forward: Flow<A>,
    /// The reply flow. Not used if the server answers the client directly.
    pub reply: Flow<A>,
}

/// Maximum number of connections that the agent passes to one run of the kernel program. They must
/// fit into a memory page.
pub const REPLICATED_MAX: usize = 24;

/// What the kernel program has done with a replicated connection.
#[repr(u32)]
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub enum ReplicationResult {
    /// The connection was added.
    Added = 0,
    /// The connection was already in FLOWS, and was updated.
    Updated = 1,
    /// The connection has ended, or the connections of its target were reset.
    #[default]
    Ended = 2,
    /// Another open connection uses its key or its source port, or FLOWS is full.
    Conflict = 3,
    /// Not a final result: the connection is not in FLOWS.
    Missing = 4,
}

impl ReplicationResult {
    /// Returns what this result adds to the kernel program's return code. Each byte of the return
    /// code counts the connections with one result.
    #[inline(always)]
    pub const fn summand(self) -> u32 {
        1 << (8 * (self as u32 & 3))
    }

    /// Returns how many connections had this result, from the return code.
    pub const fn count(self, return_code: u32) -> u32 {
        return_code >> (8 * (self as u32 & 3)) & 0xff
    }
}

/// Index at which the ring buffer begins in the map CHANGES. Each element of the ring identifies
/// the FLOWS bucket of a connection that has changed. The first word of CHANGES counts all changes,
/// and has its own cache line.
pub const CHANGES_START: u32 = 8;
/// Number of changes in the ring buffer.
pub const CHANGES_CAPACITY: u32 = 1 << 16;

/// Returns the index in CHANGES of the change with this number.
#[inline(always)]
pub const fn change_index(number: u32) -> u32 {
    CHANGES_START + number % CHANGES_CAPACITY
}

/// The bit of an element of CHANGES that is set for IPv6. The lower half is the bucket plus 1.
pub const CHANGE_OF_IPV6: u64 = 1 << 32;

#[cfg(test)]
mod tests {
    use super::*;
    use crate::tables::flow::TargetVersion;
    use crate::wire::addr::Ipv4;

    #[test]
    fn the_mark_survives_in_a_flow_until_a_packet_has_passed() {
        let key = FlowKey::<Ipv4>::default();
        let mark = ReplicaMark {
            origin: 0x1234_5678,
            reported: Tick(0x9abc_def0),
            by_active: true,
        };
        let flow = |direction, hop| {
            Flow::new(
                &key,
                &key,
                direction,
                TargetVersion::default(),
                hop,
                Tick(0),
            )
        };
        let marked = flow(Direction::Forward, mark.to_hop());
        assert_eq!(ReplicaMark::of(&marked), Some(mark));
        assert!(is_replicated(&marked));
        assert_eq!(
            ReplicaMark::of(&flow(Direction::Reply, mark.to_hop())),
            None
        );
        let hop = Hop {
            destination: [2, 0, 0, 0, 0, 1].into(),
            ..Hop::default()
        };
        assert_eq!(ReplicaMark::of(&flow(Direction::Forward, hop)), None);
        assert!(!is_replicated(&flow(Direction::Forward, hop)));
    }

    #[test]
    fn results_are_counted_in_the_return_code() {
        use ReplicationResult::*;
        let results = [Added, Conflict, Added, Ended, Updated, Added];
        let code = results.iter().map(|result| result.summand()).sum();
        assert_eq!(
            [Added, Updated, Ended, Conflict].map(|result| result.count(code)),
            [3, 1, 1, 1]
        );
    }
}
