//! Packets in socket buffers, at TC ingress and egress.
//!
//! A TCP checksum is either complete or partial. In addition, the kernel may have stored a sum that
//! the NIC has computed over the whole packet, which must stay valid. A partial checksum equals the
//! sum of the pseudo header. So a checksum with any other value is complete, and this module
//! changes it directly. But a complete checksum can equal the sum of the pseudo header by chance,
//! and only the kernel can tell the two cases apart. So this module calls the kernel's helpers if a
//! checksum has that value, and also if the buffer contains several segments (GSO).

use aya_ebpf::EbpfContext as _;
use aya_ebpf::bindings::bpf_adj_room_mode::BPF_ADJ_ROOM_MAC;
use aya_ebpf::bindings::{
    __sk_buff, BPF_F_ADJ_ROOM_ENCAP_L3_IPV4, BPF_F_ADJ_ROOM_ENCAP_L3_IPV6, BPF_F_INGRESS,
    BPF_F_PSEUDO_HDR, TC_ACT_SHOT, TC_ACT_UNSPEC,
};
use aya_ebpf::helpers::generated::{
    bpf_clone_redirect, bpf_csum_diff, bpf_csum_update, bpf_skb_adjust_room, bpf_skb_change_tail,
    bpf_skb_load_bytes, bpf_skb_pull_data,
};
use aya_ebpf::programs::TcContext;
use lb_common::datapath::{Packet, PacketResult};
use lb_common::packet::emit::{self, ChecksumForm};
use lb_common::packet::nat::{ChecksumStep, PartialChecksum, Rewrite};
use lb_common::tables::flow::FlowKey;
use lb_common::tables::layout::{Pod, bytes_of};
use lb_common::tables::queue::QueuedFrame;
use lb_common::tables::verdict::PacketAction;
use lb_common::wire::addr::Address;
use lb_common::wire::big_tcp;
use lb_common::wire::checksum::{self, Sum};
use lb_common::wire::eth::{EthernetHeader, VlanTag};
use lb_common::wire::frame::Headers;
use lb_common::wire::ipv4::Ipv4Header;
use lb_common::wire::ipv6::Ipv6Header;
use lb_common::wire::network::NetworkHeader;
use lb_common::wire::tcp::{TcpHeader, TcpOptions};

use super::{Buffer as _, Frame, Hook, jumbogram, socket_lookup};
use crate::features::{self, FeatureSet};
use crate::{firewall, kernel};

/// Largest number of bytes that are read: an ICMPv6 error about a TCP packet, after an Ethernet
/// header and two VLAN tags.
const LINEAR_LENGTH: usize = 136;

/// Length of an Ethernet header with two VLAN tags.
const ETHERNET_LENGTH_MAX: usize = EthernetHeader::LENGTH + VlanTag::MAX * VlanTag::LENGTH;

/// BPF_F_IPV6, since Linux 6.16: tells the helper that IPv6 addresses have changed. Unlike IPv4,
/// IPv6 has no header checksum that compensates for such a change. An older kernel rejects the
/// flag, and can only treat the change as if IPv4 addresses had changed. Then the sum that a NIC
/// has computed over the whole packet is wrong, and the receiver has to compute it again.
const IPV6: u64 = 1 << 7;

/// The mark of a copy, until it is back at the hook. No firewall rule and no route sees it.
const COPY_MARK: u32 = u32::from_be_bytes(*b"lbfw");

/// The mark of a packet for a server on this host, until it is back at the hook.
const DELIVERED_MARK: u32 = u32::from_be_bytes(*b"lbin");

/// Nonzero if one of the NICs is a bridge. The agent sets this before it loads the program.
#[unsafe(no_mangle)]
#[unsafe(link_section = ".rodata")]
static HAS_BRIDGE: u8 = 0;

/// The packet that the program was called for.
pub type TcPacket = Frame<TcContext>;

impl TcPacket {
    /// Returns the socket buffer, as the kernel's helpers take it.
    #[inline(always)]
    pub(super) fn skb(&self) -> *mut __sk_buff {
        self.context.as_ptr().cast()
    }

