//! Finds out how long a connection has been quiet: no bytes are on their way in either direction.

use std::time::{Duration, Instant};

use crate::durations::{READ_TIME, REQUEST_TIME, WINDOW_PROBE_TIME};

/// An answer of this many bytes may have filled the client's receive window.
pub const LARGE_ANSWER: u32 = 32 << 10;

/// The state of a connection that has no bytes on their way.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Silence {
    /// Time since the last bytes.
    pub time: Duration,
    /// True if it is certain that the server spoke last. Otherwise, it may be working on a request, or
    /// the last request needs no answer, as MySQL's for closing a statement.
    pub is_answered: bool,
    /// The most bytes that can be waiting in the client's receive buffer, if that is known.
    pub unread: Option<u64>,
}

impl Silence {
    /// A connection with a recent request, on which bytes may be on their way.
    pub const IN_USE: Self = Self {
        time: Duration::ZERO,
        is_answered: false,
        unread: None,
    };

    /// Returns the silence after an answer that the client has read.
    #[must_use]
    pub const fn after_answer(time: Duration) -> Self {
        Self {
            time,
            is_answered: true,
            unread: Some(0),
        }
    }

    /// Returns how long a slow client, such as a dump into `gzip`, reads what it has acknowledged.
    pub(super) fn read_time(self) -> Duration {
        const BYTES_PER_MS: u64 = 100;
        let time = |bytes| Duration::from_millis(bytes / BYTES_PER_MS);
        self.unread.map_or(READ_TIME, time).min(READ_TIME)
    }
}

/// What the kernel program has stored about a connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct FlowSample {
    /// True if the client has sent a message, and has acknowledged no bytes since.
    pub client_spoke_last: bool,
    /// True if the server has sent a message, and has acknowledged no bytes since.
    pub server_spoke_last: bool,
    /// The client's last acknowledgment number.
    pub client_expects: u32,
    /// The server's last acknowledgment number.
    pub server_expects: u32,
    /// Time since the server's last packet.
    pub server_silence: Duration,
}

/// Follows the samples of one connection of the kernel program.
#[derive(Clone, Copy, Debug, Default)]
pub struct FlowWatch {
    previous: Option<FlowSample>,
    /// What the client had acknowledged before its last request, if the watch is that old.
    answer_start: Option<u32>,
    /// When a sample last showed a new request.
    requested: Option<Instant>,
}

