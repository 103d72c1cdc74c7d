//! Describes a measurement: the program, the hook, the packets, and their address family.

use anyhow::Result;
use aya::maps::{HashMap, MapData};
use aya::{Ebpf, Pod};
use lb_common::tables::flow::{Flow, FlowKey};
use lb_common::tables::verdict::Reason;
use lb_common::wire::addr::{Ipv4, Ipv6};

use crate::packets::connections::Entry;
use crate::packets::family::{Family, map_to_ipv6};
use crate::packets::frame::{ACK, FIN, HEADERS, HEADERS6, Leg, SYN, convert_to_ipv6, segment};
use crate::packets::maps::take_map;
use crate::packets::table_state::{FROM_CLIENT, FROM_SERVER, OTHER_CLIENT, VIP};

/// Payload of packets in established connections, in bytes.
const PAYLOAD: usize = 100;

/// An address family with its own tables.
pub trait BenchFamily: Family {
    /// Suffix of the names of its maps and programs.
    const SUFFIX: &'static str;
    /// Length of the headers in bytes.
    const HEADERS: usize;

    /// Returns the plain hash map for measurements of lookups.
    fn lookup_table(bench: &mut Ebpf) -> Result<Box<dyn LookupTable<Self>>>;

    /// Converts an IPv4 frame to this family.
    fn frame(ipv4: Vec<u8>) -> Vec<u8>;
}

impl BenchFamily for Ipv4 {
    const SUFFIX: &'static str = "v4";
    const HEADERS: usize = HEADERS;

    fn lookup_table(bench: &mut Ebpf) -> Result<Box<dyn LookupTable<Self>>> {
        Ok(Box::new(take_map::<HashMap<_, _, _>>(bench, "BARE_V4")?))
    }

    fn frame(ipv4: Vec<u8>) -> Vec<u8> {
        ipv4
    }
}

impl BenchFamily for Ipv6 {
    const SUFFIX: &'static str = "v6";
    const HEADERS: usize = HEADERS6;

    fn lookup_table(bench: &mut Ebpf) -> Result<Box<dyn LookupTable<Self>>> {
        Ok(Box::new(take_map::<HashMap<_, _, _>>(bench, "BARE_V6")?))
    }

    fn frame(ipv4: Vec<u8>) -> Vec<u8> {
        convert_to_ipv6(&ipv4, map_to_ipv6, |port| port)
    }
}

/// A hash map with the same keys and values as the connection table.
pub trait LookupTable<A>: Send {
    /// Adds an entry.
    fn insert(&mut self, entry: &Entry<A>) -> Result<()>;
}

impl<A: Send> LookupTable<A> for HashMap<MapData, FlowKey<A>, Flow<A>>
where
    FlowKey<A>: Pod,
    Flow<A>: Pod,
{
    fn insert(&mut self, (key, flow): &Entry<A>) -> Result<()> {
        Ok(self.insert(key, flow, 0)?)
    }
}

/// A hook in the kernel.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum HookPoint {
    /// Runs on frames.
    Xdp,
    /// Runs on socket buffers.
    Tc,
}

impl HookPoint {
    /// Both hooks.
    pub const ALL: [Self; 2] = [Self::Xdp, Self::Tc];

    /// Returns the name in the result rows.
    pub fn name(self) -> &'static str {
        match self {
            Self::Xdp => "xdp",
            Self::Tc => "tc",
        }
    }

    pub(super) fn harness(self, suffix: &str) -> String {
        match self {
            Self::Xdp => format!("bench_round_{suffix}"),
            Self::Tc => format!("bench_round_tc_{suffix}"),
        }
    }

    pub(super) fn connection_harness(self, suffix: &str) -> String {
        match self {
            Self::Xdp => format!("bench_connection_{suffix}"),
            Self::Tc => format!("bench_connection_tc_{suffix}"),
        }
    }
}

/// The program that the harness calls.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Program {
    /// Passes the packet.
    Pass,
    /// Swaps the MAC addresses and sends the packet back.
    Swap,
    /// Looks up the packet's flow in a hash map. XDP only.
    Lookup,
    /// Same as [`Lookup`](Self::Lookup), and writes the result to the packet.
    LookupUsed,
    /// The program of `lb`.
    Lb,
}

impl Program {
    pub(super) fn name(self, hook_point: HookPoint, suffix: &str) -> String {
        match (self, hook_point) {
            (Self::Pass, HookPoint::Xdp) => "bench_pass".to_owned(),
            (Self::Pass, HookPoint::Tc) => "bench_pass_tc".to_owned(),
            (Self::Swap, HookPoint::Xdp) => "bench_swap".to_owned(),
            (Self::Swap, HookPoint::Tc) => "bench_swap_tc".to_owned(),
            (Self::Lookup, _) => format!("bench_lookup_{suffix}"),
            (Self::LookupUsed, _) => format!("bench_lookup_used_{suffix}"),
            (Self::Lb, HookPoint::Xdp) => "lb".to_owned(),
            (Self::Lb, HookPoint::Tc) => "lb_tc".to_owned(),
        }
    }
}

