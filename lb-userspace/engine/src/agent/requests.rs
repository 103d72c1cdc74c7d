//! What the requests of the mode `http` need to know about their servers, beside the tables.

use std::net::SocketAddr;
use std::time::{Duration, Instant};

use lb_api::ServerState;
use lb_common::tables::target::TargetId;
use lb_config::{Evidence, PoolName};

use crate::agent::Agent;
use crate::agent::drain_policy::ResetCause;
use crate::durations::ELECTION_TIME;
use crate::event::Identity;
use crate::pool::Pool;
use crate::pool::member::Member;

/// The leader of a pool as the checks have seen it, also while it is drained or its services are paused.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct KnownLeader {
    /// Its address in the pool.
    pub address: SocketAddr,
    /// Its term, if it reports one.
    pub term: Option<u64>,
    /// The identity in its last answer.
    pub identity: Identity,
}

impl Agent {
    /// Returns the server whose position a fresh read must reach, or `None` if the pool has no leader.
    #[must_use]
    pub fn known_leader(&self, pool: &PoolName) -> Option<KnownLeader> {
        let (leader, term) = self.pools.get(pool)?.leader()?;
        Some(KnownLeader {
            address: leader.server.address,
            term,
            identity: leader.answer.as_ref()?.identity.clone(),
        })
    }

    fn member_of(&self, id: TargetId) -> Option<(&Pool, &Member)> {
        let target = self.installed.targets.get(&id)?;
        let (service, pool) = self.service_of_target(target)?;
        Some((pool, pool.member_of_target(service, target.server)?))
    }

    /// Returns true if the target gets requests, but no check that began after `since` has confirmed that.
    #[must_use]
    pub fn awaits_check(&self, id: TargetId, since: Instant) -> bool {
        let is_unchecked = |member: &Member| {
            member
                .last_check
                .as_ref()
                .is_none_or(|(report, _)| report.began < since)
        };
        self.installed
            .targets
            .get(&id)
            .is_some_and(|target| target.accepts)
            && self
                .member_of(id)
                .is_some_and(|(_, member)| is_unchecked(member))
    }

    /// Returns true if the server of a target is DOWN.
    #[must_use]
    pub fn is_down(&self, id: TargetId) -> bool {
        self.member_of(id)
            .is_some_and(|(_, member)| member.state() == ServerState::Down)
    }

    /// Returns how long the requests of a target may go on, if its connections are reset now. A replaced
    /// leader of Raft cannot acknowledge a write without a majority, so its answers are still true.
    #[must_use]
    pub fn time_after_reset(&self, id: TargetId) -> Duration {
        let role = self
            .member_of(id)
            .and_then(|(pool, _)| self.config.pools.get(&pool.name)?.role.as_ref());
        let is_raft = role.is_some_and(|role| role.evidence == Evidence::Raft);
        match is_raft && self.reset_cause(id) == ResetCause::LostLead {
            true => ELECTION_TIME,
            false => Duration::ZERO,
        }
    }
}
