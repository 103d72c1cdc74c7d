//! The state of the replication with each other balancer, and the role that follows from it.

use std::sync::Arc;
use std::time::{Duration, Instant};

use lb_api::LinkFailure;
use lb_config::Config;
use lb_engine::coordination::Notice;

use super::SYNC_INTERVAL;
use super::message::Status;

/// Which balancers forward packets of clients.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum Role {
    /// Several balancers, or none since they connected. Each balancer reports the connections that
    /// it has forwarded, and removes no replicated connections. A lack of traffic alone does not
    /// make a balancer a standby, because its clients may be idle.
    #[default]
    SeveralOrNone,
    /// Only this balancer. It reports all of its connections, including those that have been idle
    /// since it took over.
    Active,
    /// Only the balancer with this index. This balancer removes the connections that the active
    /// one does not have.
    Standby(usize),
}

impl Role {
    /// Returns the role of this balancer on the link with this index.
    pub(super) fn of(states: &[State], link: usize) -> Self {
        let mut active = (0..states.len()).filter(|&index| states[index].is_peer_active());
        match (states[link].is_active, active.next(), active.next()) {
            (true, None, _) => Self::Active,
            (false, Some(peer), None) => Self::Standby(peer),
            _ => Self::SeveralOrNone,
        }
    }

    /// Updates the role on the link with this index after a sweep.
    pub(super) fn update(states: &mut [State], link: usize, is_forwarding: bool) {
        let is_replaced = states.iter().any(State::is_peer_active);
        let is_active = &mut states[link].is_active;
        *is_active = is_forwarding || (*is_active && !is_replaced);
    }
}

/// Tells whether a full sync lists each open connection, so that all others can be removed. The roles
/// can change at any time, also back. Only while the sender alone is active does it report each
/// connection, and does the receiver record each report.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Completeness(bool);

impl Completeness {
    /// Returns the value at the start of a sync.
    pub(super) const fn at_start() -> Self {
        Self(true)
    }

    /// Records a step of the sync. Returns true if the sender alone was active in each step so far.
    pub(super) const fn record(&mut self, is_sender_active: bool) -> bool {
        self.0 &= is_sender_active;
        self.0
    }
}

/// State of the replication with one other balancer, in both directions.
#[derive(Debug, Default)]
pub(super) struct State {
    /// The time at which the reporter's current connection was established.
    pub reporting_since: Option<Instant>,
    /// Why the reporter's last connection failed.
    pub error: Option<String>,
    /// The kind of this error.
    pub failure: Option<LinkFailure>,
    /// Why the receiver cannot listen, or why the last connection of the other balancer failed.
    pub receive_error: Option<String>,
    /// The other balancer's last status, while it is connected.
    pub status: Option<Status>,
    /// True if the last status before a disconnect said that its host delivers no more packets. The
    /// main loop clears it, because it may not have seen that status.
    pub has_left: bool,
    /// The other balancer has confirmed all connection changes that this balancer reported up to
    /// this time, measured by [`Link::clock`](super::link::Link::clock).
    pub confirmed_until: Option<u64>,
    /// This balancer has received all connection changes that the other balancer reported up to
    /// this time, measured by the other balancer's clock.
    pub received_until: Option<u64>,
    /// `limits.connections` of the other balancer.
    pub connections_max: Option<u32>,
    /// True if a full sync from the other balancer is complete. Cleared on a disconnect, and when
    /// this balancer requests a new full sync, for example because it has reset connections.
    pub is_synced: bool,
    /// Set when a full sync from the other balancer starts. Cleared when this balancer requests a
    /// new one, so that the end of the older sync does not set `is_synced`.
    pub is_sync_current: bool,
    /// Set when this balancer forwards packets. Cleared after a reconnect, and when only other
    /// balancers are active.
    pub is_active: bool,
    /// The next status for the other balancer.
    pub own_status: Status,
    /// True if `own_status` has changed since it was last sent.
    pub is_status_outdated: bool,
    /// True if the reporter has to start a full sync as soon as possible.
    pub must_sync: bool,
    /// The ID of the other balancer's connection table, while it is connected.
    pub table: Option<u32>,
    /// The other balancer's version of `lb`, while it is connected.
    pub release: Option<String>,
    /// The other balancer's last notice, while it is connected.
    pub notice: Option<Arc<Notice>>,
}

impl State {
    /// Changes the status for the other balancer.
    pub(super) fn update_own_status(&mut self, update: impl FnOnce(&mut Status)) {
        let old = self.own_status.clone();
        update(&mut self.own_status);
        self.is_status_outdated |= self.own_status != old;
    }

    /// Sets the sync interval to a third of the shortest idle timeout. Only a full sync restarts
    /// the idle timer of a replicated connection.
    pub(super) fn configure(&mut self, config: &Config) {
        let services = config.services.values();
        let interval = services.map(|service| service.min_idle_timeout / 3).min();
        self.update_own_status(|status| status.sync_interval = interval);
    }

    /// Returns the time between two full syncs. The shorter interval of the two balancers applies.
    /// The intervals can differ, because an operator reloads one balancer before the other.
    pub(super) fn sync_interval(&self) -> Duration {
        let statuses = self.status.iter().chain([&self.own_status]);
        let intervals = statuses.filter_map(|status| status.sync_interval);
        intervals.fold(SYNC_INTERVAL, Duration::min)
    }

    /// Asks the other balancer for a new full sync. A sync that is already in progress is not
    /// enough, because it may be past the part of the table that contains the missing connections.
    pub(super) fn request_sync(&mut self) {
        self.update_own_status(|status| status.needs_sync = true);
        (self.is_synced, self.is_sync_current) = (false, false);
    }

    /// Stores the targets that this balancer refuses. `accepts_more` is true if a target that was
    /// refused is accepted now. Its connections are missing, so a full sync is requested.
    pub(super) fn set_refused(&mut self, refused: Vec<(u16, String)>, accepts_more: bool) {
        self.update_own_status(|status| status.refused = refused);
        if accepts_more {
            self.request_sync();
        }
    }

    fn is_peer_active(&self) -> bool {
        self.status.as_ref().is_some_and(|status| status.is_active)
    }
}
