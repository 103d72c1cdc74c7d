//! Redis Sentinels: they decide which server leads.
//!
//! Redis servers report no term. The Sentinels agree on an epoch for each failover and announce the
//! primary of this epoch. `lb` uses this epoch as the term of the server's claim. A server only
//! becomes the leader after a Sentinel has named it.

use std::time::{Duration, Instant};

use lb_config::{Origin, Sentinel};

use crate::action::Action;
use crate::event::{CheckReport, Identity, Role, SentinelLeader};
use crate::leader::claim::Claim;
use crate::pool::Pool;
use crate::record::Announcement;

/// A primary that the Sentinels name joins the pool within this time, or cannot join it.
const JOIN_TIME: Duration = Duration::from_secs(1);

impl Pool {
    /// Returns the leader in the last message from a Sentinel.
    pub fn sentinel_leader(&self) -> Option<SentinelLeader> {
        self.leader_state
            .sentinels
            .last_message
            .map(|(leader, _)| leader)
    }

    pub(crate) fn sentinel(&self) -> Option<&Sentinel> {
        self.settings.role.as_ref()?.sentinel.as_ref()
    }

    /// Returns true if Redis Sentinels name the leader.
    pub(crate) fn has_sentinels(&self) -> bool {
        matches!(self.sentinel(), Some(Sentinel::Named(_))) || self.record.announcement.is_some()
    }

    /// Returns true if the Sentinels name a server that is about to get its first check.
    pub(crate) fn awaits_named_server(&self, now: Instant) -> bool {
        let last_message = self.leader_state.sentinels.last_message;
        last_message.is_some_and(|(named, since)| match self.index_at(named.address) {
            Some(index) => self.members[index].is_unchecked(),
            None => now < since + JOIN_TIME,
        })
    }

    /// Returns true if the announcement is for this server, maybe at another of its addresses.
    pub(super) fn is_named(&self, index: usize, identity: &Identity) -> bool {
        let named = self
            .record
            .announcement
            .and_then(|named| self.index_at(named.address));
        named.is_some_and(|named| {
            named == index
                || identity.server.is_some()
                    && identity.server == self.members[named].identity.server
        })
    }

    /// Adds the epoch as the term, if the server claims to lead and the Sentinels have named it.
    pub(crate) fn add_sentinel_term(&self, index: usize, report: &mut CheckReport) {
        if let Some(announcement) = self.record.announcement
            && let Some(role_report) = &mut report.role
            && role_report.role == Role::Leader
            && self.is_named(index, &report.identity)
        {
            role_report.term = role_report.term.or(Some(announcement.term));
        }
    }

    /// Records the leader that a Sentinel names. `index` is the server on which the Sentinel
    /// published the message.
    pub(crate) fn record_sentinel_leader(
        &mut self,
        now: Instant,
        index: usize,
        (sentinel, leader): (String, SentinelLeader),
    ) -> Vec<Action> {
        let mut actions = Vec::new();
        self.members[index].watch = Some(Ok(()));
        self.leader_state.sentinels.add(now, sentinel, leader);
        self.update_leader(now, None, &mut actions);
        actions
    }

    pub(crate) fn follow_sentinels(&mut self, now: Instant, actions: &mut Vec<Action>) {
        self.leader_state.sentinels.expire(now);
        let sentinels = &self.leader_state.sentinels;
        let Some(newest) = sentinels.newest() else {
            return;
        };
        let count = match &mut self.record.announcement {
            Some(old)
                if old.term < newest.term
                    || old.term == newest.term && newest.has_host_name && !old.is_in(&newest) =>
            {
                old.sentinels
            }
            Some(old) if sentinels.have_withdrawn(*old) => {
                let count = sentinels.opponents(*old);
                self.record.count_restart();
                count
            }
            Some(old) => return old.sentinels = old.sentinels.max(sentinels.count),
            None => {
                // Behind a NAT, the Sentinels know the servers by addresses that `lb` cannot reach.
                let named = self
                    .index_at(newest.address)
                    .map(|index| &self.members[index]);
                if !named.is_some_and(|named| {
                    named.server.origin != Origin::Discovered || self.word(named).is_some()
                }) {
                    return;
                }
                1
            }
        };
        self.announce(
            Announcement {
                address: newest.address,
                term: newest.term,
                sentinels: count,
            },
            actions,
        );
    }

    /// A stored announcement selects no new leader against all Sentinels that can be heard, even if
    /// these are too few to withdraw it.
    pub(crate) fn doubt_announcement(&mut self) {
        let (state, Some(stored)) = (&self.leader_state, self.record.announcement) else {
            return;
        };
        if state.leader.is_none()
            && state.sentinels.opponents(stored) > 0
            && state
                .sentinels
                .newest()
                .is_some_and(|named| named.address != stored.address)
            && let Some(index) = self.index_at(stored.address)
            && matches!(self.members[index].claim, Claim::Leader { .. })
        {
            self.members[index].set_leader_term(None);
        }
    }

    /// Takes over a newer announcement that another balancer has heard.
    pub(crate) fn hear_announcement(&mut self, theirs: Announcement, actions: &mut Vec<Action>) {
        let is_newer = self
            .record
            .announcement
            .is_none_or(|own| own.term < theirs.term);
        if is_newer
            && self.sentinel().is_some()
            && !self.leader_state.sentinels.have_withdrawn(theirs)
        {
            self.announce(theirs, actions);
        }
    }

    /// Stores an announcement. It can only withdraw the leadership: a new leader needs a passed
    /// check, which is requested now.
    pub(super) fn announce(&mut self, announcement: Announcement, actions: &mut Vec<Action>) {
        self.record.announcement = Some(announcement);
        self.record
            .words
            .values_mut()
            .for_each(|word| (word.term, word.is_deposed) = (None, false));
        for index in 0..self.members.len() {
            let member = &self.members[index];
            let is_named = self.is_named(index, &member.identity);
            let term = is_named.then_some(announcement.term);
            if self.leader_state.was_last_leader(member.server.address) {
                self.leader_state
                    .set_last_leader(member.server.address, term);
            }
            match member.claim {
                Claim::Leader { .. } => self.members[index]
                    .set_leader_term(term.filter(|_| self.leader_state.is_leader(index))),
                Claim::Adopted if !is_named => self.members[index].claim = Claim::Unknown,
                Claim::Adopted | Claim::Replica { .. } | Claim::Unknown => {}
            }
        }
        self.request_checks(0..self.members.len(), None, actions);
    }
}
