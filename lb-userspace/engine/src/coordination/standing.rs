//! Keeps the grade of this balancer, and the history of its links that `readiness` needs.

use std::time::{Duration, Instant};

use lb_api::{Fitness, Grade, PeerStatus, Standing};
use lb_config::ActiveBalancers;

use super::coverage::Coverage;
use super::{Coordination, readiness};
use crate::{Agent, Reach};

/// The longest wait for the connections of another balancer.
const SYNC_WAIT_MAX: Duration = Duration::from_secs(30);
/// The wait if no other balancer answers. It is not 0, because the first attempts to connect may fail
/// after a host has started.
const ALONE_WAIT: Duration = Duration::from_secs(5);
/// After a server comes UP, this balancer requests the connections to it within this time.
const SYNC_WAIT_MIN: Duration = Duration::from_millis(500);

/// The problems of this host that matter for its rating.
#[derive(Clone, Copy, Debug, Default)]
pub struct HostHealth {
    /// True if clients cannot reach this host, because of its link or its VIPs.
    pub is_unreachable: bool,
    /// True if no server answers the forwarded packets of clients.
    pub is_unanswered: bool,
    /// True if a feature of the configuration does not work.
    pub has_failed_feature: bool,
}

/// What this balancer has last heard from.
#[derive(Clone, Copy, Debug)]
enum Contact {
    /// Nothing since the start of the agent.
    Nothing,
    /// Another balancer, and no server since then.
    Peer { at: Instant, was_working: bool },
    /// A server, after all other balancers had left.
    OnlyServers { at: Instant },
}

/// The state of the link to another balancer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Link {
    /// The first attempt to connect has no result yet.
    Connecting,
    /// The other balancer does not answer.
    Failed,
    /// The other balancer is sending its connections.
    Syncing,
    /// This balancer has all connections of the other balancer.
    Synced,
}

impl Link {
    fn of(status: &PeerStatus) -> Self {
        match (status.connected, status.synced, &status.problem) {
            (true, true, _) => Self::Synced,
            (true, false, _) => Self::Syncing,
            (false, _, Some(_)) => Self::Failed,
            (false, _, None) => Self::Connecting,
        }
    }
}

/// What this balancer does for the clients.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Duty {
    /// It alone has the VIP, and it has the open connections.
    Active,
    /// It alone has the VIP, but has started with an empty connection table.
    ActiveWithoutConnections,
    /// It has no VIP, or another balancer has one, too.
    Standby,
}

/// What a rating is computed from.
#[derive(Clone, Debug, Default)]
pub(super) struct Observation {
    pub(super) links: Vec<PeerStatus>,
    pub(super) reach: Reach,
    pub(super) host: HostHealth,
    pub(super) has_vip: bool,
    pub(super) has_peer_vip: bool,
    /// True if a connected balancer reaches a server, or does not report whether it does.
    pub(super) has_working_peer: bool,
    pub(super) coverage: Coverage,
}

/// The standing of this balancer, and the history that it depends on.
#[derive(Debug)]
pub(super) struct Rating {
    standing: Standing,
    started: Instant,
    fitness_since: Instant,
    /// True if the connection table is that of the previous agent.
    pub(super) is_adopted: bool,
    /// When this balancer last had all connections of another balancer.
    synced_at: Option<Instant>,
    contact: Contact,
    /// Since when servers have answered while no other balancer has.
    alone_since: Option<Instant>,
    /// The last result of [`Self::lacks_connections`].
    awaits_connections: bool,
}

impl Rating {
    pub(super) fn new(is_adopted: bool, is_last: bool, now: Instant) -> Self {
        Self {
            standing: Standing {
                is_last,
                ..Standing::default()
            },
            started: now,
            fitness_since: now,
            is_adopted,
            synced_at: None,
            contact: Contact::Nothing,
            alone_since: None,
            awaits_connections: true,
        }
    }

    pub(super) fn standing(&self, now: Instant) -> Standing {
        let since = now.saturating_duration_since(self.fitness_since);
        Standing {
            fitness_since_ms: since.as_millis() as u64,
            ..self.standing.clone()
        }
    }

    pub(super) const fn grade(&self) -> Grade {
        self.standing.fitness.grade
    }

    pub(super) fn update(&mut self, seen: &Observation, now: Instant) {
        self.follow_peers(seen, now);
        self.awaits_connections = self.lacks_connections(seen, now);
        let Observation { reach, has_vip, .. } = *seen;
        let fitness = Fitness {
            grade: readiness::grade(self, seen, now),
            has_vip,
            without_target: seen.coverage.lacking.clone(),
        };
        if fitness != self.standing.fitness {
            (self.standing.fitness, self.fitness_since) = (fitness, now);
        }
        self.standing.is_refused = reach.is_refused;
    }

