//! A packet in ordinary memory, and functions that process it like a hook.

use crate::base::pod::{Pod, bytes_of, read_from, view};
use crate::datapath::{
    FastPath, Packet, PacketResult, apply_edit, apply_verdict, fast_path, parse, parse_reply,
    redirect_reply, relay_reply, write_options, write_tag,
};
use crate::dry_run::{DryTables, parse_syn, store_result};
use crate::packet::header_segment::Edit;
use crate::packet::nat::PartialChecksum;
use crate::packet::options_offset;
use crate::policy::connection_log;
use crate::policy::fragment::{forward_fragment, parse_fragment};
use crate::policy::icmp::{check_error, forward_error, parse_error, parse_refusal};
use crate::policy::relay::relay;
use crate::policy::steer::{DirectSteps, PacketContext, steer, steer_fragment, steer_reply};
use crate::tables::Tables;
use crate::tables::flow::Tick;
use crate::tables::trace::Trace;
use crate::tables::verdict::{Reason, Verdict};
use crate::wire::addr::Address;
use crate::wire::checksum::{self, ChecksumForm, Sum};
use crate::wire::eth::{EthernetHeader, VlanTag};
use crate::wire::network::NetworkHeader;
use crate::wire::tcp::TcpOptions;

/// Processes a packet like a hook, with the tables of its address family.
pub fn process<A: Address, T: Tables<A>>(
    packet: &mut FakePacket,
    tables: &T,
    partial: PartialChecksum,
    now: Tick,
) -> PacketResult {
    match packet.ether_type() {
        None => return PacketResult::not_sent(Verdict::without_service(Reason::Truncated)),
        Some(ether_type) if ether_type == A::Header::ETHER_TYPE => {}
        Some(_) => return PacketResult::not_sent(Verdict::without_service(Reason::NotIp)),
    }
    if tables.log_sampling().tracks_connections() {
        connection_log::count_bytes::<A, _, _>(packet, tables);
    }
    match fast_path(packet, tables, partial, || now) {
        FastPath::Forwarded(result) => return result,
        FastPath::NotForwarded(reason) => {
            return PacketResult::not_sent(Verdict::without_service(reason));
        }
        FastPath::NeedsPolicy => {}
    }
    let mut context = PacketContext::default();
    let needs_policy = parse(packet, &mut context, now);
    let is_refusal = !needs_policy && parse_refusal(packet, tables, &mut context);
    if needs_policy || is_refusal {
        steer(&mut DirectSteps(tables, &mut context));
    }
    if needs_policy && tables.has_peers() && context.may_be_relayed() {
        relay(packet, tables, &mut context);
    }
    if context.has_new_options != 0 {
        write_options(packet, &context);
    }
    if context.edit.kind != Edit::None {
        apply_edit(packet, &mut context, partial);
    }
    let ifindex = match context.verdict.reason {
        reason if is_refusal && reason.is_forwarded() => forward_error(packet, &mut context),
        Reason::NotTcp => {
            let is_ours = parse_error(packet, &mut context) && check_error(tables, &mut context);
            match is_ours {
                true => forward_error(packet, &mut context),
                false => 0,
            }
        }
        Reason::Fragment => parse_fragment(packet, tables, &mut context).map_or(0, |is_first| {
            steer_fragment(&mut DirectSteps(tables, &mut context));
            forward_fragment(packet, &mut context, is_first)
        }),
        _ => apply_verdict(packet, &mut context, partial),
    };
    if needs_policy && context.has_tag() {
        write_tag(packet, &context, partial);
    }
    PacketResult {
        verdict: context.verdict,
        ifindex,
    }
}

/// Returns what would happen to the connection that a SYN opens. Changes no table.
pub fn trace<A: Address, T: Tables<A>>(packet: &mut FakePacket, tables: &T, now: Tick) -> Trace<A> {
    let mut trace = Trace::default();
    let mut context = PacketContext::default();
    let dry_tables = DryTables::new(tables, &mut trace);
    if packet.ether_type() == Some(A::Header::ETHER_TYPE)
        && parse_syn(packet, &dry_tables, &mut context, now)
    {
        steer(&mut DirectSteps(&dry_tables, &mut context));
    }
    store_result(&mut trace, &context);
    trace
}

