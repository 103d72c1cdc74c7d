//! The tables that the policy uses, as traits. The kernel program implements them with BPF maps,
//! and tests with ordinary maps.
//!
//! All methods are safe to call while other CPUs use the same tables. A lookup returns a reference
//! to the entry and not a copy, because the kernel's stack is small.

pub mod clock;
pub mod counters;
pub mod event;
pub mod features;
pub mod filter;
pub mod firewall;
pub mod flow;
pub mod flow_buckets;
#[cfg(feature = "user")]
pub mod flow_table;
pub mod layout;
pub mod lease;
pub mod limit;
pub mod link;
pub mod log;
pub mod packed;
pub mod peers;
pub mod pending_header;
pub mod probe;
pub mod proxy;
pub mod queue;
pub mod reap_list;
pub mod replication;
mod selection;
pub mod service;
pub mod siblings;
pub mod socket;
pub mod socket_cells;
pub mod target;
pub mod timeouts;
pub mod trace;
pub mod tried;
#[cfg(feature = "user")]
pub mod used_buckets;
pub mod variables;
pub mod verdict;

use core::ops::{Deref, DerefMut};

use crate::tables::flow::{Direction, Flow, FlowKey, HalfOpenFlow, Progress, Tick};
pub use crate::tables::limit::Affinity;
use crate::tables::link::LinkMtu;
use crate::tables::log::{ConnectionRecord, EndKind, EndedConnection, LogSampling};
use crate::tables::peers::{NextPeer, Tag};
pub use crate::tables::selection::{Selection, SharedSelection, Sockets, SourceEntry};
use crate::tables::service::Listener;
use crate::tables::target::{Hop, Snat, TargetId};
use crate::tables::timeouts::Timeouts;
use crate::wire::addr::{Address, Mac};
use crate::wire::fragment::FragmentKey;
use crate::wire::frame::Headers;

/// An entry of FLOWS.
pub trait FlowEntry<A> {
    /// Returns a copy of the flow.
    fn get(&self) -> Flow<A>;
    /// Stores the time of a packet.
    fn touch(&self, now: Tick);
    /// Stores the acknowledgment number of a packet: the sequence number that its sender expects
    /// next. The policy compares each RST and FIN with it, and the agent needs it to reset the
    /// connection.
    #[inline(always)]
    fn set_acknowledgment(&self, _: u32) {}
    /// Returns the stored number, which may be
    /// [unknown](crate::tables::flow_buckets::UNKNOWN_ACKNOWLEDGMENT). Returns `None` if the table has
    /// no room for it.
    #[inline(always)]
    fn acknowledgment(&self) -> Option<u32> {
        None
    }
    /// Changes the next hop to the client. The write is not atomic: in the worst case, another CPU
    /// sends one packet to a MAC address with bytes of both the old and the new address.
    fn set_client_hop(&self, hop: Hop);
    /// Atomically adds `flags` to the marks of the connection. Returns the previous marks.
    fn add_progress(&self, flags: Progress) -> Progress;
    /// Adds the connection of this forward flow to CHANGES, if
    /// [there are other balancers](SharedTables::has_peers).
    #[inline(always)]
    fn record_change(&self) {}
}

/// An entry of RECORDS.
pub trait RecordEntry {
    /// Returns a copy of the record.
    fn get(&self) -> ConnectionRecord;
    /// Stores the number of bytes that were sent in this direction.
    fn set_bytes(&self, direction: Direction, bytes: u64);
}

/// Result of an insertion.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[must_use]
pub enum Inserted {
    /// The entry was inserted.
    Yes,
    /// The key already exists.
    Exists,
    /// The table is full.
    Full,
}

/// The tables for packets that are the same for IPv4 and IPv6.
pub trait SharedTables: SharedSelection {
    /// An entry of ENDED that is being written.
    type LogEntry: DerefMut<Target = EndedConnection>;

    /// Returns the Ethernet address from which this host answers frames to `mac`, or `None` if they
    /// are for another machine. For a port of a bond, this is the bond's address.
    fn own_mac(&self, mac: Mac) -> Option<Mac> {
        Some(mac)
    }

    /// Returns true if a macvlan of this host has this Ethernet address, as for VRRP. It only becomes
    /// the host's own when the macvlan gets an IP address.
    fn is_virtual_mac(&self, _mac: Mac) -> bool {
        false
    }