    /// Gives a rewritten packet to the host. With br_netfilter, connection tracking has already seen
    /// a packet that arrives at a bridge, with its old addresses. If it arrives again, that is forgotten.
    #[inline(always)]
    fn deliver(&self) -> i32 {
        if kernel::setting(&HAS_BRIDGE) == 0 {
            return TC_ACT_UNSPEC;
        }
        // SAFETY: the kernel called us with this context.
        unsafe { (*self.skb()).mark = DELIVERED_MARK };
        kernel::redirect(self.ifindex(), BPF_F_INGRESS).into()
    }

    /// Returns true if the packet comes from [`Self::deliver`], and makes it an ordinary packet.
    #[inline(always)]
    pub fn take_delivered_mark(&mut self) -> bool {
        kernel::setting(&HAS_BRIDGE) != 0 && self.take_mark(DELIVERED_MARK)
    }

    #[inline(always)]
    fn take_mark(&mut self, mark: u32) -> bool {
        let skb = self.skb();
        // SAFETY: the context is the one that the kernel called us with.
        unsafe {
            let has_mark = (*skb).mark == mark;
            if has_mark {
                (*skb).mark = 0;
            }
            has_mark
        }
    }

    /// Reads the length again, so that the verifier learns nothing about `self.length` from its use.
    #[inline(always)]
    pub(super) fn read_length(&self) -> usize {
        // SAFETY: the kernel called us with this context.
        unsafe { (&raw const (*self.skb()).len).read_volatile() as usize }
    }

    /// Makes the first `needed` bytes accessible.
    ///
    /// In a packet from this host, the payload is elsewhere in memory. Copying a part of it to the
    /// headers adds about half to the processing time, so this is only done if some headers are not
    /// accessible yet.
    #[inline(always)]
    fn pull(&self, needed: usize) {
        if self.context.data() + needed > self.context.data_end() {
            let length = self.read_length() as u32;
            // SAFETY: the context is the one that the kernel called us with, and there is no
            // reference to the packet yet. If this fails, headers are missing.
            unsafe { bpf_skb_pull_data(self.skb(), length.min(LINEAR_LENGTH as u32)) };
        }
    }

    /// Returns the offset of the TCP checksum.
    #[inline(always)]
    fn checksum_offset<A: Address>(&self) -> usize {
        self.network + A::Header::LENGTH as usize + core::mem::offset_of!(TcpHeader, checksum)
    }

    /// Changes the TCP checksum by `delta`, depending on what the kernel knows about it.
    #[inline(always)]
    fn change_checksum<A: Address>(&mut self, delta: u16, flags: u64) -> Option<()> {
        let offset = self.checksum_offset::<A>();
        let skb = &self.context.skb;
        skb.l4_csum_replace(offset, 0, delta as u64, flags).ok()
    }

    /// Changes the TCP checksum for new addresses with this checksum delta.
    #[inline(always)]
    fn change_pseudo_header<A: Address>(&mut self, delta: u16) -> Option<()> {
        let flags = BPF_F_PSEUDO_HDR as u64;
        if A::Header::ETHER_TYPE == EthernetHeader::IPV6 {
            let changed = self.change_checksum::<A>(delta, flags | IPV6);
            if changed.is_some() {
                return changed;
            }
        }
        self.change_checksum::<A>(delta, flags)
    }

    /// Changes a TCP checksum that may be partial.
    #[inline(always)]
    fn change_unknown_checksum<A: Address>(&mut self, rewrite: &Rewrite<A>) -> Option<()> {
        let before = self.headers::<A>()?.1.tcp.checksum;
        self.change_pseudo_header::<A>(rewrite.address_delta)?;
        let field = &mut self.headers::<A>()?.1.tcp.checksum;
        if *field == before {
            // An unchanged field does not show whether the checksum is partial, so the kernel's
            // helper has to apply the port change.
            return self.change_checksum::<A>(rewrite.port_delta, 0);
        }
        // A partial checksum does not include the ports. In a complete one, the changes of the
        // ports and of the field cancel each other, so a sum over the whole packet stays valid.
        if !checksum::was_partial(before, rewrite.address_delta, *field) {
            *field = checksum::update(*field, rewrite.port_delta);
        }
        Some(())
    }

