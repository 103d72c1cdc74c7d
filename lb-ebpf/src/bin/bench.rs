//! Programs for the benchmarks: a harness that gives a program a new packet in every round, and
//! simple programs to compare the balancer with.
//!
//! BPF_PROG_TEST_RUN passes a program its own output again. So `bench_round_…` runs first: it
//! writes new headers, for the next flow, and then continues with the measured program (a tail
//! call). The time of the harness alone is measured with `bench_pass`, and subtracted. There is a
//! harness for each address family and hook, because a program array only takes programs of one
//! type.
//!
//! `bench_connection_…` does the same with the packets of whole connections, and measures each
//! packet by itself. `bench_cycle_v4` sends such packets without reading the clock.

#![no_std]
#![no_main]
#![allow(missing_docs, reason = "a program's entry point is no API")]

use aya_ebpf::EbpfContext as _;
use aya_ebpf::bindings::xdp_action::{XDP_ABORTED, XDP_DROP, XDP_PASS, XDP_TX};
use aya_ebpf::bindings::{__sk_buff, BPF_F_INGRESS, BPF_F_PSEUDO_HDR, TC_ACT_UNSPEC};
use aya_ebpf::helpers::generated::{
    bpf_clone_redirect, bpf_ktime_get_ns, bpf_l4_csum_replace, bpf_redirect,
};
use aya_ebpf::macros::{cgroup_sock, cgroup_sock_addr, classifier, map, socket_filter, xdp};
use aya_ebpf::maps::{Array, HashMap, PerCpuArray, ProgramArray};
use aya_ebpf::programs::{SkBuffContext, SockAddrContext, SockContext, TcContext, XdpContext};
use lb_common::tables::flow::{Flow, FlowKey};
use lb_common::wire::addr::{Ipv4, Ipv6};

/// Offsets in the headers of an address family: Ethernet, IP and TCP.
trait Family {
    /// Length of all headers.
    const HEADERS: usize;
    /// Offset of the last four bytes of the source address.
    const SOURCE: usize;
    /// Offset of the last four bytes of the destination address.
    const DESTINATION: usize;
    /// Offset of the addresses and ports, which have the same order as in a flow's key.
    const KEY: usize;
    /// Offset of the ports.
    const PORTS: usize = Self::HEADERS - 20;
}

impl Family for Ipv4 {
    const HEADERS: usize = 54;
    const SOURCE: usize = 26;
    const DESTINATION: usize = 30;
    const KEY: usize = 26;
}

impl Family for Ipv6 {
    const HEADERS: usize = 74;
    const SOURCE: usize = 34;
    const DESTINATION: usize = 50;
    const KEY: usize = 22;
}

/// Length of the longest headers in 64-bit words. The last one is only written in part.
const WORDS: usize = 10;
/// Return code of a program that has failed. No measured program returns it.
const ABORTED: i32 = XDP_ABORTED as i32;

/// Largest number of packets in [`Connection`].
const PACKETS_MAX: usize = 16;
/// Number of histogram buckets for each packet in [`TIMES`]. Each is [`TIME_STEP_NS`] wide.
const TIME_STEPS: usize = 1024;
const TIME_STEP_NS: u64 = 8;
/// Words of a cache line.
const CACHE_LINE: usize = 8;

/// The packet of the next round. All fields are 64-bit words: `datapath.rs` of the tests writes
/// them in this order.
#[repr(C)]
pub struct Round {
    /// The headers, without the address and port that vary.
    template: [u64; WORDS],
    /// State of the random numbers, or the number of the last flow.
    state: u64,
    /// Number of flows.
    flows: u64,
    /// If this is 0, each round uses a random flow. Otherwise, the flows are used in order.
    in_order: u64,
    /// If this is 0, the source varies from flow to flow. Otherwise, the destination varies.
    destination: u64,
    /// Address of the first flow.
    address: u64,
    /// If this is 1, a round only begins when the destination of the previous packet is known. If
    /// it is 0, a CPU may work on several rounds at the same time.
    waits: u64,
    /// Port of the first flow.
    port: u64,
}

