//! What a pool does around the decision of [`crate::verdict`]. This file gives it its input, and acts on
//! its result.
//!
//! - `memory`: keeps the record
//! - `peers`: the exchange with other balancers
//! - `accept`: `lb accept`
//! - `leaderless_time`: reports of leader changes
//! - `messages`, `majority`, `knowledge`: the verdicts and the record in words, for operators

mod accept;
mod knowledge;
mod leaderless_time;
mod majority;
mod memory;
mod messages;
mod peers;

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::time::{Duration, Instant};

use lb_config::{Evidence, Host, ListedMembers, Sentinel};
use peers::Hearsay;

use crate::action::{Action, Notice, ProblemSource};
use crate::event::Role;
use crate::pool::Pool;
use crate::pool::member::Member;
use crate::server::health::Phase;
use crate::verdict::case::{Case, Origin, Voice};
use crate::verdict::sentinels::{Sentinels, Vote};
use crate::verdict::{Reason, Ruling, SETTLE_TIME, Wait, decide};

/// The state of a pool's decision, apart from the answers and the record.
#[derive(Clone, Debug)]
pub(crate) struct Leadership {
    /// The index of [`Ruling::leader`] in the pool's members.
    pub(super) selected: Option<usize>,
    /// The start of the last check that the last leader has passed as the leader.
    pub(super) last_led: Option<Instant>,
    /// A moment before the first check.
    pub(super) created_at: Instant,
    /// When an input of the decision last changed.
    pub(super) changed_at: Instant,
    /// When `selected` last changed, and the last server that has lost the writes.
    selected_at: Instant,
    previous_writer: Option<SocketAddr>,
    /// See [`Case::told_at`].
    told_at: Option<Instant>,
    /// True if a claim is refused or a replica may connect again, so time alone can change a result.
    is_contested: bool,
    pub(super) sentinels: Sentinels,
    pub(crate) vote: Option<Vote>,
    peers: BTreeMap<IpAddr, Hearsay>,
    /// True when all first checks have finished since the pool was created. Servers that were added
    /// later do not matter.
    pub(super) first_checks_done: bool,
    /// Host names that have not been resolved yet. Their servers could claim to lead, so the first
    /// leader decision waits for them.
    pub(crate) unresolved: BTreeSet<Host>,
    /// When the pool lost its leader, if known.
    pub(super) leaderless_since: Option<Instant>,
    /// True for a short time from `leaderless_since`.
    pub(super) awaits_election: bool,
    /// The last problem that was reported.
    pub(super) problem: Option<String>,
}

impl Leadership {
    pub(super) fn new(pool: &lb_config::Pool, now: Instant) -> Self {
        Self {
            selected: None,
            last_led: None,
            created_at: now.checked_sub(Duration::from_nanos(1)).unwrap_or(now),
            changed_at: now,
            selected_at: now,
            previous_writer: None,
            told_at: None,
            is_contested: false,
            sentinels: Sentinels::default(),
            vote: None,
            peers: BTreeMap::new(),
            first_checks_done: false,
            unresolved: unresolved_hosts(pool),
            leaderless_since: None,
            awaits_election: false,
            problem: None,
        }
    }
}

/// Returns the host names in the configuration that were never resolved.
pub(super) fn unresolved_hosts(pool: &lb_config::Pool) -> BTreeSet<Host> {
    let host_servers = pool.host_servers.iter();
    let unresolved = host_servers.filter(|servers| servers.addresses.is_empty());
    unresolved.map(|servers| servers.host.clone()).collect()
}

impl Pool {
    /// Returns true if the servers form a cluster, about which the pool keeps a record.
    pub(crate) const fn is_cluster(&self) -> bool {
        self.has_roles() || self.settings.identity.is_some()
    }

    /// Returns [`Evidence::Election`] for Raft, too, to which all rules for elections apply.
    pub(crate) fn evidence(&self) -> Option<Evidence> {
        match self.settings.role.as_ref()?.evidence {
            Evidence::Raft => Some(Evidence::Election),
            other => Some(other),
        }
    }

    pub(crate) fn is_raft(&self) -> bool {
        self.settings
            .role
            .as_ref()
            .is_some_and(|role| role.evidence == Evidence::Raft)
    }

    pub(crate) fn sentinel(&self) -> Option<&Sentinel> {
        self.settings.role.as_ref()?.sentinel.as_ref()
    }

    /// Returns false if `identity.expect` refuses a cluster with this identity.
    fn allows(&self, cluster: Option<&String>) -> bool {
        self.settings
            .identity
            .as_ref()
            .is_none_or(|identity| identity.allows(cluster))
    }

