//! The hooks through which the host's firewall judges SYNs: see [`lb_common::policy::firewall`].
//!
//! Only the hook on the NIC depends on the loaded features. The others stay attached if the data path
//! is extended.

use aya_ebpf::bindings::bpf_hdr_start_off::BPF_HDR_START_NET;
use aya_ebpf::bindings::{__sk_buff, BPF_ANY, bpf_sk_lookup};
use aya_ebpf::helpers::generated::{bpf_skb_load_bytes, bpf_skb_load_bytes_relative};
use aya_ebpf::maps::lpm_trie::Key;
use lb_common::policy::firewall;
use lb_common::tables::Selection as _;
use lb_common::tables::firewall::{Arrival, Detour, JudgedSyn, JudgedSyns, OTHER_NICS, Stage};
use lb_common::tables::flow::FlowKey;
use lb_common::tables::peers::LOOPBACK;
use lb_common::tables::service::Listener;
use lb_common::wire::addr::{Address, Ipv4, Ipv6, Port};
use lb_common::wire::eth::EthernetHeader;
use lb_common::wire::frame::Headers;
use lb_common::wire::network::NetworkHeader as _;
use lb_common::wire::tcp::{Flags, TcpHeader};

use crate::kernel;
use crate::maps::{CLOSED, FALLBACKS, JUDGED_SYNS, NIC_DETOURS, NULL_ROUTES};
use crate::packet::{has_socket, is_own_lookup};
use crate::report::mapped;
use crate::tables::{AddressFamily, Maps, copy};

/// Nonzero if the firewall judges SYNs. The agent sets this before it loads the program.
#[unsafe(no_mangle)]
#[unsafe(link_section = ".rodata")]
static OBEYS_FIREWALL: u8 = 0;

/// Nonzero if the hook is XDP, which cannot copy a packet. XDP then passes the SYNs for services, and
/// the program at TC ingress processes only these.
#[unsafe(no_mangle)]
#[unsafe(link_section = ".rodata")]
static TC_FOLLOWS_XDP: u8 = 0;

/// Nonzero if the context of a lookup has the NIC, as from Linux 5.17.
#[unsafe(no_mangle)]
#[unsafe(link_section = ".rodata")]
static LOOKUP_HAS_NIC: u8 = 0;

const AF_INET: u32 = 2;
const IPPROTO_TCP: u32 = 6;

/// Returns true if the firewall judges SYNs. The verifier knows the answer, and removes the code for
/// the other case.
#[inline(always)]
pub fn is_obeyed() -> bool {
    kernel::setting(&OBEYS_FIREWALL) != 0
}

/// Returns true if the program at TC ingress only processes the SYNs that XDP passes to it.
#[inline(always)]
pub fn tc_follows_xdp() -> bool {
    kernel::setting(&TC_FOLLOWS_XDP) != 0
}

impl<A: Address> JudgedSyns<A> for Maps {
    #[inline(always)]
    fn judged_syn(&self, key: &FlowKey<A>) -> Option<JudgedSyn> {
        copy(JUDGED_SYNS.get_ptr(&mapped(key)))
    }

    #[inline(always)]
    fn insert_judged_syn(&self, key: &FlowKey<A>, syn: &JudgedSyn) {
        // If this fails, the client retransmits its SYN.
        let _ = JUDGED_SYNS.insert(&mapped(key), syn, u64::from(BPF_ANY));
    }

    #[inline(always)]
    fn advance_judged_syn(&self, key: &FlowKey<A>, stage: Stage, since: u16) {
        if let Some(syn) = JUDGED_SYNS.get_ptr_mut(&mapped(key)) {
            // SAFETY: the entry was found in this run of the program, so its memory is not freed.
            // Each field is changed by one store.
            unsafe {
                if (*syn).stage.0 < stage.0 {
                    (&raw mut (*syn).since).write_volatile(since);
                    (&raw mut (*syn).stage).write_volatile(stage);
                }
            }
        }
    }

    #[inline(always)]
    fn set_delayed(&self, key: &FlowKey<A>) {
        if let Some(syn) = JUDGED_SYNS.get_ptr_mut(&mapped(key)) {
            // SAFETY: the entry was found in this run of the program, so its memory is not freed.
            unsafe { (&raw mut (*syn).detour).write_volatile(Detour::DELAYED) };
        }
    }

    #[inline(always)]
    fn remove_judged_syn(&self, key: &FlowKey<A>) {
        let _ = JUDGED_SYNS.remove(&mapped(key));
    }
}

