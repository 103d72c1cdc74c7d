//! Writes the connection log.
//!
//! If the log is off, it costs one check per packet. While a logged connection is open, its data is
//! in RECORDS. The mark [`Progress::LOGGED`] in the forward flow ensures that each connection is
//! logged once, even if it was opened before the log was turned on.
//!
//! Bytes are counted by sequence numbers, so retransmitted data counts once.

use crate::base::hash::{below, finish, mix};
use crate::base::reason::Reason;
use crate::packet::Packet;
use crate::policy::context::PacketContext;
use crate::policy::select;
use crate::tables::flow::{Direction, Flow, FlowKey, Progress, Tick};
use crate::tables::log::{ConnectionRecord, EndKind, EndedConnection};
use crate::tables::replication::is_replicated;
use crate::tables::service::ServiceId;
use crate::tables::socket::SteeredSocket;
use crate::tables::target::{Generation, Target, TargetId};
use crate::tables::timeouts::CloseKind;
use crate::tables::verdict::Verdict;
use crate::tables::{FlowEntry as _, RecordEntry as _, Tables};
use crate::wire::addr::{Address, Port};

/// Returns true if a connection is in the sample of the log, which contains one in `one_in`
/// connections. `key` is the key of the connection's forward flow.
#[inline(always)]
pub fn is_sampled<A: Address>(one_in: u32, key: &FlowKey<A>) -> bool {
    /// Makes the hash independent of the one that selects the server.
    const SALT: u32 = 0x6c6f_6721;
    match one_in {
        0 => false,
        1 => true,
        _ => {
            let hash = finish(mix(select::hash(key), SALT));
            below(hash, one_in) == 0
        }
    }
}

/// Counts the data of a packet in the middle of a connection. [`log_verdict`] counts the data of
/// all other packets. Returns `None` if there was nothing to count.
///
/// This runs before [`fast_path`](crate::datapath::fast_path) and is not part of it, because the
/// fast path has no free register.
#[inline(always)]
pub fn count_bytes<A: Address, P: Packet, T: Tables<A>>(packet: &mut P, tables: &T) -> Option<()> {
    let available = packet.available();
    let (_, headers) = packet.headers::<A>()?;
    headers.check(available).ok()?;
    let length = headers.payload_length();
    if length == 0 || !headers.tcp.flags.is_plain_ack() || !tables.may_own_destination(headers) {
        return None;
    }
    let flow = tables.flow(&headers.key())?.get();
    let target = tables.target(flow.target())?;
    if tables.generation(flow.target()) == flow.generation {
        let key = flow.forward_key(|| headers.key(), &target);
        let end = headers.tcp.sequence().wrapping_add(length as u32);
        update_bytes(tables, &key, flow.direction(), end);
    }
    Some(())
}

#[inline(always)]
fn update_bytes<A: Address, T: Tables<A>>(
    tables: &T,
    key: &FlowKey<A>,
    direction: Direction,
    end: u32,
) {
    if let Some(entry) = tables.record(key) {
        let record = entry.get();
        let (bytes, first) = match direction {
            Direction::Forward => (record.bytes_sent, record.client_first_sequence),
            Direction::Reply => (record.bytes_received, record.server_first_sequence),
        };
        entry.set_bytes(direction, ConnectionRecord::bytes_until(bytes, first, end));
    }
}