    /// Returns the MTUs of a NIC, from LINK_MTUS.
    fn link_mtu(&self, _ifindex: u32) -> LinkMtu {
        LinkMtu::default()
    }

    /// Returns false in tests that compare the [short path](crate::policy::short_path) with the
    /// general steps.
    #[inline(always)]
    fn has_short_path(&self) -> bool {
        true
    }
    /// Returns false if no target and no connection has a header of the PROXY protocol.
    #[inline(always)]
    fn sends_headers(&self) -> bool {
        true
    }
    /// Returns false if no target has the mode `ipip`.
    #[inline(always)]
    fn has_tunnels(&self) -> bool {
        true
    }
    /// Returns true if the configuration has `[peers]`.
    #[inline(always)]
    fn has_peers(&self) -> bool {
        false
    }
    /// Returns true if this Ethernet address is in PEER_MACS: it belongs to another balancer.
    #[inline(always)]
    fn is_peer_mac(&self, _mac: Mac) -> bool {
        false
    }
    /// Returns the tag for SYNs to a target from DELIVERIES, or [`Tag::NONE`] if they need NAT.
    #[inline(always)]
    fn delivery(&self, _id: TargetId) -> Tag {
        Tag::NONE
    }
    /// Looks up the next balancer for the packets of a NIC in NEXT_PEERS.
    #[inline(always)]
    fn next_peer(&self, _ifindex: u32) -> Option<&NextPeer> {
        None
    }
    /// Counts a packet that is about to be relayed. Returns false if there are too many.
    #[inline(always)]
    fn may_relay(&self) -> bool {
        true
    }
    /// Stores the way back to the sender of a relayed packet.
    #[inline(always)]
    fn set_sender(&self, _index: u32, _hop: &Hop) {}
    /// Copies a stored way back.
    #[inline(always)]
    fn read_sender(&self, _index: u32, _hop: &mut Hop) {}
    /// Returns the current time if the [lease] is known to last, without a lookup. After `None`, the
    /// caller must ask [`SharedSelection::lacks_agent`].
    #[inline(always)]
    fn time_within_lease(&self) -> Option<Tick> {
        None
    }
    /// Returns the timeouts of closed connections.
    fn timeouts(&self) -> Timeouts;
    /// Returns which connections are logged.
    fn log_sampling(&self) -> LogSampling;
    /// Returns false if no connection is logged. This needs no lookup.
    #[inline(always)]
    fn may_log(&self) -> bool {
        !self.log_sampling().is_off()
    }

    /// Returns true if the agent wants to know about each connection that closes.
    #[inline(always)]
    fn reports_closing(&self) -> bool {
        !self.log_sampling().is_off()
    }
    /// Reserves an empty entry in ENDED. If there is no room, counts it as lost and returns `None`.
    fn reserve_log_entry(&self, end: EndKind) -> Option<Self::LogEntry>;
    /// Submits an entry of ENDED that was filled in.
    fn log(&self, entry: Self::LogEntry);
}

/// The tables for packets of one address family.
pub trait Tables<A: Address>: SharedTables + Selection<A> {
    /// True for `lb trace`, which also predicts the connections of programs on this host.
    const IS_DRY_RUN: bool = false;

    /// Result of [`Tables::flow`].
    type FlowEntry: FlowEntry<A>;
    /// Result of [`Tables::half_open`].
    type HalfOpenEntry: Deref<Target = HalfOpenFlow<A>>;
    /// Result of [`Tables::record`].
    type RecordEntry: RecordEntry;

    /// Returns true if `address` may belong to the balancer. There may be false positives, but no
    /// false negatives.
    fn may_own_address(&self, address: A) -> bool;
    /// Returns true if the packet's destination address and port may belong to the balancer.
    fn may_own_destination(&self, headers: &Headers<A::Header>) -> bool;

    /// Returns true if NAT_ENDS has this server, or with the port 0, this source address.
    #[inline(always)]
    fn is_nat_endpoint(&self, _: &Listener<A>) -> bool {
        false
    }

