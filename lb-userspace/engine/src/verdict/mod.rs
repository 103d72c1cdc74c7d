//! The decision about the servers of a cluster: ADR 54. One pure function, [`decide()`], turns their
//! present answers, the settings and a small memory into a [`Verdict`] for each of them. Routing,
//! drains, `lb status` and `lb explain` only read verdicts.
//!
//! - `answer`: what a server says now
//! - `case`: the input, and the questions that all steps ask
//! - `claims`: which claim to lead wins
//! - `terms`, `defeats`, `strangers`: why a claim is refused
//! - `decide`: the verdicts that follow from it, and what to remember
//! - `sentinels`, `sources`, `parts`: what is special about Redis Sentinel, replication and Galera

pub(crate) mod answer;
pub(crate) mod case;
mod claims;
mod decide;
mod defeats;
pub(crate) mod parts;
pub(crate) mod sentinels;
mod sources;
mod strangers;
mod terms;

use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

pub(crate) use decide::decide;
use lb_config::ServerName;
use serde::{Deserialize, Serialize};

use crate::event::Role;
use crate::record::{Claim, Defeat};
use crate::verdict::sentinels::Vote;

/// How long an answer must stay the same to end a defeat. A late answer, or one from a server that is
/// still starting, must end nothing.
pub(crate) const STEADY_TIME: Duration = Duration::from_secs(2);
/// How long a plain balancer needs to notice a change. After this time, an isolated leader has stepped
/// down, a restarted one is back, and a peer has noticed that its leader is gone.
pub(crate) const SETTLE_TIME: Duration = Duration::from_secs(7);
/// The steps of a switchover by hand follow each other within this time.
pub(crate) const SWITCHOVER_TIME: Duration = Duration::from_mins(1);

/// The leader of a pool, as balancers report it to each other.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Leader {
    /// Its name.
    pub name: ServerName,
    /// Its address for connections.
    pub address: SocketAddr,
    /// Its term, if it reports one.
    pub term: Option<u64>,
}

/// What a server may be used for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Usability {
    /// No check has finished yet.
    Unchecked,
    /// No connections: it is DOWN.
    Down,
    /// No connections: maintenance.
    Maint,
    /// No new connections: it is draining.
    Draining,
    /// No new connections: its agent check reports a weight of 0.
    NoWeight,
    /// New connections.
    Up,
}

/// What its cluster allows for a server. Its health and the operator can allow less.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Verdict {
    pub(crate) reason: Reason,
    pub(crate) usability: Usability,
    /// The term of its claim. With Sentinels, an epoch.
    pub(crate) term: Option<u64>,
    /// True for the last leader while nothing proves that it has lost its role. One failed check may
    /// be the start of a failover, or a short overload, so its open connections continue.
    pub(crate) is_in_doubt: bool,
    /// True if it is refused as a stranger, and no leader has confirmed that yet. Its readers stay.
    pub(crate) is_provisional: bool,
}

impl Verdict {
    /// The verdict for each server of a pool that is no cluster.
    pub(crate) const NONE: Self = Self {
        reason: Reason::NoClaim,
        usability: Usability::Up,
        term: None,
        is_in_doubt: false,
        is_provisional: false,
    };

    /// Returns the role in which services may use the server.
    pub(crate) const fn role(&self) -> Role {
        match self.reason {
            Reason::Leads(_) => Role::Leader,
            Reason::Follows(Link::Stopped) => Role::Unknown,
            Reason::Follows(_) => Role::Replica,
            _ => Role::Unknown,
        }
    }

    /// Returns true if it is known not to lead, whatever the other servers answer.
    pub(crate) const fn has_lost(&self) -> bool {
        matches!(self.reason, Reason::Outvoted(..) | Reason::Lost(_))
    }

    /// Returns true for a replica that does not have the leader's data.
    pub(crate) const fn has_other_data(&self) -> bool {
        matches!(self.reason, Reason::Follows(Link::OtherHistory))
    }
}

/// Why a server has its verdict. Servers are indices of the pool's members.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Reason {
    /// It is silent, or has no role.
    NoClaim,
    /// It gets the writes.
    Leads(Merit),
    /// It is a replica.
    Follows(Link),
    /// In a pool without roles, it belongs to the cluster.
    Belongs,

    /// Its claim waits for something.
    Waits(Wait),
    /// A present answer shows a newer leader.
    Outvoted(Claim, Witness),
    /// The one exception: it has lost, and has made the same claim ever since.
    Lost(Defeat),
    /// It claims to lead beside this server, which has the better claim.
    Beside(usize),
    /// Another claim is just as good.
    Conflict,
    /// The file does not name it or the cluster has removed it, and too few members follow it.
    Uninvited,
    /// Another balancer writes to it, and this one does not reach it.
    Unreachable(IpAddr),

    /// It belongs to another cluster.
    Foreign,
    /// The cluster has removed it.
    Unlisted,
    /// Another part of its cluster is larger.
    Minority,
    /// It is a second address of this server.
    Alias(usize),
}

/// Why a claim has won, in the order in which claims are compared.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Merit {
    /// All other named servers follow it.
    HealthyCluster,
    /// The Sentinels name it.
    Vote,
    /// No other claim counts.
    OnlyClaim,
    /// Most known servers that answer follow it.
    Backed,
    /// It already has the writes.
    HasWrites,
    /// The other claim is that of a backup server.
    NoBackup,
    /// Of two servers that follow each other, it comes first in the file.
    FirstInFile,
    /// More named servers support it.
    Support,
}

/// How well a replica follows the leader.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Link {
    Current,
    /// It follows a server that `lb` cannot judge. It gets reads, as from a plain balancer.
    Unproven,
    /// It receives nothing, as for a moment after each failover. It is the last choice for reads, unless
    /// it may connect again, and no other replica can take them.
    Disconnected,
    /// It follows a former leader, or has its own history. It gets no reads.
    OtherHistory,
    /// It has the same database in a cluster with another name, as in a standby site. It is the
    /// last choice for reads.
    OtherSite,
    /// It accepts writes, and its replication is stopped. Beside a leader, it gets no reads.
    Stopped,
}

/// What a claim waits for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Wait {
    /// The first checks of the other servers, any of which could have a better claim.
    FirstChecks,
    /// A passed check.
    Check,
    /// `rise` passed checks.
    Rise,
    /// A result of its checks, which cannot be had, while another server suggests a successor.
    Result,
    /// The end of the cluster beside whose leader it has claimed.
    LastLeader,
    /// The word of most members, which still name another leader.
    Majority,
}

/// Who says that there is a newer leader.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Witness {
    /// That leader, or one of its followers.
    Server(usize),
    Sentinels,
    Peer(IpAddr),
}

/// What to remember about a server.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Note {
    /// It leads or follows the working cluster.
    Belongs,
    /// It follows the last leader, but no later check has confirmed that leader. That ends no defeat.
    Follows,
    /// A search has found it, and it no longer follows the working leader.
    HasLeft,
    Loses(Defeat),
}

/// The result of [`decide()`].
#[derive(Clone, Debug)]
pub(crate) struct Ruling {
    /// One for each server.
    pub(crate) verdicts: Vec<Verdict>,
    /// The leader. Without roles, a server of the selected cluster.
    pub(crate) leader: Option<usize>,
    /// True if the leader and another server follow each other.
    pub(crate) is_paired: bool,
    /// The discovered servers whose cluster the named ones have left.
    pub(crate) left_behind: Vec<usize>,
    pub(crate) vote: Option<Vote>,
    pub(crate) notes: Vec<(usize, Note)>,
}
