//! The BPF maps.
//!
//! Sizes are upper limits or defaults. The agent sets the sizes of the large maps from its
//! configuration, before it loads the program.
//!
//! A program can only refer to 64 maps. So a new small array belongs into [`VARIABLES`], and a new map
//! with addresses serves both families, with IPv4 addresses mapped to IPv6.

use core::mem::ManuallyDrop;

use aya_ebpf::macros::map;
use aya_ebpf::maps::lpm_trie::LpmTrie;
use aya_ebpf::maps::{Array, HashMap, LruHashMap, PerCpuArray, RingBuf};
use lb_common::policy::steer::PacketContext;
use lb_common::tables::Affinity;
use lb_common::tables::counters::{REASONS_STRIDE, TargetCounters, Traffic};
use lb_common::tables::event::{Budget, Urgency};
use lb_common::tables::features::FeatureSet;
use lb_common::tables::filter::AddressFilter;
use lb_common::tables::firewall::JudgedSyn;
use lb_common::tables::flow::{Flow, FlowKey, HalfOpenFlow};
use lb_common::tables::flow_buckets::{FlowBucket, FlowElement, TableControl};
use lb_common::tables::layout::{MACS_CAPACITY, Pod};
use lb_common::tables::lease;
use lb_common::tables::limit::{CLIENTS_CAPACITY, SourceState};
use lb_common::tables::link::LinkMtu;
use lb_common::tables::log::{ConnectionRecord, ENDED_BYTES, LogCounters};
use lb_common::tables::peers::{NextPeer, PEER_NICS_CAPACITY, Tag};
use lb_common::tables::proxy::{Host, Origin};
use lb_common::tables::queue::{RECENT_SYNS_CAPACITY, RecentSyns, ReservedIndex};
use lb_common::tables::service::{
    Listener, PREFIXES_CAPACITY, Prefix, Rule, Service, ServiceId, SourceKey,
};
use lb_common::tables::socket::{SocketCookie, SteeredSocket};
use lb_common::tables::socket_cells::{CELLS, SocketCell};
use lb_common::tables::target::{Generation, Load, SNATS_CAPACITY, Snat, Target, TargetId};
use lb_common::tables::trace::Trace;
use lb_common::tables::variables::{self, Element, Variable};
use lb_common::wire::addr::{Ipv4, Ipv6};
use lb_common::wire::fragment::FragmentKey;

/// BPF_F_NO_PREALLOC. An LPM trie requires this flag. SOCKETS and RECORDS use it so that their
/// entries only take memory while they exist.
const NO_PREALLOC: u32 = aya_ebpf::bindings::BPF_F_NO_PREALLOC;

/// BPF_F_MMAPABLE: the agent maps such arrays into its memory.
const MMAPABLE: u32 = aya_ebpf::bindings::BPF_F_MMAPABLE;

