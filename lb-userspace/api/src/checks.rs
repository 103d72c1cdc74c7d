//! Results of checks, and statistics about them.

use std::collections::BTreeMap;
use std::fmt;
use std::time::Duration;

use lb_config::words;
use serde::{Deserialize, Serialize};

use super::CheckStatus;

words! {
    /// How a check has ended. The codes are those of HAProxy, except for the last two.
    pub enum CheckCode {
        /// The server has accepted the connection, and the check expects no more.
        Connected = "L4OK",
        /// The connection was refused, or has failed in the network.
        ConnectFailed = "L4CON",
        /// There was no connection before the timeout.
        ConnectTimeout = "L4TOUT",
        /// The TLS handshake has succeeded, and the check expects no more.
        TlsConnected = "L6OK",
        /// The TLS handshake has failed.
        TlsFailed = "L6RSP",
        /// The TLS handshake did not finish before the timeout.
        TlsTimeout = "L6TOUT",
        /// The server has sent the expected answer.
        Answered = "L7OK",
        /// The answer has an unexpected status.
        UnexpectedStatus = "L7STS",
        /// The answer is invalid, or has an unexpected content.
        UnexpectedAnswer = "L7RSP",
        /// There was no complete answer before the timeout.
        AnswerTimeout = "L7TOUT",
        /// The check has failed because of this host. That says nothing about the server.
        NotChecked = "SOCKERR",
        /// The server rejects the login of the check, but may be healthy.
        LoginRejected = "L7AUTH",
        /// The server takes no new clients. Its open connections may work.
        Full = "L7FULL",
    }
}

impl CheckCode {
    /// Returns true if the check got no TCP connection to its server.
    #[must_use]
    pub const fn is_connect_failure(self) -> bool {
        matches!(self, Self::ConnectFailed | Self::ConnectTimeout)
    }

    /// Returns true if the check has reached its server. An unexpected answer is enough.
    #[must_use]
    pub const fn is_answer(self) -> bool {
        // With a wrong password, this balancer does not find the leader. Another one may.
        !self.is_connect_failure() && !matches!(self, Self::NotChecked | Self::LoginRejected)
    }
}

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
    /// The check sends HTTP/1, and the port only speaks HTTP/2.
    OnlyHttp2,
    /// The gRPC server has no health service, or that does not know the service.
    UnknownService,
    /// The checks reject the certificates of all servers, which is treated like a rejected login.
    Certificate,
}

impl CheckStatus {
    /// Returns `code` as a value, or `None` if only the agent of a later release knows it.
    pub fn known_code(&self) -> Option<CheckCode> {
        CheckCode::ALL
            .iter()
            .copied()
            .find(|&code| self.has_code(code))
    }

    /// Returns true if the check has ended with `code`.
    pub fn has_code(&self, code: CheckCode) -> bool {
        self.code == code.word()
    }

    /// Returns true if the check has passed.
    pub fn has_passed(&self) -> bool {
        use CheckCode::{Answered, Connected, TlsConnected};
        matches!(self.known_code(), Some(Connected | TlsConnected | Answered))
    }

    /// Returns true if the check could not find out whether the server is healthy. The detail then
    /// names the cause.
    pub fn is_inconclusive(&self) -> bool {
        use CheckCode::{Full, LoginRejected, NotChecked};
        matches!(self.known_code(), Some(NotChecked | LoginRejected | Full))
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

/// The TLS certificate of a server.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct CertificateStatus {
    /// When it expires, in milliseconds since 1970.
    pub expires_unix_ms: u64,
    /// True if less than two weeks and less than a fifth of its validity period are left.
    pub expires_soon: bool,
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
