//! Results of checks, and statistics about them.

use std::collections::BTreeMap;
use std::fmt;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::CheckStatus;

/// HAProxy's code for a check that failed because of this host. It says nothing about the server.
pub const NOT_CHECKED: &str = "SOCKERR";

/// The code for a check whose login the server rejects. The server may be healthy.
pub const LOGIN_REJECTED: &str = "L7AUTH";

/// The code for a check that the server rejects because of its connection limit. Its open
/// connections may work.
pub const TOO_MANY_CONNECTIONS: &str = "L7FULL";

/// A cause of a failed check that its code does not show.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum CheckCause {
    /// The connection has failed on its way to the server.
    Network,
    /// The port for checks refuses connections, and the service port accepts them.
    OnlyCheckPort,
    /// The answer contains no role.
    NoRole,
    /// The server says that it does not lead, and has no way to say that it follows.
    NotLeader,
}

impl CheckStatus {
    /// Returns true if the check could not find out whether the server is healthy. The detail then
    /// names the cause.
    pub fn is_inconclusive(&self) -> bool {
        [NOT_CHECKED, LOGIN_REJECTED, TOO_MANY_CONNECTIONS].contains(&self.code.as_str())
    }
}

/// Formats the result: `L7STS, 503 Service Unavailable`.
impl fmt::Display for CheckStatus {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { code, detail, .. } = self;
        match &detail[..] {
            "" => out.write_str(code),
            detail => write!(out, "{code}, {detail}"),
        }
    }
}

/// Statistics about the checks of a pool's servers.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct CheckStats {
    /// Number of checks with each code: `L7OK`, `L4CON`, ….
    pub codes: BTreeMap<String, u64>,
    /// Total duration of all checks, in seconds.
    pub seconds: f64,
    /// Histogram: for each upper bound in seconds, the number of checks above the previous bound.
    pub within: Vec<(f64, u64)>,
}

impl CheckStats {
    /// Upper bounds in seconds. Longer checks are only counted in `codes`.
    const BOUNDS: [f64; 12] = [
        0.0005, 0.001, 0.0025, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 5.0,
    ];

    /// Counts a check with this `code` and duration.
    pub fn add(&mut self, code: &str, duration: Duration) {
        match self.codes.get_mut(code) {
            Some(count) => *count += 1,
            None => drop(self.codes.insert(code.to_owned(), 1)),
        }
        let duration = duration.as_secs_f64();
        self.seconds += duration;
        if let Some((_, count)) = self.within.iter_mut().find(|(bound, _)| duration <= *bound) {
            *count += 1;
        }
    }
}

impl Default for CheckStats {
    fn default() -> Self {
        Self {
            codes: BTreeMap::new(),
            seconds: 0.0,
            within: Self::BOUNDS.map(|bound| (bound, 0)).to_vec(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_check_is_counted_once_by_its_code_and_its_time() {
        let mut checks = CheckStats::default();
        for (code, ms) in [("L7OK", 1), ("L7OK", 2), ("L4TOUT", 60_000)] {
            checks.add(code, Duration::from_millis(ms));
        }
        assert_eq!(checks.codes["L7OK"], 2);
        assert_eq!(checks.codes["L4TOUT"], 1);
        assert!((checks.seconds - 60.003).abs() < 1e-9);
        let counts: Vec<_> = checks
            .within
            .iter()
            .filter(|(_, count)| *count > 0)
            .collect();
        assert_eq!(counts, [&(0.001, 1), &(0.0025, 1)]);
    }
}
