//! Decides whether a request is sent again. A write that may have been applied never is.

use std::collections::HashSet;
use std::sync::atomic::{AtomicU32, Ordering};

use http::StatusCode;

use super::Kind;
use crate::message::{OwnError, Summary, target};

/// How an attempt has failed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Failure {
    /// No byte was sent.
    Unsent,
    /// The server has accepted the connection, but not HTTP/2.
    NoHttp2,
    /// The server has sent a GOAWAY before the stream, or a `REFUSED_STREAM` that can be believed.
    Unprocessed,
    /// The server has answered that it does not lead, and so has not applied the request.
    Refused,
    /// Any other answer with the status 503, or `UNAVAILABLE` in gRPC.
    Unavailable,
    /// The connection has ended before the answer began.
    Closed,
    /// The answer is no valid HTTP. Its connection may have been out of step, so it is repeated like `Closed`.
    Invalid,
    /// The server is DOWN, or its connections were reset, and it has not answered.
    Lost,
    /// `answer_timeout` has expired.
    TimedOut,
}

impl Failure {
    /// Returns true if the server has not applied the request.
    pub(crate) const fn proves_unapplied(self) -> bool {
        matches!(
            self,
            Self::Unsent | Self::NoHttp2 | Self::Unprocessed | Self::Refused
        )
    }

    /// Returns true if the connection has ended without a usable answer.
    pub(crate) const fn breaks_connection(self) -> bool {
        matches!(self, Self::Closed | Self::Invalid)
    }

    /// Returns the error for a client whose request is not sent again.
    pub(super) const fn to_error(self) -> OwnError {
        match self {
            Self::Closed => OwnError::CLOSED,
            Self::Invalid => OwnError::INVALID_ANSWER,
            Self::NoHttp2 => OwnError::NO_HTTP2,
            Self::Unprocessed => OwnError::UNPROCESSED,
            Self::TimedOut => OwnError::TIMED_OUT,
            Self::Unsent | Self::Refused | Self::Unavailable | Self::Lost => OwnError::NO_ANSWER,
        }
    }
}

/// What is known about a request.
#[derive(Clone, Copy, Debug)]
pub(crate) struct History {
    pub(crate) kind: Kind,
    /// How often it may still be sent again. 0 if there is no copy of its body.
    pub(crate) repeats_left: u8,
    /// True if an earlier attempt has ended with a failure that [`Failure::breaks_connection`].
    pub(crate) was_closed: bool,
    /// True if the [`Budget`] allows a repeat.
    pub(crate) has_budget: bool,
}

/// The next step for a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Step {
    /// Take a server that was not tried. If there is none, wait for a later check.
    OtherServer,
    /// The same, but only among the servers for writes.
    Leader,
    /// Take another server if there is one, and otherwise the same. Use a new connection.
    NewConnection,
    /// The client gets the server's answer, or an error.
    GiveUp,
}

pub(crate) const fn decide(failure: Failure, history: History) -> Step {
    match (failure, history.kind) {
        (Failure::Unsent, _) => Step::OtherServer,
        _ if history.repeats_left == 0 => Step::GiveUp,
        // A server that is shutting down can also close a new connection.
        (Failure::NoHttp2, _) => Step::OtherServer,
        (Failure::Unprocessed, _) => Step::NewConnection,
        // Some reads only work at the leader.
        (Failure::Refused, _) => Step::Leader,
        (_, Kind::Write) | (Failure::TimedOut, _) => Step::GiveUp,
        (Failure::Unavailable, _) if !history.has_budget => Step::GiveUp,
        (Failure::Unavailable, _) if history.repeats_left == 1 => Step::Leader,
        // A read that kills its server must not kill them all.
        (Failure::Closed | Failure::Invalid, _) if history.was_closed => Step::GiveUp,
        (Failure::Closed | Failure::Invalid, _) => Step::NewConnection,
        (Failure::Unavailable | Failure::Lost, _) => Step::OtherServer,
    }
}

/// Returns the failure that the head of an answer shows. The body of a 503 can still make it a refusal.
pub(crate) fn failure_in_head(
    answer: &Summary,
    target: &[u8],
    servers: &HashSet<String>,
) -> Option<Failure> {
    match answer.status {
        StatusCode::BAD_REQUEST | StatusCode::SERVICE_UNAVAILABLE if answer.says_not_leader => {
            Some(Failure::Refused)
        }
        StatusCode::MISDIRECTED_REQUEST => Some(Failure::Refused),
        StatusCode::SERVICE_UNAVAILABLE => Some(Failure::Unavailable),
        _ => {
            let [scheme, authority, rest] = target::split_url(answer.redirect.as_deref()?)?;
            let authority = str::from_utf8(authority).ok()?.to_ascii_lowercase();
            let port = match &*scheme.to_ascii_lowercase() {
                b"http" => 80,
                b"https" => 443,
                _ => return None,
            };
            let is_at_server = rest == target::path_and_query(target)
                && (servers.contains(&authority)
                    || servers.contains(&format!("{authority}:{port}")));
            is_at_server.then_some(Failure::Refused)
        }
    }
}

/// Returns true if the body of a 503 says that the request is in no log.
pub(crate) fn says_not_leader(body: &[u8]) -> bool {
    serde_json::from_slice::<serde_json::Value>(body)
        .is_ok_and(|json| json["error"] == "not_leader")
}

