//! Selects the requests of each client from a seed.

use super::history::{Action, Consistency, Via};
use crate::rows::random::Random;

/// Number of keys that all clients use at the same time.
const SHARED_KEYS: usize = 4;

/// The key of a request.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum KeyKind {
    /// One of the keys that all clients write and read.
    Shared(usize),
    /// A key that is only written once, by one client. It must exist at the end of the episode.
    WrittenOnce,
}

/// A request.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Request {
    /// The key.
    pub key_kind: KeyKind,
    /// The operation.
    pub action: Action,
    /// The VIP.
    pub via: Via,
    /// The connection.
    pub connection: ConnectionChoice,
    /// Milliseconds that the client waits before the request.
    pub pause_ms: u64,
}

/// The connection of a request.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ConnectionChoice {
    /// The existing connection, if there is one.
    Reuse,
    /// A new connection, for which `lb` selects a server again.
    New,
}

/// The endless sequence of a client's requests.
#[derive(Debug)]
pub struct Workload {
    random: Random,
    client: usize,
    requests: u64,
}

impl Workload {
    /// Creates the requests of client number `client`.
    pub fn new(seed: u64, client: usize) -> Self {
        let mut random = Random::new(seed);
        let client_seed = (0..=client).map(|_| random.next_u64()).last();
        Self {
            random: Random::new(client_seed.unwrap_or_default()),
            client,
            requests: 0,
        }
    }

    /// Returns the next request.
    pub fn next_request(&mut self) -> Request {
        let random = &mut self.random;
        self.requests += 1;
        let value = format!("{}-{}", self.client, self.requests);
        let shared_key = KeyKind::Shared(random.below(SHARED_KEYS));
        let (key_kind, action, via) = match random.below(100) {
            0..40 => (shared_key, Action::Put(value), Via::Write),
            40..45 => (KeyKind::WrittenOnce, Action::Put(value), Via::Write),
            45..55 => (
                shared_key,
                Action::Get(Consistency::Linearizable),
                Via::Write,
            ),
            55..80 => (
                shared_key,
                Action::Get(Consistency::Linearizable),
                Via::Read,
            ),
            _ => (shared_key, Action::Get(Consistency::Eventual), Via::Read),
        };
        let connection = match random.once_in(20) {
            true => ConnectionChoice::New,
            false => ConnectionChoice::Reuse,
        };
        Request {
            key_kind,
            action,
            via,
            connection,
            pause_ms: random.below(16) as u64,
        }
    }
}

#[cfg(test)]
mod tests {
    use std::collections::HashSet;

    use super::*;

    fn requests(seed: u64, client: usize) -> Vec<Request> {
        let mut workload = Workload::new(seed, client);
        (0..500).map(|_| workload.next_request()).collect()
    }

    #[test]
    fn seed_and_client_determine_the_requests() {
        assert_eq!(requests(7, 3), requests(7, 3));
        assert_ne!(requests(7, 3), requests(7, 4));
        assert_ne!(requests(7, 3), requests(8, 3));
    }

    #[test]
    fn no_value_is_written_twice_and_every_kind_of_request_is_made() {
        let mut values = HashSet::new();
        let mut kinds = HashSet::new();
        for client in 0..4 {
            for Request { action, via, .. } in requests(1, client) {
                match action {
                    Action::Put(value) => {
                        kinds.insert("put");
                        assert!(values.insert(value));
                    }
                    Action::Get(Consistency::Eventual) => drop(kinds.insert("eventual")),
                    Action::Get(Consistency::Linearizable) => {
                        kinds.insert(match via {
                            Via::Write => "at the leader",
                            Via::Read => "at a replica",
                        });
                    }
                }
            }
        }
        assert_eq!(kinds.len(), 4);
    }
}
