//! Retries: if a server refuses a connection or does not answer, the client's next SYN goes to
//! another server.
//!
//! The refusal is dropped, and the agent repeats the client's SYN. If no other server is left, the
//! connection waits in the agent's queue, or the refusal is forwarded. As soon as a server has
//! answered, the connection stays with it.

use crate::policy::admit::rejection;
use crate::policy::choose::first_free_target;
use crate::policy::context::PacketContext;
use crate::tables::Tables;
use crate::tables::flow::{FlowKey, Progress};
use crate::tables::service::{Listener, Options};
use crate::tables::target::{Target, TargetId};
use crate::tables::tried::{PackedServers, TriedServers};
use crate::tables::verdict::Reason;
use crate::wire::addr::Address;

/// Time that a server has to answer a SYN before another server is tried: 0.9 s, in ticks of 2^20
/// ns. Most clients retransmit after 1 s. If a client does so earlier, the answer of a distant
/// server may still be on its way.
const ANSWER_TIMEOUT: u32 = 858;

/// Called if a server refused a connection or has not answered its SYN. Returns true if this packet
/// is a SYN that opens the connection on another server. If the packet is a refusal and another
/// server is available, keeps the handshake for the client's next SYN.
///
/// A late answer from the first server can race with the retry: another CPU forwards the answer,
/// this CPU sends the SYN to the second server, and the client acknowledges the first answer. The
/// second server does not know this sequence number and resets the connection.
#[inline(always)]
pub fn retry_other_server<A: Address, T: Tables<A>>(
    tables: &T,
    context: &mut PacketContext<A>,
) -> bool {
    let PacketContext {
        segment,
        now,
        verdict,
        half_open,
        half_open_pair,
        tried,
        handshake_ended,
        ..
    } = context;
    let is_refusal = verdict.reason == Reason::BackendRefused;
    let (forward, reply) = if is_refusal {
        (&*half_open_pair, &*half_open)
    } else {
        (&*half_open, &*half_open_pair)
    };
    let Some(target) = tables.target(reply.flow.target()) else {
        return false;
    };
    let has_refused = reply.progress.contains(Progress::REFUSED);
    let is_due = if is_refusal {
        !reply.progress.contains(Progress::ANSWERED)
    } else {
        has_refused || !reply.flow.last_seen.is_after(now.minus(ANSWER_TIMEOUT))
    };
    let all_tried = TriedServers {
        last: reply.flow.target(),
        earlier: PackedServers(forward.server_sequence),
        unanswered: u32::from(!has_refused),
    };
    let client = if is_refusal {
        half_open.flow.pair_key(&segment.key, &target)
    } else {
        segment.key
    };
    let will_retry = is_due && has_untried_server(tables, &client, &target, &all_tried);
    if is_refusal && will_retry {
        withhold_refusal(tables, context);
        return false;
    }
    *handshake_ended = u32::from(is_refusal || will_retry);
    if will_retry {
        *tried = all_tried;
    }
    will_retry
}

/// Called if [`retry_other_server`] has returned false. If the service has a queue, a connection
/// that was refused waits for another server, or tries the same server again after a while. Returns
/// true if this packet is a SYN that opens the connection.
#[inline(always)]
pub fn wait_after_refusal<A: Address, T: Tables<A>>(
    tables: &T,
    context: &mut PacketContext<A>,
) -> bool {
    let reply = match context.verdict.reason {
        Reason::BackendRefused => &context.half_open,
        Reason::SynUnanswered => &context.half_open_pair,
        // `retry_other_server` has found another server, and has already withheld the refusal.
        _ => return false,
    };
    let Some(target) = tables.target(reply.flow.target()) else {
        return false;
    };
    let service = tables.service(&Listener::new(target.vip, target.vip_port));
    let Some(service) = service.filter(|service| service.options.contains(Options::QUEUE)) else {
        return false;
    };
    if context.verdict.reason == Reason::BackendRefused {
        if !reply.progress.contains(Progress::ANSWERED) {
            withhold_refusal(tables, context);
            context.handshake_ended = 0;
        }
        return false;
    }
    if !reply.progress.contains(Progress::REFUSED) {
        return false;
    }
    let is_retry_due = !reply
        .flow
        .last_seen
        .is_after(context.now.minus(ANSWER_TIMEOUT));
    context.handshake_ended = u32::from(is_retry_due);
    if !is_retry_due {
        let (id, options) = (service.id, service.options);
        context.verdict = rejection(Reason::NoTarget, id, options, TargetId::NONE);
    }
    is_retry_due
}

/// Keeps the handshake for the client's next SYN. The refusal is dropped.
#[inline(always)]
fn withhold_refusal<A: Address, T: Tables<A>>(tables: &T, context: &mut PacketContext<A>) {
    let half_open = &mut context.half_open;
    half_open.progress = half_open.progress.with(Progress::REFUSED);
    tables.update_half_open(&context.segment.key, half_open);
    context.verdict.reason = Reason::RefusalWithheld;
}

/// Returns true if the service allows another retry and has an available server that is not in
/// `tried`.
#[inline(always)]
fn has_untried_server<A: Address, T: Tables<A>>(
    tables: &T,
    client: &FlowKey<A>,
    target: &Target<A>,
    tried: &TriedServers,
) -> bool {
    let listener = Listener::new(target.vip, target.vip_port);
    tables.service(&listener).is_some_and(|service| {
        tried.earlier.count() < service.options.retries()
            && first_free_target(tables, &service, client, tried).is_some()
    })
}
