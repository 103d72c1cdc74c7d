//! The kernel program: its entry points, and what each hook does with a verdict.
//!
//! There is no policy here. Packets are processed by [`lb_common::datapath`], with access to
//! packets in [`packet`] and to maps in [`tables`]. Connections of processes on this host are
//! steered by [`lb_common::policy::connect`], from [`socket`].

#![no_std]
#![no_main]
#![cfg_attr(target_arch = "bpf", feature(asm_experimental_arch))]
#![allow(missing_docs, reason = "a program's entry point is no API")]

mod admission;
mod features;
mod firewall;
mod flows;
mod global;
mod kernel;
mod lease;
mod log;
mod maps;
mod packet;
mod pipeline;
mod policy;
mod probe;
mod reap;
mod replicate;
mod report;
mod socket;
mod tables;
mod trace;

use aya_ebpf::EbpfContext as _;
use aya_ebpf::bindings::sk_action::{SK_DROP, SK_PASS};
use aya_ebpf::bindings::{BPF_F_INGRESS, TC_ACT_SHOT, TC_ACT_UNSPEC};
use aya_ebpf::macros::{
    cgroup_sock, cgroup_sock_addr, classifier, sk_lookup, sock_ops, socket_filter, xdp,
};
use aya_ebpf::programs::{
    SkBuffContext, SkLookupContext, SockAddrContext, SockContext, SockOpsContext, TcContext,
    XdpContext,
};
use lb_common::datapath::PacketResult;
use lb_common::tables::proxy::ProxyRequest;
use lb_common::tables::socket::SocketCookie;
use lb_common::tables::verdict::{PacketAction, Reason};
use lb_common::wire::addr::{Ipv4, Ipv6};

use crate::packet::{Buffer as _, Hook as _, TcPacket, XdpPacket};

/// Processes packets that arrive on a NIC, at XDP.
// Otherwise, the compiler may turn the function that the attribute wraps into a call, which costs a
// stack frame and time.
#[xdp]
#[inline(always)]
pub fn lb(context: XdpContext) -> u32 {
    pipeline::steer(&mut XdpPacket::new(context)) as u32
}

/// Removes expired IPv4 connections from FLOWS, for the agent.
#[xdp]
pub fn lb_reap_v4(context: XdpContext) -> u32 {
    reap::reap::<Ipv4>(&context)
}

/// Removes expired IPv6 connections from FLOWS, for the agent.
#[xdp]
pub fn lb_reap_v6(context: XdpContext) -> u32 {
    reap::reap::<Ipv6>(&context)
}

/// Reserves an IPv4 source port for the agent's path check.
#[xdp]
pub fn lb_reserve_v4(context: XdpContext) -> u32 {
    probe::reserve::<Ipv4>(&context)
}

/// Reserves an IPv6 source port for the agent's path check.
#[xdp]
pub fn lb_reserve_v6(context: XdpContext) -> u32 {
    probe::reserve::<Ipv6>(&context)
}

/// Adds IPv4 connections of another balancer to FLOWS, for the agent.
#[xdp]
pub fn lb_replicate_v4(context: XdpContext) -> u32 {
    replicate::replicate::<Ipv4>(&context)
}

/// Adds IPv6 connections of another balancer to FLOWS, for the agent.
#[xdp]
pub fn lb_replicate_v6(context: XdpContext) -> u32 {
    replicate::replicate::<Ipv6>(&context)
}

/// Sets the clock for packets and copies the settings of the tables, for the agent. Must run before
/// all other programs. The input is the length of a jiffy in nanoseconds. Returns 0 if a table is
/// not initialized.
#[xdp]
pub fn lb_clock(context: XdpContext) -> u32 {
    let Some(jiffy_ns) = context.at::<u64>(0) else {
        return 0;
    };
    // SAFETY: `at` has checked the range; the packet is only guaranteed to begin at an even
    // address.
    kernel::set_clock(unsafe { jiffy_ns.read_unaligned() });
    u32::from(flows::copy_settings())
}

/// Runs the policy on an IPv4 SYN without changing any table, for `lb trace`.
#[xdp]
pub fn lb_trace_v4(context: XdpContext) -> u32 {
    trace::trace::<Ipv4>(context)
}

/// Runs the policy on an IPv6 SYN without changing any table, for `lb trace`.
#[xdp]
pub fn lb_trace_v6(context: XdpContext) -> u32 {
    trace::trace::<Ipv6>(context)
}

/// Processes packets that arrive on a NIC, at TC ingress.
#[classifier]
#[inline(always)]
pub fn lb_tc(context: TcContext) -> i32 {
    let mut packet = TcPacket::new(context);
    match packet.take_delivered_mark() {
        true => TC_ACT_UNSPEC,
        false => pipeline::steer(&mut packet),
    }
}

