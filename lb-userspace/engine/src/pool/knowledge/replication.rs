//! The sources of replicas, where a replica can accept writes or follow a wrong server.

use lb_config::Evidence;

use crate::event::{CheckReport, Role, RoleReport};
use crate::leader::claim::Claim;
use crate::pool::Pool;
use crate::pool::member::Member;

/// Why a replica may not have the leader's data.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Stray {
    /// It follows a former leader, or has its own history. It gets no reads.
    OtherHistory,
    /// It receives nothing from the leader, as for a moment after each failover. It is the last
    /// choice for reads.
    Disconnected,
}

impl Pool {
    /// Turns the report of a server that accepts writes into that of a replica, if it is one.
    pub(in crate::pool) fn correct_role(&self, index: usize, report: &mut CheckReport) {
        if let Some(role) = &mut report.role
            && role.role == Role::Leader
            && self.evidence() == Some(Evidence::Claim)
            && self.is_writable_replica(&self.members[index], role)
        {
            role.role = Role::Replica;
        }
    }

    fn is_writable_replica(&self, member: &Member, role: &RoleReport) -> bool {
        let word = self.word(member);
        let last_source = word
            .and_then(|word| word.source.as_ref())
            .filter(|_| role.is_disconnected);
        let source = role
            .leader
            .as_ref()
            .or(last_source)
            .filter(|&id| Some(id) != role.node_id.as_ref());
        let source = source.and_then(|id| {
            self.record
                .words
                .iter()
                .find(|(_, word)| word.node.as_ref() == Some(id))
        });
        let claims = |member: &Member| {
            matches!(member.claim, Claim::Leader { .. } | Claim::Adopted)
                && member.exclusion.is_none()
        };
        let has_led_last = |name| self.record.leader.as_ref() == Some(name);
        let source_claims = source
            .and_then(|(name, _)| self.index_of(name))
            .is_some_and(|index| {
                claims(&self.members[index]) || self.members[index].is_unchecked()
            });
        // A server that has restarted without its source does not know the source's ID.
        let was_made_writable = role.is_disconnected
            && role.leader.is_some()
            && !source_claims
            && (member.last_role.as_ref())
                .is_some_and(|last| last.role == Role::Replica && !last.has_both_roles);
        match source {
            // Of two primaries that replicate from each other, the active one keeps the writes.
            Some((name, source)) if source.source.is_some() && source.source == role.node_id => {
                has_led_last(name) && source_claims
            }
            _ if !role.has_both_roles || was_made_writable => false,
            Some((_, source)) => !(source.is_deposed && has_led_last(&member.server.name)),
            // A primary may replicate from a server outside of the pool, as during a migration.
            None => {
                let has_rival = self
                    .members
                    .iter()
                    .any(|other| other.server.name != member.server.name && claims(other));
                word.is_some_and(|word| word.role == Role::Replica)
                    || has_rival && !has_led_last(&member.server.name)
            }
        }
    }

    /// Returns why a replica may not have the data of the leader. An election leaves no such replica.
    pub(crate) fn stray(&self, member: &Member) -> Option<Stray> {
        let evidence = self
            .evidence()
            .filter(|&evidence| evidence != Evidence::Election)?;
        let (Claim::Replica { term }, Some(role)) = (member.claim, &member.last_role) else {
            return None;
        };
        let terms = term.zip(self.leader_state.terms.highest_seen());
        let has_other_term = terms.is_some_and(|(own, fence)| own != fence);
        let is_ahead = evidence == Evidence::Lock && terms.is_some_and(|(own, fence)| own > fence);
        let Some((leader, _)) = self.leader() else {
            // It may also follow a leader that this balancer does not reach.
            return (has_other_term && evidence == Evidence::Lock).then_some(Stray::Disconnected);
        };
        let has_other_source = role.leader.is_some() && role.leader != leader.node_id;
        let is_its_former_leader = |other: &Member| {
            has_other_term && other.claim == Claim::Leader { term } && other.exclusion.is_none()
                || has_other_source
                    && other.node_id == role.leader
                    && self
                        .word(other)
                        .is_some_and(|word| word.role == Role::Leader)
                    && other.last_role.is_some()
        };
        if is_ahead
            || (has_other_term || has_other_source) && self.members.iter().any(is_its_former_leader)
        {
            return Some(Stray::OtherHistory);
        }
        // Without a lock, the term that a replica reports can be a checkpoint behind.
        let is_behind = has_other_term && (evidence == Evidence::Lock || member.lag > Some(0));
        (role.is_disconnected || is_behind).then_some(Stray::Disconnected)
    }
}
