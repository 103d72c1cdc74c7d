//! What the sessions of a drain are doing: `GET /v1/sessions`, and a part of the status.

use std::net::SocketAddr;

use lb_config::{PoolName, ServerName, ServiceName, SessionState};
use serde::{Deserialize, Serialize};

use super::printable;

/// Query of `GET /v1/sessions`, which asks the servers of a service.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct SessionQuery {
    /// Name of the service.
    pub service: ServiceName,
}

/// `GET /v1/sessions`: what a pause with a drain would have to wait for.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct OpenWork {
    /// The clients whose connections a drain would not close now.
    pub clients: Vec<SocketAddr>,
    /// Those of them that have a subscription, which never ends by itself.
    pub subscribers: Vec<SocketAddr>,
    /// What the connections of `clients` are doing.
    pub sessions: BusySessions,
    /// `drain_timeout` of the service.
    pub drain_timeout_ms: u64,
    /// True if the service is paused.
    pub paused: bool,
    /// The connections that the agent now watches for some seconds, so that a drain finds the gaps
    /// between their requests.
    pub watched: u64,
}

/// Connections that their server reports as busy.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct BusySessions {
    /// With a running statement.
    pub statement: u64,
    /// With an open transaction, cursor or WATCH.
    pub transaction: u64,
    /// With a lock.
    pub lock: u64,
    /// With a subscription.
    pub subscription: u64,
    /// Why the server's answer is missing or incomplete.
    pub problem: Option<String>,
}

impl BusySessions {
    /// Counts a session, if it is busy.
    pub const fn count(&mut self, state: SessionState) {
        match state {
            SessionState::Statement => self.statement += 1,
            SessionState::Transaction => self.transaction += 1,
            SessionState::Lock => self.lock += 1,
            SessionState::Subscription => self.subscription += 1,
            SessionState::Idle | SessionState::Unknown | SessionState::Waiting => {}
        }
    }

    /// Adds the sessions of another target.
    pub fn merge(&mut self, other: Self) {
        self.statement += other.statement;
        self.transaction += other.transaction;
        self.lock += other.lock;
        self.subscription += other.subscription;
        self.problem = self.problem.take().or(other.problem);
    }

    /// Describes `total` connections, for example `2 in a transaction, 1 not known to be idle`.
    pub fn describe(&self, mut total: u64) -> String {
        let kinds = [
            (self.statement, "in a statement"),
            (self.transaction, "in a transaction"),
            (self.lock, "with a lock"),
            (self.subscription, "with a subscription"),
            (u64::MAX, "not known to be idle"),
        ];
        // The total is newer than the other counts.
        let parts = kinds.into_iter().filter_map(|(count, text)| {
            let count = count.min(total);
            total -= count;
            (count > 0).then(|| format!("{count} {text}"))
        });
        let text = Vec::from_iter(parts).join(", ");
        match &self.problem {
            Some(problem) => format!("{text} ({})", printable(problem)),
            None => text,
        }
    }
}

/// A target that no longer suits its service. Its connections have no deadline, and are closed when
/// they are idle.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct MovingStatus {
    /// Target ID in the BPF maps.
    pub id: u32,
    /// Name of the service.
    pub service: ServiceName,
    /// Pool of the server.
    pub pool: PoolName,
    /// Name of the server.
    pub server: ServerName,
    /// Open connections.
    pub connections: u64,
    /// What they are doing.
    pub sessions: BusySessions,
    /// True if the server is fit for these connections, and the service only prefers another server.
    pub is_harmless: bool,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_description_adds_up_to_the_open_connections() {
        let mut sessions = BusySessions::default();
        SessionState::ALL
            .iter()
            .for_each(|&state| sessions.count(state));
        assert_eq!(sessions.describe(2), "1 in a statement, 1 in a transaction");
        sessions.merge(BusySessions {
            transaction: 1,
            problem: Some("no grant".to_owned()),
            ..BusySessions::default()
        });
        assert_eq!(
            sessions.describe(7),
            "1 in a statement, 2 in a transaction, 1 with a lock, 1 with a subscription, \
             2 not known to be idle (no grant)"
        );
    }
}