/// Returns true if a service listens on this port at all addresses, also those that the tables lack.
#[inline(always)]
fn has_wildcard<A: Address>(key: &FlowKey<A>) -> bool {
    let listener = Listener::new(A::default().mapped(), key.destination_port);
    FALLBACKS.get_ptr(&listener).is_some()
}

#[inline(always)]
fn detour_of_other_nics() -> Option<u8> {
    // A reference to the constant would need a further map.
    let key = OTHER_NICS;
    copy(NIC_DETOURS.get_ptr(&key))
}

/// A SYN on its way to a listener.
struct Syn<'a, A> {
    key: &'a FlowKey<A>,
    nic: u32,
}

impl<A: Address> Arrival for Syn<'_, A> {
    #[inline(always)]
    fn has_fallback(&self) -> bool {
        let listener = Listener::new(self.key.destination.mapped(), self.key.destination_port);
        FALLBACKS.get_ptr(&listener).is_some() || has_wildcard(self.key)
    }

    #[inline(always)]
    fn detour_of_nic(&self) -> Detour {
        let own = copy(NIC_DETOURS.get_ptr(&self.nic));
        let detour = own.or_else(detour_of_other_nics);
        detour.map_or(Detour::NONE, Detour)
    }

    #[inline(always)]
    fn has_null_route(&self) -> bool {
        let key = Key::new(128, self.key.source.mapped());
        NULL_ROUTES.get(&key).is_some_and(|&is_null| is_null != 0)
    }
}

/// Returns true if the listener has answered the SYN with this key. With SYN cookies, no socket shows
/// this.
#[inline(always)]
pub fn is_proxied<A: Address>(key: &FlowKey<A>) -> bool {
    is_obeyed() && (Maps.judged_syn(key)).is_some_and(|syn| syn.stage == Stage::PROXIED)
}

/// Returns true if the kernel path has taken the SYN with this key. The host's connection tracking has
/// only seen that SYN, so a firewall would drop further packets as invalid, without a RST.
#[inline(never)]
pub fn was_forwarded<A: Address>(key: &FlowKey<A>) -> bool {
    (Maps.judged_syn(key)).is_some_and(|syn| syn.stage == Stage::FORWARDED)
}

/// Tells the agent if a FIN or RST with this key closes a connection that the firewall has judged.
#[inline(always)]
pub fn report_close<A: Address>(key: &FlowKey<A>) -> bool {
    // If the buffer is full, the host's entry expires by itself.
    firewall::note_close(&Maps, key) && CLOSED.output::<FlowKey<Ipv6>>(&mapped(key), 0).is_ok()
}

/// The addresses and ports for which the host looks up a listener.
enum Lookup {
    V4(FlowKey<Ipv4>),
    V6(FlowKey<Ipv6>),
}

/// Returns `None` if the lookup is not for TCP.
#[inline(always)]
fn read_lookup(lookup: *const bpf_sk_lookup) -> Option<Lookup> {
    macro_rules! read {
        ($($field:tt)+) => {
            // SAFETY: the kernel called us with this context. Volatile, because the verifier only
            // allows loads of single fields.
            unsafe { (&raw const (*lookup).$($field)+).read_volatile() }
        };
    }
    macro_rules! read_v6 {
        ($field:ident) => {
            Ipv6([
                read!($field[0]),
                read!($field[1]),
                read!($field[2]),
                read!($field[3]),
            ])
        };
    }
    if read!(protocol) != IPPROTO_TCP {
        return None;
    }
    let source_port = Port(read!(remote_port));
    let destination_port = Port::new(read!(local_port) as u16);
    Some(match read!(family) {
        AF_INET => Lookup::V4(FlowKey {
            source: Ipv4(read!(remote_ip4)),
            destination: Ipv4(read!(local_ip4)),
            source_port,
            destination_port,
        }),
        _ => Lookup::V6(FlowKey {
            source: read_v6!(remote_ip6),
            destination: read_v6!(local_ip6),
            source_port,
            destination_port,
        }),
    })
}

/// Notes that the host looks for a listener.
#[inline(always)]
pub fn note_lookup(lookup: *const bpf_sk_lookup) {
    if is_own_lookup() {
        return;
    }
    match read_lookup(lookup) {
        Some(Lookup::V4(key)) => firewall::note_lookup(&Maps, &key),
        Some(Lookup::V6(key)) => firewall::note_lookup(&Maps, &key),
        None => {}
    }
}

