//! Steers connections of processes on this host: if a connection is for a service, its destination
//! is changed in `connect()`, by `lb_common::policy::connect`. All other connections stay
//! unchanged.
//!
//! These programs run in the context of the process, or when a packet changes the state of a
//! connection. Programs for packets and other programs of this kind may interrupt them. So they use
//! no per-CPU memory except counters, which they change with a single instruction.

mod address;
mod proxy;
mod table;

use core::hint::cold_path;

use address::SocketAddress;
use aya_ebpf::EbpfContext as _;
use aya_ebpf::bindings::{
    BPF_SOCK_OPS_STATE_CB, BPF_SOCK_OPS_STATE_CB_FLAG, BPF_SOCK_OPS_TCP_CONNECT_CB, BPF_TCP_CLOSE,
    bpf_sock, bpf_sock_addr,
};
use aya_ebpf::helpers::generated::{bpf_get_netns_cookie, bpf_get_socket_cookie, bpf_set_retval};
use aya_ebpf::programs::{SockAddrContext, SockContext, SockOpsContext};
use lb_common::base::atomic::increment;
use lb_common::policy::connect::{
    ResetScope, connect, has_server_or_queue, needs_header, peer_address, prefers_proxy, refuse,
    release, synthetic_syn,
};
use lb_common::tables::counters::service_verdict_index;
use lb_common::tables::flow::FlowKey;
use lb_common::tables::proxy::ProxyRequest;
use lb_common::tables::service::{Listener, Service, ServiceId};
use lb_common::tables::socket::SocketCookie;
use lb_common::tables::verdict::{Reason, Verdict};
use lb_common::tables::{Selection, Sockets, Tables};
use lb_common::wire::addr::{Ipv4, Ipv6};

use crate::kernel;
use crate::maps::{SERVICE_VERDICTS, TARGET_COUNTERS, VERDICTS};
use crate::tables::{AddressFamily as _, Maps};

/// The system call continues.
const ALLOW: i32 = 1;
/// The system call fails.
const REJECT: i32 = 0;

/// If this is nonzero, only processes in the host's own network namespace are steered.
#[unsafe(no_mangle)]
#[unsafe(link_section = ".rodata")]
static HOST_NETWORK_ONLY: u8 = 0;

/// Only sockets in these network namespaces connect directly to a server.
#[unsafe(no_mangle)]
#[unsafe(link_section = ".rodata")]
static RESET_SCOPE: ResetScope = ResetScope::ALL;

const TCP: u32 = 6;
const AF_INET: u32 = 2;
const AF_INET6: u32 = 10;
/// -ECONNREFUSED.
const REFUSED: i32 = -111;

/// Handles `connect()` of an IPv4 socket.
#[inline(always)]
pub fn connect4(context: &SockAddrContext) -> i32 {
    if address::protocol(context.sock_addr) != TCP {
        return ALLOW;
    }
    release_earlier(cookie(context), AF_INET);
    steer::<Ipv4>(context)
}

/// Handles `connect()` of an IPv6 socket, which may connect to an IPv4-mapped address.
#[inline(always)]
pub fn connect6(context: &SockAddrContext) -> i32 {
    if address::protocol(context.sock_addr) != TCP {
        return ALLOW;
    }
    release_earlier(cookie(context), AF_INET6);
    match address::is_mapped(context.sock_addr) {
        true => steer::<MappedIpv4>(context),
        false => steer::<Ipv6>(context),
    }
}

#[inline(always)]
fn steer<F: SocketAddress>(context: &SockAddrContext) -> i32 {
    let scope = kernel::setting(&RESET_SCOPE);
    // SAFETY: the context is the one that the kernel called us with.
    match scope.contains(|| unsafe { bpf_get_netns_cookie(context.as_ptr()) }) {
        true => steer_connect::<F>(context),
        false => require_proxy::<F>(context),
    }
}

/// Sends a connection for a service to the proxy, or refuses it. This is not part of [`steer_connect`],
/// which has no stack to spare.
#[inline(never)]
fn require_proxy<F: SocketAddress>(context: &SockAddrContext) -> i32 {
    let sock_addr: *mut bpf_sock_addr = context.sock_addr;
    let (vip, port) = (F::address(sock_addr), address::port(sock_addr));
    if !F::Address::is_used()
        || proxy::host::<F::Address>().is_some_and(|host| host.is_abandoned(kernel::now()))
    {
        return ALLOW;
    }
    let Some(service) = Selection::<F::Address>::service(&Maps, &Listener::new(vip, port)) else {
        return ALLOW;
    };
    let cookie = cookie(context);
    let syn = synthetic_syn(F::bound_address(sock_addr), vip, port, cookie);
    if has_server_or_queue::<F::Address, _>(&Maps, &service)
        && proxy::divert::<F>(context, cookie, &syn.key, false)
    {
        return ALLOW;
    }
    count(&Verdict::for_service(Reason::NoTarget, service.id));
    // SAFETY: the helper takes a number, and changes the result of the system call.
    unsafe { bpf_set_retval(REFUSED) };
    REJECT
}

