//! The kernel's part of the path check (docs/design/0059): it reserves the source port of a probe, and
//! records the server's answer. The agent sends the SYN, and the RST after an answer.
//!
//! A reservation is an abandoned reply flow in PENDING that has no target. So all other steps treat the
//! port as taken, and the packets for it as unknown.

use crate::policy::context::PacketContext;
use crate::tables::flow::{Direction, Flow, FlowKey, HalfOpenFlow, Progress, TargetVersion, Tick};
use crate::tables::probe::Reservation;
use crate::tables::target::{Generation, Hop, TargetId};
use crate::tables::verdict::{Reason, Verdict};
use crate::tables::{Inserted, Tables};
use crate::wire::addr::Address;

/// Reserves the source port of a probe. Returns false if a connection or a handshake has it.
#[inline(always)]
pub fn reserve_port<A: Address, T: Tables<A>>(
    tables: &T,
    reservation: &Reservation<A>,
    now: Tick,
) -> bool {
    let key = &reservation.key;
    // A stale flow has no client to which an ICMP error or a fragment would be forwarded.
    let version = TargetVersion {
        target: TargetId::NONE,
        generation: Generation::EXPIRED,
    };
    let nobody = FlowKey::default();
    let entry = HalfOpenFlow {
        flow: Flow::new(
            &nobody,
            &nobody,
            Direction::Reply,
            version,
            Hop::default(),
            now,
        ),
        server_sequence: reservation.acknowledgment,
        syn_time_us: 0,
        progress: Progress::ABANDONED,
    };
    if tables.insert_half_open(key, &entry) != Inserted::Yes {
        return false;
    }
    // This comes after the insertion, because a connection is added to FLOWS before it leaves PENDING.
    if tables.has_flow(key) {
        tables.remove_half_open(key);
        return false;
    }
    true
}

/// Records a SYN+ACK that answers a probe, and drops it. Otherwise, the host would get it, and its
/// firewall might log it. Returns false for any other SYN+ACK.
#[inline(always)]
pub fn record_probe_answer<A: Address, T: Tables<A>>(
    tables: &T,
    context: &mut PacketContext<A>,
) -> bool {
    let segment = &context.segment;
    let Some(entry) = tables.half_open(&segment.key) else {
        return false;
    };
    if !entry.is_probe() || entry.server_sequence != segment.acknowledgment {
        return false;
    }
    tables.set_answer(&entry, &segment.key, entry.server_sequence);
    context.verdict = Verdict::without_service(Reason::Probe);
    true
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fake::FakeTables;
    use crate::wire::addr::{Ipv4, Port};

    fn reservation() -> Reservation<Ipv4> {
        let key = FlowKey {
            destination_port: Port::new(2000),
            ..FlowKey::default()
        };
        Reservation {
            key,
            acknowledgment: 7,
        }
    }

    fn add_connection(tables: &FakeTables<Ipv4>, key: &FlowKey<Ipv4>) {
        let version = TargetVersion {
            target: TargetId(1),
            generation: Generation(0),
        };
        let flow = Flow::new(key, key, Direction::Reply, version, Hop::default(), Tick(0));
        assert_eq!(tables.insert_flow(key, &flow, 0), Inserted::Yes);
    }

    #[test]
    fn a_probe_gets_no_port_that_is_taken() {
        let (tables, reservation) = (FakeTables::default(), reservation());
        assert!(reserve_port(&tables, &reservation, Tick(0)));
        assert!(!reserve_port(&tables, &reservation, Tick(0)));

        let tables = FakeTables::default();
        add_connection(&tables, &reservation.key);
        assert!(!reserve_port(&tables, &reservation, Tick(0)));
        assert!(tables.half_open(&reservation.key).is_none());
    }

    #[test]
    fn the_end_of_a_reservation_leaves_the_connection_of_another_balancer() {
        let (tables, reservation) = (FakeTables::default(), reservation());
        assert!(reserve_port(&tables, &reservation, Tick(0)));
        add_connection(&tables, &reservation.key);
        assert!(tables.remove_if_idle(&reservation.key, Tick(100)));
        assert!(tables.half_open(&reservation.key).is_none());
        assert!(tables.has_flow(&reservation.key));
    }
}
