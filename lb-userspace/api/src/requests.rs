//! The services in the mode `http`: the counts of their requests, and the servers for their reads.

use std::fmt;
use std::ops::AddAssign;

use lb_config::{Route, ServiceName};
use serde::{Deserialize, Serialize};

use crate::{ServiceState, TargetStatus, count};

/// Where the reads of a service go, if its `reads` differs from its `route`.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct ReadsStatus {
    /// The servers that reads may use.
    pub route: Route,
    /// Whether reads have a target.
    pub state: ServiceState,
    /// Targets for new reads, ordered by server.
    pub targets: Vec<TargetStatus>,
    /// Time since the last change of `state`, or since the start of the agent.
    pub since_ms: u64,
}

/// Returns the name of a service for display: `api`, or `api (reads)` for the targets of its reads.
pub fn service_label(service: &ServiceName, is_for_reads: bool) -> String {
    match is_for_reads {
        true => format!("{service} (reads)"),
        false => service.to_string(),
    }
}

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
    /// Requests that count as failed, as in `last_minute`.
    #[serde(default)]
    pub failed: u64,
}

impl RequestCounts {
    /// The names of the classes of status, in the order of [`Self::answers`].
    pub const CLASSES: [&str; 5] = ["1xx", "2xx", "3xx", "4xx", "5xx"];

    /// Returns the number of answers in each class of status.
    pub const fn answers(&self) -> [u64; 5] {
        [
            self.status_1xx,
            self.status_2xx,
            self.status_3xx,
            self.status_4xx,
            self.status_5xx,
        ]
    }
}

impl AddAssign for RequestCounts {
    fn add_assign(&mut self, other: Self) {
        self.total += other.total;
        self.status_1xx += other.status_1xx;
        self.status_2xx += other.status_2xx;
        self.status_3xx += other.status_3xx;
        self.status_4xx += other.status_4xx;
        self.status_5xx += other.status_5xx;
        self.waits += other.waits;
        self.repeats += other.repeats;
        self.errors += other.errors;
        self.failed += other.failed;
    }
}

/// Omits the counts that are 0: `12 requests, 11 with 2xx, 1 with 5xx, 2 waits, 1 repeat`.
impl fmt::Display for RequestCounts {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.write_str(&count(self.total, "request"))?;
        let classes = self.answers().into_iter().zip(Self::CLASSES);
        for (answers, class) in classes.filter(|&(answers, _)| answers > 0) {
            write!(out, ", {answers} with {class}")?;
        }
        let others = [
            (self.waits, "wait"),
            (self.repeats, "repeat"),
            (self.errors, "error"),
        ];
        let mut others = others.into_iter().filter(|&(number, _)| number > 0);
        others.try_for_each(|(number, noun)| write!(out, ", {}", count(number, noun)))
    }
}
