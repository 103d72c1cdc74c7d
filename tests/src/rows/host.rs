//! Runs the data path on the host: `lb_common` with tables and packets in memory.

use lb_common::datapath::PacketResult;
use lb_common::fake::{FakePacket, FakeTables, process, process_reply};
use lb_common::packet::nat::PartialChecksum;
use lb_common::tables::flow::Tick;
use lb_common::tables::verdict::{PacketAction, Reason, Verdict};
use lb_common::wire::addr::Address;

use super::connections::Connections;
use super::family::Family;
use super::table_state::NIC;
use super::{ExitNic, Hook, ObservedPacket, Outcome};

/// A time after which all timeouts of the tables' flows have expired, as with the kernel's clock.
pub const NOW: Tick = Tick(1 << 16);

/// Processes `packet` and returns the result. `tables` keep the changes.
#[must_use]
pub fn run<A: Family>(
    tables: &FakeTables<A>,
    hook: Hook,
    packet: &[u8],
    partial: PartialChecksum,
) -> Outcome<A> {
    Outcome {
        observed: run_packet(tables, hook, packet, partial),
        connections: connections(tables),
    }
}

/// Processes `packet` at `hook` and returns what happens to it.
#[must_use]
pub fn run_packet<A: Family>(
    tables: &FakeTables<A>,
    hook: Hook,
    packet: &[u8],
    partial: PartialChecksum,
) -> ObservedPacket {
    match hook {
        Hook::Ingress => run_ingress(tables, packet, partial),
        Hook::Egress => run_egress(tables, packet),
    }
}

/// Processes an incoming packet.
#[must_use]
pub fn run_ingress<A: Family>(
    tables: &FakeTables<A>,
    packet: &[u8],
    partial: PartialChecksum,
) -> ObservedPacket {
    let (result, frame) = process_in(tables, packet, partial);
    let (result, frame) = match result.verdict.reason {
        // The tables are of one address family, and the packet is of the other one.
        Reason::NotIp => process_in(&FakeTables::<A::Other>::default(), packet, partial),
        _ => (result, frame),
    };
    observed(result, &frame)
}

/// Processes an outgoing packet of this host. Its checksum is complete, or the kernel completes it.
#[must_use]
pub fn run_egress<A: Family>(tables: &FakeTables<A>, packet: &[u8]) -> ObservedPacket {
    let mut frame = FakePacket::arriving(packet, NIC);
    let verdict = process_reply(&mut frame, tables, PartialChecksum::Keep, NOW);
    let verdict = verdict.unwrap_or(Verdict::without_service(Reason::NotOurs));
    let observed = observed(PacketResult::not_sent(verdict), &frame);
    match verdict.reason {
        // The hook redirects the header to the ingress of its NIC.
        Reason::HeaderRepeated => ObservedPacket {
            action: PacketAction::Transmit,
            exit: ExitNic::Unknown,
            ..observed
        },
        _ => observed,
    }
}

fn observed(result: PacketResult, frame: &FakePacket) -> ObservedPacket {
    let action = result.verdict.action();
    ObservedPacket {
        reason: result.verdict.reason,
        action,
        exit: match action {
            PacketAction::Transmit | PacketAction::Reset | PacketAction::Notify
                if result.ifindex == NIC =>
            {
                ExitNic::SameNic
            }
            PacketAction::Transmit | PacketAction::Reset | PacketAction::Notify => {
                ExitNic::OtherNic
            }
            PacketAction::Pass | PacketAction::Deliver | PacketAction::Drop => ExitNic::None,
        },
        frame: (action != PacketAction::Drop).then(|| frame.bytes()),
    }
}

fn process_in<A: Address>(
    tables: &FakeTables<A>,
    packet: &[u8],
    partial: PartialChecksum,
) -> (PacketResult, FakePacket) {
    let mut frame = FakePacket::arriving(packet, NIC);
    let result = process(&mut frame, tables, partial, NOW);
    (result, frame)
}

/// Returns the connections in `tables`.
#[must_use]
pub fn connections<A: Address>(tables: &FakeTables<A>) -> Connections<A> {
    let flows = tables.flows.borrow();
    let sources = tables.sources.borrow();
    let load = tables.loads.borrow();
    Connections {
        flows: flows.iter().map(|(key, flow)| (*key, flow.get())).collect(),
        pending: tables.half_open.borrow().clone(),
        sources: sources
            .iter()
            .map(|(key, state)| (*key, state.get()))
            .collect(),
        affinities: tables.affinities.borrow().clone(),
        open: load
            .iter()
            .map(|(id, load)| (*id, load.connections))
            .collect(),
        open_by_service: tables.service_connections.borrow().clone(),
    }
    .without_times()
}