impl FlowWatch {
    /// Adds the next sample. Returns `None` if bytes of an older request may be on their way.
    pub fn update(&mut self, now: Instant, sample: FlowSample) -> Option<Silence> {
        if let Some(previous) = self.previous.replace(sample)
            && previous.server_expects != sample.server_expects
        {
            self.answer_start = Some(previous.client_expects);
            self.requested = Some(now);
        }
        let size = self
            .answer_start
            .map(|start| sample.client_expects.wrapping_sub(start));
        let is_delivered = size.is_some_and(|size| size < LARGE_ANSWER)
            || sample.server_silence >= WINDOW_PROBE_TIME;
        if is_delivered && sample.server_spoke_last != sample.client_spoke_last {
            return Some(Silence {
                time: sample.server_silence,
                is_answered: sample.server_spoke_last,
                unread: size.map(u64::from),
            });
        }
        let is_in_use = self.requested.is_some_and(|at| now < at + REQUEST_TIME);
        is_in_use.then_some(Silence::IN_USE)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const QUIET_TIME: Duration = Duration::from_millis(50);
    const LONG: Duration = Duration::from_hours(1);

    /// Returns a connection on which the client has acknowledged an answer.
    const fn answered(requests: u32, answers: u32, server_silence: Duration) -> FlowSample {
        FlowSample {
            client_spoke_last: false,
            server_spoke_last: true,
            // The client's numbers wrap during the tests.
            client_expects: answers.wrapping_sub(5),
            server_expects: requests,
            server_silence,
        }
    }

    fn is_quiet_after(samples: &[FlowSample], quiet_time: Duration) -> bool {
        let mut watch = FlowWatch::default();
        let results = samples
            .iter()
            .map(|&sample| watch.update(Instant::now(), sample))
            .map(|silence| silence.is_some_and(|it| it.is_answered && it.time >= quiet_time));
        results.fold(false, |_, is_quiet| is_quiet)
    }

    #[test]
    fn a_connection_is_quiet_some_time_after_an_answer() {
        let before = answered(0, 0, Duration::ZERO);
        let is_quiet = |silence| is_quiet_after(&[before, answered(9, 9, silence)], QUIET_TIME);
        assert!(!is_quiet(QUIET_TIME - Duration::from_millis(1)));
        assert!(is_quiet(QUIET_TIME));
    }

    #[test]
    fn a_request_without_an_acknowledged_answer_is_never_quiet() {
        for (state, client_spoke_last, server_spoke_last) in [
            ("the server has acknowledged the request", true, false),
            ("the request or the answer is on its way", true, true),
            ("the answer has begun, or nothing was sent", false, false),
        ] {
            let sample = FlowSample {
                client_spoke_last,
                server_spoke_last,
                ..answered(9, 0, LONG)
            };
            for samples in [&[sample][..], &[answered(0, 0, LONG), sample]] {
                assert!(!is_quiet_after(samples, QUIET_TIME), "{state}");
            }
        }
    }

    #[test]
    fn an_answer_that_may_have_filled_the_window_needs_a_longer_silence() {
        let before = answered(0, 0, Duration::ZERO);
        let half = answered(9, LARGE_ANSWER / 2, Duration::ZERO);
        for (silence, is_quiet) in [(QUIET_TIME, false), (WINDOW_PROBE_TIME, true)] {
            let large = answered(9, LARGE_ANSWER, silence);
            assert_eq!(is_quiet_after(&[before, half, large], QUIET_TIME), is_quiet);
            let unknown = answered(9, 9, silence);
            assert_eq!(is_quiet_after(&[unknown, unknown], QUIET_TIME), is_quiet);
            assert!(!is_quiet_after(&[unknown], LONG));
        }
        let large = answered(9, LARGE_ANSWER, Duration::ZERO);
        let small = answered(18, LARGE_ANSWER + 9, QUIET_TIME);
        assert!(is_quiet_after(&[before, large, small], QUIET_TIME));
    }

    #[test]
    fn the_client_of_a_lagging_server_gets_time_to_read_its_answer() {
        let rule = crate::sessions::CloseRule::stale(lb_config::QuietTime::Auto, None).unwrap();
        let (now, addresses) = (Instant::now(), ["10.0.0.5:7".parse().unwrap(); 2]);
        // Without a request, the answer is older than the watch.
        for (requests, bytes, tenths) in
            [(9, 9, 1), (9, 300_000, 30), (9, 1 << 30, 100), (0, 0, 100)]
        {
            let mut watch = FlowWatch::default();
            watch.update(now, answered(0, 0, Duration::ZERO));
            let closed = (0..200).find(|tenths| {
                let sample = answered(requests, bytes, Duration::from_millis(100 * tenths));
                let silence = watch.update(now, sample);
                silence.is_some_and(|silence| rule.permits(now, None, addresses, silence))
            });
            assert_eq!(closed, Some(tenths), "{bytes}");
        }
    }

    #[test]
    fn a_long_answer_is_no_steady_use() {
        let (now, mut watch) = (Instant::now(), FlowWatch::default());
        let mut update = |time, requests, parts| {
            watch.update(
                now + time,
                answered(requests, parts * LARGE_ANSWER, QUIET_TIME),
            )
        };
        assert_eq!(update(Duration::ZERO, 0, 0), None);
        assert_eq!(update(Duration::ZERO, 9, 1), Some(Silence::IN_USE));
        assert_eq!(update(REQUEST_TIME, 9, 2), None);
    }

    #[test]
    fn an_acknowledged_request_is_a_silence_without_an_answer() {
        let sample = FlowSample {
            client_spoke_last: true,
            server_spoke_last: false,
            ..answered(9, 0, LONG)
        };
        let silence = FlowWatch::default().update(Instant::now(), sample).unwrap();
        assert_eq!((silence.time, silence.is_answered), (LONG, false));
    }
}
