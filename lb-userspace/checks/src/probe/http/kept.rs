//! Keeps the connection of an HTTP check for the next few checks, which then cost a third as much.
//!
//! A kept connection does not prove that a new client can connect. So it is replaced about as often as
//! HAProxy would connect, and after anything unusual: a failed check, or a check that was requested.

use std::time::Duration;

use hyper::header::{DATE, SERVER};
use parking_lot::Mutex;
use tokio::runtime::Handle;
use tokio::time::Instant;

use super::Head;
use crate::probe::close;
use crate::probe::stream::Stream;

/// Maximum number of checks on one connection.
const CHECKS_MAX: u32 = 5;

/// No check starts on an older connection. Servers often close an idle one after 5 s.
const AGE_MAX: Duration = Duration::from_millis(4500);

/// Starts of the header `Server` of programs that need no thread for an idle connection.
const EVENT_DRIVEN: [&str; 4] = ["caddy", "cowboy", "envoy", "nginx"];

/// Returns true if an idle connection costs the server of this `head` no thread. Python's
/// `http.server`, for example, would answer no other client meanwhile. Such servers name themselves
/// by default. The HTTP libraries of Go, Rust and Node.js only send `Date`, and HAProxy writes the names
/// as in HTTP/2. A script does none of this.
pub(super) fn is_event_driven(head: &Head) -> bool {
    let is_library = head.has_lowercase_names || head.headers.contains_key(DATE);
    head.headers.get(SERVER).map_or(is_library, |name| {
        let start = |known: &str| name.as_bytes().get(..known.len());
        let is_known = |known: &&str| {
            start(known).is_some_and(|start| start.eq_ignore_ascii_case(known.as_bytes()))
        };
        EVENT_DRIVEN.iter().any(is_known)
    })
}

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

    /// Returns true if no earlier check has used the connection.
    pub fn is_first(self) -> bool {
        self.checks == 1
    }
}

/// The connection to one server between two checks.
#[derive(Default)]
pub struct KeptConnection(Mutex<State>);

#[derive(Default)]
struct State {
    /// True if the last check has passed, and its answers allow keeping a connection.
    is_allowed: bool,
    connection: Option<(Stream, Usage)>,
}

impl KeptConnection {
    /// Returns the connection for a new check, if there is a usable one.
    pub fn take(&self) -> Option<(Stream, Usage)> {
        let (mut stream, usage) = self.0.lock().connection.take()?;
        if usage.opened.elapsed() > AGE_MAX || !stream.is_idle() {
            close::close(stream);
            return None;
        }
        let checks = usage.checks + 1;
        Some((stream, Usage { checks, ..usage }))
    }

    /// Returns true if the running check should ask the server to keep the connection. The first check
    /// does not, because some scripts only end an answer by closing the connection.
    pub fn is_wanted(&self, usage: Usage, interval: Duration) -> bool {
        self.0.lock().is_allowed
            && usage.checks < CHECKS_MAX
            && usage.opened.elapsed() + interval <= AGE_MAX
    }

    /// Records the end of a check whose answers allow keeping a connection.
    pub fn keep(&self, connection: Option<(Stream, Usage)>) {
        *self.0.lock() = State {
            is_allowed: true,
            connection,
        };
    }

    /// Closes the connection, and starts again as for an unknown server.
    pub fn forget(&self) {
        let state = std::mem::take(&mut *self.0.lock());
        // Without a runtime, the agent is ending.
        if let Some((stream, _)) = state.connection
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
