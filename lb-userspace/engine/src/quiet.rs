//! Decides whether a connection is quiet: the server spoke last, everything is acknowledged, and
//! some time has passed (docs/design/0056). Each data path knows different facts, so each has its
//! own type.

use std::time::Duration;

/// An answer of this many bytes may have filled the client's receive window.
const LARGE_ANSWER: u32 = 32 << 10;

/// Within this time, a server with bytes for a full window sends a window probe. The client's answer
/// to the probe shows the zero window.
const WINDOW_PROBE_TIME: Duration = Duration::from_secs(1);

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
}

impl FlowWatch {
    /// Adds the next sample. Returns true if the connection has been quiet for `quiet_time`.
    pub fn update(&mut self, sample: FlowSample, quiet_time: Duration) -> bool {
        if let Some(previous) = self.previous.replace(sample)
            && previous.server_expects != sample.server_expects
        {
            self.answer_start = Some(previous.client_expects);
        }
        let is_small = |start| sample.client_expects.wrapping_sub(start) < LARGE_ANSWER;
        let silence = match self.answer_start.is_some_and(is_small) {
            true => quiet_time,
            false => quiet_time.max(WINDOW_PROBE_TIME),
        };
        sample.server_spoke_last && !sample.client_spoke_last && sample.server_silence >= silence
    }
}

/// What the proxy, or the socket of a client on this host, knows about a connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SocketSample {
    /// True if the server has sent bytes, and it is certain that the client has sent none since.
    pub server_spoke_last: bool,
    /// True if a socket has bytes that are not read or not acknowledged.
    pub has_queued_bytes: bool,
    /// Time since the server's last bytes.
    pub server_silence: Duration,
}

impl SocketSample {
    /// Returns true if the connection has been quiet for `quiet_time`.
    pub fn is_quiet(self, quiet_time: Duration) -> bool {
        self.server_spoke_last && !self.has_queued_bytes && self.server_silence >= quiet_time
    }
}

/// Returns the time between two samples of a connection.
pub fn sample_interval(quiet_time: Duration) -> Duration {
    (quiet_time / 5).clamp(Duration::from_millis(2), Duration::from_millis(100))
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
            .map(|&sample| watch.update(sample, quiet_time));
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
    fn a_socket_is_quiet_if_the_server_spoke_last_and_all_queues_are_empty() {
        let is_quiet = |server_spoke_last, has_queued_bytes, server_silence| {
            let sample = SocketSample {
                server_spoke_last,
                has_queued_bytes,
                server_silence,
            };
            sample.is_quiet(QUIET_TIME)
        };
        assert!(is_quiet(true, false, QUIET_TIME));
        assert!(!is_quiet(true, false, QUIET_TIME / 2));
        assert!(!is_quiet(true, true, LONG));
        assert!(!is_quiet(false, false, LONG));
    }
}
