//! What this balancer sees of the servers, in the short form that it compares with other balancers.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Instant;

use lb_api::{ServerState, ServiceState};
use lb_config::{PoolName, ServiceName};

use crate::agent::Agent;
use crate::event::{Outcome, Role};
use crate::verdict::Leader;

/// Whether this balancer reaches the servers.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Reach {
    /// True if a server that has existed since the start of the agent has not been checked yet.
    pub is_starting: bool,
    /// The time of the newest answer among the last checks of all servers.
    pub last_answer: Option<Instant>,
    /// True if the host of a server has refused the last check, which shows that the network works.
    pub is_refused: bool,
    /// Since when a server has been UP without interruption.
    pub up_since: Option<Instant>,
}

impl Agent {
    /// Returns the leader of each pool with roles, or `None` for a pool without a leader.
    pub fn leaders(&self) -> BTreeMap<PoolName, Option<Leader>> {
        let pools = self.pools.values().filter(|pool| pool.has_roles());
        let leaders = pools.map(|pool| {
            let leader = pool.leader().map(|(member, term)| Leader {
                name: member.server.name.clone(),
                address: member.server.address,
                term,
            });
            (pool.name.clone(), leader)
        });
        leaders.collect()
    }

    /// Returns the services that are in `state`.
    pub fn services_in(&self, state: ServiceState) -> BTreeSet<ServiceName> {
        let services = self.config.listening_services();
        let services = services.filter(|service| self.services.state(service) == state);
        services.map(|service| service.name.clone()).collect()
    }

    /// Returns what the last checks show about the way to the servers.
    pub fn reach(&self) -> Reach {
        let mut reach = Reach::default();
        for member in self.pools.values().flat_map(|pool| &pool.members) {
            if member.state() == ServerState::Up {
                let since = member.state_since;
                reach.up_since = Some(reach.up_since.map_or(since, |other| other.min(since)));
            }
            match &member.last_check {
                None => reach.is_starting |= member.state_since <= self.started,
                Some((report, at)) if report.outcome.code().is_answer() => {
                    reach.last_answer = reach.last_answer.max(Some(*at));
                }
                // The leader of the previous agent is about to be DOWN.
                Some((report, _)) if report.outcome == Outcome::ConnectTimeout => {
                    reach.is_starting |= member.is_adopted()
                        && member.role() == Role::Leader
                        && member.phase.is_up();
                }
                Some((report, _)) => {
                    reach.is_refused |=
                        report.outcome == Outcome::Refused || report.outcome.is_rejection()
                }
            }
        }
        reach
    }
}
