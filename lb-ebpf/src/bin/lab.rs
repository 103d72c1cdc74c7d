//! Programs for the lab.
//!
//! - `lab_pass`: with native XDP on veth, packets that the peer sends with XDP_TX are lost, unless
//!   the receiving end has an XDP program, too.
//! - `lab_decap`: the end of an IPIP tunnel, for kernels without the driver.
//! - `lab_accept`, `lab_bounce`: simulate programs of other software, which pass no packets on to
//!   the programs after them.

#![no_std]
#![no_main]
#![allow(missing_docs, reason = "a program's entry point is no API")]

use aya_ebpf::EbpfContext as _;
use aya_ebpf::bindings::TC_ACT_OK;
use aya_ebpf::bindings::xdp_action::{XDP_DROP, XDP_PASS, XDP_TX};
use aya_ebpf::helpers::generated::bpf_xdp_adjust_head;
use aya_ebpf::macros::{classifier, xdp};
use aya_ebpf::programs::{TcContext, XdpContext};

/// Length of an Ethernet header.
const ETH: usize = 14;
/// Length of the outer header, which has no options and no extensions.
const IPV4: usize = 20;
const IPV6: usize = 40;
/// Offset of the Ethernet type, and its values.
const ETHER_TYPE: usize = 12;
const ETHER_IPV4: [u8; 2] = [0x08, 0x00];
const ETHER_IPV6: [u8; 2] = [0x86, 0xdd];
/// Offsets of an IPv4 header's length, fragment bits and protocol.
const IPV4_LENGTH: usize = ETH;
const IPV4_FRAGMENT: usize = ETH + 6;
const IPV4_PROTOCOL: usize = ETH + 9;
/// Offset of an IPv6 header's protocol.
const IPV6_NEXT: usize = ETH + 6;
/// Protocol numbers of IPv4 in IPv4, and of IPv6 in IPv6.
const IN_IPV4: u8 = 4;
const IN_IPV6: u8 = 41;

/// Passes every packet.
#[xdp]
pub fn lab_pass(_: XdpContext) -> u32 {
    XDP_PASS
}

/// Passes every packet to the host's network stack, and skips the programs after this one.
#[classifier]
pub fn lab_accept(_: TcContext) -> i32 {
    TC_ACT_OK
}

/// Sends every packet back.
#[xdp]
pub fn lab_bounce(_: XdpContext) -> u32 {
    XDP_TX
}

/// Removes the outer header of tunnel packets. Passes every packet.
#[xdp]
pub fn lab_decap(context: XdpContext) -> u32 {
    if first_bytes(&context).is_some_and(is_tunnelled_ipv4) {
        strip::<IPV4>(&context)
    } else if first_bytes(&context).is_some_and(is_tunnelled_ipv6) {
        strip::<IPV6>(&context)
    } else {
        XDP_PASS
    }
}

/// Returns true if the packet is not a fragment, has no IP options, and contains another IPv4
/// packet.
#[inline(always)]
fn is_tunnelled_ipv4(headers: &[u8; ETH + IPV4]) -> bool {
    let is_unfragmented = headers[IPV4_FRAGMENT] & 0x3f == 0 && headers[IPV4_FRAGMENT + 1] == 0;
    [headers[ETHER_TYPE], headers[ETHER_TYPE + 1]] == ETHER_IPV4
        && headers[IPV4_LENGTH] == 0x45
        && is_unfragmented
        && headers[IPV4_PROTOCOL] == IN_IPV4
}

/// Returns true if another IPv6 packet follows the IPv6 header.
#[inline(always)]
fn is_tunnelled_ipv6(headers: &[u8; ETH + IPV6]) -> bool {
    [headers[ETHER_TYPE], headers[ETHER_TYPE + 1]] == ETHER_IPV6 && headers[IPV6_NEXT] == IN_IPV6
}

/// Removes the outer header of `OUTER` bytes, and moves the Ethernet header to its place. Returns
/// `XDP_DROP` if the packet could not be changed.
#[inline(always)]
fn strip<const OUTER: usize>(context: &XdpContext) -> u32 {
    let Some(&header) = first_bytes::<ETH>(context) else {
        return XDP_DROP;
    };
    // SAFETY: the context is the one that the kernel called us with. There is no pointer into the
    // packet.
    let status = unsafe { bpf_xdp_adjust_head(context.as_ptr().cast(), OUTER as i32) };
    let start = context.data();
    if status != 0 || start + ETH > context.data_end() {
        return XDP_DROP;
    }
    // SAFETY: the range is checked, and the packet belongs to this program until it returns.
    unsafe { (start as *mut [u8; ETH]).write(header) };
    XDP_PASS
}

/// Returns the start of the packet, or `None` if the packet is too short.
///
/// The result is no copy, because the compiler would compute with the undefined bytes of a `None`. It
/// takes any register for them, and the verifier rejects the program if that register has a pointer.
#[inline(always)]
fn first_bytes<const LENGTH: usize>(context: &XdpContext) -> Option<&[u8; LENGTH]> {
    let start = context.data();
    if start + LENGTH > context.data_end() {
        return None;
    }
    // SAFETY: the range is checked, and arrays of bytes need no alignment.
    Some(unsafe { &*(start as *const [u8; LENGTH]) })
}

#[panic_handler]
fn panic(_: &core::panic::PanicInfo<'_>) -> ! {
    loop {}
}
