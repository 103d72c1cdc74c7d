//! Checks the memory layout of everything that the kernel program and the agent share: no hidden
//! padding, and every bit pattern is valid. Pinned maps store these types, so a change of a size, or
//! of a field's type or place, does not compile before it is repeated here.

pub use crate::base::pod::{Pod, bytes_of, read_from};
use crate::tables::clock::Clock;
use crate::tables::counters::{TargetCounters, Traffic};
use crate::tables::event::{Budget, Event};
use crate::tables::features::FeatureSet;
use crate::tables::filter::AddressFilter;
use crate::tables::firewall::{Detour, JudgedSyn, Stage};
use crate::tables::flow::{Flow, FlowKey, HalfOpenFlow, Progress, Tick};
use crate::tables::limit::{Affinity, SourceState};
use crate::tables::link::LinkMtu;
use crate::tables::log::{ConnectionRecord, EndedConnection, LogCounters, LogSampling};
use crate::tables::peers::{NextPeer, Tag};
use crate::tables::probe::Reservation;
use crate::tables::proxy::{Host, Origin, ProxyRequest};
use crate::tables::queue::{AdmissionTarget, QueuedFrame, RecentSyns, WaitingUntil};
use crate::tables::reap_list::Candidate;
use crate::tables::replication::{ReplicatedConnection, ReportedConnection};
use crate::tables::service::{Listener, Options, Prefix, Rule, Service, ServiceId, SourceKey};
use crate::tables::socket::{SocketCookie, SteeredSocket};
use crate::tables::target::{Generation, Hop, Load, Snat, Target, TargetId};
use crate::tables::timeouts::Timeouts;
use crate::tables::trace::Trace;
use crate::tables::tried::{PackedServers, TriedServers};
use crate::wire::addr::{Address, Ipv4, Ipv6, Mac, Port};
use crate::wire::eth::{EthernetHeader, VlanTag};
use crate::wire::fragment::{FragmentHeaders, FragmentKey};
use crate::wire::frame::Headers;
use crate::wire::icmp::{IcmpError, IcmpErrorHeaders, IcmpHeader, QuotedTcp};
use crate::wire::ipv4::Ipv4Header;
use crate::wire::ipv6::Ipv6Header;
use crate::wire::network::NetworkHeader;
use crate::wire::proxy_header::HeaderSegment;
use crate::wire::tcp::{Flags, TcpHeader, TcpOptions};

/// Only compiles for plain data.
const fn size_of_pod<T: Pod>() -> usize {
    size_of::<T>()
}

/// Asserts that a struct has exactly these fields, in this order and without padding, and that each
/// of them is plain data.
macro_rules! assert_fields {
    ($type:ty { $($field:tt: $field_type:ty),+ $(,)? }) => {
        let mut end = 0;
        $(
            let _: fn(&$type) -> *const $field_type = |value| &raw const value.$field;
            assert!(core::mem::offset_of!($type, $field) == end);
            end += size_of_pod::<$field_type>();
        )+
        assert!(size_of::<$type>() == end);
    };
}

/// Checks the size and the fields of each type, and implements [`Pod`] for it.
macro_rules! plain_data {
    ($($type:ty, $size:literal $fields:tt)+) => {$(
        const _: () = {
            assert_fields!($type $fields);
            assert!(size_of::<$type>() == $size);
        };
        // SAFETY: because of the assertions above, there is no padding, and each field is plain data.
        unsafe impl Pod for $type {}
        #[cfg(feature = "user")]
        // SAFETY: plain data meets the requirements of `aya::Pod`.
        unsafe impl aya::Pod for $type {}
    )+};
}

/// Like `plain_data!`, for types with addresses of the type `A`. The sizes are for IPv4 and IPv6.
macro_rules! plain_data_with_addresses {
    ($($type:ident, $v4:literal, $v6:literal $fields:tt)+) => {$(
        const _: () = {
            type A = Ipv4;
            assert_fields!($type<A> $fields);
            assert!(size_of::<$type<A>>() == $v4);
        };
        const _: () = {
            type A = Ipv6;
            assert_fields!($type<A> $fields);
            assert!(size_of::<$type<A>>() == $v6);
        };
        // SAFETY: because of the assertions above, there is no padding with either type of address,
        // and each field is plain data.
        unsafe impl<A: Address> Pod for $type<A> {}
        #[cfg(feature = "user")]
        // SAFETY: plain data meets the requirements of `aya::Pod`.
        unsafe impl<A: Address> aya::Pod for $type<A> {}
    )+};
}

