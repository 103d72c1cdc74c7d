//! One request in either version of HTTP, and its place in a thread.

mod attempt;
mod forward;
mod fresh;
mod idleness;
mod measure;
mod session;
mod stall;
mod state;
mod stopwatch;
mod thread;

use std::time::Duration;

pub(crate) use attempt::{Attempt, ERROR_BODY_MAX, Outcome};
pub(crate) use forward::{Sender, forward};
pub(crate) use idleness::Idleness;
pub(crate) use session::{Activity, End, Order, Security, Session, Upgraded};
pub(crate) use stall::Stall;
pub(crate) use state::Request;
pub(crate) use thread::{Stage, Thread};

/// How long running requests may take when the agent stops.
pub(crate) const FINISH_TIME: Duration = Duration::from_secs(5);

/// When the agent stops, a connection with TLS ends after this silence. A busy client gets `Connection: close`
/// before that, so the end crosses none of its requests.
pub(crate) const LAST_SILENCE: Duration = Duration::from_secs(1);

/// Time for the head of a request, from its first byte.
pub(crate) const HEAD_TIME: Duration = Duration::from_secs(10);

/// The largest body that can be repeated.
pub(crate) const COPY_MAX: u64 = 1 << 20;
