//! The part of the policy that lets the agent close a connection between two requests
//! (docs/design/0056): each flow records whether its sender spoke last, and the agent can hold back
//! the packets of a connection.

use crate::policy::connection_count;
use crate::tables::flow::{Direction, Flow, Progress, Tick};
use crate::tables::target::{Generation, Target};
use crate::tables::{FlowEntry, Tables};
use crate::wire::addr::Address;
use crate::wire::frame::Segment;
use crate::wire::tcp::Flags;

/// Stores the time and the acknowledgment number of a packet with the flag ACK, and
/// [whether its sender spoke last](Flow::spoke_last).
#[inline(always)]
pub fn record_packet<A: Address>(
    entry: &impl FlowEntry<A>,
    (flags, acknowledgment): (Flags, u32),
    has_zero_window: impl FnOnce() -> bool,
    now: Tick,
) {
    let spoke_last = if flags.intersects(Flags::PSH) {
        true
    } else if entry.acknowledgment() == Some(acknowledgment) {
        // A keepalive changes nothing. An end with a zero window has not read the whole message of
        // the other end yet.
        entry.get().spoke_last() | has_zero_window()
    } else {
        false
    };
    entry.set_acknowledgment(acknowledgment);
    entry.touch(now.with_low_bit(spoke_last));
}

/// Like [`record_packet`], for any segment that takes the full policy.
#[inline(always)]
pub fn record_segment<A: Address>(entry: &impl FlowEntry<A>, segment: &Segment<A>, now: Tick) {
    let Segment { flags, .. } = *segment;
    match flags.intersects(Flags::ACK) && !flags.intersects(Flags::RST) {
        true => record_packet(entry, (flags, segment.acknowledgment), || false, now),
        false => touch(entry, now),
    }
}

/// Stores the time of a packet that does not show who spoke last.
#[inline(always)]
pub fn touch<A: Address>(entry: &impl FlowEntry<A>, now: Tick) {
    entry.touch(now.with_low_bit(entry.get().spoke_last()));
}

/// Returns true if a segment of a stale flow is dropped instead of answered with a RST.
#[inline(always)]
pub fn drops_segment<A: Address, T: Tables<A>>(
    tables: &T,
    (segment, now): (&Segment<A>, Tick),
    (flow, entry): (&Flow<A>, &T::FlowEntry),
    target: &Target<A>,
) -> bool {
    if flow.generation == Generation::HELD {
        // The agent notices this segment and releases the connection. TCP then retransmits it.
        record_segment(entry, segment, now);
        return true;
    }
    // A RST for the ACK of the FIN would turn the client's end of file into an error.
    let is_ack_of_client = flow.generation == Generation::CLOSED_QUIETLY
        && flow.direction() == Direction::Forward
        && segment.flags.is_plain_ack()
        && segment.payload == 0;
    if is_ack_of_client && entry.acknowledgment() != Some(segment.acknowledgment) {
        let gone = |_| Progress::CLIENT_GONE;
        connection_count::update_progress(tables, (&segment.key, flow), target, entry, gone);
    }
    is_ack_of_client
}

#[cfg(test)]
mod tests {
    use core::cell::Cell;

    use super::*;
    use crate::tables::flow::{FlowKey, TargetVersion};
    use crate::tables::target::Hop;
    use crate::wire::addr::Ipv4;

    struct Entry(Cell<Tick>, Cell<u32>);

    impl FlowEntry<Ipv4> for Entry {
        fn get(&self) -> Flow<Ipv4> {
            let (key, version) = (FlowKey::default(), TargetVersion::default());
            let mut flow = Flow::new(
                &key,
                &key,
                Direction::Reply,
                version,
                Hop::default(),
                Tick(0),
            );
            flow.last_seen = self.0.get();
            flow
        }
        fn touch(&self, now: Tick) {
            self.0.set(now);
        }
        fn acknowledgment(&self) -> Option<u32> {
            Some(self.1.get())
        }
        fn set_acknowledgment(&self, number: u32) {
            self.1.set(number);
        }
        fn set_client_hop(&self, _: Hop) {}
        fn add_progress(&self, _: Progress) -> Progress {
            Progress(0)
        }
    }

    #[test]
    fn the_next_exchange_corrects_the_bit_in_a_time_of_an_earlier_release() {
        for old_time in [Tick(2), Tick(3)] {
            for (flags, spoke_last) in [(Flags::ACK | Flags::PSH, true), (Flags::ACK, false)] {
                let entry = Entry(Cell::new(old_time), Cell::new(100));
                record_packet(&entry, (flags, 110), || false, Tick(8));
                assert_eq!(entry.get().spoke_last(), spoke_last);
            }
        }
    }

    #[test]
    fn an_end_spoke_last_until_it_acknowledges_new_bytes() {
        let data = Flags::ACK | Flags::PSH;
        for now in [Tick(6), Tick(7)] {
            let entry = Entry(Cell::new(Tick(0)), Cell::new(100));
            for (packet, flags, acknowledgment, has_zero_window, spoke_last) in [
                ("keepalive", Flags::ACK, 100, false, false),
                ("message", data, 100, false, true),
                ("keepalive", Flags::ACK, 100, false, true),
                ("ACK", Flags::ACK, 110, false, false),
                ("message with an ACK", data, 120, false, true),
                ("ACK", Flags::ACK, 130, false, false),
                ("answer to a window probe", Flags::ACK, 130, true, true),
                ("window update", Flags::ACK, 130, false, true),
                ("ACK", Flags::ACK, 140, false, false),
            ] {
                record_packet(&entry, (flags, acknowledgment), || has_zero_window, now);
                assert_eq!(entry.get().spoke_last(), spoke_last, "{packet}");
                assert_eq!(entry.acknowledgment(), Some(acknowledgment));
            }
        }
    }
}