/// Releases an earlier connection of a socket that connects again.
///
/// This function and [`prepare`] have their own stack frames. In the caller's frame, Linux 6.18 would verify
/// the whole policy once for each way through them, and come close to its limit.
#[inline(never)]
fn release_earlier(cookie: SocketCookie, family: u32) -> bool {
    release_socket(cookie, family);
    true
}

/// IPv4 addresses that are mapped into IPv6.
pub struct MappedIpv4;

/// Returns true if the policy must select a server. If the service prefers the proxy, sends the
/// connection there instead.
#[inline(never)]
fn prepare<F: SocketAddress>(
    context: &SockAddrContext,
    service: &Service,
    cookie: SocketCookie,
    key: &FlowKey<F::Address>,
) -> bool {
    if !is_steered_process(context)
        || proxy::host::<F::Address>().is_some_and(|host| host.is_abandoned(kernel::now()))
    {
        return false;
    }
    !(prefers_proxy::<F::Address, _>(&Maps, service)
        && proxy::divert::<F>(context, cookie, key, false))
}

/// Steers a TCP connection if it is for a service. Its large stack frame must not be above that of
/// [`release_earlier`].
#[inline(never)]
fn steer_connect<F: SocketAddress>(context: &SockAddrContext) -> i32 {
    let sock_addr: *mut bpf_sock_addr = context.sock_addr;
    let (vip, port) = (F::address(sock_addr), address::port(sock_addr));
    if !F::Address::is_used() || !Tables::<F::Address>::may_own_address(&Maps, vip) {
        return ALLOW;
    }
    let Some(service) = Selection::<F::Address>::service(&Maps, &Listener::new(vip, port)) else {
        return ALLOW;
    };
    let cookie = cookie(context);
    let syn = synthetic_syn(F::bound_address(sock_addr), vip, port, cookie);
    if !prepare::<F>(context, &service, cookie, &syn.key) {
        return ALLOW;
    }
    let needs_header = needs_header::<F::Address, _>(&Maps, &service);
    let mut verdict = match needs_header {
        true => Verdict {
            reason: Reason::Queued,
            ..Verdict::for_service(Reason::NoTarget, service.id)
        },
        false => connect(&Maps, cookie, &syn, &service, kernel::now()),
    };
    if verdict.reason == Reason::Queued {
        cold_path();
        if proxy::divert::<F>(context, cookie, &syn.key, !needs_header) {
            return ALLOW;
        }
        verdict = refuse(&Maps, &syn, &verdict);
    }
    count(&verdict);
    if verdict.reason != Reason::Opened {
        // SAFETY: the helper takes a number, and changes the result of the system call.
        unsafe { bpf_set_retval(REFUSED) };
        return REJECT;
    }
    if let Some(target) = Selection::<F::Address>::target(&Maps, verdict.target) {
        F::set_address(sock_addr, target.server, target.port);
    }
    ALLOW
}

/// Answers a request of the proxy. The proxy counts the connections that get no server.
#[inline(always)]
pub fn admit_proxied(request: &ProxyRequest) -> u32 {
    let verdict = proxy::admit_client(request);
    if verdict.reason == Reason::Opened {
        count(&verdict);
    }
    ProxyRequest::return_code(&verdict)
}

/// Returns true if connections of the process are steered.
#[inline(always)]
fn is_steered_process(context: &SockAddrContext) -> bool {
    let host_network_only = kernel::setting(&HOST_NETWORK_ONLY) != 0;
    // SAFETY: the helper takes the context, or null for the host's own namespace.
    let namespace = |context| unsafe { bpf_get_netns_cookie(context) };
    !host_network_only || namespace(context.as_ptr()) == namespace(core::ptr::null_mut())
}

/// Handles `getpeername()` of an IPv6 socket.
#[inline(always)]
pub fn getpeername6(context: &SockAddrContext) -> i32 {
    match address::is_mapped(context.sock_addr) {
        true => set_peer_name::<MappedIpv4>(context),
        false => set_peer_name::<Ipv6>(context),
    }
}