/// Defines the maps that exist for each address family. `A` is its type of address.
macro_rules! family_maps {
    ($($(#[$doc:meta])* $field:ident, $name:ident: $type:ty = $map:expr;)+) => {
        /// The maps for one address family.
        pub struct FamilyMaps<A: 'static> {
            $($(#[$doc])* pub $field: &'static $type,)+
        }

        family_maps!(@ IPV4, Ipv4, "_V4", $($field, $name: $type = $map;)+);
        family_maps!(@ IPV6, Ipv6, "_V6", $($field, $name: $type = $map;)+);
    };
    (@ $maps:ident, $address:ty, $suffix:literal,
     $($field:ident, $name:ident: $type:ty = $map:expr;)+) => {
        pub const $maps: FamilyMaps<$address> = {
            type A = $address;
            $(
                // This does the same as aya's attribute `map`, which does not accept a name that a
                // macro builds.
                #[unsafe(link_section = "maps")]
                #[unsafe(export_name = concat!(stringify!($name), $suffix))]
                static $name: $type = $map;
            )+
            FamilyMaps { $($field: &$name),+ }
        };
    };
}

family_maps! {
    /// The buckets of FLOWS.
    flow_buckets, FLOW_LINES: Array<FlowElement<A>> = Array::with_max_entries(1 << 18, MMAPABLE);
    flow_control, FLOW_CONTROL: Array<TableControl> = Array::with_max_entries(1, MMAPABLE);
    /// FLOWS of an older release. The connections that it holds stay there until they end.
    older_flows, FLOWS: HashMap<FlowKey<A>, Flow<A>> = HashMap::with_max_entries(1, 0);
    /// The buckets of PENDING.
    half_open_buckets, PEND_LINES: Array<FlowBucket<A, HalfOpenFlow<A>>> =
        Array::with_max_entries(1 << 15, MMAPABLE);
    half_open_control, PEND_CONTROL: Array<TableControl> = Array::with_max_entries(1, MMAPABLE);
    /// PENDING of an older release.
    older_half_open, PENDING: LruHashMap<FlowKey<A>, HalfOpenFlow<A>> =
        LruHashMap::with_max_entries(16, 0);
    services, SERVICES: HashMap<Listener<A>, Service> =
        HashMap::with_max_entries(ServiceId::ROOM_MIN, 0);
    targets, TARGETS: Array<Target<A>> = Array::with_max_entries(TargetId::CAPACITY, 0);
    snats, SNATS: Array<Snat<A>> = Array::with_max_entries(SNATS_CAPACITY, 0);
    prefixes, PREFIXES: LpmTrie<Prefix<A>, Rule> =
        LpmTrie::with_max_entries(PREFIXES_CAPACITY, NO_PREALLOC);
    sources, SOURCES: LruHashMap<SourceKey<A>, SourceState> =
        LruHashMap::with_max_entries(CLIENTS_CAPACITY, 0);
    affinities, AFFINITIES: LruHashMap<SourceKey<A>, Affinity> =
        LruHashMap::with_max_entries(CLIENTS_CAPACITY, 0);
    /// Only connections that are logged use memory here.
    records, RECORDS: HashMap<FlowKey<A>, ConnectionRecord> =
        HashMap::with_max_entries(1 << 17, NO_PREALLOC);
    sockets, SOCKETS: HashMap<SocketCookie, SteeredSocket<A>> =
        HashMap::with_max_entries(1 << 16, NO_PREALLOC);
    socket_cells, SOCKET_CELLS: Array<SocketCell<A>> = Array::with_max_entries(CELLS, MMAPABLE);
    /// The context for replicated connections. It is separate, because packets can interrupt the
    /// program that adds them.
    replicated, REPLICATED: PerCpuArray<PacketContext<A>> = PerCpuArray::with_max_entries(1, 0);
    /// The result of a dry run.
    traces, TRACES: Array<Trace<A>> = Array::with_max_entries(1, 0);
    /// This host and its proxy.
    host, HOST: Array<Host<A>> = Array::with_max_entries(1, 0);
}

/// A variable of one CPU. All share a map, because a program can only refer to 64 maps. They are no
/// fields of one element, because the compiler may add an offset before the test for null, which the
/// verifier rejects.
#[repr(C)]
pub union CpuVariable {
    context: ManuallyDrop<PacketContext<Ipv6>>,
    budget: Budget,
}

impl CpuVariable {
    /// The indexes of the packet contexts, which are too large for the stack.
    pub const CONTEXT_V4: u32 = 0;
    pub const CONTEXT_V6: u32 = 1;
    /// A `u32` that is nonzero while the program itself looks up a socket.
    pub const IS_LOOKING_UP: u32 = 2;
    /// The first of the budgets, one for each urgency of events.
    pub const BUDGETS: u32 = 3;

    /// Returns the variable with this index, which has the type `T`. It begins as zeros.
    #[inline(always)]
    pub fn get<T>(index: u32) -> Option<*mut T> {
        const { assert!(size_of::<T>() <= size_of::<Self>()) };
        CPU_STATE.get_ptr_mut(index).map(<*mut Self>::cast)
    }
}

#[map]
static CPU_STATE: PerCpuArray<CpuVariable> =
    PerCpuArray::with_max_entries(CpuVariable::BUDGETS + Urgency::COUNT, 0);

/// Returns the element of a variable. It exists as long as the map.
#[inline(always)]
pub fn variable<T: Pod>(variable: Variable<T>) -> Option<*mut T> {
    let element = VARIABLES.get_ptr_mut(variable.index());
    element.map(<*mut Element>::cast)
}

/// See [`variables`].
#[map]
static VARIABLES: Array<Element> = Array::with_max_entries(variables::CAPACITY, 0);

/// Connections that have changed: see [`lb_common::tables::replication::change_index`]. The agent
/// sets the size.
#[map]
pub static CHANGES: Array<u64> = Array::with_max_entries(1, MMAPABLE);
/// The ports of fragmented packets. An entry is only needed until the last fragment arrives.
#[map]
pub static FRAGMENTS: LruHashMap<FragmentKey<Ipv6>, [u16; 2]> =
    LruHashMap::with_max_entries(1 << 11, 0);
/// The servers, and with the port 0, the source addresses for NAT. The agent sets the size.
#[map]
pub static NAT_ENDS: HashMap<Listener<Ipv6>, u8> = HashMap::with_max_entries(1, NO_PREALLOC);
/// The features that the tables may need. No program reads this map: it is for the next agent.
#[map]
pub static FEATURES: Array<FeatureSet> = Array::with_max_entries(1, 0);
/// Addresses and ports that may be ours.
#[map]
pub static ADDRESSES: Array<AddressFilter> = Array::with_max_entries(1, 0);
/// Ethernet addresses of this host, as [`Mac::key`](lb_common::wire::addr::Mac::key), each with
/// the address from which it answers. If the list is complete, the map also contains the key
/// [`MACS_KNOWN`](lb_common::tables::layout::MACS_KNOWN). The map is not adopted, because the agent
/// fills it at startup.
#[map]
pub static MACS: HashMap<u64, u64> = HashMap::with_max_entries(MACS_CAPACITY, 0);
/// The MTUs of the NICs, each at its [`LinkMtu::index`].
#[map]
pub static LINK_MTUS: Array<LinkMtu> = Array::with_max_entries(LinkMtu::CAPACITY, 0);
/// Ethernet addresses of the other balancers, as [`Mac::key`](lb_common::wire::addr::Mac::key).
#[map]
pub static PEER_MACS: HashMap<u64, u8> = HashMap::with_max_entries(PEER_NICS_CAPACITY, 0);
/// The tag for the SYNs of each target that is reached by direct delivery.
#[map]
pub static DELIVERIES: Array<Tag> = Array::with_max_entries(TargetId::CAPACITY, 0);
/// The next balancer in the ring, by the index of the NIC on which a packet arrives.
#[map]
pub static NEXT_PEERS: HashMap<u32, NextPeer> = HashMap::with_max_entries(PEER_NICS_CAPACITY, 0);
/// Targets in the slots of all services, and their packed tables. The agent sets the size.
#[map]
pub static SLOTS: Array<TargetId> = Array::with_max_entries(1 << 20, MMAPABLE);
#[map]
pub static GENERATIONS: Array<Generation> = Array::with_max_entries(TargetId::CAPACITY, 0);
/// Open connections and average handshake time of each target.
#[map]
pub static LOAD: Array<Load> = Array::with_max_entries(TargetId::CAPACITY, 0);
/// Open connections of each service.
#[map]
pub static SERVICE_LOAD: Array<u32> = Array::with_max_entries(ServiceId::ROOM_MIN, 0);
/// The [lease], for the next agent. The programs read its copy in [`VARIABLES`].
#[map]
pub static LEASE: Array<u64> = Array::with_max_entries(lease::CAPACITY, 0);
/// Two tables, because a program can only have 64 maps: TURNS, the round-robin counter of each service,
/// and then [SIBLINGS](lb_common::tables::siblings).
#[map]
pub static SELECTION: Array<u32> =
    Array::with_max_entries(ServiceId::CAPACITY + ReservedIndex::CAPACITY, 0);

/// Packets and bytes by reason, with room for more reasons.
#[map]
pub static VERDICTS: PerCpuArray<Traffic> = PerCpuArray::with_max_entries(REASONS_STRIDE, 0);
/// Packets by service and reason: see [`lb_common::tables::counters::service_verdict_index`].
#[map]
pub static SERVICE_VERDICTS: PerCpuArray<u64> =
    PerCpuArray::with_max_entries(ServiceId::ROOM_MIN * REASONS_STRIDE, 0);
/// Traffic by target and direction: see [`lb_common::tables::counters::target_traffic_index`].
#[map]
pub static TARGET_TRAFFIC: PerCpuArray<Traffic> =
    PerCpuArray::with_max_entries(TargetId::CAPACITY * 2, 0);
/// Other counters of each target.
#[map]
pub static TARGET_COUNTERS: PerCpuArray<TargetCounters> =
    PerCpuArray::with_max_entries(TargetId::CAPACITY, 0);
/// Number of RST packets that each target has sent on connections that it had accepted.
#[map]
pub static TARGET_RESETS: PerCpuArray<u64> = PerCpuArray::with_max_entries(TargetId::CAPACITY, 0);
/// The SYNs that were passed to the host's firewall. The agent sets the size.
#[map]
pub static JUDGED_SYNS: LruHashMap<FlowKey<Ipv6>, JudgedSyn> = LruHashMap::with_max_entries(16, 0);
/// The services for which the proxy steps in. The agent sets the size.
#[map]
pub static FALLBACKS: HashMap<Listener<Ipv6>, u8> = HashMap::with_max_entries(1, NO_PREALLOC);
/// Why a SYN that arrives on a NIC has no entry in JUDGED_SYNS. The agent sets the size.
#[map]
pub static NIC_DETOURS: HashMap<u32, u8> = HashMap::with_max_entries(1, NO_PREALLOC);
/// 1 for the host's null routes, and 0 for the ordinary routes inside of them.
#[map]
pub static NULL_ROUTES: LpmTrie<Ipv6, u8> = LpmTrie::with_max_entries(1 << 17, NO_PREALLOC);
/// The keys of closed connections that the host's connection tracking should forget. The agent sets
/// the size.
#[map]
pub static CLOSED: RingBuf = RingBuf::with_byte_size(1, 0);
/// Events for the agent: [`lb_common::tables::event::Event`].
#[map]
pub static EVENTS: RingBuf = RingBuf::with_byte_size(1 << 18, 0);
/// Packets of connections that wait for a server, and keys of refused connections: see
/// [`QueuedFrame`](lb_common::tables::queue::QueuedFrame). There is room for about 3600 packets.
#[map]
pub static QUEUED: RingBuf = RingBuf::with_byte_size(1 << 20, 0);
/// The last SYNs that were sent to servers, each at its
/// [`recent_syn_index`](lb_common::tables::queue::recent_syn_index). The agent repeats such a SYN if
/// its server refuses it or fails.
#[map]
pub static RECENT_SYNS: PerCpuArray<RecentSyns> =
    PerCpuArray::with_max_entries(RECENT_SYNS_CAPACITY, 0);
/// The sockets that were sent to the proxy. The agent sets the size.
#[map]
pub static DIVERTED: LruHashMap<SocketCookie, Origin> = LruHashMap::with_max_entries(1, 0);
/// The same by the address and port that the proxy sees. The agent sets the size.
#[map]
pub static ORIGINS: LruHashMap<FlowKey<Ipv6>, Origin> = LruHashMap::with_max_entries(1, 0);
/// Entries of the connection log: [`lb_common::tables::log::EndedConnection`].
#[map]
pub static ENDED: RingBuf = RingBuf::with_byte_size(ENDED_BYTES, 0);
/// Numbers of written and lost entries in ENDED.
#[map]
pub static LINES: PerCpuArray<LogCounters> = PerCpuArray::with_max_entries(1, 0);