    /// Returns the length of each segment's payload if the buffer contains several segments, and 0
    /// otherwise.
    #[inline(always)]
    fn gso_size(&self) -> u32 {
        // SAFETY: the context is the one that the kernel called us with.
        unsafe { (*self.skb()).gso_size }
    }

    /// Returns the sum over the network and TCP header.
    #[inline(always)]
    fn headers_sum<A: Address>(&mut self) -> Option<Sum> {
        let headers = self.context.at::<Headers<A::Header>>(self.network)?;
        let length = size_of::<Headers<A::Header>>() as u32;
        // SAFETY: `at` has checked the range, and the helper only reads it.
        let sum = unsafe { bpf_csum_diff(core::ptr::null_mut(), 0, headers.cast(), length, 0) };
        u32::try_from(sum)
            .ok()
            .map(|sum| Sum::default().add_u32(sum))
    }

    /// Inserts `header` before the network header.
    #[inline(always)]
    fn insert_header<T: Pod>(&mut self, header: &T, flags: u64) -> Option<()> {
        let header_length = size_of::<T>();
        let mode = BPF_ADJ_ROOM_MAC;
        // SAFETY: the kernel called us with this context, and `&mut self` excludes references.
        let status = unsafe { bpf_skb_adjust_room(self.skb(), header_length as i32, mode, flags) };
        if status != 0 {
            return None;
        }
        self.length += header_length;
        self.pull(LINEAR_LENGTH);
        let header_start = self.context.at::<T>(self.network)?;
        // SAFETY: `at` has checked the range, and for the alignment see `Buffer::windows`.
        unsafe { header_start.write(*header) };
        self.update_packet_sum(checksum::sum(bytes_of(header)).fold());
        Some(())
    }
}

impl Hook for TcPacket {
    #[inline(always)]
    fn partial_checksum(&self) -> PartialChecksum {
        PartialChecksum::Keep
    }

    #[inline(always)]
    fn length(&self) -> usize {
        self.length
    }

    #[inline(always)]
    fn pull_headers(&mut self) {
        self.pull(LINEAR_LENGTH);
    }

    #[inline(always)]
    fn copy_frame(&self, to: &mut QueuedFrame) -> Option<()> {
        let skb = self.skb();
        // SAFETY: the context is the one that the kernel called us with.
        let (has_vlan, vlan_type, vlan_control) =
            unsafe { ((*skb).vlan_present, (*skb).vlan_proto, (*skb).vlan_tci) };
        // The kernel has moved the outer VLAN tag from the frame to the metadata of the socket
        // buffer.
        (to.vlan_type, to.vlan_control) = match has_vlan {
            0 => (0, 0),
            _ => (vlan_type as u16, (vlan_control as u16).to_be()),
        };
        // From this form, the verifier learns both limits of the length.
        let last = kernel::opaque((self.length as u32).wrapping_sub(1));
        let length = (last & (QueuedFrame::LENGTH_MAX as u32 - 1)) + 1;
        let to = to.words.as_mut_ptr();
        // SAFETY: the kernel called us with this context, and `to` has room for the bytes.
        let status = unsafe { bpf_skb_load_bytes(skb.cast(), 0, to.cast(), length) };
        (status == 0 && self.length <= QueuedFrame::LENGTH_MAX).then_some(())
    }

    #[inline(always)]
    fn follows_xdp() -> bool {
        firewall::tc_follows_xdp()
    }

    #[inline(always)]
    fn take_copy_mark(&mut self) -> Option<bool> {
        Some(self.take_mark(COPY_MARK))
    }

    #[inline(always)]
    fn has_connection<A>(&self, key: &FlowKey<A>) -> bool {
        socket_lookup::has_connection(self.skb().cast(), key)
    }

