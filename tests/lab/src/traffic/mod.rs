//! Clients that record the results of their requests.
//!
//! - [`writes`]: continuous writes, with a record of each acknowledgement.
//! - [`read_back`]: a write, and then a read of it from a node's own data.
//! - [`connections`]: many short connections, counted by the node that answers.
//! - [`bulk`]: data to an echo server and back, with a comparison.
//! - [`leader_probe`]: requests to the write service, to find nodes that answer although another
//!   node is the leader.
//! - [`steady_load`]: short connections until the load is stopped.
//! - [`congestion`]: a congested link.
//! - [`ping`]: ICMP echo.
//! - [`sampling`]: calls a function repeatedly in the background.
//!
//! If a test does not stop a background load, the load ends by itself after a while: see the module
//! `lease`.

pub mod bulk;
pub mod congestion;
pub mod connections;
pub mod leader_probe;
mod lease;
pub mod ping;
pub mod read_back;
pub mod sampling;
pub mod steady_load;
pub mod writes;

use std::time::{Duration, Instant};
use std::{fmt, io, thread};

/// The longest pause that a slow request causes.
const PAUSE_MAX: Duration = Duration::from_millis(40);

/// Sleeps after a request of a background load: for `pause`, or longer if the request was slow. On a
/// busy machine, the load would otherwise take the CPUs from the programs that its test waits for.
fn rest(pause: Duration, started: Instant) {
    thread::sleep((3 * started.elapsed()).min(PAUSE_MAX).max(pause));
}

/// How a request has failed, from the client's point of view.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub enum Failure {
    /// The SYN was answered with a RST.
    Refused,
    /// The connection was reset during the request.
    Reset,
    /// No response in time. The server may have processed the request.
    TimedOut,
    /// The server closed the connection without a response.
    Closed,
    /// The server answered with a status other than 200.
    Status(u16),
    /// Another error of the operating system.
    Other(String),
}

impl From<io::Error> for Failure {
    fn from(error: io::Error) -> Self {
        match error.kind() {
            io::ErrorKind::ConnectionRefused => Self::Refused,
            io::ErrorKind::ConnectionReset => Self::Reset,
            // A read that times out returns "would block".
            io::ErrorKind::TimedOut | io::ErrorKind::WouldBlock => Self::TimedOut,
            io::ErrorKind::UnexpectedEof | io::ErrorKind::BrokenPipe => Self::Closed,
            _ => Self::Other(error.to_string()),
        }
    }
}

impl fmt::Display for Failure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Refused => f.write_str("refused"),
            Self::Reset => f.write_str("reset"),
            Self::TimedOut => f.write_str("timed out"),
            Self::Closed => f.write_str("closed"),
            Self::Status(status) => write!(f, "status {status}"),
            Self::Other(message) => f.write_str(message),
        }
    }
}
