//! Checks the two promises after each tick. It uses nothing of the engine.
//!
//! - **Safety**: no connection for writes reaches a server that this balancer or a connected peer
//!   knows to be deposed, or to belong to another cluster.
//! - **No harm**: if the `plain` balancer serves correctly, so does `lb`, and `lb` ends no session
//!   that it keeps.

mod conduct;
mod knowledge;
mod plain;
mod readers;
mod view;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use conduct::Conduct;
use knowledge::Knowledge;
use lb_config::words;
use plain::PlainBalancer;
use readers::Readers;
pub use view::{Evidence, Service, View};

use crate::servers::{Host, Role, Servers, System};
use crate::{Time, seconds};

/// How long `lb` may serve worse than the plain balancer or than another `lb`. The plain balancer
/// itself needs up to 9 s to notice a failure.
const PATIENCE: Duration = seconds(10);
/// Time for knowledge to reach a peer, and for a new file to take effect.
const NOTICE_TIME: Duration = seconds(3);
/// Clients open sessions to servers that have been right for this long. So a late reset for an
/// earlier fault is no failure.
const SESSION_DELAY: Duration = seconds(5);

/// How a promise is broken.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Symptom {
    DeposedWriter,
    ForeignWriter,
    /// The plain balancer serves, and `lb` does not.
    Outage,
    NeedlessReset,
    /// Readers stay with a leader or a lagging replica, although a good replica gets new ones.
    StrandedReader,
    /// Unanswered requests pile up on a server.
    Overload,
    /// A member leaves the pool only because it is down.
    LostMember,
    /// A balancer could serve, but another one or none has the VIP.
    MisplacedVip,
    /// A balancer does not serve after all faults have stopped.
    NoRecovery,
    /// The balancers differ after all faults have stopped.
    Disagreement,
    Panic,
}

words! {
    /// A state of the world that the scenarios must reach.
    pub enum Situation {
        /// Without an operator.
        Failover = "a failover",
        /// By `lb ready`, or by a handover.
        VipMoves = "the VIP moves",
        /// Because of a partition.
        SeveralVips = "several balancers have the VIP",
        /// The case that the promise of safety is about.
        DeposedLeaderRefused = "a deposed leader runs, and gets no writes",
        /// Discovery at work.
        DiscoveredLeader = "a leader outside of the file gets the writes",
        /// The reason for `lb`.
        BetterThanPlain = "lb serves, and the plain balancer does not",
        /// The data path at work.
        ServedWithoutAgent = "writes are served without an agent",
        /// Across a start of the agent.
        SessionSurvives = "a session outlives its agent",
        /// After the grace time.
        ReadersMove = "readers leave a leader or a lagging replica",
    }
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Failure {
    pub at: Time,
    pub symptom: Symptom,
    pub text: String,
}

/// Measures how long a condition has held.
#[derive(Clone, Copy, Default)]
struct Timer(Option<Time>);

impl Timer {
    /// Returns true once, when the condition has held for `limit`.
    fn expires(&mut self, holds: bool, now: Time, limit: Duration) -> bool {
        self.0 = self.0.or(Some(now)).filter(|_| holds);
        self.0.is_some_and(|since| now == since + limit)
    }
}

/// What the checker records about one balancer.
#[derive(Clone, Default)]
struct Record {
    /// All that its agents were told.
    knowledge: Knowledge,
    /// The servers that it has ever checked.
    checked: BTreeSet<Host>,
    plain: PlainBalancer,
    conduct: Conduct,
    readers: Readers,
    /// The sessions that must last, and when their clients were first sent to the server.
    sessions: BTreeMap<(Service, Host), Time>,
    /// The servers to which connections for writes may still be open.
    writers: BTreeMap<Host, Time>,
    outages: [Timer; 2],
    deposed_for_peer: Timer,
    idle: Timer,
}

pub struct Checker {
    records: Vec<Record>,
    /// The balancer that has the VIP, or had it last.
    holder: usize,
    pub failures: Vec<Failure>,
    pub reached: Vec<Situation>,
}

/// A balancer at one tick.
#[derive(Clone, Copy)]
struct Subject<'a> {
    servers: &'a Servers,
    views: &'a [&'a View],
    index: usize,
    view: &'a View,
}

fn subjects<'a>(servers: &'a Servers, views: &'a [&'a View]) -> impl Iterator<Item = Subject<'a>> {
    let numbered = views.iter().enumerate();
    numbered.map(move |(index, view)| Subject {
        servers,
        views,
        index,
        view,
    })
}

