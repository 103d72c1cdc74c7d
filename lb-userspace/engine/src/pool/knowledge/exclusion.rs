//! Servers that do not count as a part of their pool's cluster, although their checks may pass.

use std::collections::HashMap;
use std::time::Instant;

use lb_config::{ListedMembers, Origin};

use crate::action::Action;
use crate::leader::claim::Claim;
use crate::pool::Pool;
use crate::pool::member::Member;
use crate::pool::route::Usability;
use crate::record::Membership;
use crate::server::health::Phase;

/// Why a server cannot lead.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Exclusion {
    /// Without roles, only the first checks of the others can show that it is a wrong server.
    Unverified,
    /// It belongs to another cluster.
    Foreign,
    /// As many servers belong to another cluster as to its own.
    Tie,
    /// The cluster has removed it.
    Unlisted,
    /// Another part of the cluster seems to be larger.
    Minority,
    /// It has worked on its own beside a larger part.
    Split,
    /// A replica was promoted in its place.
    Replaced,
    /// It is a second address of the server with this index.
    Alias(usize),
}

impl Exclusion {
    /// Returns what a server that passes its checks may still be used for.
    pub(crate) const fn usability(self) -> Usability {
        match self {
            Self::Unverified => Usability::Unchecked,
            Self::Foreign | Self::Split => Usability::Down,
            Self::Unlisted => Usability::Draining,
            Self::Minority | Self::Alias(_) => Usability::NoWeight,
            Self::Tie | Self::Replaced => Usability::Up,
        }
    }
}

impl Pool {
    pub(super) fn update_exclusions(&mut self, now: Instant, actions: &mut Vec<Action>) {
        let mut exclusions: Vec<_> = (0..self.members.len())
            .map(|index| self.exclusion(index))
            .collect();
        self.find_aliases(&mut exclusions);
        for (index, exclusion) in exclusions.into_iter().enumerate() {
            let member = &mut self.members[index];
            if std::mem::replace(&mut member.exclusion, exclusion) == exclusion {
                continue;
            }
            if !member.is_unchecked() {
                self.report_state_change(now, index, actions);
            }
            // The size that another server has reported may be outdated.
            if exclusion == Some(Exclusion::Minority) {
                self.request_checks(0..self.members.len(), None, actions);
            }
        }
    }

    fn exclusion(&self, index: usize) -> Option<Exclusion> {
        let (member, is_starting) = (&self.members[index], !self.leader_state.first_checks_done);
        let word = self.word(member);
        let is_foreign = word.is_some_and(|word| self.record.is_foreign(word));
        let is_deposed = word.is_some_and(|word| word.is_deposed)
            || self
                .deposed_by_peers
                .values()
                .any(|deposed| deposed.contains(&member.server.address));
        let is_unused =
            member.phase == Phase::Unchecked || member.exclusion == Some(Exclusion::Unverified);
        Some(match () {
            () if is_foreign && self.record.cluster.is_some() => Exclusion::Foreign,
            () if is_foreign && !is_starting => Exclusion::Tie,
            () if self.has_left(index) => Exclusion::Unlisted,
            () if is_deposed && !self.has_roles() => Exclusion::Split,
            () if is_deposed && matches!(member.claim, Claim::Leader { term: None }) => {
                Exclusion::Replaced
            }
            () if is_starting && is_unused && !self.has_roles() => Exclusion::Unverified,
            () if self.is_outnumbered(member, |_| true) => Exclusion::Minority,
            () => return None,
        })
    }

    /// Returns true if the cluster has removed a server of the file. If no listed member works, the
    /// list may be outdated.
    fn has_left(&self, index: usize) -> bool {
        let (member, list) = (&self.members[index], self.settings.discover.as_ref());
        let is_stranger = self
            .word(member)
            .is_some_and(|word| word.membership == Membership::Stranger);
        let may_work = |other: &Member| {
            other.server.origin != Origin::Unlisted
                && (other.is_unchecked()
                    || other.phase.is_up()
                        && !self
                            .word(other)
                            .is_some_and(|word| self.record.is_foreign(word)))
        };
        member.server.origin == Origin::Unlisted
            && list.is_some_and(|list| list.members == ListedMembers::All)
            && !self.leader_state.is_leader(index)
            && (is_stranger || self.members.iter().any(may_work))
    }

    /// Returns true if one of `witnesses` is in a larger part of the cluster than `member`.
    pub(crate) fn is_outnumbered(
        &self,
        member: &Member,
        witnesses: impl Fn(&Member) -> bool,
    ) -> bool {
        let size =
            |member: &Member| Some(member.last_check.as_ref()?.0.identity.cluster_size? as usize);
        size(member).is_some_and(|own| {
            let mut others = self.members.iter().filter(|other| {
                other.has_passed()
                    && witnesses(other)
                    && self.cluster_of(other) == self.cluster_of(member)
            });
            // While a node joins or leaves, the sizes differ by one.
            let is_other_part =
                |other: usize| own + other <= self.members.len() || 2 * own <= other;
            // A larger part stays the cluster if it shrinks to one node.
            let was_larger = |other: &Member| {
                let times = member.became_alone.zip(other.last_in_company);
                other.became_alone.is_some()
                    && times.is_some_and(|(alone, in_company)| in_company >= alone)
            };
            others.any(|other| {
                was_larger(other)
                    || size(other).is_some_and(|other| own < other && is_other_part(other))
            })
        })
    }

    /// Ends the exclusion of a node that has joined others again.
    pub(in crate::pool) fn readmit(&mut self, index: usize) {
        let member = &self.members[index];
        let has_company = member.has_passed() && member.identity.cluster_size > Some(1);
        let is_majority = member
            .identity
            .cluster_size
            .is_some_and(|size| 2 * size as usize > self.members.len());
        let is_equal = |other: &Member| {
            other.has_passed()
                && other.exclusion.is_none()
                && other.identity.cluster_size == member.identity.cluster_size
        };
        if has_company
            && (is_majority || self.members.iter().any(is_equal))
            && !self.is_outnumbered(member, |_| true)
        {
            self.word_mut(index).is_deposed = false;
        }
    }

    /// Of several addresses of one server, the leader's or else the first one stays in use.
    fn find_aliases(&self, exclusions: &mut [Option<Exclusion>]) {
        let leader = self.leader_state.leader.map(|(index, _)| index);
        let is_search = self
            .settings
            .discover
            .as_ref()
            .is_some_and(|list| list.regex.is_some());
        let is_discovered = |index: usize| self.members[index].server.origin == Origin::Discovered;
        let mut first_addresses = HashMap::new();
        for index in leader.into_iter().chain(0..self.members.len()) {
            let member = &self.members[index];
            let id = member.identity.server.as_ref();
            // Vault has no ID for a server, and may name another balancer as its leader.
            let may_be_balancer = is_search && member.claim == Claim::Leader { term: None };
            let is_usable = member.phase.is_up() || member.has_passed();
            if exclusions[index].is_some() || !is_usable || id.is_none() && !may_be_balancer {
                continue;
            }
            let first = *first_addresses.entry((id, member.claim)).or_insert(index);
            if first != index && (id.is_some() || is_discovered(first) != is_discovered(index)) {
                exclusions[index] = Some(Exclusion::Alias(first));
            }
        }
    }
}
