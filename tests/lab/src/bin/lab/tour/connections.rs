//! Decides whether the connections that a client opened during a failover were served correctly.

use std::ops::Range;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, bail};
use lb_lab::traffic::Failure;
use lb_lab::traffic::sampling::Sample;

use super::repetition::Conclusive;

/// An attempt to open a connection.
pub type Attempt = Sample<Result<(), Failure>>;

/// Returns how long the slowest connection took. `kill` lasts from before the signal until the
/// leader's process has ended.
///
/// # Errors
/// A connection has failed, and was not lost with the leader.
pub fn check(attempts: &[Attempt], kill: &Range<Instant>) -> Result<Duration> {
    // The write service has a queue, so not even a further election explains a refusal.
    let is_refused = |attempt: &Attempt| attempt.value == Err(Failure::Refused);
    if attempts.iter().any(is_refused) {
        bail!(Conclusive("a new connection was refused".to_owned()));
    }
    for attempt in attempts {
        if let Err(failure) = &attempt.value
            && !was_lost_with_leader(attempt, kill)
        {
            let start = match attempt.started.checked_duration_since(kill.end) {
                Some(time) => format!("{time:.1?} after"),
                None => format!("{:.1?} before", kill.end - attempt.started),
            };
            bail!("a new connection failed: {failure}; it began {start} the leader's end");
        }
    }
    let successful = attempts.iter().filter(|attempt| attempt.value.is_ok());
    let times = successful.map(|attempt| attempt.ended - attempt.started);
    times.max().context("there was no connection")
}

/// Returns true if the connection was established, and ended while the leader was killed.
///
/// The leader's kernel answers the SYN, the leader dies, and its kernel sends a RST. If the client's
/// thread only runs after that, `connect()` itself fails: with `ECONNRESET`, or with `EPIPE` after a
/// FIN. Linux reports both only for an established connection. If a RST answers the SYN, it reports
/// `ECONNREFUSED`.
fn was_lost_with_leader(attempt: &Attempt, kill: &Range<Instant>) -> bool {
    matches!(attempt.value, Err(Failure::Reset | Failure::Closed))
        && attempt.started < kill.end
        && attempt.ended > kill.start
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Checks a successful and a failed connection. The kill lasts from 100 to 110 ms.
    fn check_failure(failure: Failure, milliseconds: Range<u64>) -> Result<Duration> {
        let start = Instant::now();
        let at = |time| start + Duration::from_millis(time);
        let attempt = |value, times: Range<u64>| Attempt {
            started: at(times.start),
            ended: at(times.end),
            value,
        };
        let attempts = [attempt(Ok(()), 0..7), attempt(Err(failure), milliseconds)];
        check(&attempts, &(at(100)..at(110)))
    }

    #[test]
    fn an_established_connection_may_end_with_the_leader() {
        for failure in [Failure::Reset, Failure::Closed] {
            for times in [99..101, 102..103, 109..150] {
                let slowest = check_failure(failure.clone(), times).unwrap();
                assert_eq!(slowest, Duration::from_millis(7));
            }
        }
    }

    #[test]
    fn a_reset_before_or_after_the_kill_is_a_failure() {
        for times in [90..99, 110..111, 400..401] {
            assert!(check_failure(Failure::Reset, times).is_err());
        }
    }

    #[test]
    fn the_kill_excuses_no_refusal_and_no_timeout() {
        let error = check_failure(Failure::Refused, 99..105).unwrap_err();
        assert!(error.is::<Conclusive>());
        assert!(check_failure(Failure::TimedOut, 99..20_099).is_err());
    }
}
