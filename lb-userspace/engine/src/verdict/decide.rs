//! Turns the winning claim into a verdict for each server, and says what to remember.

use super::case::{Case, Facts, Origin};
use super::{Link, Note, Reason, Ruling, SETTLE_TIME, Usability, Verdict, Wait};
use crate::event::Role;
use crate::record::{Defeat, are_related};

/// Returns the verdicts for a case.
pub(crate) fn decide(case: Case<'_>) -> Ruling {
    let facts = Facts::new(case);
    let reasons = facts.judge_claims();
    let leads = |&index: &usize| matches!(reasons[index], Some(Reason::Leads(_)));
    let leader = facts.last_leader.into_iter().chain(facts.all()).find(leads);
    let is_used = |index: usize| leads(&index) && facts.servers[index].is_in_use;
    let decision = Decision {
        awaits_part: facts.evidence.is_none()
            && reasons.contains(&Some(Reason::Waits(Wait::Check)))
            && !facts.all().any(is_used),
        cluster: facts.select_cluster(leader, &reasons),
        is_list_current: facts.is_list_current(),
        facts: &facts,
        leader,
        reasons,
    };
    let verdicts = Vec::from_iter(facts.all().map(|index| decision.verdict(index)));
    let note = |index| Some((index, decision.note(index, &verdicts[index])?));
    Ruling {
        notes: facts.all().filter_map(note).collect(),
        verdicts,
        leader,
        is_paired: leader.is_some_and(|leader| facts.is_in_working_pair(leader)),
        left_behind: facts.left_behind(),
        vote: facts.vote.clone(),
    }
}

impl Facts<'_> {
    /// Returns the identity of the cluster that gets the clients, or `None` if any may. Without a leader,
    /// that is the last cluster, unless only other clusters answer.
    fn select_cluster(&self, leader: Option<usize>, reasons: &[Option<Reason>]) -> Option<&String> {
        let successor = reasons.iter().position(is_about_to_lead);
        if let Some(leader) = leader.or(successor) {
            return self.cluster(leader);
        }
        let last = self.record.cluster.as_ref();
        let answering = self
            .all()
            .filter(|&index| self.role(index) != Role::Unknown && self.defeat(index).is_none());
        let clusters = Vec::from_iter(answering.map(|index| self.cluster(index)));
        last.filter(|_| self.is_starting || clusters.is_empty() || clusters.contains(&last))
    }

    /// Returns false if most servers that answer are not in the member list. It is then left over from a
    /// lost cluster, or comes from a stranger.
    fn is_list_current(&self) -> bool {
        let answering = self.all().filter(|&index| {
            self.servers[index].is_unchecked
                || self.role(index) != Role::Unknown
                    && self.cluster(index) == self.record.cluster.as_ref()
        });
        let (removed, listed): (Vec<_>, Vec<_>) = answering
            .filter(|&index| self.aliases[index].is_none())
            .partition(|&index| self.servers[index].is_removed);
        !listed.is_empty() && listed.len() >= removed.len()
    }
}

/// A case whose claims have been judged.
struct Decision<'a> {
    facts: &'a Facts<'a>,
    /// For each server that claims to lead.
    reasons: Vec<Option<Reason>>,
    leader: Option<usize>,
    /// True if another part has appeared beside the nodes in use. Their next checks show whether it has
    /// joined them. Until then, either could be the wrong one.
    awaits_part: bool,
    cluster: Option<&'a String>,
    is_list_current: bool,
}

