//! Counts verdicts, and sends events to the agent.

pub mod queue;

use lb_common::policy::steer::PacketContext;
use lb_common::tables::counters::{Traffic, service_verdict_index, target_traffic_index};
use lb_common::tables::event::{Budget, Event, Urgency};
use lb_common::tables::flow::{Direction, FlowKey};
use lb_common::tables::verdict::{PacketAction, Reason, Verdict};
use lb_common::wire::addr::{Address, Ipv6};
use lb_common::wire::eth::EthernetHeader;

use crate::maps::{
    CpuVariable, EVENTS, SERVICE_VERDICTS, TARGET_COUNTERS, TARGET_RESETS, TARGET_TRAFFIC, VERDICTS,
};
use crate::{admission, kernel};

/// Counts a verdict on a frame of `length` bytes. Only bytes from the IP header on are counted.
#[inline(always)]
pub fn count(verdict: &Verdict, length: usize) {
    // A connection from the queue that was not admitted is not counted: the client is still
    // waiting, and the agent will try again.
    if admission::is_admission() && !verdict.reason.is_forwarded() {
        return;
    }
    let bytes = length.saturating_sub(EthernetHeader::LENGTH) as u64;
    add(VERDICTS.get_ptr_mut(verdict.reason as u32), bytes);
    match verdict.action() {
        PacketAction::Transmit | PacketAction::Deliver => {
            let index = target_traffic_index(verdict.target, verdict.direction);
            add(TARGET_TRAFFIC.get_ptr_mut(index), bytes);
        }
        PacketAction::Pass | PacketAction::Reset | PacketAction::Notify | PacketAction::Drop => {}
    }
}

/// Counts the verdict of the full policy. Returns true if the agent needs an event about it: then
/// the caller must call [`send_event`].
#[inline(always)]
pub fn count_policy_verdict(verdict: &Verdict) -> bool {
    admission::store_target(verdict);
    if admission::is_admission() && !verdict.reason.is_forwarded() {
        return false;
    }
    if verdict.action() == PacketAction::Pass {
        return false;
    }
    match verdict.reason {
        // These packets are only counted as traffic, by `count`.
        Reason::Forward | Reason::Reply | Reason::Relayed => {}
        _ => count_event(verdict),
    }
    // The agent only reads the events of the attached programs.
    !admission::is_admission() && verdict.reason.urgency().is_some_and(is_reported)
}

#[inline(always)]
fn add(traffic: Option<*mut Traffic>, bytes: u64) {
    if let Some(traffic) = traffic {
        // SAFETY: the element belongs to this CPU, and programs on one CPU do not interrupt each
        // other.
        unsafe {
            (*traffic).packets += 1;
            (*traffic).bytes += bytes;
        }
    }
}

/// Counts a verdict for its service and target, unless the packet goes to the host.
#[inline(always)]
pub fn count_event(verdict: &Verdict) {
    if matches!(verdict.action(), PacketAction::Pass) {
        return;
    }
    let index = service_verdict_index(verdict.service, verdict.reason);
    if let Some(packets) = SERVICE_VERDICTS.get_ptr_mut(index) {
        // SAFETY: the element belongs to this CPU, and programs on one CPU do not interrupt each
        // other.
        unsafe { *packets += 1 };
    }
    if matches!(
        (verdict.reason, verdict.direction),
        (Reason::ResetRelayed, Direction::Reply)
    ) && let Some(resets) = TARGET_RESETS.get_ptr_mut(verdict.target.0)
    {
        // SAFETY: the element belongs to this CPU, and programs on one CPU do not interrupt each
        // other.
        unsafe { *resets += 1 };
    }
    let Some(counters) = TARGET_COUNTERS.get_ptr_mut(verdict.target.0) else {
        return;
    };
    // SAFETY: the element belongs to this CPU, and programs on one CPU do not interrupt each other.
    let counters = unsafe { &mut *counters };
    match verdict.reason {
        Reason::Opened | Reason::Redispatched => counters.opened += 1,
        Reason::Established => counters.established += 1,
        Reason::BackendRefused | Reason::RefusalWithheld => counters.refused += 1,
        Reason::CutOff => counters.cut_off += 1,
        _ => {}
    }
}

/// Nonzero if the agent logs every connection. If it does not, events about ordinary connections
/// are not sent, because they would wake the agent up thousands of times per second for nothing.
/// The agent sets this before it loads the program.
#[unsafe(no_mangle)]
#[unsafe(link_section = ".rodata")]
static REPORT_ORDINARY_EVENTS: u8 = 0;

/// Returns true if the agent needs events of this urgency.
#[inline(always)]
pub fn is_reported(urgency: Urgency) -> bool {
    urgency != Urgency::Ordinary || kernel::setting(&REPORT_ORDINARY_EVENTS) != 0
}

/// Sends an event about the verdict to the agent. Returns `None` if no event was sent.
#[inline(always)]
pub fn send_event<A: Address>(context: &PacketContext<A>) -> Option<()> {
    let verdict = &context.verdict;
    let urgency = verdict.reason.urgency()?;
    let target = context.reported_target()?;
    spend_budget(urgency)?;
    let event = Event {
        key: key(context),
        target,
        service: verdict.service,
        reason: verdict.reason as u8,
        direction: verdict.direction as u8,
    };
    // If the buffer is full, the event is lost. The counters are still complete.
    EVENTS.output::<Event>(&event, 0).ok()
}

/// Returns `None` if the budget for events of this urgency is used up.
#[inline(always)]
pub fn spend_budget(urgency: Urgency) -> Option<()> {
    // SAFETY: the element belongs to this CPU, and programs on one CPU do not interrupt each other.
    let budget: &mut Budget =
        unsafe { &mut *CpuVariable::get(CpuVariable::BUDGETS + urgency as u32)? };
    *budget = budget.spend(urgency, kernel::now())?;
    Some(())
}

/// Returns the addresses and ports with which the packet or its answer leaves, as IPv6.
#[inline(always)]
fn key<A: Address>(context: &PacketContext<A>) -> FlowKey<Ipv6> {
    let key = match context.verdict.action() {
        PacketAction::Transmit | PacketAction::Deliver => context.rewrite.to,
        PacketAction::Reset | PacketAction::Notify => context.segment.key.reversed(),
        PacketAction::Pass | PacketAction::Drop => context.segment.key,
    };
    mapped(&key)
}

/// Returns `key` with IPv6 addresses.
#[inline(always)]
pub fn mapped<A: Address>(key: &FlowKey<A>) -> FlowKey<Ipv6> {
    FlowKey {
        source: key.source.mapped(),
        destination: key.destination.mapped(),
        source_port: key.source_port,
        destination_port: key.destination_port,
    }
}
