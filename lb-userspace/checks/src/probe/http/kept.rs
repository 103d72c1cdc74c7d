//! `keep_alive`: keeps the connection of an HTTP or gRPC check for the next few checks, which then cost a third as much.
//!
//! A kept connection does not prove that a new client can connect. So it is replaced about as often as
//! HAProxy would connect, and after anything unusual: a failed check, or a check that was requested.
//! While clients wait for an election, an answer that fails the check is not unusual.

use std::time::Duration;

use parking_lot::Mutex;
use tokio::runtime::Handle;
use tokio::time::Instant;

use crate::probe::close;
use crate::probe::grpc::Channel;
use crate::probe::stream::Stream;

/// Maximum number of checks on one connection.
const CHECKS_MAX: u32 = 5;

/// No check starts on an older connection. Servers often close an idle one after 5 s.
const AGE_MAX: Duration = Duration::from_millis(4500);

/// How long a connection has been used.
#[derive(Clone, Copy)]
pub struct Usage {
    opened: Instant,
    checks: u32,
}

impl Usage {
    /// Returns the usage of a connection that was opened for the running check.
    pub fn first() -> Self {
        let (opened, checks) = (Instant::now(), 1);
        Self { opened, checks }
    }

    /// Returns true if the next check, after `interval`, may still use the connection.
    pub fn allows_another(self, interval: Duration) -> bool {
        self.checks < CHECKS_MAX && self.opened.elapsed() + interval <= AGE_MAX
    }

    /// Returns true if no earlier check has used the connection.
    pub fn is_first(self) -> bool {
        self.checks == 1
    }
}

/// The connection to one server between two checks.
#[derive(Default)]
pub struct KeptConnection(Mutex<Option<(Connection, Usage)>>);

/// An open connection. All checks of one server have the same kind.
enum Connection {
    Http(Stream),
    Grpc(Channel),
}

impl KeptConnection {
    /// Returns the connection for a new check, if there is a usable one.
    pub fn take(&self) -> Option<(Stream, Usage)> {
        let (Connection::Http(mut stream), usage) = self.0.lock().take()? else {
            return None;
        };
        if usage.opened.elapsed() > AGE_MAX || !stream.is_idle() {
            close::close(stream);
            return None;
        }
        let checks = usage.checks + 1;
        Some((stream, Usage { checks, ..usage }))
    }

    /// Stores the connection for the next check.
    pub fn keep(&self, stream: Stream, usage: Usage) {
        *self.0.lock() = Some((Connection::Http(stream), usage));
    }

    /// Like [`Self::take`], for a gRPC check.
    pub fn take_channel(&self) -> Option<(Channel, Usage)> {
        let (Connection::Grpc(channel), usage) = self.0.lock().take()? else {
            return None;
        };
        let checks = usage.checks + 1;
        (usage.opened.elapsed() <= AGE_MAX).then_some((channel, Usage { checks, ..usage }))
    }

    /// Like [`Self::keep`], for a gRPC check.
    pub fn keep_channel(&self, channel: Channel, usage: Usage) {
        *self.0.lock() = Some((Connection::Grpc(channel), usage));
    }

    /// Closes the connection.
    pub fn forget(&self) {
        let connection = self.0.lock().take();
        // Without a runtime, the agent is ending.
        if let Some((Connection::Http(stream), _)) = connection
            && Handle::try_current().is_ok()
        {
            close::close(stream);
        }
    }
}

impl Drop for KeptConnection {
    fn drop(&mut self) {
        self.forget();
    }
}

impl std::fmt::Debug for KeptConnection {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("KeptConnection").finish_non_exhaustive()
    }
}
