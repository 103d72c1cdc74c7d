//! Direct delivery: connections to a server on the host of another balancer (docs/design/0048).
//!
//! The *sending* balancer selects the server, and forwards the client's packets unchanged. The
//! *delivering* balancer treats them like packets for any server on its host, but selects nothing.
//! It sends the server's data straight to the client. The server's SYN+ACK, FIN and RST return
//! through the sending balancer, which therefore knows the state of the connection, and can retry.

use crate::policy::admit::{self, rejection};
use crate::policy::choose::{Choice, current_version};
use crate::policy::context::{Admission, PacketContext};
use crate::tables::flow::{Direction, Progress, Tick};
use crate::tables::peers::{LOOPBACK, Tag};
use crate::tables::replication::is_replicated;
use crate::tables::service::{Listener, Options};
use crate::tables::target::{Mode, TargetId};
use crate::tables::verdict::{PacketAction, Reason, Verdict};
use crate::tables::{FlowEntry as _, Tables};
use crate::wire::addr::Address;
use crate::wire::tcp::Flags;

/// A FIN or RST only returns through the sending balancer if that has forwarded a packet of the
/// connection within this many ticks. After a longer time, it may have failed.
const SENDER_TIMEOUT: u32 = Tick::from_nanoseconds(1_000_000_000).0;

/// Called if the urgent pointer is not 0. Stores it as the packet's tag and returns true, if the packet
/// comes from another balancer.
#[inline(always)]
pub fn read_tag<A: Address, T: Tables<A>>(tables: &T, context: &mut PacketContext<A>) -> bool {
    let is_tagged = is_from_peer(tables, context);
    if is_tagged {
        context.tag = Tag(u16::from_be(context.urgent));
    }
    is_tagged
}

/// Returns true if the packet's urgent pointer is a tag of another balancer.
#[inline(always)]
pub(crate) fn is_from_peer<A: Address, T: Tables<A>>(
    tables: &T,
    context: &PacketContext<A>,
) -> bool {
    !context.segment.flags.intersects(Flags::URG)
        && tables.is_peer_mac(context.return_hop.destination)
}

/// Drops an answer of a server that the connection has left for another one, and then returns true.
/// The answers of all delivering balancers have the same addresses and ports.
#[inline(always)]
pub fn is_late_answer<A: Address, T: Tables<A>>(
    tables: &T,
    context: &mut PacketContext<A>,
) -> bool {
    let is_late = context.tag == Tag::FINAL
        && tables.half_open(&context.segment.key).is_some_and(|found| {
            let target = tables.target(found.flow.target());
            found.flow.direction() == Direction::Reply
                && target.is_some_and(|target| {
                    target.vip == context.segment.key.source
                        && target.hop.destination != context.return_hop.destination
                })
        });
    if is_late {
        context.verdict = Verdict::without_service(Reason::NotDelivered);
    }
    is_late
}

/// Opens the admitted connection for direct delivery, and sets the verdict. Returns false if the
/// connection needs NAT.
#[inline(always)]
pub fn open_direct<A: Address, T: Tables<A>>(tables: &T, context: &mut PacketContext<A>) -> bool {
    let id = context.admission.choice.version.target;
    let is_direct = tables.delivery(id) != Tag::NONE
        && tables.target(id).is_some_and(|target| {
            // A host drops packets that come from outside with its own address as their source.
            let is_from_that_host = target.hop.destination == context.return_hop.destination;
            target.mode() == Mode::Nat
                && !is_from_that_host
                && tables.is_peer_mac(target.hop.destination)
        });
    if is_direct {
        context.verdict = admit::add_half_open::<A, T, true>(tables, context, 0);
    }
    is_direct && context.verdict.reason != Reason::PortsExhausted
}