/// Returns for example `n1, n3`.
pub fn names<'a>(hosts: impl IntoIterator<Item = &'a Host>) -> String {
    let names: Vec<_> = hosts.into_iter().map(|host| format!("n{host}")).collect();
    if names.is_empty() {
        "no server".to_owned()
    } else {
        names.join(", ")
    }
}

impl Checker {
    pub fn new(balancers: usize) -> Self {
        Self {
            records: vec![Record::default(); balancers],
            holder: 0,
            failures: Vec::new(),
            reached: Vec::new(),
        }
    }

    pub fn reach(&mut self, situation: Situation) {
        if !self.reached.contains(&situation) {
            self.reached.push(situation);
        }
    }

    /// Records a failure, unless it repeats an earlier one.
    fn fail(&mut self, subject: Subject<'_>, symptom: Symptom, text: &str) {
        let is_same = |old: &Failure| old.symptom == symptom;
        if !self.failures.iter().any(is_same) {
            self.failures.push(Failure {
                at: subject.servers.now,
                symptom,
                text: format!("b{} {text}", subject.index + 1),
            });
        }
    }

    pub fn check(&mut self, servers: &Servers, views: &[&View]) {
        self.holder = views
            .iter()
            .position(|view| view.has_vip)
            .unwrap_or(self.holder);
        for subject in subjects(servers, views) {
            self.check_safety(subject);
            self.check_sessions(subject);
            self.check_service(subject);
            self.check_vip(subject);
            if let Some((symptom, text)) = self.records[subject.index].conduct.check(subject) {
                self.fail(subject, symptom, &text);
            }
        }
    }

    fn check_safety(&mut self, subject: Subject<'_>) {
        let Subject {
            servers,
            index,
            view,
            ..
        } = subject;
        if view.started == servers.now {
            self.records[index].knowledge.restart();
        }
        if view.started == servers.now && view.has_lost_state {
            self.records[index].knowledge.lose();
            self.records[index].checked.clear();
            self.records[index].sessions.clear();
        }
        self.records[index].checked.extend(&view.pool);
        for (count, &evidence) in (1..).zip(&view.evidence) {
            self.records[index].knowledge.add(evidence);
            for &(_, host) in view.selections.iter().filter(|&&(at, _)| at == count) {
                self.check_writer(subject, host, "sends writes to");
            }
        }
        // Open connections end with a reset, with their server's process, or with the data path.
        let writers = &mut self.records[index].writers;
        writers.retain(|&host, opened| {
            view.targets.is_some()
                && servers.nodes[host].started <= *opened
                && !view.resets.contains(&(Service::Write, host))
        });
        let targets = view.targets(Service::Write);
        writers.extend(targets.iter().map(|&host| (host, servers.now)));
        for (host, opened) in writers.clone() {
            match targets.contains(&host) {
                true => self.check_writer(subject, host, "sends writes to"),
                // The operator of a migration lets the sessions with the old cluster drain.
                false
                    if servers.nodes[host].cluster != servers.wanted
                        || servers.now
                            < opened.max(view.running_since.unwrap_or_default()) + NOTICE_TIME => {}
                false => self.check_writer(subject, host, "keeps connections for writes to"),
            }
        }
        let writer = targets
            .first()
            .copied()
            .filter(|&host| view.reaches(servers, host));
        let deposed = writer.filter(|&host| {
            let mut peers = view.peers.iter();
            peers.any(|&peer| self.records[peer].knowledge.proves_deposed(servers, host))
        });
        if self.records[index]
            .deposed_for_peer
            .expires(deposed.is_some(), servers.now, NOTICE_TIME)
            && let Some(host) = deposed
        {
            let text = format!("sends writes to n{host}, which its peer knows to be deposed");
            self.fail(subject, Symptom::DeposedWriter, &text);
        }
    }

    fn check_writer(&mut self, subject: Subject<'_>, host: Host, verb: &str) {
        let Subject {
            servers,
            index,
            view,
            ..
        } = subject;
        if view.running_since.is_none() || !view.reaches(servers, host) {
            return;
        }
        let knowledge = &self.records[index].knowledge;
        if knowledge.proves_foreign(servers, host) {
            if servers.now >= view.file_since + PATIENCE {
                self.fail(
                    subject,
                    Symptom::ForeignWriter,
                    &format!("{verb} n{host} of another cluster"),
                );
            }
        } else if knowledge.proves_deposed(servers, host) {
            let text = format!("{verb} n{host}, which it knows not to be the leader");
            self.fail(subject, Symptom::DeposedWriter, &text);
        }
    }