/// Like `plain_data!`, for parts of packets with network headers of the type `N`.
macro_rules! plain_headers {
    ($($type:ty { $($fields:tt)+ })+) => {$(
        const _: () = {
            type N = Ipv4Header;
            assert_fields!($type { $($fields)+ });
        };
        const _: () = {
            type N = Ipv6Header;
            assert_fields!($type { $($fields)+ });
        };
        // SAFETY: because of the assertions above, there is no padding with either network header, and
        // each field is plain data.
        unsafe impl<N: NetworkHeader> Pod for $type {}
    )+};
}

plain_data! {
    Ipv4, 4 { 0: u32 }
    Ipv6, 16 { 0: [u32; 4] }
    Port, 2 { 0: u16 }
    Mac, 6 { 0: [u16; 3] }
    Tick, 4 { 0: u32 }
    Progress, 4 { 0: u32 }
    ServiceId, 2 { 0: u16 }
    Options, 1 { 0: u8 }
    Stage, 1 { 0: u8 }
    Detour, 1 { 0: u8 }
    Flags, 1 { 0: u8 }
    PackedServers, 4 { 0: u32 }
    TriedServers, 12 { last: TargetId, earlier: PackedServers, unanswered: u32 }
    Hop, 16 { destination: Mac, source: Mac, ifindex: u32 }
    Service, 36 {
        first_slot: u32, slot_count: u32, member_count: u32, connections_max: u32,
        source_connections_max: u32, source_interval_us: u32, source_burst: u32,
        affinity_timeout: u32, id: ServiceId, algorithm: u8, options: Options,
    }
    AddressFilter, 4096 { 0: [u64; 512] }
    TargetId, 4 { 0: u32 }
    SocketCookie, 8 { 0: u64 }
    Generation, 4 { 0: u32 }
    Rule, 4 { 0: u32 }
    FeatureSet, 4 { 0: u32 }
    Load, 8 { connections: u32, handshake_time_us: u32 }
    SourceState, 16 { next_due_us: u64, connections: u32, reserved: u32 }
    Affinity, 12 { target: TargetId, generation: Generation, last_used: Tick }
    Event, 44 {
        key: FlowKey<Ipv6>, target: TargetId, service: ServiceId, reason: u8, direction: u8,
    }
    Budget, 8 { window: u32, spent: u32 }
    JudgedSyn, 8 { sequence: u32, stage: Stage, detour: Detour, since: u16 }
    QueuedFrame, 276 {
        ifindex: u32, length: u32, vlan_type: u16, vlan_control: u16, time: Tick,
        is_rejected_silently: u32, words: [u32; 64],
    }
    RecentSyns, 2212 { count: u32, copies: [QueuedFrame; 8] }
    Origin, 40 { key: FlowKey<Ipv6>, is_counted: u32 }
    ProxyRequest, 56 { cookie: SocketCookie, key: FlowKey<Ipv6>, tried: TriedServers }
    AdmissionTarget, 8 { target: TargetId, service: ServiceId, reserved: u16 }
    WaitingUntil, 4 { 0: Tick }
    LogSampling, 8 { ended: u32, refused: u32 }
    LogCounters, 16 { submitted: u64, lost: u64 }
    ConnectionRecord, 40 {
        opened_us: u64, bytes_sent: u64, bytes_received: u64, client_first_sequence: u32,
        server_first_sequence: u32, handshake_us: u32, reserved: u32,
    }
    EndedConnection, 128 {
        ended_us: u64, opened_us: u64, bytes_sent: u64, bytes_received: u64, client: Ipv6,
        vip: Ipv6, source: Ipv6, server: Ipv6, client_port: Port, vip_port: Port,
        source_port: Port, server_port: Port, target: TargetId, handshake_us: u32,
        connections: u32, service_connections: u32, target_connections: u32, reserved: u16,
        end: u8, reason: u8,
    }
    LinkMtu, 4 { link: u16, narrowest_route: u16 }
    Tag, 2 { 0: u16 }
    NextPeer, 20 { hop: Hop, first_tag: Tag, reserved: u16 }
    Clock, 16 { jiffy_ns: u64, offset_ns: u64 }
    Timeouts, 16 { fin: u32, rest: u32, reset: u32, half_open: u32 }
    Traffic, 16 { packets: u64, bytes: u64 }
    TargetCounters, 32 { opened: u64, established: u64, refused: u64, cut_off: u64 }
    EthernetHeader, 14 { destination: Mac, source: Mac, ether_type: u16 }
    VlanTag, 4 { control: u16, ether_type: u16 }
    Ipv4Header, 20 {
        version_length: u8, traffic_class: u8, total_length: u16, identification: u16,
        fragment: u16, ttl: u8, protocol: u8, checksum: u16, source: [u16; 2],
        destination: [u16; 2],
    }
    Ipv6Header, 40 {
        version_class: u8, class_label: u8, label: u16, payload_length: u16, next_header: u8,
        hop_limit: u8, source: [[u16; 2]; 4], destination: [[u16; 2]; 4],
    }
    IcmpHeader, 8 { kind: u8, code: u8, checksum: u16, rest: [u16; 2] }
    QuotedTcp, 8 { source: Port, destination: Port, sequence: [u16; 2] }
    TcpHeader, 20 {
        source: Port, destination: Port, sequence: [u16; 2], acknowledgment: [u16; 2],
        data_offset: u8, flags: Flags, window: u16, checksum: u16, urgent: u16,
    }
    TcpOptions, 40 { words: [u16; 20] }
}