/// Whole connections, packet by packet. All fields are 64-bit words: `datapath.rs` of the tests
/// writes them in this order.
#[repr(C)]
pub struct Connection {
    /// Number of packets per connection. ROUND has an element for each of them.
    packets: u64,
    /// Number of cache lines that are read before each packet, so that the data of the measured
    /// program is not in the core's own caches.
    cold_lines: u64,
    /// Index of the last packet.
    packet: u64,
    /// When the measured program began with this packet, in nanoseconds, or 0 before the first
    /// packet.
    start: u64,
}

impl Connection {
    #[inline(always)]
    fn advance(&mut self) {
        self.packet += 1;
        if self.packet >= self.packets {
            self.packet = 0;
        }
    }
}

/// One direction of [`bench_rewrite_tc`], in network byte order. `relay.rs` of the benchmarks
/// writes the fields in this order.
#[repr(C)]
pub struct Rewrite {
    /// The IPv4 source address of the packets that are rewritten.
    sender: [u16; 2],
    /// The new IPv4 source and destination.
    addresses: [u16; 4],
    /// The new MAC addresses of the destination and the source.
    macs: [u16; 6],
    /// What the new addresses add to a checksum.
    difference: u16,
}

#[map]
static ROUND: Array<Round> = Array::with_max_entries(PACKETS_MAX as u32, 0);
#[map]
static CONNECTION: Array<Connection> = Array::with_max_entries(1, 0);
/// A histogram of processing times for each packet of a connection.
#[map]
static TIMES: Array<u64> = Array::with_max_entries((PACKETS_MAX * TIME_STEPS) as u32, 0);
/// Data that is read to evict other data from the caches. It is twice as large as a core's own
/// caches.
#[map]
static OTHER_DATA: Array<[u64; 1 << 18]> = Array::with_max_entries(1, 0);
/// The measured program, for XDP.
#[map]
static MEASURED: ProgramArray = ProgramArray::with_max_entries(1, 0);
/// The measured program, for TC.
#[map]
static MEASURED_TC: ProgramArray = ProgramArray::with_max_entries(1, 0);
/// A hash map of IPv4 flows, to measure a lookup alone.
#[map]
static BARE_V4: HashMap<FlowKey<Ipv4>, Flow<Ipv4>> = HashMap::with_max_entries(1, 0);
/// A hash map of IPv6 flows, to measure a lookup alone.
#[map]
static BARE_V6: HashMap<FlowKey<Ipv6>, Flow<Ipv6>> = HashMap::with_max_entries(1, 0);
/// MAC addresses of the two hosts that [`bench_relay`] connects, each in the first three of four
/// words.
#[map]
static ENDS: Array<[u16; 4]> = Array::with_max_entries(2, 0);
/// The two directions of [`bench_rewrite_tc`].
#[map]
static REWRITES: Array<[Rewrite; 2]> = Array::with_max_entries(1, 0);
/// Number of frames that [`bench_drop`] has dropped.
#[map]
static DROPPED: PerCpuArray<u64> = PerCpuArray::with_max_entries(1, 0);

/// Does nothing in `connect()`, to find out what the kernel's own time measurement costs.
#[cgroup_sock_addr(connect4)]
pub fn bench_connect4(_: SockAddrContext) -> i32 {
    1
}

/// Does nothing in `close()`.
#[cgroup_sock(sock_release)]
pub fn bench_closed(_: SockContext) -> i32 {
    1
}

/// Writes the headers of the next IPv4 packet, and continues with the measured XDP program.
#[xdp]
pub fn bench_round_v4(context: XdpContext) -> u32 {
    if write_headers::<Ipv4>(context.data(), context.data_end(), 0).is_some() {
        // SAFETY: the context is the one that the kernel called us with.
        unsafe { MEASURED.tail_call(&context, 0) };
    }
    XDP_ABORTED
}

/// Writes the headers of the next IPv6 packet, and continues with the measured XDP program.
#[xdp]
pub fn bench_round_v6(context: XdpContext) -> u32 {
    if write_headers::<Ipv6>(context.data(), context.data_end(), 0).is_some() {
        // SAFETY: the context is the one that the kernel called us with.
        unsafe { MEASURED.tail_call(&context, 0) };
    }
    XDP_ABORTED
}

