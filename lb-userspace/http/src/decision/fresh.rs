//! Decides whether a server may get a fresh read, by the answers to questions for positions.
//!
//! Each question must begin after the read has arrived, so that the leader's position includes all writes
//! that were acknowledged by then. It must also begin after the connection for the read was opened. Otherwise,
//! the server could answer, restart with less data, and then accept that connection.

#[cfg(test)]
mod tests;

use std::time::{Duration, Instant};

use lb_checks::probe::questions::Position;
use lb_engine::KnownLeader;

/// A follower that has missed so many reads in a row is skipped for [`SKIP_TIME`].
const MISSES_MAX: u8 = 5;
const SKIP_TIME: Duration = Duration::from_secs(1);

/// With a shorter [`Proof::patience`], reads would leave followers that are only a little slower than the leader.
const PATIENCE_MIN: Duration = Duration::from_millis(20);

/// Why a server does not get a read.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Doubt {
    /// The checks know no leader.
    NoLeader,
    /// The leader has not answered, or not with the role, term and identity that the checks know.
    Unconfirmed,
    /// The leader reports no position, as until it has applied an entry of its own term.
    NoLeaderPosition,
    /// The follower has a newer term, or says that it leads.
    NewerTerm,
    /// The follower has not answered within [`Proof::patience`], and another one is available.
    Slow,
    /// The follower has not reached the leader's position within `catch_up_time`.
    Behind,
    /// The follower's answer has failed, lacks the position, or has an older term or another identity.
    Unfit,
}

/// What follows an answer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Verdict {
    Fresh,
    /// Ask the follower again. If it has not answered by then, that is [`Doubt::Behind`].
    AskAgain(Instant),
    Doubt(Doubt),
}

/// The questions and answers of one read.
#[derive(Debug)]
pub(crate) struct Proof {
    catch_up_time: Duration,
    /// The leader that the checks knew at the start of the attempt.
    known: Option<KnownLeader>,
    /// Its answer. Further attempts keep it, because a follower that lags would never reach a rising position.
    mark: Option<Position>,
    /// The end of `catch_up_time`. It begins with the first answers, because a busy follower is slow to answer,
    /// but no reason to load the leader.
    end: Option<Instant>,
}

impl Proof {
    pub(crate) const fn new(catch_up_time: Duration) -> Self {
        Self {
            catch_up_time,
            known: None,
            mark: None,
            end: None,
        }
    }

    /// Returns how long after the leader a follower may give its first answer, if another one is available.
    pub(crate) fn patience(&self) -> Duration {
        self.catch_up_time.max(PATIENCE_MIN)
    }

    /// Begins an attempt. Returns true if the leader must be asked. A follower is asked in any case.
    pub(crate) fn begin(&mut self, known: &KnownLeader, is_at_leader: bool) -> bool {
        if is_at_leader || self.known.as_ref() != Some(known) {
            self.known = Some(known.clone());
            self.mark = None;
        }
        self.end = None;
        self.mark.is_none()
    }

    /// Judges the answers that have arrived. Without a follower's, the verdict is only about the leader.
    pub(crate) fn judge(
        &mut self,
        leader: Option<Position>,
        follower: Option<&Position>,
        now: Instant,
    ) -> Verdict {
        let verdict = self.try_judge(leader, follower, now);
        verdict.unwrap_or_else(|doubt| {
            if !matches!(doubt, Doubt::Behind | Doubt::Unfit) {
                self.mark = None;
            }
            Verdict::Doubt(doubt)
        })
    }

    fn try_judge(
        &mut self,
        leader: Option<Position>,
        follower: Option<&Position>,
        now: Instant,
    ) -> Result<Verdict, Doubt> {
        let known = self.known.as_ref().ok_or(Doubt::NoLeader)?;
        let leader = match leader {
            Some(answer) => self.mark.insert(answer),
            None => self.mark.as_ref().ok_or(Doubt::Unconfirmed)?,
        };
        confirms(leader, known).ok_or(Doubt::Unconfirmed)?;
        let wanted = leader.applied.ok_or(Doubt::NoLeaderPosition)?;
        let Some(follower) = follower else {
            return Ok(Verdict::Fresh);
        };
        let end = *self.end.get_or_insert(now + self.catch_up_time);
        match position_of(follower, leader)? >= wanted {
            true => Ok(Verdict::Fresh),
            false if now < end => Ok(Verdict::AskAgain(end)),
            false => Err(Doubt::Behind),
        }
    }
}

fn confirms(answer: &Position, known: &KnownLeader) -> bool {
    let (identity, expected) = (&answer.identity, &known.identity);
    answer.is_leader
        && !differ(answer.term, known.term)
        && !differ(identity.cluster.as_ref(), expected.cluster.as_ref())
        && !differ(identity.server.as_ref(), expected.server.as_ref())
}

/// Returns the position of a follower, if it can be compared with the leader's.
fn position_of(follower: &Position, leader: &Position) -> Result<u64, Doubt> {
    let cluster = leader.identity.cluster.as_ref();
    if differ(follower.identity.cluster.as_ref(), cluster) {
        return Err(Doubt::Unfit);
    }
    let has_other_term = differ(follower.term, leader.term);
    if follower.is_leader && !has_other_term || has_other_term && follower.term > leader.term {
        return Err(Doubt::NewerTerm);
    }
    let is_fit = follower.has_passed && !has_other_term;
    follower.applied.filter(|_| is_fit).ok_or(Doubt::Unfit)
}

/// Terms and identities are optional, so only two values can contradict each other.
fn differ<T: PartialEq>(first: Option<T>, second: Option<T>) -> bool {
    first
        .zip(second)
        .is_some_and(|(first, second)| first != second)
}

/// The last results of a follower, so that reads do not wait for it in vain.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Misses {
    in_a_row: u8,
    /// Why it is skipped, and until when.
    skip: Option<(Doubt, Instant)>,
}

impl Misses {
    pub(crate) fn record(&mut self, result: Result<(), Doubt>, now: Instant) {
        match result {
            Ok(()) => *self = Self::default(),
            Err(doubt @ (Doubt::Behind | Doubt::Unfit)) => {
                self.in_a_row = self.in_a_row.saturating_add(1);
                self.skip = (self.in_a_row >= MISSES_MAX).then_some((doubt, now + SKIP_TIME));
            }
            // Without the follower that shows a newer term, the reads would go to a replaced leader.
            Err(_) => {}
        }
    }

    /// Returns why the follower is skipped, if it is.
    pub(crate) fn skip_reason(&self, now: Instant) -> Option<Doubt> {
        self.skip
            .filter(|&(_, end)| now < end)
            .map(|(doubt, _)| doubt)
    }
}
