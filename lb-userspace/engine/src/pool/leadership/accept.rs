//! `lb accept`: overrides the witnesses that are absent.
//!
//! After a restore, a leader that runs alone looks like one that was replaced long ago, or like a
//! host with another use. Only an operator can tell these cases apart.

use std::time::{Duration, Instant};

use lb_config::{Evidence, ServerName};

use crate::action::Action;
use crate::event::{Role, RoleReport};
use crate::leader::claim::Claim;
use crate::leader::{Leader, Terms};
use crate::pool::Pool;
use crate::pool::knowledge::Exclusion;
use crate::pool::member::Member;
use crate::record::{Announcement, Certainty};

/// The checks of two balancers can show the end of a cluster this far apart.
const CHECK_LAG_MAX: Duration = Duration::from_secs(30);

impl Pool {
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
            return Ok(self
                .index_of(server)
                .and_then(|index| self.term_to_accept(index).ok())
                .filter(|_| age < CHECK_LAG_MAX)
                .map(|_| server.clone()));
        }
        if self
            .leader()
            .is_some_and(|(own, term)| is_theirs(own, term))
        {
            return Ok(None);
        }
        let lost_leader = self.leader_state.leaderless_since;
        let has_led_since =
            lost_leader.is_some_and(|at| now.saturating_duration_since(at) + CHECK_LAG_MAX < age);
        if has_led_since || self.leader_state.terms.highest_seen() > old_term {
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

    /// Makes a server the leader with the term that it reports, although a newer term was seen.
    /// Returns the accepted term and the resulting actions.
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
        let (mut actions, has_sentinels) = (Vec::new(), self.has_sentinels());
        let sentinels = self.record.announcement.map_or(1, |old| old.sentinels);
        if let Some(cluster) = self.word_mut(index).cluster.clone() {
            self.set_cluster(cluster, Certainty::Confirmed, &mut actions);
        }
        self.record.forget_terms();
        self.deposed_by_peers.clear();
        self.leader_state.terms = Terms::starting_at(term);
        for absent in self
            .members
            .iter_mut()
            .filter(|other| !other.has_passed() && other.server.name != *name)
        {
            absent.claim = Claim::Unknown;
        }
        if let Some(term) = term.filter(|_| has_sentinels) {
            let address = self.members[index].server.address;
            self.announce(
                Announcement {
                    address,
                    term,
                    sentinels,
                },
                &mut actions,
            );
        } else if term.is_none() && self.evidence() == Some(Evidence::Claim) {
            for (other, word) in &mut self.record.words {
                word.is_deposed = other != name && word.role == Role::Leader;
            }
        }
        if self.has_roles() {
            self.members[index].set_leader_term(term);
        }
        self.update_leader(now, None, &mut actions);
        Ok((term, actions))
    }

    /// Returns the term in which the server would lead if no newer term had been seen.
    pub(crate) fn term_to_accept(&self, index: usize) -> Result<Option<u64>, String> {
        let member = &self.members[index];
        let name = &member.server.name;
        let is_foreign = matches!(member.exclusion, Some(Exclusion::Foreign | Exclusion::Tie));
        if !self.has_roles() && (is_foreign || member.exclusion == Some(Exclusion::Split)) {
            return match self.is_outnumbered(member, |_| true) {
                _ if !member.has_passed() => Err(format!("the check of {name} fails")),
                true => Err("a larger part of its cluster still runs: stop that first".to_owned()),
                false => Ok(None),
            };
        }
        match self.leader().filter(|_| !is_foreign) {
            Some((leader, _)) if leader.server.name == *name => {
                return Err(format!("{name} is already the leader"));
            }
            Some((leader, term)) => {
                let term = term.map_or(String::new(), |term| format!(" in term {term}"));
                let leader = &leader.server.name;
                return Err(format!("{leader} leads{term}, and its claim is valid"));
            }
            None => {}
        }
        let Claim::Leader { term } = member.claim else {
            return Err(format!("{name} does not claim to lead, or its check fails"));
        };
        // Without terms, the operator may select one of two writable servers.
        if is_foreign
            || term.is_none() && self.evidence() == Some(Evidence::Claim) && !self.has_sentinels()
        {
            return Ok(term);
        }
        if self.has_sentinels() {
            return match self.leader_state.sentinels.newest() {
                Some(named) if named.address == member.server.address => Ok(Some(named.term)),
                Some(named) => Err(format!(
                    "the Sentinels name {}: stop them first, or let them fail over",
                    named.address
                )),
                None => Ok(self.leader_state.terms.highest_seen().or(Some(0))),
            };
        }
        if self.leader_state.terms.is_current(term) || member.exclusion.is_some() {
            let problem = self.problem().unwrap_or_default();
            return Err(format!("the term of {name} is not the problem: {problem}"));
        }
        let others = self.members.iter().enumerate();
        let mut others = others.filter(|&(at, other)| {
            at != index
                && other.exclusion.is_none()
                && other.last_role.is_some()
                && !other.is_overdue
        });
        if let Some((_, other)) =
            others.find(|(_, other)| contradicts(other, term, self.evidence()))
        {
            let other = &other.server.name;
            return Err(format!(
                "{other} is in a newer term, or claims to lead in the same term: stop it first, \
                 or make it a replica of {name}"
            ));
        }
        Ok(term)
    }
}

/// Returns true if the server's claim contradicts a leader in `term`.
fn contradicts(member: &Member, term: Option<u64>, evidence: Option<Evidence>) -> bool {
    let reported = member.last_role.as_ref().map(RoleReport::claim);
    [Some(member.claim), reported]
        .into_iter()
        .flatten()
        .any(|claim| match claim {
            Claim::Leader { term: claimed_term } => claimed_term >= term,
            Claim::Replica { term: claimed_term } => {
                claimed_term > term && evidence == Some(Evidence::Election)
            }
            Claim::Adopted | Claim::Unknown => false,
        })
}
