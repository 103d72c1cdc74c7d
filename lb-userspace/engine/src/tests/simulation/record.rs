//! Computes which server may be the writer from the servers' reports.

use std::collections::BTreeSet;
use std::net::SocketAddr;

use proptest::prelude::*;
use proptest::test_runner::TestCaseResult;

use crate::tests::fixtures::{Response, server_address};

/// Reports of the servers since the start of the agent.
#[derive(Default)]
pub struct ExpectedWriter {
    /// The highest term in any report.
    highest_term: Option<u64>,
    /// The servers whose last conclusive report is no claim to lead.
    denying: BTreeSet<u8>,
    /// The server whose last check has passed with a claim above all earlier terms, until the next report.
    newest_leader: Option<u8>,
    /// Servers with a finished check.
    checked: BTreeSet<u8>,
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

    /// Records a check. Only a passed one adds a claim.
    pub fn record_check(&mut self, number: u8, response: Response) {
        let is_newest = matches!(response, Response::Leader(term) if term > self.highest_term);
        self.record_watch_message(number, response);
        self.newest_leader = is_newest.then_some(number);
        match response {
            Response::NotChecked => return,
            Response::Leader(_) => _ = self.denying.remove(&number),
            Response::Refused | Response::LeaderWithServicePortRefused(_) => {
                _ = self.denying.insert(number)
            }
            _ => {}
        }
        self.checked.insert(number);
    }

    /// Records a watch message, which can only withdraw a claim.
    pub fn record_watch_message(&mut self, number: u8, response: Response) {
        self.newest_leader = None;
        match response {
            Response::Leader(term)
            | Response::LeaderWithServicePortRefused(term)
            | Response::LeaderWithServicePortTimeout(term) => {
                self.highest_term = self.highest_term.max(term);
            }
            Response::Replica(term) | Response::NoRole(term) => {
                self.highest_term = self.highest_term.max(term);
                self.denying.insert(number);
            }
            _ => {}
        }
    }

    /// Records a time without check results, after which any server may be DOWN.
    pub fn wait(&mut self) {
        (self.waited, self.newest_leader) = (true, None);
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
        prop_assert!(
            !has_unchecked || self.waited || self.adopted.contains(&writer),
            "n{number} writes too early"
        );
        prop_assert!(
            !self.denying.contains(&number),
            "n{number} writes without a claim"
        );
        // Until all first checks have finished, the writer may be the adopted one.
        let newest = self.newest_leader.filter(|_| !has_unchecked);
        prop_assert!(
            newest.is_none_or(|newest| newest == number),
            "n{number} writes instead of {newest:?}"
        );
        Ok(())
    }
}
