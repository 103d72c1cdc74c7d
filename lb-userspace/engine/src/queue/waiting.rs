//! A connection in the queue, and what its packets show about its client.

use std::time::{Duration, Instant};

use super::{Stage, WaitingPacket};

/// A client counts as silent when its next retransmission, assuming exponential backoff, is overdue
/// by this time. The first retransmission usually comes after 1 s.
const SILENCE_MIN: Duration = Duration::from_millis(1200);

/// A stored timestamp of up to this age is sent unchanged if it cannot be advanced.
const TIMESTAMP_AGE_MAX: Duration = Duration::from_secs(1);

/// What to do with the TCP timestamp of a stored SYN. The server echoes the timestamp, and the
/// client computes its round-trip time from the echo. So an old timestamp would make the client
/// wait for seconds before it retransmits a lost packet.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TimestampChange {
    /// Send it unchanged.
    Keep,
    /// Add this number of milliseconds.
    Advance(u32),
    /// Remove the option, because the rate of the client's clock is not known.
    Remove,
}

#[derive(Debug)]
pub(super) struct Waiting {
    pub(super) packet: WaitingPacket,
    pub(super) since: Instant,
    last_packet: Instant,
    /// True if the timestamps of the last two packets show a clock that counts milliseconds.
    counts_milliseconds: bool,
    /// True if the tables had an earlier connection from the same port when it arrived.
    reuses_port: bool,
}

impl Waiting {
    pub(super) fn new(now: Instant, packet: WaitingPacket, stage: Stage) -> Self {
        Self {
            packet,
            since: now,
            last_packet: now,
            counts_milliseconds: false,
            reuses_port: matches!(stage, Stage::Open | Stage::Closed),
        }
    }

    /// Returns true if a retransmitted SYN has found a server. A short connection has ended by now.
    pub(super) fn was_served(&self, stage: Stage) -> bool {
        stage == Stage::Open || stage == Stage::Closed && !self.reuses_port
    }

    /// Stores the client's next packet.
    pub(super) fn update(&mut self, now: Instant, packet: WaitingPacket) {
        let elapsed = (now - self.last_packet).as_millis();
        let timestamps = packet.timestamp.zip(self.packet.timestamp);
        self.counts_milliseconds = timestamps.is_some_and(|(new, old)| {
            u128::from(new.wrapping_sub(old)).abs_diff(elapsed) < elapsed / 8
        });
        (self.packet, self.last_packet) = (packet, now);
    }

    /// Returns true if the client has sent more than one packet, which a forged client does not. A
    /// client of the proxy has finished its handshake.
    pub(super) fn is_confirmed(&self) -> bool {
        self.last_packet > self.since || self.packet.is_proxied()
    }

    /// Returns the time from which the client counts as silent. This is only a guess: if the first
    /// SYN in the queue was the client's third or fourth, the next one comes later. A client of the
    /// proxy never counts as silent, because the proxy reports when it gives up.
    pub(super) fn silent_from(&self) -> Option<Instant> {
        let overdue = self.last_packet + (self.last_packet - self.since) * 2 + SILENCE_MIN;
        (!self.packet.is_proxied()).then_some(overdue)
    }

    pub(super) fn timestamp_change(&self, now: Instant) -> TimestampChange {
        let age = now - self.last_packet;
        if self.counts_milliseconds {
            // A client rejects an echo from its future. The margin covers a clock that is slower
            // than ours, and that advances in steps of 10 ms.
            let age = age.as_millis() as u32;
            TimestampChange::Advance(age.saturating_sub(age / 256 + 10))
        } else if age > TIMESTAMP_AGE_MAX {
            TimestampChange::Remove
        } else {
            TimestampChange::Keep
        }
    }
}
