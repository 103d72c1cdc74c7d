//! Connections that were sent to a server, until their handshake has ended.
//!
//! A server drops a SYN if its listen queue is full. After a long wait, the client's own next SYN
//! may come after its timeout, so the queue repeats the SYN until the server answers.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use super::waiting::Waiting;
use super::{Admitter, Attempt, Stage};

/// Maximum number of SYNs per service that the servers have not answered yet.
const UNANSWERED_MAX: usize = 64;

/// Time that a server has to answer a SYN. After that, the SYN no longer counts against
/// [`UNANSWERED_MAX`]: if the server answers the client directly, the SYNs of forged clients would
/// block the queue.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(1);

/// Time that a client has to acknowledge the server's answer. It allows for one lost answer.
const CLIENT_TIMEOUT: Duration = Duration::from_millis(1500);

/// Time until a SYN is first repeated. The interval doubles up to [`REPEAT_INTERVAL_MAX`].
const REPEAT_INTERVAL_MIN: Duration = Duration::from_millis(50);
const REPEAT_INTERVAL_MAX: Duration = Duration::from_millis(200);

/// Maximum number of SYNs per service that are repeated in one round.
const REPEATS_PER_ROUND: usize = 20;

/// The end of a handshake.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Outcome {
    Connected,
    /// The client has reset the handshake, or has not answered.
    Abandoned,
    /// The server has not answered within the queue's timeout.
    Unanswered,
    /// The connection needs a server again.
    Returned,
}

#[derive(Debug)]
struct Handshake {
    waiting: Waiting,
    first_sent: Instant,
    last_sent: Instant,
    repeat_interval: Duration,
    is_answered: bool,
}

/// The handshakes of a service, by the arrival number of their connection.
#[derive(Debug, Default)]
pub(super) struct Handshakes(BTreeMap<u64, Handshake>);

impl Handshakes {
    /// Adds a connection after its packet has been sent.
    pub(super) fn insert(&mut self, now: Instant, number: u64, waiting: Waiting) {
        let handshake = Handshake {
            waiting,
            first_sent: now,
            last_sent: now,
            repeat_interval: REPEAT_INTERVAL_MIN,
            is_answered: false,
        };
        self.0.insert(number, handshake);
    }

    pub(super) fn remove(&mut self, number: u64) -> Option<Waiting> {
        self.0.remove(&number).map(|handshake| handshake.waiting)
    }

    /// Returns the connections that no server has answered yet, in the order of their arrival.
    pub(super) fn unanswered(&self) -> impl Iterator<Item = &Waiting> {
        let unanswered = self.0.values().filter(|handshake| !handshake.is_answered);
        unanswered.map(|handshake| &handshake.waiting)
    }

    /// Returns how many more handshakes may begin.
    pub(super) fn room(&self, now: Instant) -> usize {
        let counted = self.0.values().filter(|handshake| {
            !handshake.is_answered && now - handshake.first_sent < ANSWER_TIMEOUT
        });
        UNANSWERED_MAX.saturating_sub(counted.count())
    }

    /// Repeats the SYNs that are due. Removes the handshakes that have ended, and returns them.
    pub(super) fn follow(
        &mut self,
        now: Instant,
        is_expired: impl Fn(&Waiting) -> bool,
        admitter: &mut impl Admitter,
    ) -> Vec<(u64, Waiting, Outcome)> {
        let mut ended = Vec::new();
        let mut repeats = 0;
        for (&number, handshake) in &mut self.0 {
            let stage = admitter.stage(handshake.waiting.packet.connection);
            handshake.is_answered = stage == Stage::Answered;
            let silence = now - handshake.last_sent;
            let outcome = match stage {
                Stage::Open | Stage::Closed => Outcome::Connected,
                Stage::Unknown => Outcome::Abandoned,
                Stage::Answered if silence >= CLIENT_TIMEOUT => Outcome::Abandoned,
                Stage::Refused => Outcome::Returned,
                Stage::Unanswered
                    if now - handshake.first_sent >= ANSWER_TIMEOUT
                        && is_expired(&handshake.waiting) =>
                {
                    Outcome::Unanswered
                }
                Stage::Unanswered
                    if silence >= handshake.repeat_interval && repeats < REPEATS_PER_ROUND =>
                {
                    repeats += 1;
                    if handshake.repeat(now, admitter) {
                        continue;
                    }
                    Outcome::Returned
                }
                Stage::Answered | Stage::Unanswered => continue,
            };
            ended.push((number, outcome));
        }
        let ended = ended.into_iter();
        ended
            .filter_map(|(number, outcome)| Some((number, self.remove(number)?, outcome)))
            .collect()
    }
}

impl Handshake {
    /// Sends the SYN again. Returns false if there is no server for it any more.
    fn repeat(&mut self, now: Instant, admitter: &mut impl Admitter) -> bool {
        self.last_sent = now;
        self.repeat_interval = (self.repeat_interval * 2).min(REPEAT_INTERVAL_MAX);
        super::try_to_admit(now, &self.waiting, admitter) == Attempt::Admitted
    }
}