/// Logs the connection if this packet has ended it or if it was rejected, and updates the record of
/// an established connection. This is the last step of the policy. Returns true if the connection
/// has failed before it was established.
#[inline(always)]
pub fn log_verdict<A: Address, T: Tables<A>>(tables: &T, context: &PacketContext<A>) -> bool {
    let has_failed = match context.verdict.reason {
        Reason::Established
        | Reason::Forward
        | Reason::Reply
        | Reason::Closing
        | Reason::StrayReset => {
            update_record(tables, context);
            false
        }
        // These packets can belong to an established connection or to a handshake.
        Reason::ResetRelayed | Reason::CutOff => !update_record(tables, context),
        Reason::BackendRefused
        | Reason::HandshakeLost
        | Reason::NoTarget
        | Reason::NoAgent
        | Reason::TableFull
        | Reason::PortsExhausted
        | Reason::ServersFull
        | Reason::ServiceFull
        | Reason::SourceFull
        | Reason::SourceRate
        | Reason::Denied => true,
        Reason::Truncated
        | Reason::NotIp
        | Reason::Relayed
        | Reason::NotDelivered
        | Reason::QuietClose
        | Reason::Stalled
        | Reason::Probe
        | Reason::Options
        | Reason::Fragment
        | Reason::NotTcp
        | Reason::Malformed
        | Reason::NotOurs
        | Reason::Opened
        | Reason::SynRetransmitted
        | Reason::SynUnanswered
        | Reason::Handshake
        | Reason::IcmpTranslated
        | Reason::UnknownFlow
        | Reason::TooBig
        | Reason::SynLost
        | Reason::TtlExpired
        | Reason::Unfinished
        | Reason::RefusalWithheld
        | Reason::Redispatched
        | Reason::HeaderRepeated
        | Reason::HeaderPending
        | Reason::Firewall
        | Reason::Queued => false,
    };
    if has_failed {
        log_failed_connection(tables, context);
    }
    has_failed
}

/// Updates the log's data about the packet's connection, and logs the connection if it has ended.
/// Returns false if the connection is not in FLOWS.
#[inline(always)]
fn update_record<A: Address, T: Tables<A>>(tables: &T, context: &PacketContext<A>) -> bool {
    let segment = &context.segment;
    let Some(entry) = tables.flow(&segment.key) else {
        return false;
    };
    let flow = entry.get();
    let Some(target) = tables.target(flow.target()) else {
        return false;
    };
    let key = flow.forward_key(|| segment.key, &target);
    if !is_sampled(tables.log_sampling().ended, &key) {
        return true;
    }
    if context.verdict.reason == Reason::Established {
        let now = tables.now_us();
        let handshake_us = context.half_open.age_us(now);
        let record = ConnectionRecord {
            opened_us: now.wrapping_sub(handshake_us as u64),
            client_first_sequence: segment.sequence,
            server_first_sequence: context.half_open_pair.server_sequence.wrapping_add(1),
            handshake_us,
            ..ConnectionRecord::default()
        };
        tables.set_record(&key, &record);
    }
    let is_stale = tables.generation(flow.target()) != flow.generation;
    if segment.payload != 0 && !is_stale {
        let end = segment.sequence.wrapping_add(segment.payload);
        update_bytes(tables, &key, flow.direction(), end);
    }
    let Some(forward) = tables.flow(&key) else {
        return true;
    };
    let end = match CloseKind::of(forward.get().progress()) {
        _ if is_stale => end_of_stale_connection(&flow),
        None => return true,
        Some(CloseKind::Reset) => match flow.direction() {
            Direction::Forward => EndKind::ClientReset,
            Direction::Reply => EndKind::ServerReset,
        },
        Some(CloseKind::ServerFirst) => EndKind::ServerClosed,
        Some(CloseKind::ClientFirst) => EndKind::ClientClosed,
    };
    log_ended_connection(
        tables,
        &key,
        &forward,
        &target,
        (end, context.verdict.reason),
    );
    true
}

/// Returns how the connection of a stale flow has ended.
#[inline(always)]
fn end_of_stale_connection<A: Address>(flow: &Flow<A>) -> EndKind {
    match flow.generation {
        Generation::EXPIRED => EndKind::Idle,
        Generation::OPERATOR_RESET => EndKind::OperatorReset,
        Generation::CLOSED_QUIETLY => EndKind::QuietClose,
        _ => EndKind::ResetByBalancer,
    }
}

