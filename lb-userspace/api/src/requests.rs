//! Counts of HTTP requests.

use serde::{Deserialize, Serialize};

/// The requests of a service in the mode `http`, or those that it has sent to one server. They are
/// counted since the start of the agent.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RequestCounts {
    /// All requests. A repeated request counts once for its service, and once for each server.
    pub total: u64,
    /// Answers with the status 101.
    pub status_1xx: u64,
    /// Answers with a status from 200 to 299.
    pub status_2xx: u64,
    /// Answers with a status from 300 to 399.
    pub status_3xx: u64,
    /// Answers with a status from 400 to 499.
    pub status_4xx: u64,
    /// Answers with a status from 500 up. A server's count includes those that a repeat has hidden.
    pub status_5xx: u64,
    /// Requests that have waited for a server. Always 0 for a server.
    pub waits: u64,
    /// How often a request was sent again. They count for the server that has failed.
    pub repeats: u64,
    /// For a service: answers of `lb` itself. For a server: requests that got no answer from it.
    pub errors: u64,
}