/// Makes `getpeername()` return the VIP that the process has connected to, if the connection was
/// steered.
#[inline(always)]
pub fn set_peer_name<F: SocketAddress>(context: &SockAddrContext) -> i32 {
    if address::protocol(context.sock_addr) != TCP {
        return ALLOW;
    }
    let (cookie, port) = (cookie(context), address::port(context.sock_addr));
    if let Some((vip, port)) = peer_address::<F::Address, _>(&Maps, cookie) {
        F::set_address(context.sock_addr, vip, port);
    } else if let Some((vip, port)) = proxy::requested_address::<F>(cookie, port) {
        F::set_address(context.sock_addr, vip, port);
    }
    ALLOW
}

/// Handles the last `close()` of a socket.
#[inline(always)]
pub fn closed(context: &SockContext) -> i32 {
    let socket: *mut bpf_sock = context.sock;
    // SAFETY: the kernel called us with this socket.
    let (family, protocol) = unsafe { ((*socket).family, (*socket).protocol) };
    if protocol == TCP {
        // SAFETY: the context is the one that the kernel called us with.
        let cookie = SocketCookie(unsafe { bpf_get_socket_cookie(context.as_ptr()) });
        release_socket(cookie, family);
    }
    ALLOW
}

/// Handles an event of a TCP connection: removes the entry of a steered socket when its connection
/// ends.
///
/// [`closed`] is not enough: a process can keep the socket and connect it to another address, and
/// [`closed`] is not called for sockets that belong to the kernel (Multipath TCP, NFS).
#[inline(always)]
pub fn connection_event(context: &SockOpsContext) -> u32 {
    // SAFETY: the context is the one that the kernel called us with.
    let cookie = || SocketCookie(unsafe { bpf_get_socket_cookie(context.as_ptr()) });
    match context.op() {
        BPF_SOCK_OPS_TCP_CONNECT_CB => {
            let cookie = cookie();
            if Sockets::<Ipv4>::socket(&Maps, cookie).is_some()
                || Sockets::<Ipv6>::socket(&Maps, cookie).is_some()
            {
                // Without this flag, there are no events for changes of the state.
                let flags = context.cb_flags() | BPF_SOCK_OPS_STATE_CB_FLAG;
                let _ = context.set_cb_flags(flags as i32);
            } else {
                proxy::announce(context, cookie);
            }
        }
        BPF_SOCK_OPS_STATE_CB if context.arg(1) == BPF_TCP_CLOSE => {
            release_socket(cookie(), context.family());
        }
        _ => {}
    }
    ALLOW as u32
}

/// Removes the entry of a socket, which may be an IPv4 or an IPv6 socket.
#[inline(always)]
pub fn release_any_family(cookie: SocketCookie) {
    release_socket(cookie, AF_INET6);
}

/// Removes the entry of a socket. An IPv6 socket has its entry in the IPv4 tables if it is
/// connected to an IPv4-mapped address.
#[inline(always)]
fn release_socket(cookie: SocketCookie, family: u32) {
    release::<Ipv4, _>(&Maps, cookie);
    if Ipv6::is_used() && family == AF_INET6 {
        release::<Ipv6, _>(&Maps, cookie);
    }
}

#[inline(always)]
fn cookie(context: &SockAddrContext) -> SocketCookie {
    // SAFETY: the context is the one that the kernel called us with.
    SocketCookie(unsafe { bpf_get_socket_cookie(context.as_ptr()) })
}

/// Counts the verdict for a `connect()` like the verdict for a SYN, but without bytes. The end of
/// the handshake does not pass through the balancer, so an admitted connection also counts as
/// established.
#[inline(always)]
fn count(verdict: &Verdict) {
    count_total(verdict.reason);
    if verdict.reason != Reason::Opened {
        cold_path();
        count_for_service(verdict.service, verdict.reason);
    } else {
        // For the service, only `Established` is counted, and not `Opened`.
        count_total(Reason::Established);
        count_for_service(verdict.service, Reason::Established);
        if let Some(counters) = TARGET_COUNTERS.get_ptr_mut(verdict.target.0) {
            // SAFETY: the element belongs to this CPU, and exists as long as the map.
            unsafe {
                increment(&raw mut (*counters).opened);
                increment(&raw mut (*counters).established);
            }
        }
    }
}

#[inline(always)]
fn count_total(reason: Reason) {
    if let Some(traffic) = VERDICTS.get_ptr_mut(reason as u32) {
        // SAFETY: the element belongs to this CPU, and exists as long as the map.
        unsafe { increment(&raw mut (*traffic).packets) };
    }
}

#[inline(always)]
fn count_for_service(service: ServiceId, reason: Reason) {
    if let Some(packets) = SERVICE_VERDICTS.get_ptr_mut(service_verdict_index(service, reason)) {
        // SAFETY: the element belongs to this CPU, and exists as long as the map.
        unsafe { increment(packets) };
    }
}
