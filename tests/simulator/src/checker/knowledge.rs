//! What a balancer has been told, whether or not it remembers it.

use std::collections::BTreeMap;

use super::Evidence;
use crate::Time;
use crate::servers::{Host, Role, Servers};

#[derive(Clone, Debug, Default)]
pub(super) struct Knowledge {
    /// The newest proven election of each cluster.
    pub(super) elections: BTreeMap<usize, u64>,
    /// The newest message of each server.
    answers: BTreeMap<Host, Evidence>,
    /// When each server last said that it replicates.
    replicas: BTreeMap<Host, Time>,
    /// The first message with the highest term of each cluster.
    pub(super) highest_terms: BTreeMap<usize, Evidence>,
}

impl Knowledge {
    pub(super) fn add(&mut self, evidence: Evidence) {
        let election = self.elections.entry(evidence.cluster).or_default();
        *election = evidence.election.max(*election);
        self.answers.insert(evidence.host, evidence);
        if evidence.is_replica {
            self.replicas.insert(evidence.host, evidence.sent);
        }
        let highest = self
            .highest_terms
            .entry(evidence.cluster)
            .or_insert(evidence);
        if highest.term < evidence.term {
            *highest = evidence;
        }
    }

    /// Returns true if the server is deposed, and this knowledge proves it.
    pub(super) fn proves_deposed(&self, servers: &Servers, host: Host) -> bool {
        let node = &servers.nodes[host];
        match node.role {
            Role::Leader => {
                !servers.is_true_leader(host)
                    && self.elections.get(&node.cluster) > Some(&node.election)
            }
            Role::Replica => self.replicas.get(&host) >= Some(&node.role_since),
            Role::None => false,
        }
    }

    /// Returns true if the server has answered as a member of another cluster.
    pub(super) fn proves_foreign(&self, servers: &Servers, host: Host) -> bool {
        self.answers
            .get(&host)
            .is_some_and(|answer| answer.cluster != servers.wanted)
    }
}