/// Admits a SYN with a tag to the server on this host that the tag names. The sending balancer has
/// checked the access rules and the limits. Returns false if the SYN has a verdict instead.
#[inline(always)]
pub fn admit_delivered<A: Address, T: Tables<A>>(
    tables: &T,
    context: &mut PacketContext<A>,
) -> bool {
    let key = &context.segment.key;
    let Some(service) = tables.service(&Listener::new(key.destination, key.destination_port))
    else {
        context.verdict = Verdict::without_service(Reason::NotOurs);
        return false;
    };
    let Some(id) = context.tag.target() else {
        context.verdict = Verdict::for_service(Reason::NotDelivered, service.id);
        return false;
    };
    let version = current_version(tables, id);
    // For a leader, this is the check of the term: only the leader of this balancer accepts.
    let accepts = tables.target(version.target).is_some_and(|target| {
        target.mode() == Mode::Local
            && target.service == service.id
            && target.accepts_connections != 0
    });
    let has_one_slot = service.has_one_slot();
    // A refusal makes the sending balancer try another server. If there is none, the SYN waits or is
    // dropped, because this balancer may see the new leader a moment later.
    let options = match has_one_slot {
        true => service.options.with(Options::DROP_NO_TARGET, true),
        false => Options::default(),
    };
    if !accepts {
        context.verdict = rejection(Reason::NoTarget, service.id, options, TargetId::NONE);
        return false;
    }
    let slot = match has_one_slot {
        true => service.first_slot,
        false => Choice::NO_SLOT,
    };
    let admission = Admission {
        choice: Choice { version, slot },
        service: service.id,
        options,
        has_affinity: 0,
        is_timed: 0,
    };
    admit::set_admission(tables, context, admission);
    true
}

/// Called if a server refused a connection or has not answered. Returns true if another balancer has
/// selected the server. That balancer gets the refusal, and decides about a retry.
#[inline(always)]
pub fn leaves_retry_to_sender<A: Address, T: Tables<A>>(
    _: &T,
    context: &mut PacketContext<A>,
) -> bool {
    let is_refusal = context.verdict.reason == Reason::BackendRefused;
    let progress = match is_refusal {
        true => context.half_open_pair.flow.progress(),
        false => context.half_open.flow.progress(),
    };
    let is_delivered = progress.contains(Progress::DELIVERED);
    context.handshake_ended = u32::from(is_delivered && is_refusal);
    is_delivered
}

/// Selects the tag with which a packet, or the RST that answers it, leaves. Returns true if there
/// is one.
#[inline(always)]
pub fn choose_tag<A: Address, T: Tables<A>>(tables: &T, context: &mut PacketContext<A>) -> bool {
    let (verdict, flow) = (&context.verdict, &context.half_open.flow);
    if verdict.reason.is_forwarded() {
        if context.segment.flags.is_initial_syn() && flow.is_direct() {
            context.new_tag = match tables.delivery(flow.target()) {
                Tag::NONE => Tag::FINAL,
                tag => tag,
            };
        }
    } else if (verdict.action() == PacketAction::Reset || verdict.reason == Reason::Queued)
        && tables.is_peer_mac(context.return_hop.destination)
    {
        context.new_tag = Tag::FINAL;
    }
    context.new_tag != Tag::NONE
}

/// Selects the way of a reply of a server on this host. Returns false if the reply must leave
/// untranslated, because it is for another balancer that forwards the connection with NAT.
#[inline(always)]
pub fn choose_way_back<A: Address, T: Tables<A>>(
    tables: &T,
    context: &mut PacketContext<A>,
) -> bool {
    let (key, flow) = (&context.segment.key, &context.half_open.flow);
    let has_source_nat = flow.client_address(key) != key.destination;
    let changes_state = !context.segment.flags.is_plain_ack();
    // Such a reply is sent to the client's next hop in any case.
    let mut uses_hop = flow.hop.ifindex != context.return_hop.ifindex;
    if has_source_nat || changes_state {
        let Some(target) = tables.target(flow.target()) else {
            return false;
        };
        context.client_key = flow.pair_key(key, &target);
        match tables.flow(&context.client_key) {
            // If this host has the source address, no other balancer would get the reply.
            Some(forward) if has_source_nat => {
                if is_replicated(&forward.get()) && context.return_hop.ifindex != LOOPBACK {
                    return false;
                }
            }
            Some(forward) => {
                let forward = forward.get();
                uses_hop |= forward.progress().contains(Progress::DELIVERED)
                    && forward
                        .last_seen
                        .is_after(context.now.minus(SENDER_TIMEOUT));
            }
            None => {
                let progress = context.half_open_pair.flow.progress();
                uses_hop |= progress.contains(Progress::DELIVERED);
            }
        }
    }
    let hop = context.half_open.flow.hop.destination;
    if uses_hop && tables.is_peer_mac(hop) {
        context.new_tag = Tag::FINAL;
    }
    true
}
