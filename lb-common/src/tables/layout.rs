//! Checks the memory layout of everything that the kernel program and the agent share: no hidden
//! padding, known sizes, and every bit pattern is valid.

pub use crate::base::pod::{Pod, bytes_of, read_from};
use crate::tables::clock::Clock;
use crate::tables::counters::{TargetCounters, Traffic};
use crate::tables::event::{Budget, Event};
use crate::tables::features::FeatureSet;
use crate::tables::filter::AddressFilter;
use crate::tables::firewall::JudgedSyn;
use crate::tables::flow::{Flow, FlowKey, HalfOpenFlow};
use crate::tables::limit::{Affinity, SourceState};
use crate::tables::link::LinkMtu;
use crate::tables::log::{ConnectionRecord, EndedConnection, LogCounters, LogSampling};
use crate::tables::peers::{NextPeer, Tag};
use crate::tables::probe::Reservation;
use crate::tables::proxy::{Host, Origin, ProxyRequest};
use crate::tables::queue::{AdmissionTarget, QueuedFrame, RecentSyns, WaitingUntil};
use crate::tables::reap_list::Candidate;
use crate::tables::replication::{ReplicatedConnection, ReportedConnection};
use crate::tables::service::{Listener, Prefix, Rule, Service, SourceKey};
use crate::tables::socket::{SocketCookie, SteeredSocket};
use crate::tables::target::{Generation, Hop, Load, Snat, Target, TargetId};
use crate::tables::timeouts::Timeouts;
use crate::tables::trace::Trace;
use crate::tables::tried::TriedServers;
use crate::wire::addr::{Address, Ipv4, Ipv6, Port};
use crate::wire::eth::{EthernetHeader, VlanTag};
use crate::wire::fragment::{FragmentHeaders, FragmentKey};
use crate::wire::frame::Headers;
use crate::wire::icmp::{IcmpError, IcmpErrorHeaders, IcmpHeader, QuotedTcp};
use crate::wire::ipv4::Ipv4Header;
use crate::wire::ipv6::Ipv6Header;
use crate::wire::network::NetworkHeader;
use crate::wire::proxy_header::HeaderSegment;
use crate::wire::tcp::{TcpHeader, TcpOptions};

macro_rules! assert_layout {
    ($type:ty, $size:literal, $($field:ty),+) => {
        const _: () = {
            // No hidden padding: the size is the sum of the fields' sizes.
            assert!(size_of::<$type>() == 0 $(+ size_of::<$field>())+);
            assert!(size_of::<$type>() == $size);
        };
        // SAFETY: because of the assertion above, there is no padding, and every field is an
        // integer, or an array or wrapper of integers.
        unsafe impl Pod for $type {}
        #[cfg(feature = "user")]
        // SAFETY: plain data meets the requirements of `aya::Pod`.
        unsafe impl aya::Pod for $type {}
    };
}

/// Like `assert_layout!`, for a type with addresses: checks its sizes with IPv4 and with IPv6.
macro_rules! assert_layouts {
    ($type:ident, $v4:literal, $v6:literal, $($field:tt),+) => {
        const _: () = {
            assert!(size_of::<$type<Ipv4>>() == 0 $(+ size_of::<assert_layouts!(@ $field Ipv4)>())+);
            assert!(size_of::<$type<Ipv6>>() == 0 $(+ size_of::<assert_layouts!(@ $field Ipv6)>())+);
            assert!(size_of::<$type<Ipv4>>() == $v4);
            assert!(size_of::<$type<Ipv6>>() == $v6);
        };
        // SAFETY: because of the assertions above, there is no padding with either type of address,
        // and every field is an integer, or an array or wrapper of integers.
        unsafe impl<A: Address> Pod for $type<A> {}
        #[cfg(feature = "user")]
        // SAFETY: plain data meets the requirements of `aya::Pod`.
        unsafe impl<A: Address> aya::Pod for $type<A> {}
    };
    (@ A $address:ident) => { $address };
    (@ ($type:ident<A>) $address:ident) => { $type<$address> };
    (@ $field:tt $address:ident) => { $field };
}