/// Limits the repeats after a bare 503, which could otherwise overload a cluster that is already busy.
/// It holds the debt: each request pays 1, and each repeat costs [`Self::COST`].
#[derive(Debug, Default)]
pub(crate) struct Budget(AtomicU32);

impl Budget {
    /// A fifth of the requests can be repeated.
    const COST: u32 = 5;
    /// So many repeats are possible in addition, which covers the reads of an election.
    const RESERVE: u32 = 200;

    pub(crate) fn count_request(&self) {
        // Without a debt, this only reads, so threads do not compete for the value.
        let _ = self
            .0
            .try_update(Ordering::Relaxed, Ordering::Relaxed, |debt| {
                debt.checked_sub(1)
            });
    }

    pub(crate) fn allows_repeat(&self) -> bool {
        self.0.load(Ordering::Relaxed) < Self::RESERVE * Self::COST
    }

    pub(crate) fn count_repeat(&self) {
        self.0.fetch_add(Self::COST, Ordering::Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use Failure::{Closed, Lost, NoHttp2, Refused, TimedOut, Unavailable, Unprocessed, Unsent};
    use Step::{GiveUp, Leader, NewConnection, OtherServer};

    use super::*;

    #[test]
    fn each_cell_of_the_table() {
        let read = History {
            kind: Kind::Read,
            repeats_left: 3,
            was_closed: false,
            has_budget: true,
        };
        let write = History {
            kind: Kind::Write,
            ..read
        };
        #[rustfmt::skip]
        let table = [
            (read,                                   [OtherServer, Leader, OtherServer, NewConnection, OtherServer, GiveUp]),
            (History { repeats_left: 1, ..read },    [OtherServer, Leader, Leader,      NewConnection, OtherServer, GiveUp]),
            (History { repeats_left: 0, ..read },    [OtherServer, GiveUp, GiveUp,      GiveUp,        GiveUp,      GiveUp]),
            (History { was_closed: true, ..read },   [OtherServer, Leader, OtherServer, GiveUp,        OtherServer, GiveUp]),
            (History { has_budget: false, ..read },  [OtherServer, Leader, GiveUp,      NewConnection, OtherServer, GiveUp]),
            (write,                                  [OtherServer, Leader, GiveUp,      GiveUp,        GiveUp,      GiveUp]),
            (History { repeats_left: 1, ..write },   [OtherServer, Leader, GiveUp,      GiveUp,        GiveUp,      GiveUp]),
            (History { repeats_left: 0, ..write },   [OtherServer, GiveUp, GiveUp,      GiveUp,        GiveUp,      GiveUp]),
            (History { has_budget: false, ..write }, [OtherServer, Leader, GiveUp,      GiveUp,        GiveUp,      GiveUp]),
        ];
        for (history, expected) in table {
            let steps = [Unsent, Refused, Unavailable, Closed, Lost, TimedOut]
                .map(|it| decide(it, history));
            assert_eq!(steps, expected, "{history:?}");
            assert_eq!(decide(Failure::Invalid, history), decide(Closed, history));
            let expected = match history.repeats_left {
                0 => [GiveUp; 2],
                _ => [OtherServer, NewConnection],
            };
            assert_eq!(
                [NoHttp2, Unprocessed].map(|it| decide(it, history)),
                expected,
                "{history:?}"
            );
        }
    }

    #[test]
    fn only_a_redirect_to_the_same_target_on_a_server_is_a_refusal() {
        let servers =
            HashSet::from(["10.0.0.2:8081", "n2:80", "[fd00::2]:8081"].map(str::to_owned));
        for (status, location, expected) in [
            (307, "http://10.0.0.2:8081/kv?a=1", Some(Refused)),
            (308, "http://N2/kv?a=1", Some(Refused)),
            (307, "http://[fd00::2]:8081/kv?a=1", Some(Refused)),
            (302, "http://10.0.0.2:8081/kv?a=1", None),
            (307, "http://10.0.0.2:8081/kv/?a=1", None),
            (307, "http://10.0.0.2:8081/kv?a=2", None),
            (307, "https://10.0.0.2:8081/kv?a=1", Some(Refused)),
            // A server that demands TLS names its port 443.
            (308, "https://n2/kv?a=1", None),
            (307, "http://10.0.0.9:8081/kv?a=1", None),
            (307, "/kv?a=1", None),
        ] {
            let status = StatusCode::from_u16(status).unwrap();
            let answer = Summary::new(status, |name| {
                (name == "location").then_some(location.as_bytes())
            });
            assert_eq!(
                failure_in_head(&answer, b"/kv?a=1", &servers),
                expected,
                "{status} {location}"
            );
        }
    }

    #[test]
    fn only_the_exact_field_says_not_leader() {
        assert!(says_not_leader(
            br#"{ "leader": 2, "error": "not_leader" }"#
        ));
        for body in [
            "not_leader",
            r#"["not_leader"]"#,
            r#"{"error":"lost","cause":{"error":"not_leader"}}"#,
        ] {
            assert!(!says_not_leader(body.as_bytes()), "{body}");
        }
    }

    #[test]
    fn beyond_the_reserve_a_fifth_of_the_requests_is_repeated() {
        let (budget, mut repeats) = (Budget::default(), 0);
        for _ in 0..10_000 {
            budget.count_request();
            while budget.allows_repeat() {
                budget.count_repeat();
                repeats += 1;
            }
        }
        assert_eq!(repeats, 2_000 + Budget::RESERVE);
    }
}
