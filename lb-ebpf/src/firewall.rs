//! The hooks through which the host's firewall judges SYNs: see [`lb_common::policy::firewall`].
//!
//! Only the hook on the NIC depends on the loaded features. The others stay attached if the data path
//! is extended.

use aya_ebpf::bindings::bpf_hdr_start_off::BPF_HDR_START_NET;
use aya_ebpf::bindings::{__sk_buff, BPF_ANY, bpf_sk_lookup};
use aya_ebpf::helpers::generated::bpf_skb_load_bytes_relative;
use lb_common::policy::firewall;
use lb_common::tables::Selection as _;
use lb_common::tables::firewall::{JudgedSyn, JudgedSyns, Stage};
use lb_common::tables::flow::FlowKey;
use lb_common::tables::service::Listener;
use lb_common::wire::addr::{Address, Ipv4, Ipv6, Port};
use lb_common::wire::eth::EthernetHeader;
use lb_common::wire::frame::Headers;
use lb_common::wire::network::NetworkHeader as _;
use lb_common::wire::tcp::Flags;

use crate::kernel;
use crate::maps::JUDGED_SYNS;
use crate::packet::has_socket;
use crate::report::mapped;
use crate::tables::{AddressFamily, Maps, copy};

/// Nonzero if the firewall judges SYNs. The agent sets this before it loads the program.
#[unsafe(no_mangle)]
static OBEYS_FIREWALL: u8 = 0;

/// Nonzero if the hook is XDP, which cannot copy a packet. XDP then passes the SYNs for services, and
/// the program at TC ingress processes only these.
#[unsafe(no_mangle)]
static TC_FOLLOWS_XDP: u8 = 0;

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
        copy(JUDGED_SYNS.get_ptr(mapped(key)))
    }

    #[inline(always)]
    fn insert_judged_syn(&self, key: &FlowKey<A>, syn: &JudgedSyn) {
        // If this fails, the client retransmits its SYN.
        let _ = JUDGED_SYNS.insert(mapped(key), syn, u64::from(BPF_ANY));
    }

    #[inline(always)]
    fn advance_judged_syn(&self, key: &FlowKey<A>, stage: Stage) {
        if let Some(syn) = JUDGED_SYNS.get_ptr_mut(mapped(key)) {
            // SAFETY: the entry was found in this run of the program, so its memory is not freed.
            // The stage is stored as a whole word.
            unsafe {
                if (*syn).stage.0 < stage.0 {
                    (&raw mut (*syn).stage).write_volatile(stage);
                }
            }
        }
    }

    #[inline(always)]
    fn remove_judged_syn(&self, key: &FlowKey<A>) {
        let _ = JUDGED_SYNS.remove(mapped(key));
    }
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
    match read_lookup(lookup) {
        Some(Lookup::V4(key)) => firewall::note_lookup(&Maps, &key),
        Some(Lookup::V6(key)) => firewall::note_lookup(&Maps, &key),
        None => {}
    }
}

/// Returns true if the lookup is for a service, but its SYN has passed no hook of `lb`.
#[inline(always)]
pub fn is_unserved(lookup: *const bpf_sk_lookup) -> bool {
    #[inline(always)]
    fn check<A: AddressFamily>(key: &FlowKey<A>) -> bool {
        let listener = Listener::new(key.destination, key.destination_port);
        Maps.judged_syn(key).is_none() && Maps.service(&listener).is_some()
    }
    match read_lookup(lookup) {
        Some(Lookup::V4(key)) => check(&key),
        Some(Lookup::V6(key)) => check(&key),
        None => false,
    }
}

/// Returns a copy of the headers, if the packet is TCP of this family.
#[inline(always)]
fn load_headers<A: Address>(skb: *mut __sk_buff) -> Option<Headers<A::Header>> {
    let mut headers = Headers::<A::Header>::default();
    let (to, length) = (&raw mut headers, size_of::<Headers<A::Header>>() as u32);
    // SAFETY: the kernel called us with this context, and `to` has room for the bytes. Every bit
    // pattern is a valid header.
    let status =
        unsafe { bpf_skb_load_bytes_relative(skb.cast(), 0, to.cast(), length, BPF_HDR_START_NET) };
    (status == 0 && headers.network.carries_tcp().is_ok()).then_some(headers)
}

#[inline(always)]
fn ether_type(skb: *mut __sk_buff) -> u16 {
    // SAFETY: the kernel called us with this context.
    unsafe { (*skb).protocol as u16 }
}

/// Notes that the listener of a service gets a packet.
#[inline(always)]
pub fn note_delivery(skb: *mut __sk_buff) {
    #[inline(always)]
    fn note<A: AddressFamily>(skb: *mut __sk_buff) {
        if let Some(headers) = load_headers::<A>(skb) {
            firewall::note_delivery(&Maps, &headers.key());
        }
    }
    match ether_type(skb) {
        EthernetHeader::IPV4 => note::<Ipv4>(skb),
        _ => note::<Ipv6>(skb),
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
            headers.tcp.flags.contains(Flags::RST | Flags::ACK)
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
