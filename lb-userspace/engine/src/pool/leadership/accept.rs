//! `lb accept`: an operator decides what `lb` cannot know.
//!
//! After a restore, a leader that runs alone looks like one that was replaced long ago, or like a
//! host with another use. The command overrides memory, and never a server that contradicts it now.

use std::time::{Duration, Instant};

use lb_config::{Evidence, ServerName};

use super::messages::ONLY_COPY;
use crate::action::Action;
use crate::event::Role;
use crate::pool::Pool;
use crate::pool::member::Member;
use crate::record::{Defeat, Promotion};
use crate::verdict::{Leader, Reason, Wait, Witness};

/// The checks of two balancers can show the end of a cluster this far apart.
const CHECK_LAG_MAX: Duration = Duration::from_secs(30);

impl Pool {
    /// Returns the highest term that has had the writes, or has ended them.
    pub(crate) fn highest_term(&self) -> Option<u64> {
        self.record.newest_claim()?.term
    }

    /// Returns the server to accept because an operator has accepted a rebuilt cluster on another
    /// balancer, or `None` if this balancer already follows that cluster. The arguments are
    /// those of `Agent::follow_accept`.
    pub(crate) fn leader_to_follow(
        &self,
        now: Instant,
        (server, old_term, age): (&ServerName, Option<u64>, Duration),
        leaders: &[Leader],
    ) -> Result<Option<ServerName>, String> {
        let is_theirs = |member: &Member, term| {
            let mut leaders = leaders.iter();
            leaders.any(|leader| (leader.address, leader.term) == (member.server.address, term))
        };
        if !self.has_roles() {
            let is_acceptable = self
                .index_of(server)
                .is_some_and(|index| self.term_to_accept(index).is_ok());
            return Ok((is_acceptable && age < CHECK_LAG_MAX).then(|| server.clone()));
        }
        if self
            .leader()
            .is_some_and(|(own, term)| is_theirs(own, term))
        {
            return Ok(None);
        }
        let lost_leader = self.leadership.leaderless_since;
        let has_led_since =
            lost_leader.is_some_and(|at| now.saturating_duration_since(at) + CHECK_LAG_MAX < age);
        if has_led_since || self.highest_term() > old_term {
            return Err("it has seen a newer leader since".to_owned());
        }
        let mut problem = "the other balancers have no leader that it knows".to_owned();
        for (index, member) in self.members.iter().enumerate() {
            let mut addresses = leaders.iter().map(|leader| leader.address);
            if addresses.any(|address| address == member.server.address) {
                let name = &member.server.name;
                problem = match self.term_to_accept(index) {
                    Ok(term) if is_theirs(member, term) => return Ok(Some(name.clone())),
                    Ok(_) => format!("{name} reports another term"),
                    Err(problem) => problem,
                };
            }
        }
        Err(problem)
    }

    /// Makes a server the leader with the claim that it makes now. Returns the accepted term and the
    /// resulting actions.
    ///
    /// # Errors
    /// The reason why the server cannot be the leader.
    pub fn accept(
        &mut self,
        now: Instant,
        name: &ServerName,
    ) -> Result<(Option<u64>, Vec<Action>), String> {
        let index = self.index_of(name);
        let index = index.ok_or_else(|| format!("pool {} has no server {name}", self.name))?;
        let term = self.term_to_accept(index)?;
        self.record_word(index, true);
        let word = self.word_mut(index);
        word.standing.recover();
        (word.claim.term, word.is_member, word.promotion) = (term, true, Promotion::Promoted);
        let (winner, has_source) = (word.claim.clone(), word.source.is_some());
        for other in (0..self.members.len()).filter(|&other| other != index) {
            let is_rival = self.word(other).is_some_and(|word| match self.has_roles() {
                true => {
                    word.claim.role == Role::Leader
                        && self.members[other].verdict.role() != Role::Replica
                }
                false => word.claim.cluster != winner.cluster,
            });
            if is_rival {
                let word = self.word_mut(other);
                word.standing
                    .lose(Defeat::new(word.claim.clone(), winner.clone(), true));
            }
        }
        let record = &mut self.record;
        (record.leader, record.cluster, record.term) = (Some(name.clone()), winner.cluster, term);
        // The operator's choice counts as older than the leader of each peer.
        (record.since_unix_ms, record.leads_with_source) = (Some(0), has_source);
        self.leadership.last_led = None;
        let mut actions = Vec::new();
        self.update_leader(now, None, &mut actions);
        Ok((term, actions))
    }