/// Returns true if the lookup is for a service, but neither the kernel path nor the proxy serves the
/// client. The listener's filter would only let it time out.
#[inline(always)]
pub fn is_unserved(lookup: *const bpf_sk_lookup) -> bool {
    #[inline(always)]
    fn check<A: AddressFamily>(key: &FlowKey<A>, nic: u32) -> bool {
        let listener = Listener::new(key.destination, key.destination_port);
        // For a client on this host, the lookup names the NIC that has the address.
        let is_local = key.source == key.destination || key.source.is_loopback();
        let nic = if is_local { LOOPBACK } else { nic };
        let syn = Syn { key, nic };
        Maps.judged_syn(key).is_none()
            && Maps.service(&listener).is_some()
            && (syn.detour_of_nic() == Detour::NONE || !syn.has_fallback())
    }
    // A starting agent writes this entry last.
    if detour_of_other_nics().is_none() {
        return false;
    }
    let nic = match kernel::setting(&LOOKUP_HAS_NIC) {
        0 => OTHER_NICS,
        // SAFETY: the kernel called us with this context, and has the field.
        _ => unsafe { (&raw const (*lookup).ingress_ifindex).read_volatile() },
    };
    match read_lookup(lookup) {
        Some(Lookup::V4(key)) => check(&key, nic),
        Some(Lookup::V6(key)) => check(&key, nic),
        None => false,
    }
}

/// Returns a copy of the network header, and of the bytes behind its fixed part.
#[inline(always)]
fn load_headers<A: Address>(skb: *mut __sk_buff) -> Option<Headers<A::Header>> {
    let mut headers = Headers::<A::Header>::default();
    let (to, length) = (&raw mut headers, size_of::<Headers<A::Header>>() as u32);
    // SAFETY: the kernel called us with this context, and `to` has room for the bytes. Every bit
    // pattern is a valid header.
    let status =
        unsafe { bpf_skb_load_bytes_relative(skb.cast(), 0, to.cast(), length, BPF_HDR_START_NET) };
    (status == 0).then_some(headers)
}

#[inline(always)]
fn ether_type(skb: *mut __sk_buff) -> u16 {
    // SAFETY: the kernel called us with this context.
    unsafe { (*skb).protocol as u16 }
}

/// Returns true if the listener of a service may have a packet. Its connections inherit the filter.
#[inline(always)]
pub fn is_for_listener(skb: *mut __sk_buff) -> bool {
    #[inline(always)]
    fn check<A: AddressFamily>(skb: *mut __sk_buff) -> bool {
        let Some(mut headers) = load_headers::<A>(skb) else {
            return false;
        };
        // The packet begins with the TCP header, also if there are IP options.
        let (to, length) = (&raw mut headers.tcp, size_of::<TcpHeader>() as u32);
        // SAFETY: the kernel called us with this context, and `to` has room for the bytes.
        let (status, nic) = unsafe {
            let status = bpf_skb_load_bytes(skb.cast(), 0, to.cast(), length);
            (status, (*skb).ingress_ifindex)
        };
        if status != 0 || !headers.tcp.flags.intersects(Flags::SYN) {
            return status == 0;
        }
        let key = &headers.key();
        firewall::receive(&Maps, (key, headers.tcp.sequence()), &Syn { key, nic })
    }
    match ether_type(skb) {
        EthernetHeader::IPV4 => check::<Ipv4>(skb),
        _ => check::<Ipv6>(skb),
    }
}

/// Returns true if a packet that leaves the host is the RST of a service's port without a listener.
#[inline(always)]
pub fn is_reset_of_closed_port(skb: *mut __sk_buff) -> bool {
    #[inline(always)]
    fn check<A: AddressFamily>(skb: *mut __sk_buff, length: u32) -> bool {
        // Such a RST has no options, so nearly all other packets are longer.
        if length as usize != EthernetHeader::LENGTH + Headers::<A::Header>::LENGTH {
            return false;
        }
        load_headers::<A>(skb).is_some_and(|headers| {
            let key = headers.key().reversed();
            headers.network.carries_tcp().is_ok()
                && headers.tcp.flags.contains(Flags::RST | Flags::ACK)
                && firewall::note_reset(&Maps, &key, || has_socket(skb.cast(), &key))
        })
    }
    // SAFETY: the kernel called us with this context.
    let length = unsafe { (*skb).len };
    match ether_type(skb) {
        EthernetHeader::IPV4 => check::<Ipv4>(skb, length),
        EthernetHeader::IPV6 => check::<Ipv6>(skb, length),
        _ => false,
    }
}