/// The packets of a measurement.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Packets {
    /// From clients, in established connections.
    Forward,
    /// From servers, in established connections.
    Reply,
    /// SYNs to a service with a target, each from another client.
    Syn,
    /// SYNs to a service without a target.
    SynRefused,
    /// To the VIP, but not to a service.
    NoService,
    /// To an address that does not belong to the balancer.
    Foreign,
}

/// Whether the program finds its data in the caches.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Caches {
    /// The data stays in the caches, as far as they are large enough.
    Warm,
    /// Before each packet, the core's own caches are filled with other data, as happens when the
    /// core also processes sockets.
    Cold,
}

impl Caches {
    /// Both cases.
    pub const ALL: [Self; 2] = [Self::Warm, Self::Cold];

    /// Returns the suffix in the names of the result rows.
    pub fn suffix(self) -> &'static str {
        match self {
            Self::Warm => "",
            Self::Cold => " with cold caches",
        }
    }

    /// Returns how many cache lines are read before each packet.
    pub(super) fn lines(self) -> u64 {
        match self {
            Self::Warm => 0,
            Self::Cold => 1 << 15,
        }
    }
}

/// A packet of a whole connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ConnectionPacket {
    /// One of [`PACKET_KINDS`].
    pub kind: &'static str,
    pub(super) leg: Leg,
    flags: u8,
    /// Sequence and acknowledgment number.
    numbers: (u32, u32),
}

/// The kinds of packets in [`CONNECTION`], for the result rows.
pub const PACKET_KINDS: [&str; 5] = ["SYN", "SYN+ACK", "first ACK", "data or ACK", "FIN"];

/// The packets of a connection with one request, in their order.
pub const CONNECTION: [ConnectionPacket; 9] = {
    const fn packet(
        kind: &'static str,
        leg: Leg,
        flags: u8,
        numbers: (u32, u32),
    ) -> ConnectionPacket {
        ConnectionPacket {
            kind,
            leg,
            flags,
            numbers,
        }
    }
    [
        packet("SYN", FROM_CLIENT, SYN, (1000, 0)),
        packet("SYN+ACK", FROM_SERVER, SYN | ACK, (5000, 1001)),
        packet("first ACK", FROM_CLIENT, ACK, (1001, 5001)),
        packet("data or ACK", FROM_CLIENT, ACK, (1001, 5001)),
        packet("data or ACK", FROM_SERVER, ACK, (5001, 1101)),
        packet("FIN", FROM_CLIENT, FIN | ACK, (1101, 5101)),
        packet("data or ACK", FROM_SERVER, ACK, (5101, 1102)),
        packet("FIN", FROM_SERVER, FIN | ACK, (5101, 1102)),
        packet("data or ACK", FROM_CLIENT, ACK, (1102, 5102)),
    ]
};

impl ConnectionPacket {
    pub(super) fn frame<A: BenchFamily>(&self) -> Vec<u8> {
        let (sequence, acknowledgment) = self.numbers;
        let segment = segment(self.leg, self.flags).numbers(sequence, acknowledgment);
        A::frame(segment.build())
    }
}

/// How the flow of each packet is selected.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Order {
    /// Selects at random from this number of flows. If there is more than one, each round waits for
    /// the result of the previous one.
    Random(u32),
    /// Cycles through this number of flows in order.
    Sequence(u32),
}

impl Packets {
    pub(super) fn frame<A: BenchFamily>(self) -> Vec<u8> {
        let to = |destination| Leg {
            destination,
            ..FROM_CLIENT
        };
        let (leg, flags) = match self {
            Self::Forward => (FROM_CLIENT, ACK),
            Self::Reply => (FROM_SERVER, ACK),
            Self::Syn | Self::SynRefused => (FROM_CLIENT, SYN),
            Self::NoService => (to((VIP.0, 22)), ACK),
            Self::Foreign => (to((OTHER_CLIENT, 22)), ACK),
        };
        let payload = if flags == SYN { 0 } else { PAYLOAD };
        let segment = segment(leg, flags).numbers(1001, 5001);
        A::frame(segment.payload(&vec![7; payload]).build())
    }

    /// Returns the expected verdict reason of nearly all packets.
    pub(super) fn expected_reason(self) -> Reason {
        match self {
            Self::Forward => Reason::Forward,
            Self::Reply => Reason::Reply,
            Self::Syn => Reason::Opened,
            Self::SynRefused => Reason::NoTarget,
            Self::NoService | Self::Foreign => Reason::NotOurs,
        }
    }
}