impl Decision<'_> {
    fn verdict(&self, index: usize) -> Verdict {
        let (facts, voice, claim) = (self.facts, &self.facts.servers[index], &self.reasons[index]);
        let (own, has_roles) = (facts.cluster(index), facts.evidence.is_some());
        let is_replica = match claim {
            Some(_) => self
                .leader
                .is_some_and(|it| facts.source(index) == Some(it)),
            None => facts.role(index) != Role::Unknown,
        };
        let follows = self.leader.is_some_and(|it| facts.follows(index, it));
        let is_standby = claim.is_none() && are_related(own, self.cluster);
        let is_foreign =
            own.zip(self.cluster).is_some_and(|(a, b)| a != b) && !follows && !is_standby;
        let is_removed = voice.is_removed && self.is_list_current && self.leader != Some(index);
        // Only further checks can show which cluster, or which part of it, is the right one.
        let is_early = match claim {
            Some(Reason::Leads(_)) if self.awaits_part => true,
            _ if !facts.is_starting => false,
            _ => is_foreign && self.leader.is_none() || !has_roles && !voice.is_in_use,
        };
        // Without a leader, the operator needs to know why a claim does not count.
        let shown = claim.clone().filter(|_| self.leader.is_none());
        let (reason, usability) = match (claim.clone(), facts.aliases[index]) {
            _ if voice.is_excluded => (Reason::Foreign, Usability::Down),
            _ if is_early => (Reason::Waits(Wait::FirstChecks), Usability::Unchecked),
            (Some(it @ Reason::Waits(Wait::Check)), _) if self.awaits_part => {
                (it, Usability::Unchecked)
            }
            (_, Some(first)) => (Reason::Alias(first), Usability::NoWeight),
            _ if is_foreign => (shown.unwrap_or(Reason::Foreign), Usability::Down),
            _ if is_removed => (shown.unwrap_or(Reason::Unlisted), Usability::Draining),
            _ if is_replica || facts.role(index) == Role::Replica => (
                Reason::Follows(facts.link(index, self.leader)),
                Usability::Up,
            ),
            (Some(reason), _) if !has_roles => without_roles(reason),
            (reason, _) => (reason.unwrap_or(Reason::NoClaim), Usability::Up),
        };
        let term = match (&reason, &facts.vote) {
            (Reason::Follows(_), Some(vote)) => Some(vote.epoch),
            _ => facts.term(index),
        };
        let is_refused = matches!(
            reason,
            Reason::Foreign | Reason::Unlisted | Reason::Follows(Link::OtherHistory)
        );
        // Without roles, each reader can write, too.
        let confirming = facts
            .evidence
            .map_or(self.leader, |_| self.leader_since(index));
        Verdict {
            is_provisional: is_refused && confirming.is_none() && !voice.is_excluded,
            is_in_doubt: usability == Usability::Up && self.is_in_doubt(index, &reason),
            reason,
            usability,
            term,
        }
    }

    fn is_in_doubt(&self, index: usize, reason: &Reason) -> bool {
        let facts = self.facts;
        let has_successor = |other: usize| other != index && is_about_to_lead(&self.reasons[other]);
        let is_open = matches!(
            reason,
            Reason::NoClaim | Reason::Waits(_) | Reason::Unreachable(_) | Reason::Uninvited
        );
        // A replica that lags passes the test of neither role.
        let is_replica = (facts.present(index)).is_some_and(|it| it.report.runs_as_replica);
        is_open
            && !is_replica
            && self.has_led(index)
            && self.leader.is_none()
            && facts.servers[index].may_serve
            && facts.defeat(index).is_none()
            && facts.contradiction(index).is_none()
            && !facts.all().any(has_successor)
    }

    /// Returns true for the last leader if it has not given up its claim. Without roles, it only stands
    /// for its cluster.
    fn has_led(&self, index: usize) -> bool {
        let facts = self.facts;
        facts.evidence.and(facts.last_leader) == Some(index)
            && facts.claim(index).role == Role::Leader
    }

    /// Step 9: returns what to remember about a server.
    fn note(&self, index: usize, verdict: &Verdict) -> Option<Note> {
        let (facts, voice) = (self.facts, &self.facts.servers[index]);
        let since = voice.answer.map(|answer| answer.since);
        let replaced_by = |winner| {
            Some(Note::Loses(Defeat::new(
                facts.highest_claim(index),
                winner,
                true,
            )))
        };
        let has_led = match verdict.reason {
            _ if self.leader == Some(index) => return Some(Note::Belongs),
            Reason::Minority => return replaced_by(facts.claim(facts.lasting_larger_part(index)?)),
            _ if facts.is_starting => return None,
            Reason::Follows(_) | Reason::Alias(_) => false,
            // The last leader also loses while it is silent.
            _ => self.has_led(index) && facts.cluster(index) == facts.record.cluster.as_ref(),
        };
        if (has_led || matches!(verdict.reason, Reason::Outvoted(..)))
            && let Some(newer) = facts.contradiction(index).filter(|it| it.as_of > since)
        {
            return replaced_by(newer.winner);
        }
        let Some(leader) = self.leader else {
            return self.note_new_replica(index, facts.last_leader?);
        };
        if has_led {
            // Sentinels undo a promotion if their own primary returns.
            let is_promoted = facts.was_just_promoted(leader) && facts.voted != Some(index);
            // Only a term or a promotion can show that a lone rival has the newer data.
            let is_proven = !facts.is_lone_rival(leader)
                || facts.term(leader) > facts.term(index)
                || is_promoted;
            return replaced_by(facts.claim(leader)).filter(|_| is_proven);
        }
        if self.leader_since(index).is_some() {
            return self.note_beside(index, leader, &verdict.reason);
        }
        self.note_new_replica(index, leader)
    }

    /// Returns the note for a discovered replica with the data of `leader`, which may have failed right
    /// after it has named this replica.
    fn note_new_replica(&self, index: usize, leader: usize) -> Option<Note> {
        let facts = self.facts;
        let report = &facts.present(index)?.report;
        // A replica of PostgreSQL does not name its source, and loses its connection at once.
        let has_its_history = report.role == Role::Replica
            && report.leader.is_none()
            && report.term.is_some()
            && (report.term, facts.cluster(index)) == (facts.term(leader), facts.cluster(leader));
        let follows = has_its_history || facts.follows(index, leader);
        (follows && !facts.is_known(index)).then_some(Note::Follows)
    }

    /// Returns the leader if it has passed a check since this server has changed its answer. An older
    /// check may be from before a failover or a restore.
    fn leader_since(&self, index: usize) -> Option<usize> {
        let (facts, answer) = (self.facts, self.facts.servers[index].answer);
        self.leader.filter(|&leader| {
            let asked = facts.present(leader).map(|answer| answer.asked);
            facts.servers[leader].has_passed && asked > answer.map(|answer| answer.since)
        })
    }

    /// Returns what to remember about a server that is seen beside the working leader.
    fn note_beside(&self, index: usize, leader: usize, reason: &Reason) -> Option<Note> {
        let (facts, voice) = (self.facts, &self.facts.servers[index]);
        let (claim, winner) = (facts.highest_claim(index), facts.claim(leader));
        let claims = self.reasons[index].is_some() && facts.present(index).is_some();
        let is_outvoted = claims && facts.voted == Some(leader);
        let was_member = facts.is_member(index);
        // A stale primary denies that it leads, too, but only while it starts.
        let has_long_denied = facts.bare_denial(index).is_some_and(|denial| {
            denial.asked >= denial.since.max(facts.selected_at) + SETTLE_TIME
        });
        // After a failover, the old primary keeps its role and its followers for a moment.
        let may_be_successor = facts.is_doubtful_nominee(index)
            && (facts.vote.as_ref()).is_some_and(|vote| facts.now < vote.since + SETTLE_TIME);
        let is_stranger = match reason {
            Reason::NoClaim | Reason::Follows(Link::Unproven) if has_long_denied => {
                return Some(Note::Belongs);
            }
            Reason::Follows(Link::Current) | Reason::Belongs => return Some(Note::Belongs),
            Reason::Follows(Link::OtherHistory) if voice.origin == Origin::Found => {
                return Some(Note::HasLeft);
            }
            Reason::Follows(_) | Reason::Alias(_) => return None,
            Reason::Foreign if !claim.is_related_to(&winner) => voice.has_passed,
            _ if may_be_successor => false,
            _ => {
                claims
                    && (voice.origin == Origin::Found
                        || claim.cluster.is_none() && !voice.is_listed
                        || is_outvoted && !was_member)
            }
        };
        let is_replaced = !is_stranger
            && claim.role == Role::Leader
            && claim.is_related_to(&winner)
            && match facts.sentinels {
                // A replica that was promoted in the present epoch is no leftover from an older one.
                Some(_) => is_outvoted && claim.term < winner.term,
                None => claim.term.is_some() && claim.term < winner.term,
            };
        if is_stranger || is_replaced {
            return Some(Note::Loses(Defeat::new(claim, winner, is_replaced)));
        }
        if voice.origin == Origin::Found && !voice.is_up && was_member {
            return Some(Note::HasLeft);
        }
        let old = voice.word?.defeat()?.clone();
        Some(Note::Loses(Defeat { winner, ..old }))
    }
}

/// Returns true for the best claim if only this balancer's checks keep the writes from it.
const fn is_about_to_lead(reason: &Option<Reason>) -> bool {
    matches!(
        reason,
        Some(Reason::Unreachable(_) | Reason::Waits(Wait::Rise))
    )
}

/// Without roles, a refused server has to lose all its clients, because each of them can write.
fn without_roles(reason: Reason) -> (Reason, Usability) {
    match reason {
        Reason::Leads(_) => (Reason::Belongs, Usability::Up),
        Reason::Lost(_) | Reason::Uninvited => (reason, Usability::Down),
        Reason::Minority => (reason, Usability::NoWeight),
        _ => (reason, Usability::Up),
    }
}
