//! The simulated systems, with their default timeouts.

use std::time::Duration;

use lb_config::words;

use crate::scenario::{Kind, ServerStep};
use crate::{milliseconds, seconds};

/// How long Patroni's lock and the entries of its members last.
pub(super) const PATRONI_TTL: Duration = seconds(30);

words! {
    /// A system, with the name of its file in `lb-userspace/config/systems`.
    pub enum System {
        /// Raft with a lease and a watch.
        RaftNode = "raft-node",
        /// Raft, in which an isolated leader outlasts the election.
        Etcd = "etcd",
        /// With `failsafe_mode`.
        Patroni = "patroni",
        /// With Sentinels.
        Redis = "redis",
        /// Promoted by hand.
        Postgresql = "postgresql",
        /// MariaDB, promoted by hand.
        Mysql = "mysql",
        /// All nodes of the primary component accept writes.
        Galera = "galera",
        /// Raft with nothing but status codes. An isolated leader never steps down.
        Raft = "raft",
    }
}

impl System {
    /// Returns true if the login of the checks also shows which sessions are idle.
    pub const fn lists_sessions(self) -> bool {
        matches!(
            self,
            Self::Postgresql | Self::Mysql | Self::Galera | Self::Redis
        )
    }

    pub(crate) const fn is_raft(self) -> bool {
        matches!(self, Self::RaftNode | Self::Etcd | Self::Raft)
    }

    /// Returns true if the answer of a follower names the elected leader.
    pub(crate) const fn names_leader(self) -> bool {
        matches!(self, Self::RaftNode | Self::Etcd)
    }

    /// Returns true if an answer shows which cluster a server belongs to.
    pub(crate) const fn has_identity(self) -> bool {
        !matches!(
            self,
            Self::RaftNode | Self::Redis | Self::Mysql | Self::Raft
        )
    }

    /// Returns true if an answer has a term.
    pub(crate) const fn has_terms(self) -> bool {
        !matches!(self, Self::Redis | Self::Mysql | Self::Galera | Self::Raft)
    }

    pub(crate) const fn lists_members(self) -> bool {
        matches!(self, Self::RaftNode | Self::Etcd | Self::Patroni)
    }

    /// Returns the time after which a silent leader is replaced, if that happens by itself.
    pub(super) const fn failover_time(self) -> Option<Duration> {
        match self {
            Self::RaftNode => Some(milliseconds(500)),
            Self::Etcd | Self::Raft => Some(milliseconds(1200)),
            Self::Patroni => Some(PATRONI_TTL),
            Self::Redis => Some(seconds(30)),
            Self::Postgresql | Self::Mysql | Self::Galera => None,
        }
    }

    /// Returns the time after which an isolated server gives up its role, if it ever does.
    pub(super) const fn lease(self) -> Option<Duration> {
        match self {
            Self::RaftNode => Some(milliseconds(300)),
            Self::Etcd | Self::Raft => Some(seconds(2)),
            Self::Patroni => Some(seconds(20)),
            Self::Redis | Self::Postgresql | Self::Mysql | Self::Galera => None,
        }
    }

    pub(crate) fn has_step(self, kind: Kind) -> bool {
        let Kind::Server(step) = kind else {
            return true;
        };
        match step {
            ServerStep::RestartWritable
            | ServerStep::ToggleReplication
            | ServerStep::Unlock
            | ServerStep::ToggleChannel => self == Self::Mysql,
            ServerStep::Copy => matches!(self, Self::Postgresql | Self::Mysql | Self::Redis),
            ServerStep::Detach | ServerStep::Discard => !self.is_raft() && self != Self::Galera,
            ServerStep::SiteFailover => matches!(self, Self::Patroni | Self::Postgresql),
            ServerStep::Promote => self.failover_time().is_none(),
            ServerStep::Switchover | ServerStep::Lag => self != Self::Galera,
            ServerStep::Diverge => matches!(self, Self::Patroni | Self::Galera),
            ServerStep::Upgrade => self.has_identity(),
            ServerStep::ToggleStore => matches!(self, Self::Patroni | Self::Redis),
            ServerStep::IsolateNonVoter => self == Self::Raft,
            ServerStep::ResetSentinels => self == Self::Redis,
            _ => true,
        }
    }
}