/// Writes the headers of the next IPv4 packet, and continues with the measured TC program.
#[classifier]
pub fn bench_round_tc_v4(context: TcContext) -> i32 {
    if write_headers::<Ipv4>(context.data(), context.data_end(), 0).is_some() {
        // SAFETY: the context is the one that the kernel called us with.
        unsafe { MEASURED_TC.tail_call(&context, 0) };
    }
    ABORTED
}

/// Writes the headers of the next IPv6 packet, and continues with the measured TC program.
#[classifier]
pub fn bench_round_tc_v6(context: TcContext) -> i32 {
    if write_headers::<Ipv6>(context.data(), context.data_end(), 0).is_some() {
        // SAFETY: the context is the one that the kernel called us with.
        unsafe { MEASURED_TC.tail_call(&context, 0) };
    }
    ABORTED
}

/// Defines a harness for whole connections, which continues with the program in `$measured`.
macro_rules! connection_harness {
    ($name:ident, $hook:ident, $context:ty, $result:ty, $family:ty, $measured:ident, $aborted:expr) => {
        /// Writes the headers of the next packet of a connection, and continues with the measured
        /// program.
        #[$hook]
        pub fn $name(context: $context) -> $result {
            if next_packet::<$family>(context.data(), context.data_end()).is_some() {
                // SAFETY: the context is the one that the kernel called us with.
                unsafe { $measured.tail_call(&context, 0) };
            }
            $aborted
        }
    };
}

connection_harness!(
    bench_connection_v4,
    xdp,
    XdpContext,
    u32,
    Ipv4,
    MEASURED,
    XDP_ABORTED
);
connection_harness!(
    bench_connection_v6,
    xdp,
    XdpContext,
    u32,
    Ipv6,
    MEASURED,
    XDP_ABORTED
);
connection_harness!(
    bench_connection_tc_v4,
    classifier,
    TcContext,
    i32,
    Ipv4,
    MEASURED_TC,
    ABORTED
);
connection_harness!(
    bench_connection_tc_v6,
    classifier,
    TcContext,
    i32,
    Ipv6,
    MEASURED_TC,
    ABORTED
);

/// Writes the headers of the next IPv4 packet of a connection, and continues with the measured XDP
/// program.
#[xdp]
pub fn bench_cycle_v4(context: XdpContext) -> u32 {
    let Some(connection) = CONNECTION.get_ptr_mut(0) else {
        return XDP_ABORTED;
    };
    // SAFETY: the element exists as long as the map, and each CPU has its own copy of the map.
    let connection = unsafe { &mut *connection };
    connection.advance();
    if write_headers::<Ipv4>(context.data(), context.data_end(), connection.packet as u32).is_some()
    {
        // SAFETY: the context is the one that the kernel called us with.
        unsafe { MEASURED.tail_call(&context, 0) };
    }
    XDP_ABORTED
}

/// Records how long the previous packet took, and writes the headers of the next packet.
#[inline(always)]
fn next_packet<F: Family>(data: usize, end: usize) -> Option<()> {
    // SAFETY: the element exists as long as the map, and only one CPU at a time runs this program.
    let connection = unsafe { &mut *CONNECTION.get_ptr_mut(0)? };
    if connection.start != 0 {
        let steps = (now_ns() - connection.start) / TIME_STEP_NS;
        let steps = (steps as usize).min(TIME_STEPS - 1);
        let index = connection.packet as usize * TIME_STEPS + steps;
        // SAFETY: the element exists as long as the map, and only one CPU at a time runs this
        // program.
        unsafe { *TIMES.get_ptr_mut(index as u32)? += 1 };
        connection.advance();
    }
    read_other_data(connection.cold_lines);
    write_headers::<F>(data, end, connection.packet as u32)?;
    connection.start = now_ns();
    Some(())
}

/// Returns the exact time.
#[inline(always)]
fn now_ns() -> u64 {
    // SAFETY: the helper takes nothing and only reads the clock.
    unsafe { bpf_ktime_get_ns() }
}