/// Processes a packet that leaves this host, like the hook at TC egress. Returns `None` if it is
/// not a reply of a server on this host.
pub fn process_reply<A: Address, T: Tables<A>>(
    packet: &mut FakePacket,
    tables: &T,
    partial: PartialChecksum,
    now: Tick,
) -> Option<Verdict> {
    let mut context = PacketContext::default();
    let is_local_reply = packet.ether_type()? == A::Header::ETHER_TYPE
        && parse_reply(packet, tables, &mut context, now)
        && (steer_reply(&mut DirectSteps(tables, &mut context))
            || (tables.has_peers() && relay_reply(packet, tables, &mut context)));
    is_local_reply.then(|| {
        // This hook cannot send a RST back, so a packet that would be answered with a RST is
        // dropped.
        context.verdict.silent = true;
        if context.has_new_options != 0 {
            write_options(packet, &context);
        }
        if context.edit.kind != Edit::None {
            apply_edit(packet, &mut context, partial);
        }
        apply_verdict(packet, &mut context, partial);
        if context.has_tag() {
            write_tag(packet, &context, partial);
        }
        let reason = context.verdict.reason;
        if reason.is_forwarded() && !matches!(reason, Reason::HeaderRepeated | Reason::Relayed) {
            redirect_reply(packet, &context);
        }
        context.verdict
    })
}

/// A frame in ordinary memory.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct FakePacket {
    /// The frame is stored as 16-bit words, because headers must begin at even addresses.
    words: Vec<u16>,
    length: usize,
    /// Offset of the network header in bytes.
    network: usize,
    ifindex: u32,
}

impl FakePacket {
    /// Creates a frame that arrived on NIC 1.
    pub fn new(bytes: &[u8]) -> Self {
        Self::arriving(bytes, 1)
    }

    /// Creates a frame that arrived on the NIC `ifindex`.
    pub fn arriving(bytes: &[u8], ifindex: u32) -> Self {
        let words = bytes.chunks(2).map(|pair| {
            let second = pair.get(1).copied().unwrap_or(0);
            u16::from_ne_bytes([pair[0], second])
        });
        Self {
            words: words.collect(),
            length: bytes.len(),
            network: EthernetHeader::LENGTH,
            ifindex,
        }
    }

    /// Returns the frame's bytes.
    pub fn bytes(&self) -> Vec<u8> {
        let bytes = self.words.iter().flat_map(|word| word.to_ne_bytes());
        bytes.take(self.length).collect()
    }

    fn header<T: Pod>(&self, offset: usize) -> Option<T> {
        read_from(self.bytes().get(offset..)?)
    }
}

impl Packet for FakePacket {
    fn ether_type(&mut self) -> Option<u16> {
        let mut ether_type = self.header::<EthernetHeader>(0)?.ether_type;
        for _ in 0..VlanTag::MAX {
            if VlanTag::follows(ether_type) {
                ether_type = self.header::<VlanTag>(self.network)?.ether_type;
                self.network += VlanTag::LENGTH;
            }
        }
        Some(ether_type)
    }

    fn available(&self) -> usize {
        self.length - self.network
    }

    fn ifindex(&self) -> u32 {
        self.ifindex
    }

    fn window<T: Pod>(&mut self) -> Option<(&mut EthernetHeader, &mut T)> {
        if self.length < self.network + size_of::<T>() {
            return None;
        }
        let (link, network) = self.words.split_at_mut(self.network / 2);
        Some((view(link)?, view(network)?))
    }

    fn options<A: Address>(&mut self, length: usize) -> Option<&mut TcpOptions> {
        let start = self.network + options_offset::<A>(length);
        view(self.words.get_mut(start / 2..)?)
    }

    fn transport_sum<A: Address>(&self, length: u16) -> Option<Sum> {
        let start = self.network + usize::from(A::Header::LENGTH);
        let bytes = self.bytes();
        Some(checksum::sum(
            bytes.get(start..)?.get(..usize::from(length))?,
        ))
    }

    fn shorten(&mut self, length: usize) -> Option<()> {
        self.length = self.network + length;
        self.words.truncate(self.length.div_ceil(2));
        Some(())
    }

    fn reserve<A: Address>(&mut self, length: usize, _: ChecksumForm) -> Option<()> {
        self.length = self.network + length;
        self.words.resize(self.length.div_ceil(2), 0);
        Some(())
    }

    fn prepend<T: Pod>(&mut self, header: &T) -> Option<()> {
        let mut bytes = self.bytes();
        let network = self.network;
        bytes.splice(network..network, bytes_of(header).iter().copied());
        *self = Self::arriving(&bytes, self.ifindex);
        self.network = network;
        Some(())
    }
}
