//! The verdicts in the words of a database administrator.

use std::net::SocketAddr;

use lb_config::{AdminState, Evidence, Origin, Sentinel};

use super::peers::Hearsay;
use crate::event::Role;
use crate::pool::Pool;
use crate::pool::member::Member;
use crate::record::{Claim, Defeat};
use crate::verdict::{Link, Merit, Reason, Wait, Witness};

/// How servers that are checked by HTTP report a term.
const TERM_ADVICE: &str =
    "let the servers send their term in the header X-Raft-Term, or set role.term";

/// Follows each advice that would replace the data of a server that may have had the writes.
pub(super) const ONLY_COPY: &str =
    "save its data first, because it may hold the only copy of some writes";

impl Pool {
    /// Returns what a term would add, if the Raft leader has none.
    pub(crate) fn note(&self) -> Option<String> {
        let (leader, term) = self.leader()?;
        (self.is_raft() && term.is_none() && leader.has_passed()).then(|| format!(
            "the servers report no term, so writes stop if two claim to lead and lb has missed the \
             election; to prevent that, {TERM_ADVICE}"
        ))
    }

    /// Returns why there is no leader, or another problem of the pool.
    pub fn problem(&self) -> Option<String> {
        let state = &self.leadership;
        if state.problem.is_some() || state.selected.is_some() || !self.has_roles() {
            return state.problem.clone();
        }
        let reason = if !self.is_starting() {
            lb_api::NO_CLAIM
        } else if self.members.iter().any(Member::is_unchecked) {
            "not every server has been checked yet"
        } else if !state.unresolved.is_empty() {
            "not every host name has been looked up yet"
        } else {
            "not every Sentinel connection has answered yet"
        };
        Some(reason.to_owned())
    }

    pub(super) fn name_at(&self, address: SocketAddr) -> String {
        let name = self
            .index_at(address)
            .map(|index| self.members[index].server.name.to_string());
        name.unwrap_or_else(|| address.to_string())
    }

    /// Returns the reason for a server's verdict, and the way out. The text continues the server's name.
    pub(super) fn describe(&self, index: usize) -> String {
        match self.reason_and_fix(index) {
            (reason, Some(fix)) => format!("{reason}: {fix}"),
            (reason, None) => reason,
        }
    }