/// Logs an open connection that is about to be removed from FLOWS, because it was idle or because
/// `lb` has reset it. `key` is the key of its forward flow. Returns `None` if there is no such
/// connection. Replicated connections are skipped, because the balancer that forwards them logs
/// them.
#[inline(always)]
pub fn log_removed_connection<A: Address, T: Tables<A>>(
    tables: &T,
    key: &FlowKey<A>,
) -> Option<()> {
    let forward = tables.flow(key)?;
    let flow = forward.get();
    let target = tables.target(flow.target())?;
    if !flow.progress().is_closed()
        && !is_replicated(&flow)
        && is_sampled(tables.log_sampling().ended, key)
    {
        let end = if tables.generation(flow.target()) == flow.generation {
            EndKind::Idle
        } else {
            end_of_stale_connection(&flow)
        };
        log_ended_connection(tables, key, &forward, &target, (end, Reason::Truncated));
    }
    Some(())
}

/// Logs the end of a connection, if this has not been done yet. Removes its record in any case,
/// because another CPU may have created it after the connection was logged.
#[inline(always)]
fn log_ended_connection<A: Address, T: Tables<A>>(
    tables: &T,
    key: &FlowKey<A>,
    forward: &T::FlowEntry,
    target: &Target<A>,
    end_and_reason: (EndKind, Reason),
) {
    if !forward
        .add_progress(Progress::LOGGED)
        .contains(Progress::LOGGED)
        && let Some(mut log_entry) = tables.reserve_log_entry(end_and_reason.0)
    {
        let flow = forward.get();
        let target_info = (target.service, flow.target(), target);
        fill_entry(tables, key, target_info, end_and_reason, &mut log_entry);
        let (source, port) = flow.source_seen_by_server(key, target);
        (log_entry.source, log_entry.source_port) = (source.mapped(), port);
        (log_entry.bytes_sent, log_entry.bytes_received) =
            (EndedConnection::UNKNOWN, EndedConnection::UNKNOWN);
        if let Some(entry) = tables.record(key) {
            let record = entry.get();
            log_entry.opened_us = record.opened_us;
            log_entry.handshake_us = record.handshake_us;
            log_entry.bytes_sent = record.bytes_sent;
            if flow.sees_all_replies(target) {
                log_entry.bytes_received = record.bytes_received;
            }
        }
        tables.log(log_entry);
    }
    tables.remove_record(key);
}

/// Logs a connection that was never established.
#[inline(always)]
fn log_failed_connection<A: Address, T: Tables<A>>(tables: &T, context: &PacketContext<A>) {
    let (segment, verdict) = (&context.segment, &context.verdict);
    let sampling = tables.log_sampling();
    let one_in = match verdict.reason {
        // The client canceled the connection.
        Reason::ResetRelayed => sampling.ended,
        _ => sampling.refused,
    };
    let Some(target) = tables.target(verdict.target) else {
        return;
    };
    let is_syn = segment.flags.is_initial_syn();
    let key = if is_syn {
        segment.key
    } else {
        context.half_open.flow.forward_key(|| segment.key, &target)
    };
    if !is_sampled(one_in, &key) {
        return;
    }
    if let Some(mut log_entry) = tables.reserve_log_entry(EndKind::Failed) {
        let (target_info, end) = (
            (verdict.service, verdict.target, &*target),
            (EndKind::Failed, verdict.reason),
        );
        fill_entry(tables, &key, target_info, end, &mut log_entry);
        (log_entry.source, log_entry.source_port) = (key.source.mapped(), key.source_port);
        log_entry.opened_us = log_entry.ended_us;
        if !is_syn {
            let elapsed_us = context.half_open.age_us(log_entry.ended_us);
            log_entry.opened_us = log_entry.ended_us.wrapping_sub(elapsed_us as u64);
        }
        tables.log(log_entry);
    }
}

