//! Forwards both directions until both have ended, or one end resets the connection.

use lb_common::tables::log::EndKind;

use super::{End, Failure, Read, Readiness, Step};

/// After this many reads in one direction, the other connections of the thread get their turn.
const READS_PER_TURN: u32 = 8;

/// How long the last bytes of an end that has reset the connection without a FIN may take to be
/// forwarded. The other end may not be reading, and must learn of the reset.
const LAST_WORDS_US: u64 = 5_000_000;

/// No event says that a socket's bytes are acknowledged, so this is tested at this interval.
const ACKNOWLEDGMENT_INTERVAL_US: u64 = 10_000;
/// The same after [`LAST_WORDS_US`].
const SLOW_READER_INTERVAL_US: u64 = 1_000_000;

/// The two sockets, and the bytes between them.
pub(crate) trait Wire {
    fn now_us(&self) -> u64;
    /// Returns true if the connections of the target were reset.
    fn is_stale(&self) -> bool;
    /// Returns true if the other end has not taken all bytes that were read `from` this one.
    fn has_backlog(&self, from: End) -> bool;
    /// Writes these bytes. Returns false if the other end does not take all of them.
    fn flush(&mut self, from: End) -> Result<bool, Failure>;
    /// Reads `from` an end without a backlog, and writes as much as the other end takes at once. With
    /// `fin_follows`, the bytes of a short read may wait for the FIN, to share its segment.
    fn transfer(&mut self, from: End, fin_follows: bool) -> Result<Read, (End, Failure)>;
    fn send_fin(&mut self, to: End);
    /// Returns true if an end has not acknowledged all bytes yet, and can still do so.
    fn is_sending(&self, to: End) -> bool;
}

/// The state of both directions.
#[derive(Debug, Default)]
pub(crate) struct Relay {
    /// True if all bytes of this end were read.
    is_read: [bool; 2],
    /// True if this end has sent a FIN before any RST. A closed socket answers even a keepalive with a
    /// RST, which must not cut its stream.
    pub(crate) is_complete: [bool; 2],
    /// The first end whose FIN was forwarded.
    first_closed: Option<End>,
    /// The end that has reset the connection, and the deadline for its last bytes.
    reset: Option<(End, u64)>,
}

/// Why a direction has stopped.
#[derive(PartialEq, Eq)]
enum Stop {
    /// A socket is not ready.
    Waits,
    TurnOver,
    /// All its bytes are forwarded.
    Finished,
    Stale,
    Broken(End),
}

impl Relay {
    /// Returns true after the first FIN or RST.
    pub(crate) fn is_closing(&self) -> bool {
        self.is_read.contains(&true) || self.reset.is_some()
    }

    /// Returns true if the server's FIN was forwarded, and the client has not closed the connection.
    pub(crate) fn has_server_fin(&self) -> bool {
        self.first_closed == Some(End::Server) && self.reset.is_none()
    }

    /// Returns the result if an end has reset the connection, and only its last bytes remain.
    pub(crate) fn reset_by(&self) -> Option<EndKind> {
        self.reset
            .map(|(end, _)| [EndKind::ClientReset, EndKind::ServerReset][end])
    }

    /// Returns true if an end has reset the connection in the middle of its stream.
    pub(crate) fn is_aborted(&self) -> bool {
        self.reset.is_some_and(|(end, _)| !self.is_complete[end])
    }

    /// Does all that the sockets allow. The caller closes them when there is a result, which also sends
    /// the second FIN.
    pub(crate) fn advance(
        &mut self,
        ends: &mut [Readiness; 2],
        wire: &mut impl Wire,
    ) -> Step<EndKind> {
        if let Some((end, deadline)) = self.reset {
            return self.deliver_last_words(end, deadline, ends, wire);
        }
        for end in End::BOTH {
            self.is_complete[end] |= ends[end].has_fin && !ends[end].has_error;
        }
        let mut step = Step::Wait;
        // The end of an aborted stream must not be taken for a FIN.
        let mut broken = End::BOTH.into_iter().find(|&end| ends[end].is_aborted);
        for from in End::BOTH {
            if broken.is_some() || self.first_closed == Some(from) {
                continue;
            }
            match self.pump(from, ends, wire) {
                Stop::Waits => {}
                Stop::TurnOver => step = Step::Again,
                Stop::Stale => return Step::Done(EndKind::ResetByBalancer),
                Stop::Broken(end) => broken = Some(end),
                Stop::Finished => match self.first_closed {
                    Some(first) => {
                        return Step::Done([EndKind::ClientClosed, EndKind::ServerClosed][first]);
                    }
                    None => {
                        self.first_closed = Some(from);
                        wire.send_fin(from.other());
                    }
                },
            }
        }
        let Some(end) = broken.or_else(|| End::BOTH.into_iter().find(|&end| ends[end].has_error))
        else {
            return step;
        };
        self.reset = Some((end, wire.now_us() + LAST_WORDS_US));
        self.advance(ends, wire)
    }

    /// The end got acknowledgments for its bytes, and a RST to the other end would discard them.
    fn deliver_last_words(
        &mut self,
        from: End,
        deadline: u64,
        ends: &mut [Readiness; 2],
        wire: &mut impl Wire,
    ) -> Step<EndKind> {
        let (to, now) = (from.other(), wire.now_us());
        let done = Step::Done(self.reset_by().unwrap_or(EndKind::ResetByBalancer));
        ends[from].is_readable = true;
        match self.pump(from, ends, wire) {
            _ if now >= deadline && !self.is_complete[from] => return done,
            Stop::Stale => return done,
            Stop::Broken(end) if end == to => return done,
            Stop::TurnOver => return Step::Again,
            Stop::Waits if wire.has_backlog(from) && now < deadline => return Step::At(deadline),
            Stop::Waits if wire.has_backlog(from) => return Step::Wait,
            // It has sent a FIN before its RST, so its stream is complete.
            Stop::Finished if !ends[from].is_aborted && self.first_closed != Some(from) => {
                (self.first_closed, self.is_complete[from]) = (Some(from), true);
                wire.send_fin(to);
            }
            Stop::Waits | Stop::Finished | Stop::Broken(_) => {}
        }
        match wire.is_sending(to) {
            true if now < deadline => Step::At(now + ACKNOWLEDGMENT_INTERVAL_US),
            true => Step::At(now + SLOW_READER_INTERVAL_US),
            false => done,
        }
    }

    fn pump(&mut self, from: End, ends: &mut [Readiness; 2], wire: &mut impl Wire) -> Stop {
        let to = from.other();
        for _ in 0..READS_PER_TURN {
            // The thread may not have heard of the reset yet, but no byte may reach a former leader.
            if wire.is_stale() {
                return Stop::Stale;
            }
            if wire.has_backlog(from) {
                match ends[to].is_writable.then(|| wire.flush(from)) {
                    Some(Ok(true)) => {}
                    Some(Err(failure)) => {
                        ends[to].note_failure(failure);
                        return Stop::Broken(to);
                    }
                    Some(Ok(false)) | None => {
                        ends[to].is_writable = false;
                        return Stop::Waits;
                    }
                }
            }
            if self.is_read[from] {
                return Stop::Finished;
            }
            if !ends[from].is_readable {
                return Stop::Waits;
            }
            match wire.transfer(from, ends[from].short_read_is_last()) {
                Ok(read) => self.is_read[from] = ends[from].note_read(read),
                Err((end, failure)) => {
                    ends[end].note_failure(failure);
                    return Stop::Broken(end);
                }
            }
        }
        Stop::TurnOver
    }
}

#[cfg(test)]
mod tests;