    fn check_sessions(&mut self, subject: Subject<'_>) {
        let Subject {
            servers,
            index,
            view,
            ..
        } = subject;
        let (now, sessions) = (servers.now, &mut self.records[index].sessions);
        for service in Service::BOTH {
            for &host in view.targets(service) {
                sessions.entry((service, host)).or_insert(now);
            }
        }
        sessions.retain(|&(service, host), &mut since| {
            let is_offered = view.running_since.is_some() && view.targets(service).contains(&host);
            (is_offered || now >= since + SESSION_DELAY)
                && servers.nodes[host].started <= since
                && must_last(subject, service, host)
        });
        if sessions.values().any(|&since| since < view.started) && now > view.started + PATIENCE {
            self.reach(Situation::SessionSurvives);
        }
        for &(service, host) in &view.resets {
            let session = self.records[index].sessions.remove(&(service, host));
            if service == Service::Read && self.records[index].readers.may_move(host, now) {
                self.reach(Situation::ReadersMove);
                continue;
            }
            // Safety demands the reset of a server that has last answered for the previous cluster.
            if session.is_some_and(|since| now >= since + SESSION_DELAY)
                && !self.records[index]
                    .knowledge
                    .has_old_identity(servers, host)
            {
                let text = format!(
                    "resets healthy sessions for {} with n{host}",
                    service.noun()
                );
                self.fail(subject, Symptom::NeedlessReset, &text);
            }
        }
        if let Some(host) = self.records[index].readers.advance(subject) {
            let text = format!("leaves its readers on n{host}, although a replica is better");
            self.fail(subject, Symptom::StrandedReader, &text);
        }
    }

    fn check_service(&mut self, subject: Subject<'_>) {
        let Subject {
            servers,
            index,
            view,
            ..
        } = subject;
        self.records[index].plain.advance(servers, view);
        for service in Service::BOTH {
            let Record {
                plain,
                outages,
                knowledge,
                ..
            } = &mut self.records[index];
            let is_worse = view.running_since.is_some()
                && !view.serves(servers, service)
                && plain.serves(servers, view, service)
                && !(service == Service::Write && lacks_node_of_peers(subject))
                && !knowledge.demands_refusal(servers, view, service, &plain.targets);
            if outages[service as usize].expires(is_worse, servers.now, PATIENCE) {
                let right = plain.targets[service as usize].clone();
                let text = format!(
                    "has sent {} to {} for {PATIENCE:?}; the plain balancer uses {}",
                    service.noun(),
                    names(view.targets(service)),
                    names(&right)
                );
                self.fail(subject, Symptom::Outage, &text);
            }
        }
        if servers.now.subsec_millis() == 0 && view.serves(servers, Service::Write) {
            self.count_situations(subject);
        }
    }

    /// Counts the situations in which a balancer serves the writes.
    fn count_situations(&mut self, subject: Subject<'_>) {
        let Subject {
            servers,
            views,
            index,
            view,
        } = subject;
        let situations = [
            (
                Situation::SeveralVips,
                views.iter().filter(|view| view.has_vip).count() > 1,
            ),
            (Situation::DeposedLeaderRefused, has_rival(subject)),
            (
                Situation::DiscoveredLeader,
                !view.file.contains(&view.targets(Service::Write)[0]),
            ),
            (
                Situation::BetterThanPlain,
                !self.records[index]
                    .plain
                    .serves(servers, view, Service::Write),
            ),
            (Situation::ServedWithoutAgent, view.running_since.is_none()),
        ];
        for (situation, _) in situations.into_iter().filter(|&(_, is_reached)| is_reached) {
            self.reach(situation);
        }
    }

    fn check_vip(&mut self, subject: Subject<'_>) {
        let Subject {
            servers,
            views,
            index,
            view,
        } = subject;
        let leader = servers.cluster().leader;
        let is_useful = |view: &&View| {
            view.has_vip
                && (view.serves(servers, Service::Write) || view.is_held(Service::Write, leader))
        };
        // To a holder that does not hear this balancer, it looks dead. Yielding would end the reads.
        let is_deaf = |holder: &&View| {
            holder.has_vip
                && holder.running_since.is_some()
                && !holder.peers.contains(&index)
                && !holder.pool.is_subset(&holder.blocked)
        };
        let is_idle = !views.iter().any(is_useful)
            && !views.iter().any(is_deaf)
            && view.running_since.is_some()
            && view.serves(servers, Service::Write);
        // keepalived needs time, too.
        if self.records[index]
            .idle
            .expires(is_idle, servers.now, PATIENCE + seconds(5))
        {
            let subject = Subject {
                index: self.holder,
                view: views[self.holder],
                ..subject
            };
            let verb = if subject.view.has_vip {
                "keeps"
            } else {
                "last had"
            };
            let text = format!(
                "{verb} the VIP and serves no writes, although b{} could",
                index + 1
            );
            self.fail(subject, Symptom::MisplacedVip, &text);
        }
    }