/// Reads this number of cache lines. Returns the XOR of the first word of each line.
#[inline(never)]
fn read_other_data(lines: u64) -> u64 {
    const AT_ONCE: usize = 16;
    let Some(data) = OTHER_DATA.get_ptr(0) else {
        return 0;
    };
    let (mut sum, mut line) = (0_u64, 0);
    while line < (1 << 18) / CACHE_LINE && (line as u64) < lines {
        for next in 0..AT_ONCE {
            // SAFETY: the word is within the element, which exists as long as the map.
            sum ^= unsafe {
                let word = data.cast::<u64>().add((line + next) * CACHE_LINE);
                word.read_volatile()
            };
        }
        line += AT_ONCE;
    }
    sum
}

/// Writes the headers of the next flow, from an element of ROUND.
#[inline(always)]
fn write_headers<F: Family>(data: usize, end: usize, index: u32) -> Option<()> {
    let round = ROUND.get_ptr_mut(index)?;
    if data + F::HEADERS > end {
        return None;
    }
    // `data` is aligned to a word, and addresses and ports are at even offsets.
    // SAFETY: the element exists as long as the map, and only one CPU at a time runs this program.
    // The packet has room for the headers.
    unsafe {
        let round = &mut *round;
        let packet = data as *mut u64;
        if round.waits != 0 {
            // This changes nothing, but the CPU cannot know that and has to wait.
            let destination = *((data + F::DESTINATION) as *const u32);
            round.state ^= u64::from(destination) & (round.waits - 1);
        }
        let mut word = 0;
        while word < F::HEADERS / 8 {
            *packet.add(word) = round.template[word];
            word += 1;
        }
        let (mut half, mut rest) = (0, round.template[F::HEADERS / 8]);
        while half < F::HEADERS % 8 / 2 {
            *packet.add(word).cast::<u16>().add(half) = rest as u16;
            rest >>= 16;
            half += 1;
        }

        let flow = next(round);
        // 16384 ports of each address, as in the benchmark's `client_address`.
        let address = (round.address as u32).wrapping_add(flow >> 14);
        let port = (round.port as u16).wrapping_add((flow & 0x3fff) as u16);
        let (address_ptr, port_ptr) = if round.destination == 0 {
            (data + F::SOURCE, data + F::PORTS)
        } else {
            (data + F::DESTINATION, data + F::PORTS + 2)
        };
        *(address_ptr as *mut u32) = address.to_be();
        *(port_ptr as *mut u16) = port.to_be();
    }
    Some(())
}

/// Returns the number of the next flow.
#[inline(always)]
fn next(round: &mut Round) -> u32 {
    if round.in_order == 0 {
        // Knuth's MMIX generator. The upper half is random enough to miss every cache.
        round.state = round
            .state
            .wrapping_mul(6_364_136_223_846_793_005)
            .wrapping_add(1_442_695_040_888_963_407);
        return (((round.state >> 32) * round.flows) >> 32) as u32;
    }
    round.state += 1;
    if round.state >= round.flows {
        round.state = 0;
    }
    round.state as u32
}

/// Does nothing. This is the baseline of every comparison.
#[xdp]
pub fn bench_pass(_: XdpContext) -> u32 {
    XDP_PASS
}

/// Drops the frames of the generator, and counts them.
#[xdp]
pub fn bench_drop(_: XdpContext) -> u32 {
    if let Some(dropped) = DROPPED.get_ptr_mut(0) {
        // SAFETY: the element is this CPU's own, and programs on one CPU do
        // not interrupt each other.
        unsafe { *dropped += 1 };
    }
    XDP_DROP
}

/// Does nothing, at TC.
#[classifier]
pub fn bench_pass_tc(_: TcContext) -> i32 {
    TC_ACT_UNSPEC
}

/// Sends a packet back with the least possible work, in XDP.
#[xdp]
pub fn bench_swap(context: XdpContext) -> u32 {
    match swap(context.data(), context.data_end()) {
        Some(()) => XDP_TX,
        None => XDP_ABORTED,
    }
}

/// Sends a packet back with the least possible work, in TC.
#[classifier]
pub fn bench_swap_tc(context: TcContext) -> i32 {
    match swap(context.data(), context.data_end()) {
        Some(()) => send_back(&context),
        None => ABORTED,
    }
}