    /// Looks up a flow in FLOWS.
    fn flow(&self, key: &FlowKey<A>) -> Option<Self::FlowEntry>;
    /// Looks up the flow of a packet on the fast path. May also return `None` for a flow that needs
    /// a slower lookup: the full policy then finds it.
    #[inline(always)]
    fn flow_fast(&self, headers: &Headers<A::Header>) -> Option<Self::FlowEntry> {
        self.flow(&headers.key())
    }
    /// Returns true if FLOWS has this key. This is faster than [`Self::flow`] if the key does not
    /// exist.
    #[inline(always)]
    fn has_flow(&self, key: &FlowKey<A>) -> bool {
        self.flow(key).is_some()
    }
    /// Starts to read the buckets of `key` in FLOWS and PENDING, so that their cache misses overlap.
    #[inline(always)]
    fn prefetch(&self, _key: &FlowKey<A>) {}
    /// Sets the marks for a FIN in FLOWS: see
    /// [`mark_fin`](crate::policy::connection_count::mark_fin). This is a method so that the kernel
    /// program can call a BPF global function, which the verifier checks only once.
    fn mark_fin(&self, key: &FlowKey<A>, number: u32) -> bool;
    /// See [`siblings::exceeded_limit`]. The kernel program has no room for it in the caller's stack frame.
    fn exceeded_shared_limit(
        &self,
        key: &FlowKey<A>,
        id: TargetId,
        service: Option<&service::Service>,
    ) -> Option<verdict::Reason> {
        siblings::exceeded_limit(self, service?, (id, &*self.target(id)?), key.source)
    }

    /// Adds an entry to FLOWS, with its first [acknowledgment number](FlowEntry::set_acknowledgment).
    fn insert_flow(&self, key: &FlowKey<A>, flow: &Flow<A>, acknowledgment: u32) -> Inserted;
    /// Removes an entry from FLOWS; no-op if it does not exist.
    fn remove_flow(&self, key: &FlowKey<A>);
    /// Looks up a half-open flow in PENDING.
    fn half_open(&self, key: &FlowKey<A>) -> Option<Self::HalfOpenEntry>;
    /// Adds an entry to PENDING.
    fn insert_half_open(&self, key: &FlowKey<A>, pending: &HalfOpenFlow<A>) -> Inserted;
    /// Changes an entry of PENDING; no-op if it does not exist.
    fn update_half_open(&self, key: &FlowKey<A>, pending: &HalfOpenFlow<A>);
    /// Stores the sequence number of the server's SYN+ACK in a reply flow, and marks it as answered.
    /// `entry` was found in PENDING under `key`.
    #[inline(always)]
    fn set_answer(&self, entry: &Self::HalfOpenEntry, key: &FlowKey<A>, server_sequence: u32) {
        let answered = HalfOpenFlow {
            server_sequence,
            progress: entry.progress.with(Progress::ANSWERED),
            ..**entry
        };
        self.update_half_open(key, &answered);
    }
    /// Removes an entry from PENDING; no-op if it does not exist.
    fn remove_half_open(&self, key: &FlowKey<A>);

    /// Returns true if `key` is neither in PENDING nor in FLOWS. May return false if the exact
    /// answer would take longer.
    ///
    /// `_pair_key` is the key of the connection's reply flow. Its buckets are prefetched, so that
    /// inserting the reply flow does not cause another cache miss.
    #[inline(always)]
    fn is_new_key(&self, key: &FlowKey<A>, _pair_key: Option<&FlowKey<A>>) -> bool {
        self.half_open(key).is_none() && self.flow(key).is_none()
    }

    /// Looks up the source port and destination port of a fragmented packet in FRAGMENTS, in network
    /// order.
    fn fragment_ports(&self, _: &FragmentKey<A>) -> Option<[u16; 2]> {
        None
    }
    /// Adds or changes an entry of FRAGMENTS.
    fn set_fragment_ports(&self, _: &FragmentKey<A>, _ports: [u16; 2]) {}
    /// Looks up a SNAT address in SNATS.
    fn snat(&self, index: u32) -> Option<Snat<A>>;

    /// Looks up the record of a connection in RECORDS.
    fn record(&self, key: &FlowKey<A>) -> Option<Self::RecordEntry>;
    /// Adds or changes an entry of RECORDS; no-op if there is no room.
    fn set_record(&self, key: &FlowKey<A>, record: &ConnectionRecord);
    /// Removes an entry from RECORDS; no-op if it does not exist.
    fn remove_record(&self, key: &FlowKey<A>);
    /// Logs an open connection that is about to be removed. `key` is the key of its forward flow:
    /// see [`log_removed_connection`](crate::policy::connection_log::log_removed_connection).
    fn log_removed_connection(&self, key: &FlowKey<A>);
}