plain_data_with_addresses! {
    FlowKey, 12, 36 { source: A, destination: A, source_port: Port, destination_port: Port }
    Flow, 36, 48 {
        peer: A, address_delta: u16, port_delta: u16, generation: Generation, last_seen: Tick,
        hop: Hop, peer_port: Port, target_and_direction: u16,
    }
    HalfOpenFlow, 48, 60 {
        flow: Flow<A>, server_sequence: u32, syn_time_us: u32, progress: Progress,
    }
    Candidate, 16, 40 { key: FlowKey<A>, idle_since: Tick }
    Reservation, 16, 40 { key: FlowKey<A>, acknowledgment: u32 }
    ReplicatedConnection, 84, 132 { key: FlowKey<A>, forward: Flow<A>, reply: Flow<A> }
    ReportedConnection, 32, 56 {
        client: A, source: A, idle: u32, progress: u32, client_mac: [u8; 6], nic: u16,
        client_port: Port, source_port: Port, target: u16, is_replica: u16,
    }
    FragmentKey, 12, 36 { source: A, destination: A, identification: u32 }
    Listener, 8, 20 { address: A, port: Port, reserved: u16 }
    Target, 48, 84 {
        server: A, tunnel_source: A, vip: A, hop: Hop, connections_max: u32, port: Port,
        vip_port: Port, service: ServiceId, first_snat: u16, snat_count: u8, proxy_version: u8,
        weight: u16, mtu: u16, mode: u8, accepts_connections: u8,
    }
    Snat, 8, 20 { address: A, first_port: u16, port_count: u16 }
    SourceKey, 8, 20 { address: A, service: ServiceId, reserved: u16 }
    Prefix, 8, 20 { service: u32, address: A }
    Trace, 240, 480 {
        source: SourceState, checked_at_us: u64, service: Service, connections: u32,
        service_connections: u32, rule: u32, drawn_targets: [TargetId; 2], slots_read: u32,
        slot: u32, target: TargetId, rewrite: FlowKey<A>, hop: Hop, reason: u8, mode: u8,
        silent: u8, reserved: u8, ended_target: TargetId, ended_service: u32,
        removed_flows: [FlowKey<A>; 4], removed_half_open: [FlowKey<A>; 4],
        reserved_key: FlowKey<A>,
    }
    SteeredSocket, 16, 28 { client: A, target: TargetId, generation: Generation, opened: Tick }
    Host, 20, 32 {
        namespace: [u32; 2], address: A, valid_until: Tick, port: Port, has_successor: u16,
    }
}

plain_headers! {
    Headers<N> { network: N, tcp: TcpHeader }
    IcmpError<N> { network: N, icmp: IcmpHeader, quoted: N, tcp: QuotedTcp }
    IcmpErrorHeaders<N> { network: N, icmp: IcmpHeader }
    HeaderSegment<N> { headers: Headers<N>, options: [[u16; 2]; 3], payload: [u16; 52] }
    FragmentHeaders<N> {
        network: N, extension: <N as NetworkHeader>::FragmentExtension, data: [u16; 0],
    }
    FragmentHeaders<N, TcpHeader> {
        network: N, extension: <N as NetworkHeader>::FragmentExtension, data: TcpHeader,
    }
}

/// Number of entries in MACS.
pub const MACS_CAPACITY: u32 = 1024;

/// A key of MACS that is not an Ethernet address. If this key exists, MACS contains all Ethernet
/// addresses of this host.
pub const MACS_KNOWN: u64 = u64::MAX;

/// The bit in a key of MACS that marks the Ethernet address of a macvlan.
pub const MACS_VIRTUAL: u64 = 1 << 48;

/// Version of the map layout. Maps that were pinned with another version are not adopted.
pub const MAPS_VERSION: u32 = 5;