/// Logs a connection that was rejected in `connect()`. The source port in `key` comes from the
/// socket's cookie, so it is not logged.
#[inline(always)]
pub fn log_refused_connect<A: Address, T: Tables<A>>(
    tables: &T,
    key: &FlowKey<A>,
    verdict: &Verdict,
) {
    if is_sampled(tables.log_sampling().refused, key)
        && let Some(target) = tables.target(verdict.target)
        && let Some(mut log_entry) = tables.reserve_log_entry(EndKind::Failed)
    {
        let target_info = (verdict.service, verdict.target, &*target);
        fill_entry(
            tables,
            key,
            target_info,
            (EndKind::Failed, verdict.reason),
            &mut log_entry,
        );
        log_entry.client_port = Port(0);
        log_entry.opened_us = log_entry.ended_us;
        tables.log(log_entry);
    }
}

/// Logs a connection that was steered in `connect()`, when the process closes its socket.
#[inline(always)]
pub fn log_closed_socket<A: Address, T: Tables<A>>(
    tables: &T,
    key: &FlowKey<A>,
    steered: &SteeredSocket<A>,
    target: &Target<A>,
) {
    if !is_sampled(tables.log_sampling().ended, key) {
        return;
    }
    let end = match tables.generation(steered.target) == steered.generation {
        true => EndKind::SocketClosed,
        false => EndKind::ResetByBalancer,
    };
    if let Some(mut log_entry) = tables.reserve_log_entry(end) {
        let target_info = (target.service, steered.target, target);
        fill_entry(
            tables,
            key,
            target_info,
            (end, Reason::Truncated),
            &mut log_entry,
        );
        log_entry.client_port = Port(0);
        log_entry.source = log_entry.client;
        let open_ms = steered
            .opened
            .milliseconds_before(Tick::from_nanoseconds(log_entry.ended_us * 1000));
        log_entry.opened_us = log_entry.ended_us - open_ms * 1000;
        (log_entry.bytes_sent, log_entry.bytes_received) =
            (EndedConnection::UNKNOWN, EndedConnection::UNKNOWN);
        tables.log(log_entry);
    }
}

/// Sets the fields that are known for every connection. They are stored one by one, because the
/// kernel's stack has no room for a whole entry.
///
/// If the connection did not end with a packet, `reason` is [`Reason::Truncated`], which has the
/// number 0.
#[inline(always)]
fn fill_entry<A: Address, T: Tables<A>>(
    tables: &T,
    key: &FlowKey<A>,
    (service, id, target): (ServiceId, TargetId, &Target<A>),
    (end, reason): (EndKind, Reason),
    log_entry: &mut EndedConnection,
) {
    log_entry.ended_us = tables.now_us();
    log_entry.client = key.source.mapped();
    log_entry.client_port = key.source_port;
    log_entry.vip = key.destination.mapped();
    log_entry.vip_port = key.destination_port;
    log_entry.server = target.server.mapped();
    log_entry.server_port = target.port;
    log_entry.target = id;
    log_entry.connections = tables.load(TargetId::NONE).connections;
    log_entry.service_connections = tables.service_connections(service);
    log_entry.target_connections = tables.load(id).connections;
    log_entry.end = end as u8;
    log_entry.reason = reason as u8;
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::wire::addr::{Ipv4, Port};

    #[test]
    fn the_sampled_share_is_correct() {
        let key = |port| FlowKey {
            source: Ipv4(7),
            destination: Ipv4(9),
            source_port: Port::new(port),
            destination_port: Port::new(80),
        };
        let sampled_count = |one_in| {
            (1..=u16::MAX)
                .filter(|&port| is_sampled(one_in, &key(port)))
                .count()
        };
        assert_eq!((sampled_count(0), sampled_count(1)), (0, 65_535));
        assert!(
            (550..760).contains(&sampled_count(100)),
            "{}",
            sampled_count(100)
        );
    }
}
