//! Messages about the leader decision.

use crate::event::{Role, RoleReport};
use crate::leader::LeaderDecision;
use crate::leader::claim::Claim;
use crate::pool::Pool;
use crate::pool::member::Member;

impl Pool {
    /// Returns why there is no leader, or another problem of the pool.
    pub fn problem(&self) -> Option<String> {
        let state = &self.leader_state;
        if state.problem.is_some() || state.leader.is_some() || !self.has_roles() {
            return state.problem.clone();
        }
        let reason = if !self.is_starting() {
            "no server claims to lead"
        } else if self.members.iter().any(Member::is_unchecked) {
            "not every server has been checked yet"
        } else if !state.unresolved.is_empty() {
            "not every host name has been looked up yet"
        } else {
            "not every Sentinel connection has answered yet"
        };
        Some(reason.to_owned())
    }

    /// Returns why a server is no longer the leader.
    pub(crate) fn why_leader_lost(&self, index: usize) -> String {
        let member = &self.members[index];
        match (&member.last_role, self.leader_state.terms.highest_seen()) {
            _ if member.exclusion.is_some() => {
                "it no longer counts as a part of the cluster".to_owned()
            }
            _ if !member.phase.is_up() => "it is DOWN".to_owned(),
            _ if member.suspicion.rejects_clients() => "it accepts no connections".to_owned(),
            (Some(report), Some(highest_term))
                if report.role == Role::Leader
                    && !self.leader_state.terms.is_current(report.term)
                    && !(report.term.is_none() && self.has_other_claim(index)) =>
            {
                format!("the cluster has already reached term {highest_term}")
            }
            (Some(report), _) if report.role != Role::Leader => {
                let term = report.term.map(|term| format!(" in term {term}"));
                format!("{}{}", report.role.claim_text(), term.unwrap_or_default())
            }
            (Some(_) | None, _) => "another server also claims to lead".to_owned(),
        }
    }

    /// Returns problems with the leader decision that an operator should know.
    pub(crate) fn describe_problem(&self, decision: &LeaderDecision) -> Option<String> {
        let name = |server: usize| self.members[server].server.name.as_str();
        let problem = match decision {
            LeaderDecision::Conflict { servers, term } => {
                let names: Vec<&str> = servers.iter().map(|&server| name(server)).collect();
                let names = names.join(" and ");
                let term = match term {
                    Some(term) => format!("in term {term}"),
                    None => "without a term".to_owned(),
                };
                Some(format!(
                    "{names} claim to lead {term}: no writer until one of them steps down"
                ))
            }
            LeaderDecision::Waiting { server } => {
                let reason = self.why_waiting(&self.members[*server]);
                Some(format!("{} claims to lead, but {reason}", name(*server)))
            }
            LeaderDecision::NoLeader => self.leader_with_failed_check(),
            LeaderDecision::Leader { server, .. } => self
                .unreadable_term(*server)
                .or_else(|| self.missing_sentinels()),
        };
        let outdated = (0..self.members.len()).filter_map(|index| self.outdated_claim(index));
        // Beside a leader, a refused server is not a problem of the decision.
        let claimants = self.members.iter().filter(|member| {
            self.leader().is_none() && matches!(member.claim, Claim::Leader { .. })
        });
        let refused = claimants
            .filter_map(|member| Some(format!("{} {}", member.server.name, self.refusal(member)?)));
        let problems = problem.into_iter().chain(outdated).chain(refused);
        let problems: Vec<String> = problems.chain(self.unknown_sentinel_leader()).collect();
        (!problems.is_empty()).then(|| problems.join("; "))
    }

    /// Returns a message if the pool may have Sentinels, but their messages do not arrive.
    fn missing_sentinels(&self) -> Option<String> {
        self.sentinel()
            .filter(|_| self.leader_state.sentinels.newest().is_none())?;
        let working = self.members.iter().filter(|member| member.has_passed());
        let errors = working.map(|member| member.watch.as_ref()?.as_ref().err());
        match errors.collect::<Option<Vec<_>>>().as_deref() {
            Some([reason, ..]) => Some(format!(
                "lb cannot listen to the Sentinels ({reason}), so it may select a former primary; check that they run, \
                 and that the user of the checks has `&__sentinel__:hello +subscribe`; without Sentinels, set \
                 role = {{ sentinel = false }}"
            )),
            _ => self.has_sentinels().then(|| {
                format!("no Sentinel is heard, so lb follows no failover; start them; only if they are gone for good: lb forget {}", self.name)
            }),
        }
    }