assert_layouts!(FlowKey, 12, 36, A, A, u16, u16);
assert_layouts!(Flow, 36, 48, A, u16, u16, u32, u32, Hop, u16, u16);
assert_layouts!(HalfOpenFlow, 48, 60, (Flow<A>), u32, u32, u32);
assert_layouts!(Candidate, 16, 40, (FlowKey<A>), u32);
assert_layouts!(Reservation, 16, 40, (FlowKey<A>), u32);
assert_layouts!(
    ReplicatedConnection,
    84,
    132,
    (FlowKey<A>),
    (Flow<A>),
    (Flow<A>)
);
assert_layouts!(
    ReportedConnection,
    32,
    56,
    A,
    A,
    u32,
    u32,
    [u8; 6],
    u16,
    u16,
    u16,
    u16,
    u16
);
assert_layouts!(FragmentKey, 12, 36, A, A, u32);
assert_layouts!(Listener, 8, 20, A, u16, u16);
assert_layouts!(
    Target, 48, 84, A, A, A, Hop, u32, u16, u16, u16, u16, u8, u8, u16, u16, u8, u8
);
assert_layouts!(Snat, 8, 20, A, u16, u16);
assert_layouts!(SourceKey, 8, 20, A, u16, u16);
assert_layouts!(Prefix, 8, 20, u32, A);
assert_layouts!(
    Trace,
    240,
    480,
    SourceState,
    u64,
    Service,
    u32,
    u32,
    u32,
    [u32; 2],
    u32,
    u32,
    u32,
    (FlowKey<A>),
    Hop,
    [u8; 4],
    u32,
    u32,
    (FlowKey<A>),
    (FlowKey<A>),
    (FlowKey<A>),
    (FlowKey<A>),
    (FlowKey<A>),
    (FlowKey<A>),
    (FlowKey<A>),
    (FlowKey<A>),
    (FlowKey<A>)
);
assert_layouts!(SteeredSocket, 16, 28, A, u32, u32, u32);
assert_layout!(Hop, 16, [u8; 6], [u8; 6], u32);
assert_layout!(
    Service, 36, u32, u32, u32, u32, u32, u32, u32, u32, u16, u8, u8
);
assert_layout!(AddressFilter, 4096, [u64; 512]);
assert_layout!(TargetId, 4, u32);
assert_layout!(SocketCookie, 8, u64);
assert_layout!(Generation, 4, u32);
assert_layout!(Rule, 4, u32);
assert_layout!(FeatureSet, 4, u32);
assert_layout!(Load, 8, u32, u32);
assert_layout!(SourceState, 16, u64, u32, u32);
assert_layout!(Affinity, 12, u32, u32, u32);
assert_layout!(Event, 44, FlowKey<Ipv6>, u32, u16, u8, u8);
assert_layout!(Budget, 8, u32, u32);
assert_layout!(JudgedSyn, 8, u32, u8, u8, u16);
assert_layout!(QueuedFrame, 276, u32, u32, u16, u16, u32, u32, [u32; 64]);
assert_layout!(RecentSyns, 2212, u32, [QueuedFrame; 8]);
assert_layouts!(Host, 20, 32, u32, u32, A, u32, u16, u16);
assert_layout!(Origin, 40, FlowKey<Ipv6>, u32);
assert_layout!(ProxyRequest, 56, u64, FlowKey<Ipv6>, TriedServers);
assert_layout!(AdmissionTarget, 8, u32, u16, u16);
assert_layout!(WaitingUntil, 4, u32);
assert_layout!(LogSampling, 8, u32, u32);
assert_layout!(LogCounters, 16, u64, u64);
assert_layout!(ConnectionRecord, 40, u64, u64, u64, u32, u32, u32, u32);
assert_layout!(
    EndedConnection,
    128,
    [u64; 4],
    [Ipv6; 4],
    [Port; 4],
    TargetId,
    u32,
    [u32; 3],
    u16,
    u8,
    u8
);
assert_layout!(LinkMtu, 4, u16, u16);
assert_layout!(Tag, 2, u16);
assert_layout!(NextPeer, 20, Hop, u16, u16);
assert_layout!(Clock, 16, u64, u64);
assert_layout!(Timeouts, 16, u32, u32, u32, u32);
assert_layout!(Traffic, 16, u64, u64);
assert_layout!(TargetCounters, 32, u64, u64, u64, u64);
assert_layout!(EthernetHeader, 14, [u8; 12], u16);
assert_layout!(VlanTag, 4, u16, u16);
assert_layout!(Ipv4Header, 20, [u8; 10], u16, [u16; 4]);
assert_layout!(Ipv6Header, 40, [u8; 8], [u32; 8]);
assert_layout!(IcmpHeader, 8, u8, u8, u16, [u16; 2]);
assert_layout!(QuotedTcp, 8, u16, u16, [u16; 2]);
assert_layout!(TcpHeader, 20, u16, u16, [u16; 4], [u8; 2], [u16; 3]);
assert_layout!(TcpOptions, 40, [u16; 20]);

// SAFETY: both parts are plain data with an even size and an alignment of 2, so there is no
// padding between or after them.
unsafe impl<N: NetworkHeader> Pod for Headers<N> {}

// SAFETY: all parts are plain data with an even size and an alignment of 2, so there is no padding.
unsafe impl<N: NetworkHeader> Pod for IcmpError<N> {}

// SAFETY: all parts are plain data with an even size and an alignment of 2, so there is no padding.
unsafe impl<N: NetworkHeader> Pod for IcmpErrorHeaders<N> {}

// SAFETY: all parts are plain data with an even size and an alignment of 2, so there is no padding.
unsafe impl<N: NetworkHeader> Pod for FragmentHeaders<N> {}

// SAFETY: all parts are plain data with an even size and an alignment of 2, so there is no padding.
unsafe impl<N: NetworkHeader> Pod for FragmentHeaders<N, TcpHeader> {}

// SAFETY: all parts are plain data with an even size and an alignment of 2, so there is no padding.
unsafe impl<N: NetworkHeader> Pod for HeaderSegment<N> {}

/// Number of entries in MACS.
pub const MACS_CAPACITY: u32 = 1024;

/// A key of MACS that is not an Ethernet address. If this key exists, MACS contains all Ethernet
/// addresses of this host.
pub const MACS_KNOWN: u64 = u64::MAX;

/// The bit in a key of MACS that marks the Ethernet address of a macvlan.
pub const MACS_VIRTUAL: u64 = 1 << 48;

/// Version of the map layout. Maps that were pinned with another version are not adopted.
pub const MAPS_VERSION: u32 = 5;