#[inline(always)]
fn swap(data: usize, end: usize) -> Option<()> {
    let addresses = mac_addresses(data, end)?;
    // SAFETY: `mac_addresses` has checked the range.
    unsafe {
        let [a, b, c, d, e, f] = *addresses;
        *addresses = [d, e, f, a, b, c];
    }
    Some(())
}

/// Forwards packets between two hosts by their MAC addresses alone, in XDP: the least work that a
/// balancer with one network interface can do.
#[xdp]
pub fn bench_relay(context: XdpContext) -> u32 {
    match relay(context.data(), context.data_end()) {
        Some(()) => XDP_TX,
        None => XDP_PASS,
    }
}

/// Forwards packets between two hosts by their MAC addresses alone, in TC.
#[classifier]
pub fn bench_relay_tc(context: TcContext) -> i32 {
    match relay(context.data(), context.data_end()) {
        Some(()) => send_back(&context),
        None => TC_ACT_UNSPEC,
    }
}

#[inline(always)]
fn relay(data: usize, end: usize) -> Option<()> {
    let addresses = mac_addresses(data, end)?;
    let (first_end, second_end) = (ENDS.get(0)?, ENDS.get(1)?);
    // SAFETY: `mac_addresses` has checked the range.
    let [a, b, c, d, e, f] = unsafe { *addresses };
    // A multicast or broadcast frame, such as an ARP request, is passed to the host, which answers
    // it.
    if a & 1 != 0 {
        return None;
    }
    let [x, y, z, _] = if [d, e, f] == [first_end[0], first_end[1], first_end[2]] {
        *second_end
    } else if [d, e, f] == [second_end[0], second_end[1], second_end[2]] {
        *first_end
    } else {
        return None;
    };
    // SAFETY: `mac_addresses` has checked the range.
    unsafe { *addresses = [x, y, z, a, b, c] };
    Some(())
}

/// Translates the addresses of TCP segments between two hosts, and keeps the ports: the least work
/// that a balancer with full NAT can do.
#[classifier]
pub fn bench_rewrite_tc(context: TcContext) -> i32 {
    match rewrite(&context) {
        Some(()) => send_back(&context),
        None => TC_ACT_UNSPEC,
    }
}

/// Like [`bench_rewrite_tc`], but passes each SYN to the host, and translates a copy of it: the least
/// work that lets the host's firewall see a new connection. The firewall's verdict is ignored.
#[classifier]
pub fn bench_rewrite_behind_firewall_tc(context: TcContext) -> i32 {
    let skb = context.as_ptr().cast::<__sk_buff>();
    // SAFETY: the context is the one that the kernel called us with, and nothing refers to the packet.
    unsafe {
        if is_initial_syn(&context) && (*skb).mark == 0 {
            (*skb).mark = 1;
            bpf_clone_redirect(skb, (*skb).ifindex, BPF_F_INGRESS.into());
            return TC_ACT_UNSPEC;
        }
    }
    match rewrite(&context) {
        Some(()) => send_back(&context),
        None => TC_ACT_UNSPEC,
    }
}

/// Keeps a listener from answering the SYNs of [`bench_rewrite_behind_firewall_tc`].
#[socket_filter]
pub fn bench_drop_all(_: SkBuffContext) -> i64 {
    0
}

#[inline(always)]
fn is_initial_syn(context: &TcContext) -> bool {
    const FLAGS: usize = Ipv4::PORTS + 13;
    const SYN: u8 = 2;
    let data = context.data();
    // SAFETY: the flags are within the headers.
    data + Ipv4::HEADERS <= context.data_end() && unsafe { *((data + FLAGS) as *const u8) } == SYN
}