    fn reason_and_fix(&self, index: usize) -> (String, Option<String>) {
        let member = &self.members[index];
        let accept = format!("lb accept {}/{}", self.name, member.server.name);
        let claims = format!("claims to lead{}", term_text(member));
        let cluster = self.cluster_of(index).map_or("", String::as_str);
        let name = |other: usize| {
            self.members
                .get(other)
                .map_or("the leader of another balancer", |other| {
                    other.server.name.as_str()
                })
        };
        let (reason, fix) = match &member.verdict.reason {
            Reason::NoClaim => return ("has no role".to_owned(), None),
            Reason::Belongs => return ("belongs to the cluster".to_owned(), None),
            Reason::Leads(merit) => return (self.why_it_leads(member, *merit).to_owned(), None),
            Reason::Alias(first) => {
                return (format!("is a second address of {}", name(*first)), None);
            }
            Reason::Waits(wait) => return (self.why_it_waits(*wait), None),
            Reason::Lost(defeat) => self.why_it_has_lost(index, defeat, &accept),
            Reason::Follows(
                Link::Current | Link::Unproven | Link::Disconnected | Link::Stopped,
            ) if member.role() == Role::Leader => (
                "accepts writes, but still has a replication source, so it is a replica".to_owned(),
                match self.leader() {
                    Some(_) if self.partner_of_leader() == Some(index) => {
                        format!("to move the writes to it once it has caught up, run {accept}")
                    }
                    Some(_) => "set read_only on it".to_owned(),
                    None => format!(
                        "to promote it, remove its source (RESET REPLICA ALL), or run {accept}"
                    ),
                },
            ),
            Reason::Follows(Link::Current | Link::Stopped) => {
                return ("is a replica".to_owned(), None);
            }
            Reason::Follows(Link::Unproven) => {
                return (
                    "is a replica, but nothing shows that it follows the leader".to_owned(),
                    None,
                );
            }
            Reason::Follows(Link::Disconnected) if self.is_reconnecting(member) => {
                let reason = "has just lost its connection to the leader, and may connect again";
                return (reason.to_owned(), None);
            }
            Reason::Follows(Link::Disconnected) => (
                "receives nothing from the leader, so it is the last choice for reads".to_owned(),
                "check its replication".to_owned(),
            ),
            Reason::Follows(Link::OtherHistory) => (
                "does not follow the leader's history, so it gets no reads".to_owned(),
                "let it replicate from the leader, or rebuild it".to_owned(),
            ),
            Reason::Follows(Link::OtherSite) => (
                format!(
                    "belongs to the cluster {cluster}, another site of the same database, so it is the last choice for reads"
                ),
                "for reads from both sites, set identity.cluster_name = false".to_owned(),
            ),
            Reason::Outvoted(newer, _) if newer.term.is_none() => (
                format!(
                    "{claims}, but {} was elected later",
                    self.name_at(newer.address)
                ),
                "check its connections to the other servers".to_owned(),
            ),
            Reason::Outvoted(newer, witness) => {
                let witness = match *witness {
                    Witness::Server(other) => format!("{} says", name(other)),
                    Witness::Sentinels => format!(
                        "the Sentinels say, which name {}",
                        self.name_at(newer.address)
                    ),
                    Witness::Peer(peer) => format!("the balancer {peer} says"),
                };
                let term = newer.term.unwrap_or_default();
                let fix = match self.term_to_accept(index) {
                    Ok(_) => format!("make it a replica; only if it has all data: {accept}"),
                    Err(_) => "stop it, or make it a replica".to_owned(),
                };
                (
                    format!(
                        "{claims}, but the cluster has already reached term {term}, as {witness}"
                    ),
                    fix,
                )
            }
            Reason::Beside(leader) => (
                format!(
                    "{claims} beside {}, which keeps the writes while it works",
                    name(*leader)
                ),
                match member.server.origin {
                    // It would then be taken for a copy.
                    Origin::Discovered => {
                        format!("make it a replica; to move the writes to it, run {accept}")
                    }
                    _ => format!(
                        "make it a replica; to move the writes to it, stop {}, or run {accept}",
                        name(*leader)
                    ),
                },
            ),
            Reason::Conflict if self.has_one_cluster() => (
                format!("{claims}, and so does another server"),
                "there is no writer until one of them steps down".to_owned(),
            ),
            Reason::Conflict => (
                format!(
                    "belongs to the cluster {cluster}, and as many servers belong to another one"
                ),
                format!(
                    "remove the wrong ones from the configuration, or select its cluster: {accept}"
                ),
            ),
            Reason::Uninvited if member.server.origin == Origin::Unlisted => (
                format!("{claims} beside another server, and is not in the cluster's member list"),
                format!("remove it from the configuration; only if it is the leader: {accept}"),
            ),
            Reason::Uninvited => (
                format!(
                    "{claims}, but the configuration does not name it, and too few members follow it, so it may be a copy"
                ),
                format!("if it is the leader, add it to the configuration, or run {accept}"),
            ),
            Reason::Unreachable(peer) => (
                format!("leads according to the balancer {peer}, but does not answer this one"),
                "check the network between them".to_owned(),
            ),
            Reason::Foreign if self.lacks_pinned_name(member) => (
                match member
                    .answer
                    .as_ref()
                    .and_then(|it| it.identity.cluster.as_ref())
                {
                    Some(own) => {
                        format!("belongs to the cluster {own}, which identity.expect does not name")
                    }
                    None => "reports no cluster name, but the pool has identity.expect".to_owned(),
                },
                "remove it from the pool, or correct that key".to_owned(),
            ),
            Reason::Foreign if cluster.is_empty() => {
                return (
                    "belongs to a cluster that the named servers have left".to_owned(),
                    None,
                );
            }
            Reason::Foreign => (
                format!(
                    "belongs to the cluster {cluster}, not to {}",
                    self.record
                        .cluster
                        .as_deref()
                        .filter(|&last| last != cluster)
                        .unwrap_or("the one that gets the clients")
                ),
                format!(
                    "remove it from the pool; only to move all clients to its cluster: {accept}"
                ),
            ),
            Reason::Unlisted => (
                "is not in the cluster's member list".to_owned(),
                format!(
                    "add it to the cluster, or remove it from the configuration; only if the list is outdated: lb forget {}",
                    self.name
                ),
            ),
            Reason::Minority => lone_node(&accept),
        };
        match self.may_discard_writes(&member.verdict.reason) {
            true => (reason, Some(format!("{fix}; {ONLY_COPY}"))),
            false => (reason, Some(fix)),
        }
    }

