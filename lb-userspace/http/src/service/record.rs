//! The record of a request for the connection log.

use std::net::SocketAddr;
use std::time::Duration;

use http::{Method, StatusCode};

use super::{Addresses, Caller};

/// A request that has ended.
#[derive(Clone, Debug)]
pub struct Record {
    /// The client's connection.
    pub addresses: Addresses,
    /// The method.
    pub method: Method,
    /// The path of the target, in percent-encoding as far as it could break a line of the log. The query
    /// can contain secrets.
    pub path: String,
    /// Its logged headers.
    pub caller: Caller,
    /// The status that the client got. `None`: its connection has ended before.
    pub status: Option<StatusCode>,
    /// The field `error` of an answer of `lb` itself.
    pub error: Option<&'static str>,
    /// The last server that was selected.
    pub server: Option<SocketAddr>,
    /// How often the request was sent again.
    pub repeats: u8,
    /// How long it has waited for a server.
    pub waited: Duration,
    /// The time until the end of its answer.
    pub duration: Duration,
}

impl Record {
    /// The most bytes of a path that the log has.
    pub const PATH_MAX: usize = 1024;
}