    fn follow_peers(&mut self, seen: &Observation, now: Instant) {
        if seen.links.iter().any(|link| Link::of(link) == Link::Synced) {
            self.synced_at = Some(now);
        }
        if !seen.is_alone() {
            let was_working = seen.has_working_peer;
            self.contact = Contact::Peer {
                at: now,
                was_working,
            };
            (self.alone_since, self.standing.is_last) = (None, false);
        } else if let Some(answer) = seen.reach.last_answer {
            self.record_answer_without_peers(answer, seen.reach.up_since, now);
        } else {
            self.alone_since = None;
        }
        self.standing.may_be_isolated = match self.contact {
            Contact::Nothing => !seen.has_vip && !self.standing.is_last,
            Contact::Peer { was_working, .. } => was_working,
            Contact::OnlyServers { .. } => false,
        };
    }

    fn record_answer_without_peers(
        &mut self,
        answer: Instant,
        up_since: Option<Instant>,
        now: Instant,
    ) {
        // An answer from before the last contact says nothing about the network since then.
        let is_new = match self.contact {
            Contact::Nothing => true,
            Contact::Peer { at, .. } | Contact::OnlyServers { at } => at < answer,
        };
        if is_new {
            self.contact = Contact::OnlyServers { at: answer };
        }
        let has_outlived_peers = is_new && up_since.is_some() && self.synced_at >= up_since;
        let has_waited = answer >= *self.alone_since.get_or_insert(now) + ALONE_WAIT;
        self.standing.is_last |= has_outlived_peers || has_waited;
    }

    fn duty(&self, seen: &Observation) -> Duty {
        match seen.has_vip && !seen.has_peer_vip {
            true if self.is_adopted || self.synced_at.is_some() => Duty::Active,
            true => Duty::ActiveWithoutConnections,
            false => Duty::Standby,
        }
    }

    /// Returns true if this balancer has just started or was isolated, and may still receive the
    /// connections of another balancer. If it got the VIPs now, clients would lose connections.
    pub(super) fn lacks_connections(&self, seen: &Observation, now: Instant) -> bool {
        // A balancer only accepts connections to servers that are UP.
        let since = seen.reach.up_since.unwrap_or(self.started);
        let is_synced = self.synced_at >= Some(since);
        let may_be_cut_off = seen.is_alone() && !self.standing.is_last;
        let wait_for = |link| match (self.duty(seen), Link::of(link)) {
            (Duty::Active, _) => Duration::ZERO,
            (_, Link::Synced) => SYNC_WAIT_MIN,
            (_, Link::Syncing) => SYNC_WAIT_MAX,
            (Duty::Standby, Link::Connecting) if !is_synced => SYNC_WAIT_MAX,
            (Duty::Standby, Link::Failed) if !is_synced && may_be_cut_off => ALONE_WAIT,
            (_, Link::Connecting | Link::Failed) => Duration::ZERO,
        };
        let waited = now.saturating_duration_since(since);
        seen.links.iter().any(|link| waited < wait_for(link))
    }
}

impl Observation {
    fn is_alone(&self) -> bool {
        !self.links.iter().any(|link| link.connected)
    }
}

impl Coordination {
    /// Returns true if connections of another balancer may still arrive.
    pub(crate) const fn awaits_connections(&self) -> bool {
        self.rating.awaits_connections
    }

    /// Updates the rating, and returns the fitness for the other balancers.
    pub(crate) fn rate(
        &mut self,
        agent: &Agent,
        host: HostHealth,
        has_vip: bool,
        now: Instant,
    ) -> Fitness {
        self.update_coverage(agent, has_vip, now);
        let works = |link: &PeerStatus| {
            self.peers.get(&link.address).is_none_or(|peer| {
                let outlook = peer.outlook(now);
                outlook.is_some_and(|outlook| outlook.fitness.grade > Grade::NoServer)
            })
        };
        let seen = Observation {
            links: self.links.clone(),
            reach: agent.reach(),
            host,
            has_vip,
            has_peer_vip: self.has_peer_vip(now),
            has_working_peer: self.links.iter().any(|link| link.connected && works(link)),
            coverage: self.coverage.clone(),
        };
        self.rating.update(&seen, now);
        let standing = &mut self.rating.standing;
        standing.has_moving_vip = agent.config().has_moving_vips();
        let mut peers = agent.config().peers.iter();
        let has_one_active = peers.any(|peers| peers.active == ActiveBalancers::One);
        // If only a router knows where the VIP is, no host has it, and this one may be active.
        standing.is_standby = has_one_active && seen.has_peer_vip && !has_vip;
        self.has_news |= self.saved.is_last != standing.is_last;
        self.saved.is_last = standing.is_last;
        standing.fitness.clone()
    }
}
