//! A leader that is in doubt: it gets no new connections, but keeps its open ones.
//!
//! One refused check or one answer without a role withdraws the leader's claim, because it may be
//! the start of a failover. It may also be a short overload. So the connections stay open until
//! there is proof: the server is gone, it reports that it is a replica, the cluster has reached a
//! newer term, or a check confirms the claim of another server.

use std::net::SocketAddr;

use crate::leader::claim::Claim;
use crate::leader::{Candidate, LeaderDecision, LeaderState};

/// The most recent leader, as long as there is no proof that it has lost its role.
#[derive(Clone, Copy, Debug)]
pub(crate) struct LastLeader {
    /// An index would become invalid in a reload.
    address: SocketAddr,
    /// The claim with which it led.
    claim: Claim,
}

impl LeaderState {
    /// Returns true if the server is a leader in doubt.
    pub(crate) fn is_suspect(&self, server: SocketAddr) -> bool {
        self.leader.is_none() && self.was_last_leader(server)
    }

    /// Returns true if the server is the leader, or a leader in doubt.
    pub(crate) fn was_last_leader(&self, server: SocketAddr) -> bool {
        self.last_leader.is_some_and(|last| last.address == server)
    }

    /// Ends the doubt about a server that reports that it is a replica.
    pub(crate) fn record_replica(&mut self, server: SocketAddr) {
        if self.was_last_leader(server) {
            self.last_leader = None;
        }
    }

    /// Sets the most recent leader, and the term in which it has led.
    pub(crate) fn set_last_leader(&mut self, address: SocketAddr, term: Option<u64>) {
        self.last_leader = Some(LastLeader {
            address,
            claim: Claim::Leader { term },
        });
    }

    /// Updates the most recent leader after a decision.
    pub(crate) fn update_last_leader(
        &mut self,
        candidates: &[Candidate],
        decision: &LeaderDecision,
    ) {
        let is_outdated =
            |claim| matches!(claim, Claim::Leader { term } if !self.terms.is_current(term));
        let may_still_lead = |last: &LastLeader| {
            let mut candidates = candidates.iter();
            let candidate = candidates.find(|candidate| candidate.address == last.address);
            // If the server claims a term and is not selected, this term is outdated.
            let is_plausible = |candidate: &Candidate| {
                let is_rejected = matches!(candidate.claim, Claim::Leader { term: Some(_) })
                    && self.first_checks_done;
                candidate.may_serve && !is_rejected
            };
            candidate.is_some_and(is_plausible) && !is_outdated(last.claim)
        };
        self.last_leader = match *decision {
            LeaderDecision::Leader { server, .. } => Some(LastLeader {
                address: candidates[server].address,
                claim: candidates[server].claim,
            }),
            LeaderDecision::NoLeader => self.last_leader.filter(may_still_lead),
            LeaderDecision::Waiting { server }
                if self.was_last_leader(candidates[server].address) =>
            {
                self.last_leader
            }
            LeaderDecision::Waiting { .. } | LeaderDecision::Conflict { .. } => None,
        };
    }
}
