//! Sends a client that has to wait to the agent's proxy, and selects its server when the proxy asks
//! for one.

use aya_ebpf::EbpfContext as _;
use aya_ebpf::bindings::BPF_ANY;
use aya_ebpf::helpers::generated::bpf_get_netns_cookie;
use aya_ebpf::programs::{SockAddrContext, SockOpsContext};
use lb_common::policy::connect::admit;
use lb_common::tables::Selection;
use lb_common::tables::flow::FlowKey;
use lb_common::tables::proxy::{Host, Origin, ProxyRequest};
use lb_common::tables::service::Listener;
use lb_common::tables::socket::SocketCookie;
use lb_common::tables::verdict::{Reason, Verdict};
use lb_common::wire::addr::{Address as _, Ipv4, Ipv6, Port};
use lb_common::wire::frame::Segment;

use super::address::{self, SocketAddress};
use crate::kernel;
use crate::maps::{DIVERTED, ORIGINS};
use crate::tables::{AddressFamily, Maps};

/// Returns the entry of HOST.
#[inline(always)]
pub fn host<'a, A: AddressFamily>() -> Option<&'a Host<A>> {
    // SAFETY: the element exists as long as the map, and every bit pattern is valid.
    A::MAPS.host.get_ptr(0).map(|host| unsafe { &*host })
}

#[inline(always)]
fn is_proxy_port<A: AddressFamily>(port: Port) -> bool {
    host::<A>().is_some_and(|host| host.port == port)
}

/// Changes the destination of a `connect()` to the proxy. Returns false if the process cannot reach
/// it, or no agent runs.
#[inline(always)]
pub fn divert<F: SocketAddress>(
    context: &SockAddrContext,
    cookie: SocketCookie,
    key: &FlowKey<F::Address>,
    is_counted: bool,
) -> bool {
    let Some(host) = host::<F::Address>() else {
        return false;
    };
    // SAFETY: the context is the one that the kernel called us with.
    let namespace = unsafe { bpf_get_netns_cookie(context.as_ptr()) };
    let Some(address) = host.proxy_address(namespace, F::LOOPBACK, kernel::now()) else {
        return false;
    };
    if address == F::LOOPBACK && address::is_bound_to_nic(context.sock_addr) {
        return false;
    }
    let origin = Origin {
        key: FlowKey {
            source: key.source.mapped(),
            destination: key.destination.mapped(),
            source_port: key.source_port,
            destination_port: key.destination_port,
        },
        is_counted: u32::from(is_counted),
    };
    if DIVERTED.insert(&cookie, &origin, BPF_ANY.into()).is_err() {
        return false;
    }
    F::set_address(context.sock_addr, address, host.port);
    true
}

/// Returns the VIP and port that a socket has asked for, if it is connected to the proxy at `port`.
#[inline(always)]
pub fn requested_address<F: SocketAddress>(
    cookie: SocketCookie,
    port: Port,
) -> Option<(F::Address, Port)> {
    if !is_proxy_port::<F::Address>(port) {
        return None;
    }
    let key = &diverted(cookie)?.key;
    Some((F::from_mapped(key.destination), key.destination_port))
}

/// If a socket connects to the proxy, stores its origin under its own address and port, which are
/// only known after the hook in `connect()`.
#[inline(always)]
pub fn announce(context: &SockOpsContext, cookie: SocketCookie) {
    let port = address::remote_port(context.ops);
    if !is_proxy_port::<Ipv4>(port) && !is_proxy_port::<Ipv6>(port) {
        return;
    }
    let Some(origin) = diverted(cookie) else {
        return;
    };
    let (v4, v6, port) = address::local_address(context.ops);
    let address = match origin.key.destination.to_mapped_ipv4() {
        Some(_) => v4.mapped(),
        None => v6,
    };
    // If this fails, the proxy resets the connection.
    let _ = ORIGINS.insert(&Origin::key_for(address, port), origin, BPF_ANY.into());
}

#[inline(always)]
fn diverted<'a>(cookie: SocketCookie) -> Option<&'a Origin> {
    // SAFETY: the entry was found in this run of the program, so its memory is not freed.
    DIVERTED.get_ptr(&cookie).map(|origin| unsafe { &*origin })
}

/// Selects a server for a client of the proxy, and counts the connection.
#[inline(always)]
pub fn admit_client(request: &ProxyRequest) -> Verdict {
    match request.key.destination.to_mapped_ipv4() {
        Some(_) => admit_in_family::<Ipv4>(request),
        None => admit_in_family::<Ipv6>(request),
    }
}

#[inline(always)]
fn admit_in_family<F: SocketAddress>(request: &ProxyRequest) -> Verdict {
    let ProxyRequest { cookie, key, tried } = request;
    let key = FlowKey {
        source: F::from_mapped(key.source),
        destination: F::from_mapped(key.destination),
        source_port: key.source_port,
        destination_port: key.destination_port,
    };
    let listener = Listener::new(key.destination, key.destination_port);
    let service = || Selection::<F::Address>::service(&Maps, &listener);
    let Some(service) = F::Address::is_used().then(service).flatten() else {
        return Verdict::without_service(Reason::NoTarget);
    };
    let syn = Segment {
        key,
        ..Segment::default()
    };
    match admit(&Maps, *cookie, &syn, &service, tried, kernel::now()) {
        Ok(target) => Verdict {
            target,
            ..Verdict::for_service(Reason::Opened, service.id)
        },
        Err(reason) => Verdict::for_service(reason, service.id),
    }
}
