//! What the proxy does with a connection that a server has not accepted: retry, wait or give up.

use std::time::Duration;

use lb_common::tables::verdict::Reason;

/// The proxy gives up a server that does not answer after this time. The client cannot, because its
/// own `connect()` has succeeded.
pub const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);

/// Why a connection gets no server.
#[derive(Clone, Copy, Debug)]
pub struct Refusal {
    /// The verdict.
    pub reason: Reason,
    /// True if the connection should join the queue of its service.
    pub can_wait: bool,
}

/// An attempt to connect to a server that has failed.
#[derive(Clone, Copy, Debug)]
pub struct FailedAttempt {
    /// How it has failed.
    pub reason: Reason,
    /// True if the service's `retries` allow another server.
    pub has_retries: bool,
    /// The service's `queue_timeout`, or `None` if it has no queue.
    pub queue_timeout: Option<Duration>,
    /// Time since the client has connected.
    pub age: Duration,
}

/// The next step for a connection.
#[derive(Debug, PartialEq, Eq)]
pub enum NextStep<T> {
    /// Connect to this server.
    Retry(T),
    /// Join the queue. If the wait times out, this is the verdict.
    Wait(Reason),
    /// Reset the client.
    GiveUp(Reason),
}

impl FailedAttempt {
    /// Returns the next step. Calls `select` if another server may be tried.
    pub fn next_step<T>(self, select: impl FnOnce() -> Result<T, Refusal>) -> NextStep<T> {
        let (reason, can_wait) = match self.reason {
            // The connection has not failed at a server, but has lost its server.
            Reason::CutOff => match select() {
                Ok(server) => return NextStep::Retry(server),
                Err(refusal) => (refusal.reason, refusal.can_wait),
            },
            Reason::BackendRefused if self.has_retries => match select() {
                Ok(server) => return NextStep::Retry(server),
                Err(refusal) => (self.reason, refusal.can_wait),
            },
            Reason::BackendRefused => (self.reason, self.queue_timeout.is_some()),
            // The other servers were tried while this server was silent. The connection log has no
            // entry for a timeout of the server.
            Reason::SynUnanswered => (Reason::BackendRefused, Some(self.age) < self.queue_timeout),
            reason => (reason, false),
        };
        match can_wait {
            true => NextStep::Wait(reason),
            false => NextStep::GiveUp(reason),
        }
    }
}

#[cfg(test)]
mod tests {
    use NextStep::{GiveUp, Retry, Wait};
    use Reason::{BackendRefused, CutOff, NoTarget, PortsExhausted, SynUnanswered};

    use super::*;

    #[test]
    fn a_connection_of_ten_seconds_retries_waits_or_gives_up() {
        for (reason, has_retries, has_server, queue_seconds, expected) in [
            (BackendRefused, true, true, None, Retry(())),
            (BackendRefused, false, true, None, GiveUp(BackendRefused)),
            (BackendRefused, false, true, Some(30), Wait(BackendRefused)),
            (BackendRefused, true, false, Some(30), Wait(BackendRefused)),
            (CutOff, false, true, None, Retry(())),
            (CutOff, false, false, None, GiveUp(NoTarget)),
            (SynUnanswered, true, false, Some(30), Wait(BackendRefused)),
            (SynUnanswered, true, false, Some(5), GiveUp(BackendRefused)),
            (PortsExhausted, true, true, Some(30), GiveUp(PortsExhausted)),
        ] {
            let attempt = FailedAttempt {
                reason,
                has_retries,
                queue_timeout: queue_seconds.map(Duration::from_secs),
                age: Duration::from_secs(10),
            };
            let refusal = Refusal {
                reason: NoTarget,
                can_wait: queue_seconds.is_some(),
            };
            let step = attempt.next_step(|| has_server.then_some(()).ok_or(refusal));
            assert_eq!(step, expected, "{attempt:?}");
        }
    }
}
