//! The rate, the failures and the times of the requests of the last minute.

use std::fmt;

use lb_config::ServerName;
use serde::{Deserialize, Serialize};

use crate::{FreshReads, count};

/// The requests that a service in the mode `http` has had in the last minute. It is updated once per
/// second.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct LastMinute {
    /// They count what the clients have got. The times include waits and repeats.
    #[serde(flatten)]
    pub all: RequestSummary,
    /// The time that requests have waited in `lb`. A request that has not waited counts with 0.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub wait: Option<Times>,
    /// With `fresh_reads`: which servers have got the reads.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub fresh_reads: Option<FreshReads>,
    /// The servers that have had requests, ordered by name.
    pub servers: Vec<ServerRequests>,
}

impl LastMinute {
    /// Returns the requests of one server, if it has had any.
    pub fn server(&self, name: &ServerName) -> Option<&RequestSummary> {
        let found = self.servers.iter().find(|it| it.server == *name);
        found.map(|it| &it.all)
    }
}

/// The requests that a service has sent to one server in the last minute.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct ServerRequests {
    /// Name of the server.
    pub server: ServerName,
    /// They include failures that a repeat has hidden. The times include no wait in `lb`.
    #[serde(flatten)]
    pub all: RequestSummary,
}

/// The requests of a service or a server in the last minute.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct RequestSummary {
    /// Requests that have got the head of an answer, or have ended without one.
    pub requests: u64,
    /// Requests per second, since the service's first request in this minute.
    pub rate: f64,
    /// Requests with a status from 500 up. For a server: without refusals, and with those that it
    /// has not answered.
    pub failed: u64,
    /// The most frequent failure: `500`, `no answer`, or an error of `lb` such as
    /// `503 destination_unavailable`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub usual_failure: Option<String>,
    /// True while so many requests fail that `concerns` has a message.
    pub is_failing: bool,
    /// The time to the head of the answer, for reads and writes together.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub answer: Option<Times>,
    /// That time for reads.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub reads: Option<Times>,
    /// That time for writes.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub writes: Option<Times>,
    /// The part of the mean of `answer` that was spent on opening connections to servers.
    pub connect_ms: f64,
}

impl RequestSummary {
    /// The `usual_failure` of a server whose connections end, or time out, without an answer.
    pub const NO_ANSWER: &str = "no answer";

    /// Returns `400 of 1200 requests in the last minute, mostly with 500`.
    pub fn describe_failures(&self) -> String {
        let usual = self.usual_failure.as_ref();
        let usual = usual.map_or_else(String::new, |it| format!(", mostly with {it}"));
        let requests = count(self.requests, "request");
        format!("{} of {requests} in the last minute{usual}", self.failed)
    }
}

/// Writes `3 of 40 failed, mostly with 500; median/p99: reads 1.2ms/4.0ms, writes 12ms/3.0s`.
impl fmt::Display for RequestSummary {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(out, "{} of {} failed", self.failed, self.requests)?;
        if let Some(usual) = &self.usual_failure {
            write!(out, ", mostly with {usual}")?;
        }
        let mut separator = "; median/p99:";
        for (kind, times) in [("reads", self.reads), ("writes", self.writes)] {
            if let Some(times) = times {
                write!(out, "{separator} {kind} {times}")?;
                separator = ",";
            }
        }
        Ok(())
    }
}

/// Writes the summary, and `, in lb 0ms/341ms`.
impl fmt::Display for LastMinute {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(out, "{}", self.all)?;
        let mut waits = self.wait.iter();
        waits.try_for_each(|wait| write!(out, ", in lb {wait}"))
    }
}

/// How long some requests have taken. The percentiles are estimates from a histogram.
#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Times {
    /// Number of these requests.
    pub requests: u64,
    /// Their mean time.
    pub mean_ms: f64,
    /// Half of them have taken at most this time.
    pub median_ms: f64,
    /// 99 % of them have taken at most this time.
    pub p99_ms: f64,
}

/// Writes the median and the 99th percentile without a space: `0.25ms/3.0s`.
impl fmt::Display for Times {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        let text = |ms: f64| match ms {
            ..0.005 => "0ms".to_owned(),
            ..0.995 => format!("{ms:.2}ms"),
            ..9.95 => format!("{ms:.1}ms"),
            ..999.5 => format!("{ms:.0}ms"),
            ..9950.0 => format!("{:.1}s", ms / 1e3),
            _ => format!("{:.0}s", ms / 1e3),
        };
        write!(out, "{}/{}", text(self.median_ms), text(self.p99_ms))
    }
}

#[test]
fn a_time_has_two_or_three_digits() {
    for (median_ms, p99_ms, text) in [
        (0.0, 0.254, "0ms/0.25ms"),
        (0.999, 9.99, "1.0ms/10ms"),
        (341.4, 999.9, "341ms/1.0s"),
        (3001.0, 75_000.0, "3.0s/75s"),
    ] {
        let times = Times {
            median_ms,
            p99_ms,
            ..Times::default()
        };
        assert_eq!(times.to_string(), text);
    }
}
