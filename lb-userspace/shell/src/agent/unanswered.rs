//! Detects that clients' packets are forwarded, but no server answers them. This is for what the path
//! check cannot see: a driver that loses the packets of XDP, and the modes `dsr` and `ipip`.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use aya::maps::MapError;
use lb_common::tables::verdict::Reason;
use lb_config::Hook;
use lb_kernel::counters::Counters;
use lb_kernel::load::Datapath;

/// Packets that open a connection to a server.
const ATTEMPTS: [Reason; 3] = [Reason::Opened, Reason::SynUnanswered, Reason::Redispatched];

/// Packets that prove that a server has answered, apart from those of a handshake.
const ANSWERS: [Reason; 5] = [
    Reason::Established,
    Reason::Forward,
    Reason::Reply,
    Reason::BackendRefused,
    Reason::RefusalWithheld,
];

/// Takes the place of [`ATTEMPTS`] if TC sends the SYNs, and native XDP all other packets. A driver
/// that loses the packets of XDP then loses the server's answer, so that answer proves nothing. But
/// unlike the sources of a flood, a client repeats its SYN.
const REPEATED_ATTEMPTS: [Reason; 3] = [
    Reason::SynRetransmitted,
    Reason::SynUnanswered,
    Reason::Redispatched,
];

/// Minimum number of unanswered attempts that counts as a problem.
const ATTEMPTS_MIN: u64 = 3;

/// If there is no attempt for this time, the problem is no longer reported, because it may be over.
const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(10);

/// Tells the monitor that the proxy has taken over a service, so the attempts so far show no problem
/// that is left.
#[derive(Clone, Debug, Default)]
pub(super) struct ProxyTakeover(Arc<AtomicBool>);

impl ProxyTakeover {
    pub(super) fn report(&self) {
        self.0.store(true, Ordering::Relaxed);
    }

    fn take(&self) -> bool {
        self.0.swap(false, Ordering::Relaxed)
    }
}

/// Compares the numbers of attempts and answers.
#[derive(Debug, Default)]
pub(super) struct UnansweredMonitor {
    /// True if [`REPEATED_ATTEMPTS`] applies.
    has_two_hooks: bool,
    takeover: ProxyTakeover,
    attempts: u64,
    answers: u64,
    /// The attempts since the last answer: the time of the first, the time of the last, and how
    /// many there were.
    silence: Option<(Instant, Instant, u64)>,
}

impl UnansweredMonitor {
    pub(super) fn new(datapath: &Datapath, takeover: ProxyTakeover) -> Self {
        Self {
            takeover,
            has_two_hooks: datapath.obeys_firewall() && datapath.hook == Hook::XdpNative,
            ..Self::default()
        }
    }

    /// Reads the counters. Returns how long no server has answered, or zero.
    pub(super) fn update(&mut self, counters: &Counters) -> Result<Duration, MapError> {
        let sum = |reasons: &[Reason]| {
            let packets = reasons
                .iter()
                .map(|&reason| Ok(counters.verdict(reason)?.packets));
            packets.sum::<Result<u64, MapError>>()
        };
        let (attempts, answers) = match self.has_two_hooks {
            true => (sum(&REPEATED_ATTEMPTS)?, sum(&ANSWERS)?),
            false => (sum(&ATTEMPTS)?, sum(&ANSWERS)? + sum(&[Reason::Handshake])?),
        };
        Ok(self.add(attempts, answers, Instant::now()))
    }

    fn add(&mut self, attempts: u64, answers: u64, now: Instant) -> Duration {
        let new = attempts.saturating_sub(self.attempts);
        if self.takeover.take() || answers != self.answers || attempts < self.attempts {
            self.silence = None;
        } else if new > 0 {
            let (first, _, count) = self.silence.unwrap_or((now, now, 0));
            self.silence = Some((first, now, count + new));
        }
        (self.attempts, self.answers) = (attempts, answers);
        self.silence = self
            .silence
            .filter(|(_, last, _)| now - *last < ATTEMPT_TIMEOUT);
        match self.silence {
            Some((first, _, count)) if count >= ATTEMPTS_MIN => now - first,
            _ => Duration::ZERO,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn silence_begins_with_an_attempt_and_ends_with_an_answer() {
        let start = Instant::now();
        let mut monitor = UnansweredMonitor::default();
        // The counters do not start at 0, because they include the packets from the time of earlier
        // agents.
        let table = [
            (0, 100, 900, 0),
            (1, 101, 900, 0),
            (2, 102, 900, 0),
            (3, 103, 900, 2),
            (5, 103, 900, 4),
            (6, 104, 901, 0),
            (7, 107, 901, 0),
            (9, 107, 901, 2),
            (16, 107, 901, 9),
            (17, 107, 901, 0),
        ];
        for (second, attempts, answers, expected) in table {
            let silence = monitor.add(attempts, answers, start + Duration::from_secs(second));
            assert_eq!(silence, Duration::from_secs(expected), "at {second} s");
        }

        let at = |second| start + Duration::from_secs(second);
        monitor.add(110, 901, at(20));
        assert_eq!(monitor.add(111, 901, at(23)), Duration::from_secs(3));
        monitor.takeover.report();
        assert_eq!(monitor.add(112, 901, at(24)), Duration::ZERO);
    }
}