/// Processes replies of servers on this host, at TC egress.
#[classifier]
pub fn lb_egress(context: TcContext) -> i32 {
    let mut packet = TcPacket::new(context);
    let length = packet.length();
    pipeline::steer_reply(
        &mut packet,
        #[inline(always)]
        |result| finish_reply(result, length),
    )
}

/// Counts a reply that had `length` bytes. Returns the return code of the program.
#[inline(always)]
fn finish_reply(result: Option<PacketResult>, length: usize) -> i32 {
    let Some(PacketResult { verdict, ifindex }) = result else {
        return TC_ACT_UNSPEC;
    };
    report::count(&verdict, length);
    let flags = match verdict.action() {
        PacketAction::Reset | PacketAction::Drop => return TC_ACT_SHOT,
        _ if ifindex == 0 => return TC_ACT_UNSPEC,
        // The ICMP error and the header are for this host.
        PacketAction::Notify => BPF_F_INGRESS,
        _ if verdict.reason == Reason::HeaderRepeated => BPF_F_INGRESS,
        PacketAction::Pass | PacketAction::Transmit | PacketAction::Deliver => 0,
    };
    kernel::redirect(ifindex, flags).into()
}

/// Gives each SYN that reaches the listener of a service to the kernel path or to the proxy. Returns
/// the number of bytes to keep.
#[socket_filter]
pub fn lb_listener(context: SkBuffContext) -> i64 {
    match firewall::is_for_listener(context.as_ptr().cast()) {
        true => i64::from(context.len()),
        false => 0,
    }
}

/// Reports the SYNs for which the host looks up a listener.
#[sk_lookup]
pub fn lb_lookup(context: SkLookupContext) -> u32 {
    firewall::note_lookup(context.lookup);
    SK_PASS
}

/// Hides the listener of a service from clients that `lb` does not serve, so that the host refuses
/// them.
#[sk_lookup]
pub fn lb_unserved(context: SkLookupContext) -> u32 {
    match firewall::is_unserved(context.lookup) {
        true => SK_DROP,
        false => SK_PASS,
    }
}

/// Reports and drops the host's answer to an accepted SYN if no agent runs, at TC egress.
#[classifier]
pub fn lb_closed_port(context: TcContext) -> i32 {
    match firewall::is_reset_of_closed_port(context.as_ptr().cast()) {
        true => TC_ACT_SHOT,
        false => TC_ACT_UNSPEC,
    }
}

/// Steers connections of IPv4 sockets in `connect()`.
#[cgroup_sock_addr(connect4)]
#[inline(always)]
pub fn lb_connect4(context: SockAddrContext) -> i32 {
    socket::connect4(&context)
}

/// Steers connections of IPv6 sockets in `connect()`. Their destination may be an IPv4-mapped
/// address.
#[cgroup_sock_addr(connect6)]
#[inline(always)]
pub fn lb_connect6(context: SockAddrContext) -> i32 {
    socket::connect6(&context)
}

/// Returns the VIP as the peer of a steered connection, for IPv4 sockets.
#[cgroup_sock_addr(getpeername4)]
pub fn lb_peer4(context: SockAddrContext) -> i32 {
    socket::set_peer_name::<Ipv4>(&context)
}

/// Returns the VIP as the peer of a steered connection, for IPv6 sockets.
#[cgroup_sock_addr(getpeername6)]
pub fn lb_peer6(context: SockAddrContext) -> i32 {
    socket::getpeername6(&context)
}

/// Counts the connection of a closed socket as closed.
#[cgroup_sock(sock_release)]
pub fn lb_closed(context: SockContext) -> i32 {
    socket::closed(&context)
}

/// Counts the connection of a steered socket as closed when it ends.
#[sock_ops]
pub fn lb_ended(context: SockOpsContext) -> u32 {
    socket::connection_event(&context)
}

/// Removes the entry of a steered socket that no longer exists, for the agent. The input is the
/// cookie of the socket.
#[xdp]
pub fn lb_release(context: XdpContext) -> u32 {
    let Some(cookie) = context.at::<u64>(0) else {
        return 0;
    };
    // SAFETY: `at` has checked the range; the packet is only guaranteed to begin at an even
    // address.
    socket::release_any_family(SocketCookie(unsafe { cookie.read_unaligned() }));
    1
}

/// Selects a server for a client that waits in the proxy, for the agent.
#[xdp]
pub fn lb_proxy(context: XdpContext) -> u32 {
    let Some(request) = context.at::<ProxyRequest>(0) else {
        return u32::MAX;
    };
    // SAFETY: `at` has checked the range; the packet is only guaranteed to begin at an even
    // address.
    socket::admit_proxied(&unsafe { request.read_unaligned() })
}

/// The kernel only allows some helpers in programs with such a license.
#[unsafe(link_section = "license")]
#[unsafe(no_mangle)]
static LICENSE: [u8; 13] = *b"Dual MIT/GPL\0";

#[panic_handler]
fn panic(_: &core::panic::PanicInfo<'_>) -> ! {
    loop {}
}