    /// Returns true if the fix for this reason replaces data that no other server may have. A Raft
    /// leader only acknowledges what most servers have.
    fn may_discard_writes(&self, reason: &Reason) -> bool {
        match reason {
            _ if self.is_raft() => false,
            Reason::Lost(_) => self.leader().is_some() || !self.has_roles(),
            Reason::Outvoted(..)
            | Reason::Beside(_)
            | Reason::Minority
            | Reason::Follows(Link::OtherHistory) => true,
            _ => false,
        }
    }

    fn why_it_leads(&self, member: &Member, merit: Merit) -> &'static str {
        match (merit, self.evidence()) {
            _ if member.present_role().is_none() => {
                "stays the leader until a check shows otherwise"
            }
            (Merit::HealthyCluster, _) => "leads, and all other named servers follow it",
            (Merit::Vote, _) => "leads, because the Sentinels name it",
            (Merit::OnlyClaim, Some(Evidence::Election)) => {
                "leads, because it has won the last election"
            }
            (Merit::OnlyClaim, Some(Evidence::Lock)) => "leads, because it holds the lock",
            (Merit::OnlyClaim, _) => {
                "leads, because it accepts writes, and no other server is a better leader"
            }
            (Merit::HasWrites, _) => {
                "leads, because it already has the writes, and no newer leader has replaced it"
            }
            (Merit::NoBackup, _) => "leads, because the other claim is that of a backup server",
            (Merit::Backed, _) => "leads, because most servers that answer follow it",
            (Merit::Support, _) => "leads, because its cluster has more of the named servers",
            (Merit::FirstInFile, _) => {
                "leads, because it comes first of two servers that replicate from each other"
            }
        }
    }

    fn why_it_waits(&self, wait: Wait) -> String {
        let claims = if self.has_roles() {
            "claims to lead"
        } else {
            "answers"
        };
        match wait {
            Wait::FirstChecks => format!("{claims}, but not every server has been checked yet"),
            Wait::Check => format!("{claims}, but no check has confirmed that yet"),
            Wait::Rise => format!("{claims}, but is not UP yet"),
            Wait::Result => {
                "cannot be checked, and another server shows that it may have been replaced"
                    .to_owned()
            }
            Wait::Majority => format!("{claims}, but most members name another leader"),
            Wait::LastLeader => format!(
                "{claims}, but the last leader may only be restarting, or its cluster may be electing a successor"
            ),
        }
    }

    fn why_it_has_lost(&self, index: usize, defeat: &Defeat, accept: &str) -> (String, String) {
        let (member, winner) = (&self.members[index], self.name_at(defeat.winner.address));
        let claims = format!("claims to lead{}", term_text(member));
        let reason = match defeat.winner.term {
            _ if !defeat.is_replaced
                && self.cluster_of(index) != defeat.winner.cluster.as_ref() =>
            {
                let own = self.cluster_of(index).map_or("", String::as_str);
                format!("belongs to the cluster {own}, which has run beside that of {winner}")
            }
            _ if !self.has_roles() => return lone_node(accept),
            _ if !defeat.is_replaced => {
                format!("{claims}, and already did so while {winner} had the writes")
            }
            Some(term) if Some(term) > member.verdict.term => {
                format!("{claims}, but the cluster has already reached term {term}, with {winner}")
            }
            _ => format!("{claims}, but {winner} has replaced it"),
        };
        match self.leader() {
            Some(_) if !defeat.is_replaced => (
                reason,
                format!("stop it, or make it a replica; to move the writes to it, run {accept}"),
            ),
            Some(_) => (reason, "stop it, or make it a replica".to_owned()),
            None => (
                reason,
                format!(
                    "start {winner} again; only if {} has all data, for example after a restore: {accept}",
                    member.server.name
                ),
            ),
        }
    }

    /// Returns why a server that passes its checks gets no clients, unless that is a problem of the pool.
    pub(crate) fn refusal(&self, index: usize) -> Option<String> {
        let member = &self.members[index];
        let is_refused = match member.verdict.reason {
            Reason::Foreign | Reason::Unlisted | Reason::Minority => true,
            Reason::Lost(_) | Reason::Conflict | Reason::Uninvited => !self.has_roles(),
            _ => false,
        };
        (is_refused && member.has_passed()).then(|| self.describe(index))
    }

    /// Returns why a server is no longer the leader.
    pub(super) fn why_leader_lost(&self, index: usize) -> String {
        let member = &self.members[index];
        match (&member.verdict.reason, member.present_role()) {
            _ if !member.phase.is_up() => "it is DOWN".to_owned(),
            _ if member.suspicion.rejects_clients() => "it accepts no connections".to_owned(),
            (_, Some(report)) if report.role != Role::Leader => {
                let term = report.term.map(|term| format!(" in term {term}"));
                format!("{}{}", report.role.claim_text(), term.unwrap_or_default())
            }
            (
                Reason::Outvoted(
                    Claim {
                        term: Some(term), ..
                    },
                    _,
                ),
                _,
            ) => format!("the cluster has already reached term {term}"),
            (Reason::Conflict, _) => "another server also claims to lead".to_owned(),
            _ => format!("it {}", self.reason_and_fix(index).0),
        }
    }

    /// Returns the problems with the decision that an operator should know.
    pub(super) fn describe_problem(&self) -> Option<String> {
        self.evidence()?;
        let leader = self.leader().map(|(leader, _)| leader);
        let is_drained = leader.is_some_and(|leader| leader.admin() != AdminState::Ready);
        let claims = self
            .members
            .iter()
            .enumerate()
            .filter_map(|(index, member)| {
                let is_problem = match member.verdict.reason {
                    Reason::Outvoted(..)
                    | Reason::Lost(_)
                    | Reason::Beside(_)
                    | Reason::Uninvited => member.present_role().is_some() && self.insists(member),
                    Reason::Waits(Wait::Check) | Reason::Follows(_)
                        if has_failed_claim(member) && leader.is_none() =>
                    {
                        return Some(format!(
                            "{} claims to lead, but its check fails",
                            member.server.name
                        ));
                    }
                    Reason::Waits(Wait::FirstChecks | Wait::Check) => false,
                    Reason::Conflict => !self.has_one_cluster(),
                    Reason::Waits(_) | Reason::Unreachable(_) => leader.is_none(),
                    _ if is_drained => self.partner_of_leader() == Some(index),
                    _ => leader.is_none() && member.role() == Role::Leader,
                };
                is_problem.then(|| format!("{} {}", member.server.name, self.describe(index)))
            });
        let problems = self.conflict().into_iter().chain(claims).chain(
            leader.and_then(|leader| unreadable_term(leader).or_else(|| self.missing_term(leader))),
        );
        let problems = Vec::from_iter(problems.chain(self.sentinel_problem()));
        match problems.is_empty() {
            true => self.describe_lost_majority(),
            false => Some(problems.join("; ")),
        }
    }

    /// Returns true if a server has made its claim after the news that refuses it. A leader that has
    /// just been replaced may have stepped down since its last check.
    fn insists(&self, member: &Member) -> bool {
        let state = &self.leadership;
        let since = |index: usize| Some(self.members.get(index)?.answer.as_ref()?.since);
        let news = match member.verdict.reason {
            _ if state.selected.is_some() => state.selected.and_then(since),
            Reason::Outvoted(_, Witness::Server(witness)) => since(witness),
            Reason::Outvoted(_, Witness::Sentinels) => state.vote.as_ref().map(|vote| vote.since),
            Reason::Outvoted(_, Witness::Peer(peer)) => {
                state.peers.get(&peer).and_then(Hearsay::leader_since)
            }
            _ => None,
        };
        let own = member.answer.as_ref();
        // Before the first checks are done, a repeated answer causes no decision.
        state.first_checks_done
            && own.is_some_and(|own| Some(own.since) > news || Some(own.asked) >= news)
    }

    /// Returns a message if `role.term` has found nothing in the answers of the leader.
    fn missing_term(&self, leader: &Member) -> Option<String> {
        self.settings.role.as_ref()?.term.as_ref()?;
        (leader.has_passed() && leader.verdict.term.is_none()).then(|| format!(
            "the answer of {} has nothing at role.term, so lb cannot tell an old leader from a new \
             one: correct that key, which `lb check --print` shows",
            leader.server.name
        ))
    }

    fn conflict(&self) -> Option<String> {
        let mut rivals = self
            .members
            .iter()
            .filter(|member| member.verdict.reason == Reason::Conflict);
        let names = Vec::from_iter(rivals.clone().map(|member| member.server.name.as_str()));
        let term = rivals
            .next()
            .filter(|_| self.has_one_cluster())?
            .verdict
            .term;
        let lacks_terms = term.is_none();
        let term = match term {
            _ if rivals.any(|rival| rival.verdict.term != term) => "in different terms".to_owned(),
            Some(term) => format!("in term {term}"),
            None => "without a term".to_owned(),
        };
        let fix = match self.evidence() {
            _ if self.is_raft() && names.len() > 2 => {
                "; if followers pass role.leader, too, `lb init raft://HOSTS/PATH` finds the rule"
                    .to_owned()
            }
            Some(Evidence::Election) if lacks_terms => {
                format!("; so that the newer one wins, {TERM_ADVICE}")
            }
            Some(Evidence::Election) => String::new(),
            _ => format!(", or you select one: lb accept {}/SERVER", self.name),
        };
        Some(format!(
            "{} claim to lead {term}: no writer until one of them steps down{fix}",
            names.join(" and ")
        ))
    }

    /// Returns a message if the pool may have Sentinels, but their vote is missing or cannot be used.
    fn sentinel_problem(&self) -> Option<String> {
        let are_expected =
            matches!(self.sentinel()?, Sentinel::Named(_)) || self.record.primary_name.is_some();
        if let Some(vote) = &self.leadership.vote {
            let address = vote.address;
            return match self.index_at(address) {
                None => Some(format!(
                    "the Sentinels name {address}, but no server of the pool has this address"
                )),
                Some(index)
                    if self.word(index).is_none()
                        && !self.members[index].is_unchecked()
                        && self.members[index].server.origin == Origin::Discovered =>
                {
                    Some(format!(
                        "the Sentinels name {address}, which has never answered, so they are ignored; behind a NAT, set role.sentinel = false"
                    ))
                }
                Some(_) => None,
            };
        }
        self.leader()
            .filter(|_| self.leadership.sentinels.is_empty() && !self.is_starting())?;
        let working = self.members.iter().filter(|member| member.has_passed());
        let errors = working.map(|member| member.watch.as_ref()?.as_ref().err());
        match errors.collect::<Option<Vec<_>>>().as_deref() {
            Some([reason, ..]) => Some(format!(
                "lb cannot listen to the Sentinels ({reason}), so it may select a former primary; check that they run, \
                 and that the user of the checks has `&__sentinel__:hello +subscribe`; without Sentinels, set \
                 role = {{ sentinel = false }}"
            )),
            // Their messages come through the servers, and no server passes its check.
            Some([]) => None,
            None => are_expected.then(|| {
                format!("no Sentinel is heard, so the servers' own claims decide; start them; only if they are gone for good: lb forget {}", self.name)
            }),
        }
    }
}

fn has_failed_claim(member: &Member) -> bool {
    member.first_failed_check.is_some()
        && member
            .present_role()
            .is_some_and(|report| report.role == Role::Leader)
}

fn lone_node(accept: &str) -> (String, String) {
    let fix = format!("restart it, so that it joins; only if that part is lost: {accept}");
    ("has left a larger part of its cluster".to_owned(), fix)
}

/// Returns for example ` in term 5`.
fn term_text(member: &Member) -> String {
    let report = member.answer.as_ref().map(|answer| &answer.report);
    match report.map(|report| (report.term, &report.unreadable_term)) {
        Some((Some(term), _)) => format!(" in term {term}"),
        Some((None, Some(text))) => format!(" in a term that cannot be read (\"{text}\")"),
        _ => String::new(),
    }
}

/// Returns a message if the leader's term cannot be read.
fn unreadable_term(leader: &Member) -> Option<String> {
    let text = leader.present_role()?.unreadable_term.as_ref()?;
    let consequence = match leader.verdict.term {
        Some(term) => format!("is still the leader in term {term}"),
        None => "counts as a leader without a term".to_owned(),
    };
    Some(format!(
        "the term of {} cannot be read (\"{text}\"): it {consequence}",
        leader.server.name
    ))
}