    /// Returns true if `identity.expect` refuses a server. One that is starting may have no name yet.
    fn lacks_pinned_name(&self, member: &Member) -> bool {
        let cluster = member
            .answer
            .as_ref()
            .and_then(|it| it.identity.cluster.as_ref());
        !self.allows(cluster)
            && (cluster.is_some()
                || member.role() != Role::Unknown && !member.is_adopted()
                || member.has_passed())
    }

    /// Returns the leader, and its term if it has one.
    pub fn leader(&self) -> Option<(&Member, Option<u64>)> {
        let leader = &self.members[self.leadership.selected.filter(|_| self.has_roles())?];
        Some((leader, leader.verdict.term))
    }

    pub(crate) fn is_leader(&self, index: usize) -> bool {
        self.has_roles() && self.leadership.selected == Some(index)
    }

    /// Returns true if the verdicts stay the same when this server repeats its last answer.
    pub(super) fn is_settled(&self, index: usize) -> bool {
        let (state, last_check) = (&self.leadership, &self.members[index].last_check);
        let asked = last_check.as_ref().map(|(report, _)| report.began);
        match state.is_contested {
            _ if !state.first_checks_done => true,
            true => asked > Some(state.changed_at + SETTLE_TIME),
            // The leader's first answer after a change shows what has happened beside it.
            false => state.selected != Some(index) || asked > Some(state.changed_at),
        }
    }

    /// Decides about all servers. Reports changes and problems, and requests the checks that the next
    /// decision needs. `checked_now` is the server that has just been checked.
    pub(super) fn update_verdicts(
        &mut self,
        now: Instant,
        checked_now: Option<usize>,
        actions: &mut Vec<Action>,
    ) {
        self.leadership.sentinels.expire(now);
        let previous = self
            .leadership
            .selected
            .map(|index| (index, self.members[index].verdict.term));
        let mut ruling = decide(self.case(now));
        if !ruling.left_behind.is_empty() {
            self.leave_behind(&ruling.left_behind);
            ruling = decide(self.case(now));
        }
        let key = |vote: &Option<Vote>| {
            vote.as_ref()
                .map(|vote| (vote.address, vote.epoch, vote.since))
        };
        let has_new_vote = key(&ruling.vote) != key(&self.leadership.vote);
        if has_new_vote {
            self.leadership.changed_at = now;
        }
        // The reasons must be those that follow from the record as it is now.
        if self.remember(now, &ruling, checked_now, actions) {
            ruling = decide(self.case(now));
            self.remember(now, &ruling, checked_now, actions);
        }
        let has_new_doubt = self.store_verdicts(now, ruling, actions);
        if has_new_doubt {
            self.leadership.changed_at = now;
        }
        let awaits_replica = self.update_replication(now, actions);
        self.leadership.is_contested |= awaits_replica;
        let has_lost_leader =
            self.has_roles() && previous.is_some() && self.leadership.selected.is_none();
        if self.has_roles() {
            self.report_leader_change(now, previous, actions);
            self.leadership.awaits_election = self.awaits_election(now);
        }
        let problem = self.describe_problem();
        if self.leadership.problem != problem {
            self.leadership.problem = problem;
            // Without a leader, nothing is solved.
            let problem = self.problem();
            let source = ProblemSource::Leader(self.name.clone());
            actions.push(Action::Notice(Notice::Problem { source, problem }));
        }
        if has_lost_leader || has_new_doubt || has_new_vote && self.leadership.vote.is_some() {
            self.request_checks(0..self.members.len(), checked_now, actions);
        }
    }

    /// Forgets the cluster, as if the file had changed. The agent then removes its members.
    fn leave_behind(&mut self, servers: &[usize]) {
        for (index, member) in self.members.iter_mut().enumerate() {
            member.is_left_behind |= servers.contains(&index);
        }
        self.leadership.sentinels = Sentinels::default();
        self.forget();
    }