    /// Returns the term in which the server would lead, or why the command would not help.
    pub(crate) fn term_to_accept(&self, index: usize) -> Result<Option<u64>, String> {
        let member = &self.members[index];
        let (name, verdict) = (&member.server.name, &member.verdict);
        let is_older = |term| {
            verdict.term < term
                || matches!(
                    verdict.reason,
                    Reason::Lost(_) | Reason::Follows(_) | Reason::NoClaim
                )
        };
        match self.leader() {
            Some((leader, _)) if leader.server.name == *name => {
                return Err(format!("{name} is already the leader"));
            }
            Some(_) if self.partner_of_leader() == Some(index) => {}
            Some((leader, term)) if is_older(term) && verdict.reason != Reason::Foreign => {
                let term = term.map_or(String::new(), |term| format!(" in term {term}"));
                return Err(format!(
                    "{} leads{term}, and its claim is valid",
                    leader.server.name
                ));
            }
            _ => {}
        }
        if !member.has_passed() || self.has_roles() && member.role() != Role::Leader {
            return Err(format!("{name} does not claim to lead, or its check fails"));
        }
        let vote = self.leadership.vote.as_ref();
        let voted = vote
            .and_then(|vote| self.index_at(vote.address))
            .filter(|&voted| voted != index && self.members[voted].role() == Role::Leader);
        match &verdict.reason {
            _ if self.lacks_pinned_name(member) => Err(format!("{name} {}", self.describe(index))),
            _ if voted.is_some() => Err(format!(
                "the Sentinels name {}: stop them first, or let them fail over",
                vote.map_or(member.server.address, |vote| vote.address)
            )),
            Reason::Outvoted(_, Witness::Server(other)) => Err(format!(
                "{} is in a newer term: stop it first, or make it a replica of {name}; {ONLY_COPY}",
                self.members[*other].server.name
            )),
            Reason::Outvoted(newer, Witness::Peer(peer)) => Err(format!(
                "the balancer {peer} reaches {}, which leads in a newer term",
                newer.address
            )),
            Reason::Minority | Reason::Lost(_) if self.has_larger_part(index) => {
                Err("a larger part of its cluster still runs: stop that first".to_owned())
            }
            Reason::Conflict
                if self.evidence() == Some(Evidence::Election) && self.has_one_cluster() =>
            {
                Err(format!(
                    "the term of {name} is not the problem: {}",
                    self.problem().unwrap_or_default()
                ))
            }
            Reason::Belongs
            | Reason::Alias(_)
            | Reason::Waits(Wait::FirstChecks | Wait::Check | Wait::Rise) => Err(format!(
                "nothing refuses {name}: it {}",
                self.describe(index)
            )),
            _ => Ok(vote
                .map(|vote| vote.epoch)
                .or(member.answer.as_ref().and_then(|answer| answer.report.term))
                .or(verdict.term)),
        }
    }

    /// Returns the server that accepts writes, too, and replicates with the leader in both directions.
    pub(super) fn partner_of_leader(&self) -> Option<usize> {
        let leader = self
            .word(self.leadership.selected?)
            .filter(|it| it.source != it.node)?;
        let reversed = (leader.source.as_ref()?, leader.node.as_ref()?);
        let ids = |index| {
            self.word(index)
                .and_then(|it| it.node.as_ref().zip(it.source.as_ref()))
        };
        (0..self.members.len()).find(|&index| {
            ids(index) == Some(reversed) && self.members[index].role() == Role::Leader
        })
    }

    /// Returns true if a pool without roles uses another server of this server's cluster.
    fn has_larger_part(&self, index: usize) -> bool {
        !self.has_roles()
            && self.is_working()
            && self.cluster_of(index) == self.record.cluster.as_ref()
    }

    /// Returns true if all servers in conflict have the same identity.
    pub(super) fn has_one_cluster(&self) -> bool {
        let rivals = (0..self.members.len())
            .filter(|&index| self.members[index].verdict.reason == Reason::Conflict);
        let mut clusters = rivals.map(|index| self.cluster_of(index));
        clusters
            .next()
            .is_none_or(|first| clusters.all(|cluster| cluster == first))
    }
}