    #[inline(always)]
    fn queue_copy(&mut self) {
        let (skb, ifindex) = (self.skb(), self.ifindex());
        // SAFETY: the kernel called us with this context, and `&mut self` excludes references to
        // the packet. If the helper fails, the client retransmits its SYN.
        unsafe {
            let mark = core::mem::replace(&mut (*skb).mark, COPY_MARK);
            bpf_clone_redirect(skb, ifindex, BPF_F_INGRESS.into());
            (*skb).mark = mark;
        }
    }

    #[inline(never)]
    fn hide_jumbo_option(&mut self) -> bool {
        jumbogram::hide_option(self).is_some()
    }

    #[inline(never)]
    fn restore_jumbo_option(&mut self) -> bool {
        jumbogram::restore_option(self).is_some()
    }

    #[inline(never)]
    fn remove_jumbo_option(&mut self) -> bool {
        jumbogram::remove_option(self).is_some()
    }

    #[inline(always)]
    fn return_code(&self, result: &PacketResult) -> i32 {
        match result.verdict.action() {
            PacketAction::Pass => TC_ACT_UNSPEC,
            PacketAction::Deliver => self.deliver(),
            PacketAction::Transmit | PacketAction::Reset | PacketAction::Notify => {
                kernel::redirect(result.ifindex, 0).into()
            }
            PacketAction::Drop => TC_ACT_SHOT,
        }
    }
}

impl Packet for TcPacket {
    #[inline(always)]
    fn ether_type(&mut self) -> Option<u16> {
        self.pull(ETHERNET_LENGTH_MAX + size_of::<Headers<Ipv4Header>>());
        let ether_type = self.find_network()?;
        if ether_type == EthernetHeader::IPV6 {
            self.pull(ETHERNET_LENGTH_MAX + size_of::<Headers<Ipv6Header>>());
        }
        Some(ether_type)
    }

    #[inline(always)]
    fn available(&self) -> usize {
        self.bytes_from_network()
    }

    #[inline(always)]
    fn is_big(&self) -> bool {
        big_tcp::is_big(self.read_length())
    }

    #[inline(always)]
    fn ifindex(&self) -> u32 {
        // SAFETY: the context is the one that the kernel called us with.
        unsafe { (*self.skb()).ifindex }
    }

    #[inline(always)]
    fn window<T: Pod>(&mut self) -> Option<(&mut EthernetHeader, &mut T)> {
        // The packet belongs to this program alone: before the kernel runs a program that writes,
        // it copies a packet that is also used elsewhere.
        // SAFETY: because of `&mut self`, there are no other references, and no helper moves the
        // packet; `network` is the offset that `ether_type` has found.
        unsafe { self.context.windows(self.network) }
    }

    #[inline(always)]
    fn has_socket<A: Address>(&self, key: &FlowKey<A>) -> bool {
        socket_lookup::has_socket(self.skb().cast(), key)
    }

    #[inline(always)]
    fn options<A: Address>(&mut self, length: usize) -> Option<&mut TcpOptions> {
        self.options_at::<A>(length)
    }

    #[inline(always)]
    fn update_packet_sum(&mut self, delta: u16) {
        // SAFETY: the context is the one that the kernel called us with. The helper fails if no NIC
        // has computed a sum: then there is nothing to change.
        unsafe { bpf_csum_update(self.skb(), delta as u32) };
    }

    #[inline(always)]
    fn longest_segment<A: Address>(&mut self, length: u32) -> u32 {
        let segment = self.gso_size();
        if segment == 0 {
            return length;
        }
        match self.headers::<A>() {
            Some((_, headers)) => {
                length.min(segment + u32::from(A::Header::LENGTH + headers.tcp.length()))
            }
            None => length,
        }
    }

    /// Never called, because partial checksums are kept.
    #[inline(always)]
    fn transport_sum<A: Address>(&self, _: u16) -> Option<Sum> {
        None
    }

    /// Leaves everything to [`Self::finish_checksum`], which can call the kernel's helpers.
    #[inline(always)]
    fn update_checksum<N: NetworkHeader>(
        _: &mut Headers<N>,
        _: (u16, u16),
        _: PartialChecksum,
    ) -> ChecksumStep {
        ChecksumStep::ComputeSum
    }