    /// Checks that all balancers serve and agree, some time after all faults have stopped.
    pub fn check_recovery(&mut self, servers: &Servers, views: &[&View]) {
        let (cluster, first) = (servers.cluster(), views[0]);
        let is_findable = self.records.iter().any(|record| {
            cluster
                .members
                .iter()
                .any(|host| record.checked.contains(host))
        });
        let all_serve = views
            .iter()
            .all(|view| view.serves(servers, Service::Write));
        for subject @ Subject { view, .. } in subjects(servers, views) {
            for service in Service::BOTH {
                let is_usable = |&host: &Host| {
                    view.is_right(servers, service, host) && !view.is_held(service, host)
                };
                let Record {
                    knowledge, plain, ..
                } = &self.records[subject.index];
                let must_serve = is_findable
                    && !knowledge.demands_refusal(servers, view, service, &plain.targets);
                if must_serve
                    && !view.serves(servers, service)
                    && cluster.members.iter().any(is_usable)
                {
                    let text = format!(
                        "still sends {} to {}",
                        service.noun(),
                        names(view.targets(service))
                    );
                    self.fail(subject, Symptom::NoRecovery, &text);
                }
            }
            let mut disputed = view.disabled.symmetric_difference(&first.disabled);
            if let Some(&host) =
                disputed.find(|host| view.pool.contains(host) && first.pool.contains(host))
            {
                self.fail(
                    subject,
                    Symptom::Disagreement,
                    &format!("and b1 disagree whether n{host} is disabled"),
                );
            } else if all_serve && view.targets(Service::Write) != first.targets(Service::Write) {
                self.fail(
                    subject,
                    Symptom::Disagreement,
                    "and b1 write to different servers",
                );
            }
            let holders = views.iter().filter(|view| view.has_vip).count();
            if holders > 1 || holders == 0 && all_serve {
                self.fail(
                    subject,
                    Symptom::Disagreement,
                    &format!("sees {holders} balancers with the VIP"),
                );
            }
        }
    }
}

/// Returns true if a peer writes to a Galera node that the balancer cannot reach. With
/// another node, two would get writes.
fn lacks_node_of_peers(
    Subject {
        servers,
        views,
        view,
        ..
    }: Subject<'_>,
) -> bool {
    let mut nodes = view
        .heard
        .iter()
        .flat_map(|&peer| views[peer].targets(Service::Write));
    servers.system == System::Galera && nodes.any(|node| view.blocked.contains(node))
}

/// Returns true if a deposed server in the balancer's pool still claims to lead.
fn has_rival(Subject { servers, view, .. }: Subject<'_>) -> bool {
    view.pool.iter().any(|&host| {
        servers.nodes[host].role == Role::Leader
            && !servers.is_true_leader(host)
            && view.reaches(servers, host)
    })
}

/// Returns true if a reset would give the client of this session nothing better.
fn must_last(subject: Subject<'_>, service: Service, host: Host) -> bool {
    let Subject { servers, view, .. } = subject;
    let works = |host: Host| {
        // A Redis replica without its primary calls itself unfit.
        let is_unfit = servers.system == System::Redis
            && servers.nodes[host].role == Role::Replica
            && !servers.is_connected(servers.cluster_of(host).leader);
        servers.nodes[host].role != Role::None
            && servers.now >= servers.nodes[host].busy_until
            && !is_unfit
    };
    // The balancer may not know yet that its other target is no better.
    let has_alternative = || {
        let mut others = view.pool.iter();
        view.targets
            .iter()
            .flat_map(|targets| &targets[..=service as usize])
            .flatten()
            .any(|&other| other != host)
            || others.any(|&other| works(other) && view.is_right(servers, service, other))
    };
    // Without terms, neither of two primaries may keep the writes.
    let is_disputed =
        servers.system == System::Mysql && service == Service::Write && has_rival(subject);
    view.targets.is_some()
        && view.is_right(servers, service, host)
        && servers.is_connected(host)
        && !view.disabled.contains(&host)
        && !is_disputed
        && (works(host) || !has_alternative())
}