    /// Returns a message if the leader's term cannot be read.
    fn unreadable_term(&self, leader: usize) -> Option<String> {
        let member = &self.members[leader];
        let text = member.last_role.as_ref()?.unreadable_term.as_ref()?;
        let name = member.server.name.as_str();
        let consequence = match self.leader_state.terms.highest_seen() {
            Some(term) => format!("is still the leader in term {term}"),
            None => "counts as a leader without a term".to_owned(),
        };
        Some(format!(
            "the term of {name} cannot be read (\"{text}\"): it {consequence}"
        ))
    }

    /// Returns why a server's claim to lead is ignored, if its term is outdated, and how an
    /// operator can accept the claim.
    pub fn why_ignored(&self, member: &Member) -> Option<String> {
        self.outdated_claim(self.index_of(&member.server.name)?)
    }

    fn outdated_claim(&self, index: usize) -> Option<String> {
        let member = &self.members[index];
        let (Claim::Leader { term }, Some(highest_term)) = (
            member.candidate().claim,
            self.leader_state.terms.highest_seen(),
        ) else {
            return None;
        };
        // The Sentinels have just named this server, and its next check gives its claim their epoch.
        let is_named = self.is_named(index, &member.identity);
        if self.leader_state.terms.is_current(term) || is_named {
            return None;
        }
        let name = &member.server.name;
        let report = member.last_role.as_ref();
        let term = match (
            term,
            report.and_then(|report| report.unreadable_term.as_ref()),
        ) {
            (Some(term), _) => format!("in term {term}"),
            (None, Some(text)) => format!("in a term that cannot be read (\"{text}\")"),
            (None, None) => "without a term".to_owned(),
        };
        // Only suggest the command if it would work.
        let fix = match self.term_to_accept(index) {
            Ok(_) => format!(
                "start them; only if the cluster was reinitialized, for example by pg_upgrade: lb accept {}/{name}",
                self.name
            ),
            Err(_) => format!("stop {name}, or make it a replica"),
        };
        Some(format!(
            "{name} claims to lead {term}, but the cluster has already reached term \
             {highest_term}: ignored (witnesses: {}); {fix}",
            self.witnesses().join(", ")
        ))
    }

    /// Returns why the only server that claims to lead is not the leader.
    fn why_waiting(&self, member: &Member) -> String {
        match &member.watch {
            _ if !self.has_sentinels() && !member.phase.is_up()
                || self.leader_state.terms.highest_seen().is_some() =>
            {
                "is not UP yet".to_owned()
            }
            Some(Err(reason)) => format!("no Sentinel has named it: {reason}"),
            Some(Ok(())) | None => "no Sentinel has named it".to_owned(),
        }
    }

    /// Returns a message if the Sentinels use an address that no server in the pool has.
    fn unknown_sentinel_leader(&self) -> Option<String> {
        let sentinel_leader = self.sentinel_leader().filter(|named| {
            self.index_at(named.address).is_none() || self.record.announcement.is_none()
        })?;
        let leader = sentinel_leader.address;
        Some(match self.index_at(leader) {
            None => {
                format!("the Sentinels name {leader}, but no server of the pool has this address")
            }
            Some(_) => format!(
                "the Sentinels name {leader}, which has never answered, so they are ignored; behind a NAT, set role.sentinel = false"
            ),
        })
    }

    /// Returns true if another server also claims to lead.
    fn has_other_claim(&self, index: usize) -> bool {
        let mut others = self.members.iter().enumerate();
        others.any(|(other, member)| other != index && matches!(member.claim, Claim::Leader { .. }))
    }

    /// Returns a message if a server claims to lead, but its check fails.
    fn leader_with_failed_check(&self) -> Option<String> {
        let terms = self.leader_state.terms;
        let claims_to_lead =
            |member: &Member| match member.last_role.as_ref().map(RoleReport::claim) {
                Some(Claim::Leader { term }) => terms.is_current(term),
                _ => false,
            };
        let has_failed = |member: &Member| {
            let last = member.last_check.as_ref();
            last.is_some_and(|(report, _)| !report.outcome.passed())
        };
        let mut members = self.members.iter();
        let member = members.find(|member| claims_to_lead(member) && has_failed(member))?;
        let name = &member.server.name;
        Some(format!("{name} claims to lead, but its check fails"))
    }
}