    #[inline(always)]
    fn finish_checksum<A: Address>(&mut self, rewrite: &Rewrite<A>, _: ChecksumStep) -> Option<()> {
        if rewrite.is_local == 0 && A::Header::HOP_DELTA != 0 {
            self.update_packet_sum(A::Header::HOP_DELTA);
        }
        let is_gso = self.gso_size() != 0;
        let headers = self.headers::<A>()?.1;
        if is_gso || headers.had_partial_checksum(rewrite.address_delta) {
            return self.change_unknown_checksum(rewrite);
        }
        let delta = checksum::plus(rewrite.address_delta, rewrite.port_delta);
        headers.tcp.checksum = checksum::update(headers.tcp.checksum, delta);
        // In a sum over the whole packet, the change of the field cancels the changes of the
        // addresses and ports. But with IPv4, the header checksum has already cancelled the change
        // of the addresses, so it is cancelled twice, and the stored sum must be corrected.
        if A::Header::ETHER_TYPE == EthernetHeader::IPV4 {
            self.update_packet_sum(!rewrite.address_delta);
        }
        Some(())
    }

    #[inline(always)]
    fn reset<A: Address>(&mut self, partial: PartialChecksum) -> Option<()> {
        self.truncate::<A>()?;
        let before = self.headers_sum::<A>()?;
        let form = self.checksum_form::<A>(partial)?;
        emit::reset::<A>(self.headers::<A>()?.1, form);
        let after = self.headers_sum::<A>()?;
        self.update_packet_sum(after.subtract(before).fold());
        Some(())
    }

    #[inline(always)]
    fn quoted_sum<A: Address>(&mut self, partial: PartialChecksum) -> Option<Sum> {
        let checksum = self.headers::<A>()?.1.tcp.checksum;
        let form = self.checksum_form::<A>(partial)?;
        let headers = self.headers::<A>()?.1;
        headers.tcp.checksum = checksum;
        Some(headers.quoted_sum(form))
    }

    /// Returns whether the TCP checksum is partial or complete, which only the kernel knows. The
    /// test asks the kernel for a change outside of the pseudo header, which it applies only to a
    /// complete checksum.
    #[inline(always)]
    fn checksum_form<A: Address>(&mut self, _: PartialChecksum) -> Option<ChecksumForm> {
        let before = self.headers::<A>()?.1.tcp.checksum;
        self.change_checksum::<A>(1, 0)?;
        let after = self.headers::<A>()?.1.tcp.checksum;
        Some(if before == after {
            ChecksumForm::Partial
        } else {
            ChecksumForm::Complete
        })
    }

    /// The helper can also extend a packet. It discards the sum that a NIC has computed.
    #[inline(always)]
    fn reserve<A: Address>(&mut self, length: usize, _: ChecksumForm) -> Option<()> {
        self.shorten(length)
    }

    #[inline(always)]
    fn shorten(&mut self, length: usize) -> Option<()> {
        let new_length = self.network + length;
        // SAFETY: the context is the one that the kernel called us with. `&mut self` excludes any
        // reference to the packet.
        let status = unsafe { bpf_skb_change_tail(self.skb(), new_length as u32, 0) };
        if status != 0 {
            return None;
        }
        self.length = new_length;
        Some(())
    }

    #[inline(always)]
    fn prepend<T: Pod>(&mut self, header: &T) -> Option<()> {
        self.insert_header(header, 0)
    }

    #[inline(always)]
    fn can_encapsulate() -> bool {
        features::has(FeatureSet::TUNNELS)
    }

    #[inline(always)]
    fn encapsulate<N: NetworkHeader>(&mut self, outer: &N) -> Option<()> {
        // With these flags, the kernel knows how to divide the inner packet into segments.
        let flags = if N::ETHER_TYPE == EthernetHeader::IPV4 {
            BPF_F_ADJ_ROOM_ENCAP_L3_IPV4
        } else {
            BPF_F_ADJ_ROOM_ENCAP_L3_IPV6
        };
        self.insert_header(outer, flags as u64)
    }
}