    /// Stores the verdicts, and reports their effects. Returns true if a server has newly lost against
    /// an answer that may be outdated.
    fn store_verdicts(&mut self, now: Instant, ruling: Ruling, actions: &mut Vec<Action>) -> bool {
        let mut has_new_doubt = false;
        self.leadership.vote = ruling.vote;
        // A later answer may show that the last leader has lost, or that the leader is in a pair.
        self.leadership.is_contested = match ruling.leader {
            None => self.record.leader.is_some(),
            Some(_) => !self.record.leads_with_source && self.partner_of_leader().is_some(),
        };
        for (index, verdict) in ruling
            .verdicts
            .into_iter()
            .enumerate()
            .take(self.members.len())
        {
            let member = &mut self.members[index];
            let has_lost = self
                .record
                .servers
                .get(&member.server.name)
                .is_some_and(|word| word.defeat().is_some());
            self.leadership.is_contested |= has_lost && member.answer.is_some()
                || !matches!(
                    verdict.reason,
                    Reason::NoClaim
                        | Reason::Leads(_)
                        | Reason::Follows(_)
                        | Reason::Belongs
                        | Reason::Alias(_)
                );
            let is_doubtful = matches!(
                verdict.reason,
                Reason::Beside(_)
                    | Reason::Conflict
                    | Reason::Minority
                    | Reason::Uninvited
                    | Reason::Waits(Wait::LastLeader | Wait::Majority)
            ) || verdict.reason == Reason::Waits(Wait::Check)
                && self.settings.role.is_none();
            has_new_doubt |= is_doubtful && member.verdict.reason != verdict.reason;
            // Only the leader's next check makes the refusal last beyond a failure of the leader.
            has_new_doubt |= verdict.is_provisional && !member.verdict.is_provisional;
            let old = std::mem::replace(&mut member.verdict, verdict);
            // The first check with a newer term is enough: do not wait for `rise`.
            if member.verdict.role() == Role::Leader && !member.phase.is_up() {
                self.set_phase(now, index, Phase::UP, actions);
            } else if member.verdict.usability != old.usability && !member.is_unchecked() {
                self.report_state_change(now, index, actions);
            }
        }
        has_new_doubt
    }

    fn case(&self, now: Instant) -> Case<'_> {
        let (state, list) = (&self.leadership, self.settings.discover.as_ref());
        let has_list = list.is_some_and(|list| list.regex.is_none());
        let removes = list.is_some_and(|list| list.members == ListedMembers::All);
        // An election is the cluster's own word, wherever the address comes from.
        let discovered = match self.evidence() {
            Some(Evidence::Lock | Evidence::Claim) if !has_list => Origin::Found,
            _ => Origin::Listed,
        };
        let last_leader = self
            .record
            .leader
            .as_ref()
            .and_then(|name| self.index_of(name));
        let has_moved = self.members.iter().any(|member| member.is_left_behind);
        let voices = self.members.iter().enumerate().map(|(index, member)| {
            let (server, word) = (&member.server, self.word(index));
            let is_unlisted = server.origin == lb_config::Origin::Unlisted && !has_moved;
            let is_excluded = member.is_left_behind || self.lacks_pinned_name(member);
            let has_writes = (last_leader == Some(index)
                || !self.has_roles() && self.record.cluster.is_some())
                && word.is_some_and(|word| word.claim.cluster == self.record.cluster);
            Voice {
                name: Some(&server.name),
                address: server.address,
                origin: match server.origin {
                    lb_config::Origin::Discovered => discovered,
                    _ => Origin::Named,
                },
                is_listed: !has_list || !is_unlisted && self.discovery.lists(server.address),
                is_removed: is_unlisted && removes,
                is_excluded,
                is_backup: server.backup,
                is_up: member.phase.is_up() && !is_excluded,
                is_in_use: match member.verdict.reason {
                    Reason::Belongs | Reason::Waits(Wait::Check) => true,
                    Reason::NoClaim => member.phase != Phase::Unchecked && !state.first_checks_done,
                    _ => false,
                },
                is_unchecked: member.is_unchecked(),
                has_passed: member.has_passed(),
                is_overdue: member.is_overdue
                    && member.last_watch_message < Some(member.last_checked),
                may_serve: member.may_serve(
                    self.evidence() == Some(Evidence::Election),
                    self.leader_position,
                ),
                answer: member.answer.as_ref().filter(|_| !is_excluded),
                word,
                former_source: member.former_source.as_ref(),
                company: member.company,
                heard_by: None,
                has_writes_since: has_writes.then(|| self.record.since_unix_ms.unwrap_or(u64::MAX)),
            }
        });
        let mut servers = voices.collect();
        let peers = state.peers.iter();
        for (&peer, hearsay) in peers.filter(|(_, hearsay)| !hearsay.may_be_late(self, now)) {
            hearsay.add_leader(peer, self, &mut servers);
        }
        Case {
            now,
            evidence: self.evidence(),
            is_raft: self.is_raft(),
            servers,
            record: &self.record,
            sentinels: self.sentinel().map(|_| &state.sentinels),
            writer: state.selected,
            last_leader,
            last_led: state.last_led,
            selected_at: state.selected_at,
            previous_writer: state.previous_writer,
            told_at: state.told_at,
            is_starting: !state.first_checks_done,
            has_search: list.is_some() && !has_list,
        }
    }
}