#[inline(always)]
fn rewrite(context: &TcContext) -> Option<()> {
    const TCP_CHECKSUM: u32 = Ipv4::PORTS as u32 + 16;
    let data = context.data();
    if data + Ipv4::HEADERS > context.data_end() {
        return None;
    }
    let [forward, reply] = REWRITES.get(0)?;
    // SAFETY: all fields are within the headers, at even offsets. The context is the one that the
    // kernel called us with.
    unsafe {
        let (ether_type, protocol) = (*((data + 12) as *const u16), *((data + 23) as *const u8));
        if ether_type != 0x0800_u16.to_be() || protocol != 6 {
            return None;
        }
        let addresses = (data + Ipv4::SOURCE) as *mut [u16; 4];
        let [high, low, ..] = *addresses;
        let is_sender = |rewrite: &Rewrite| rewrite.sender[0] == high && rewrite.sender[1] == low;
        let rewrite = match (is_sender(forward), is_sender(reply)) {
            (true, _) => forward,
            (_, true) => reply,
            _ => return None,
        };
        *addresses = rewrite.addresses;
        *(data as *mut [u16; 6]) = rewrite.macs;
        let ip_checksum = (data + 24) as *mut u16;
        let sum = u32::from(!*ip_checksum) + u32::from(rewrite.difference);
        *ip_checksum = !((sum + (sum >> 16)) as u16);
        let (difference, flags) = (rewrite.difference.into(), BPF_F_PSEUDO_HDR.into());
        bpf_l4_csum_replace(context.as_ptr().cast(), TCP_CHECKSUM, 0, difference, flags);
    }
    Some(())
}

/// Returns a pointer to the MAC addresses of the destination and the source.
#[inline(always)]
fn mac_addresses(data: usize, end: usize) -> Option<*mut [u16; 6]> {
    // A frame begins at an even address.
    (data + 12 <= end).then_some(data as *mut [u16; 6])
}

#[inline(always)]
fn send_back(context: &TcContext) -> i32 {
    // SAFETY: the context is the one that the kernel called us with; the
    // helper only stores where the packet goes after the program has returned.
    unsafe { bpf_redirect((*context.as_ptr().cast::<__sk_buff>()).ifindex, 0) as i32 }
}

/// Looks up the packet's IPv4 flow, without waiting for the result: the least work that a program
/// with a connection table can do.
#[xdp]
pub fn bench_lookup_v4(context: XdpContext) -> u32 {
    look_up(&context, &BARE_V4, Outcome::Ignored)
}

/// Looks up the packet's IPv6 flow, without waiting for the result.
#[xdp]
pub fn bench_lookup_v6(context: XdpContext) -> u32 {
    look_up(&context, &BARE_V6, Outcome::Ignored)
}

/// Looks up the packet's IPv4 flow and writes a word of it to the packet: the least work that a
/// program can do that rewrites packets by their flow.
#[xdp]
pub fn bench_lookup_used_v4(context: XdpContext) -> u32 {
    look_up(&context, &BARE_V4, Outcome::Stored)
}

/// Looks up the packet's IPv6 flow and writes a word of it to the packet.
#[xdp]
pub fn bench_lookup_used_v6(context: XdpContext) -> u32 {
    look_up(&context, &BARE_V6, Outcome::Stored)
}

/// What is done with the result of a lookup.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Outcome {
    /// Only a branch depends on it.
    Ignored,
    /// It is written to the packet in place of the destination address.
    Stored,
}

#[inline(always)]
fn look_up<F: Family + Copy>(
    context: &XdpContext,
    map: &HashMap<FlowKey<F>, Flow<F>>,
    outcome: Outcome,
) -> u32 {
    let data = context.data();
    if data + F::HEADERS > context.data_end() {
        return XDP_ABORTED;
    }
    // SAFETY: addresses and ports are within the headers, in the order of the key; every bit
    // pattern is a valid key, and it may be read from any even address.
    let key = unsafe { core::ptr::read_unaligned((data + F::KEY) as *const FlowKey<F>) };
    let Some(flow) = map.get_ptr(&key) else {
        return XDP_DROP;
    };
    // SAFETY: the pointer came from a look-up in this run of the program.
    let generation = unsafe { core::ptr::read_volatile(&raw const (*flow).generation.0) };
    if outcome == Outcome::Stored {
        // SAFETY: the address is within the headers, at an even offset.
        unsafe { *((data + F::DESTINATION) as *mut u32) = generation };
    }
    if generation == 0 { XDP_DROP } else { XDP_PASS }
}

/// The kernel only allows some helpers in programs with such a license.
#[unsafe(link_section = "license")]
#[unsafe(no_mangle)]
static LICENSE: [u8; 13] = *b"Dual MIT/GPL\0";

#[panic_handler]
fn panic(_: &core::panic::PanicInfo<'_>) -> ! {
    loop {}
}
