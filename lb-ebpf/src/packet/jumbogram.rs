//! Moves the jumbo payload option of BIG TCP out of the way and back: see
//! [`lb_common::wire::big_tcp`].
//!
//! The kernel's helper could remove and insert the option, but it marks the buffer for a check by GSO,
//! which removes the option again. A receiver behind a veth would then drop the packet.

use aya_ebpf::bindings::BPF_F_ADJ_ROOM_FIXED_GSO;
use aya_ebpf::bindings::bpf_adj_room_mode::BPF_ADJ_ROOM_MAC;
use aya_ebpf::helpers::generated::bpf_skb_adjust_room;
use lb_common::wire::big_tcp::{JumboOption, Jumbogram, SwappedJumbogram};
use lb_common::wire::eth::EthernetHeader;

use super::{Buffer as _, TcPacket};
use crate::kernel;

/// The offset of the headers. A single VLAN tag is in the metadata of the socket buffer.
const START: usize = EthernetHeader::LENGTH;
const OPTION_LENGTH: usize = size_of::<JumboOption>();

/// Returns the place of the headers, if the packet's IPv6 header is at the offset `network`.
#[inline(always)]
fn find_headers<T>(packet: &TcPacket, network: usize) -> Option<*mut T> {
    // The verifier must not learn the offset, or it would check all later code once more.
    let has_offset = kernel::hide_value(packet.network, packet.read_length()) == network;
    // SAFETY: `at` has checked the range; every bit pattern is a valid header.
    let ether_type = unsafe { (*packet.context.at::<EthernetHeader>(0)?).ether_type };
    if !has_offset || ether_type != EthernetHeader::IPV6 {
        return None;
    }
    packet.context.at(START)
}

#[inline(always)]
pub fn hide_option(packet: &mut TcPacket) -> Option<()> {
    let headers = find_headers::<Jumbogram>(packet, START)?;
    // SAFETY: the range is checked, `&mut` excludes references, and for the alignment see
    // `Buffer::windows`. Both types have the same size, and every bit pattern is valid.
    unsafe {
        if !(*headers).is_big_tcp() {
            return None;
        }
        let swapped = headers.read().swap();
        headers.cast::<SwappedJumbogram>().write(swapped);
    }
    packet.network = kernel::hide_value(START + OPTION_LENGTH, packet.read_length());
    Some(())
}

#[inline(always)]
pub fn restore_option(packet: &mut TcPacket) -> Option<()> {
    let headers = find_headers::<SwappedJumbogram>(packet, START + OPTION_LENGTH)?;
    // SAFETY: as in `hide_option`.
    unsafe { headers.cast::<Jumbogram>().write(headers.read().restore()) };
    packet.network = kernel::hide_value(START, packet.read_length());
    Some(())
}

#[inline(always)]
pub fn remove_option(packet: &mut TcPacket) -> Option<()> {
    find_headers::<SwappedJumbogram>(packet, START + OPTION_LENGTH)?;
    let (skb, flags) = (packet.skb(), BPF_F_ADJ_ROOM_FIXED_GSO as u64);
    // SAFETY: the kernel called us with this context, and `&mut` excludes references. If the helper
    // fails, the frame has no valid IPv6 header, so its receiver drops it.
    if unsafe { bpf_skb_adjust_room(skb, -(OPTION_LENGTH as i32), BPF_ADJ_ROOM_MAC, flags) } != 0 {
        return None;
    }
    packet.length = packet.read_length();
    packet.network = kernel::hide_value(START, packet.read_length());
    Some(())
}
