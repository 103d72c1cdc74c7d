//! Computes which server may be the writer from the servers' reports.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;

use proptest::prelude::*;
use proptest::test_runner::TestCaseResult;

use crate::tests::fixtures::{Response, server_address};

/// Reports of the servers since the start of the agent.
#[derive(Default)]
pub struct ExpectedWriter {
    highest_term: Option<u64>,
    last_response: BTreeMap<u8, Response>,
    /// Term in which a server last claimed to lead, if it has not reported another role since.
    last_leader_term: BTreeMap<u8, u64>,
    /// Servers with a finished check.
    checked: BTreeSet<u8>,
    /// Servers that may be DOWN and so may have lost their claim: their last check failed without
    /// proving that they are down, or time has passed without a check.
    maybe_down: BTreeSet<u8>,
    /// True if time has passed without check results, so the agent may have stopped waiting for the
    /// first checks.
    waited: bool,
    adopted: BTreeSet<SocketAddr>,
}

impl ExpectedWriter {
    /// Creates the state for an agent that has adopted these writers.
    pub fn with_adopted(adopted: BTreeSet<SocketAddr>) -> Self {
        Self {
            adopted,
            ..Self::default()
        }
    }

    /// Records a check. A failed check adds no claim. If the current leader reports a term in a
    /// failed check, this term does not count.
    pub fn record_check(&mut self, number: u8, response: Response, is_leader: bool) {
        if response == Response::NotChecked {
            return;
        }
        let is_starting = self.checked.len() < 3;
        self.checked.insert(number);
        let is_inconclusive = matches!(
            response,
            Response::Timeout
                | Response::CheckPortRefused
                | Response::LeaderWithServicePortTimeout(_)
        );
        match is_inconclusive {
            true => self.maybe_down.insert(number),
            false => self.maybe_down.remove(&number),
        };
        match response {
            Response::LeaderWithServicePortRefused(_)
            | Response::LeaderWithServicePortTimeout(_)
                if is_leader => {}
            Response::Leader(term)
            | Response::Replica(term)
            | Response::LeaderWithServicePortRefused(term)
            | Response::LeaderWithServicePortTimeout(term) => {
                self.highest_term = self.highest_term.max(term)
            }
            Response::NoRole(_)
            | Response::Timeout
            | Response::NotChecked
            | Response::CheckPortRefused
            | Response::Refused => {}
        }
        match response {
            Response::Leader(Some(term)) => {
                self.last_leader_term.insert(number, term);
            }
            Response::Leader(None)
            | Response::Timeout
            | Response::NotChecked
            | Response::CheckPortRefused
            | Response::LeaderWithServicePortTimeout(_) => {}
            Response::Replica(_)
            | Response::NoRole(_)
            | Response::Refused
            | Response::LeaderWithServicePortRefused(_) => {
                self.last_leader_term.remove(&number);
            }
        }
        if !is_inconclusive {
            self.last_response.insert(number, response);
        } else if is_starting && !self.adopted.contains(&server_address(number)) {
            // The server may be DOWN, and its claim was not used yet. So its last response is
            // removed.
            self.last_response.remove(&number);
        }
        // Otherwise, a failed check changes no claim before `fall` is reached.
    }

    /// Records a watch message. It can only withdraw a claim, but its term counts, unless the
    /// leader reports it for itself.
    pub fn record_watch_message(&mut self, number: u8, response: Response, is_leader: bool) {
        match response {
            Response::Leader(_)
            | Response::LeaderWithServicePortRefused(_)
            | Response::LeaderWithServicePortTimeout(_)
                if is_leader => {}
            Response::Leader(term)
            | Response::LeaderWithServicePortRefused(term)
            | Response::LeaderWithServicePortTimeout(term) => {
                self.highest_term = self.highest_term.max(term);
            }
            Response::Replica(term) => {
                self.highest_term = self.highest_term.max(term);
                self.last_response.insert(number, response);
            }
            Response::NoRole(_)
            | Response::Timeout
            | Response::NotChecked
            | Response::CheckPortRefused
            | Response::Refused => {
                self.last_response.insert(number, response);
            }
        }
    }

    /// Records a time without check results, after which any server may be DOWN.
    pub fn wait(&mut self) {
        self.waited = true;
        self.maybe_down.extend(1..=3);
    }

    /// Checks that these servers may be writers.
    pub fn check(&self, writers: &BTreeSet<SocketAddr>) -> TestCaseResult {
        let Some(&writer) = writers.first() else {
            return Ok(());
        };
        let number = (1..=3)
            .find(|&number| server_address(number) == writer)
            .unwrap();
        let has_unchecked = self.checked.len() < 3;
        let is_starting = has_unchecked && !self.waited;
        prop_assert!(
            !is_starting || self.adopted.contains(&writer),
            "n{} writes",
            number
        );
        if let Some(response) = self.last_response.get(&number) {
            let response_with_term = match response {
                // The server omits its term this time.
                Response::Leader(None) => {
                    Response::Leader(self.last_leader_term.get(&number).copied())
                }
                response => *response,
            };
            prop_assert_eq!(
                response_with_term,
                Response::Leader(self.highest_term),
                "n{} writes",
                number
            );
        }
        // Until all first checks have finished, the writer may be the adopted one. Other claims do
        // not matter.
        let is_rival = |other: &u8| {
            *other != number
                && !self.maybe_down.contains(other)
                && self.last_response.get(other) == Some(&Response::Leader(self.highest_term))
        };
        prop_assert!(
            has_unchecked || !(1..=3).any(|other| is_rival(&other)),
            "n{} writes, but {:?}",
            number,
            self.last_response
        );
        Ok(())
    }
}
