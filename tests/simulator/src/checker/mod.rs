//! Checks the promises of `docs/start/guarantees.md` after each tick, and that `lb` ends no session
//! that the `plain` balancer keeps. It uses nothing of the engine.
//!
//! - `service`: the present decides, one `exception`, and never a worse writer
//! - `safety`: no writes for a server that the balancer's `knowledge` shows to be wrong
//! - `unchecked`: no writes after a long time without checks
//! - `sessions`, `readers`: open connections
//! - `conduct`: requests and members
//! - `score`: what is counted beyond the promises

mod conduct;
mod exception;
mod faults;
mod knowledge;
mod plain;
mod readers;
mod safety;
mod score;
mod service;
mod sessions;
mod unchecked;
mod view;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use conduct::Conduct;
use exception::Losers;
use faults::Faults;
use knowledge::Knowledge;
use lb_config::words;
pub use plain::PlainBalancer;
use readers::Readers;
pub use score::Score;
pub use view::{Channel, Evidence, Service, View, Work};

use crate::servers::{Host, Servers};
use crate::{Time, seconds};

/// How long `lb` may serve worse than the plain balancer or than another `lb`. The plain balancer
/// itself needs up to 9 s to notice a failure.
const PATIENCE: Duration = seconds(10);
/// Time for knowledge to reach a peer, and for a new file to take effect.
const NOTICE_TIME: Duration = seconds(3);

words! {
    /// How a promise is broken.
    pub enum Symptom {
        /// Writes reach a server that the balancer or a peer has seen lose.
        DeposedWriter = "DeposedWriter",
        /// The same for a server of another cluster, or such a server takes them from a working leader.
        ForeignWriter = "ForeignWriter",
        /// Writes go on, although rejected checks have long hidden any failover.
        UncheckedWriter = "UncheckedWriter",
        /// The named servers are a healthy cluster, and its leader gets no writes.
        IgnoredLeader = "IgnoredLeader",
        /// The plain balancer serves, and `lb` does not.
        Outage = "Outage",
        /// The plain balancer writes to the right server, and `lb` to another one.
        WorseWriter = "WorseWriter",
        /// A session is reset, although no server is better for its client.
        NeedlessReset = "NeedlessReset",
        /// The same for a close between two requests.
        NeedlessClose = "NeedlessClose",
        /// A transaction or a statement is closed without a command, or although its server reports it.
        CutWork = "CutWork",
        /// Idle readers stay with a leader or a lagging replica, although a good replica gets new ones.
        StrandedReader = "StrandedReader",
        /// New readers reach a node that says that it has long lost its leader, although a leader answers.
        CutOffReader = "CutOffReader",
        /// Unanswered requests pile up on a server.
        Overload = "Overload",
        /// A member leaves the pool only because it is down.
        LostMember = "LostMember",
        /// The second pool has no writer, although its leader answers.
        Bystander = "Bystander",
        /// A balancer could serve, but another one or none has the VIP.
        MisplacedVip = "MisplacedVip",
        /// A balancer does not serve after all faults have stopped.
        NoRecovery = "NoRecovery",
        /// The balancers differ after all faults have stopped.
        Disagreement = "Disagreement",
        /// An assertion of the engine fails.
        Panic = "Panic",
    }
}

words! {
    /// Why a balancer may serve worse than the plain one.
    pub enum Excuse {
        /// See `exception`.
        OldLeader = "the exception: a leader that has lost returns alone",
        /// A drain, maintenance or a pause.
        Command = "an operator's command",
        /// Its reads are right, but it does not serve correctly.
        WrongWriter = "a wrong writer, which the plain balancer has used, too",
        /// The plain balancer would be the second writer.
        OtherGaleraNode = "another balancer that writes to another Galera node",
    }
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

/// The scenarios in which a failure counts.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum Level {
    /// Any scenario.
    Always = 1,
    /// The incidents of the catalogue, and the stored regressions. Other scenarios only get a score.
    #[default]
    Incidents,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Failure {
    pub level: Level,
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
    /// The last server that has been the only named one to claim the lead.
    sole_claimant: Option<Host>,
    /// Its last server for writes.
    last_writer: Option<Host>,
    /// Since when that server has been the right one, and has answered without a break.
    writer_works_since: Option<Time>,
    conduct: Conduct,
    faults: Faults,
    readers: Readers,
    /// The sessions that must last, and when their clients were first sent to the server.
    sessions: BTreeMap<(Service, Host), Time>,
    /// The servers to which connections for writes may still be open.
    writers: BTreeMap<Host, Time>,
    /// When one of its agents has first met the present rejection of the checks.
    rejected_since: Option<Time>,
    outages: [Timer; 2],
    ignored_leader: Timer,
    cut_off_reader: Timer,
    bystander: Timer,
    deposed_for_peer: Timer,
    unchecked_for_peer: Timer,
    idle: Timer,
    /// How many ways to servers all balancers together lack.
    lost_ways: usize,
}

pub struct Checker {
    records: Vec<Record>,
    /// The balancer that has the VIP, or had it last.
    holder: usize,
    pub failures: Vec<Failure>,
    pub reached: Vec<Situation>,
    pub excused: BTreeMap<Excuse, Duration>,
    pub score: Score,
    losers: Losers,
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
            excused: BTreeMap::new(),
            score: Score::default(),
            losers: Losers::default(),
        }
    }

    pub fn reach(&mut self, situation: Situation) {
        if !self.reached.contains(&situation) {
            self.reached.push(situation);
        }
    }

    fn fail(&mut self, subject: Subject<'_>, symptom: Symptom, text: &str) {
        self.fail_at(Level::Incidents, subject, symptom, text);
    }

    /// Records a failure, unless it repeats an earlier one.
    fn fail_at(&mut self, level: Level, subject: Subject<'_>, symptom: Symptom, text: &str) {
        let is_same = |old: &Failure| old.symptom == symptom && old.level <= level;
        if !self.failures.iter().any(is_same) {
            self.failures.push(Failure {
                level,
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
            self.losers.advance(subject);
            let record = &mut self.records[subject.index];
            record.sole_claimant =
                plain::sole_claimant(servers, subject.view).or(record.sole_claimant);
            self.check_safety(subject);
            self.check_unchecked_writes(subject);
            self.check_sessions(subject);
            self.check_service(subject);
            self.check_cut_off_nodes(subject);
            self.check_second_pool(subject);
            self.check_vip(subject);
            if let Some((symptom, text)) = self.records[subject.index].conduct.check(subject) {
                self.fail(subject, symptom, &text);
            }
        }
    }
}
