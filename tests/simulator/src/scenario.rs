//! What a seed stands for: a site, and the steps of its life.

use std::collections::BTreeSet;
use std::fmt;
use std::time::Duration;

use fastrand::Rng;
use lb_config::word::Word;
use lb_config::words;

use crate::milliseconds;
use crate::servers::System;

words! {
    /// What can happen to the servers.
    pub enum ServerStep {
        /// A clean shutdown.
        Stop = "a server is stopped",
        /// The host still refuses connections.
        Crash = "a server crashes",
        /// The host no longer answers.
        PowerOff = "a server loses power",
        /// A stopped or crashed server.
        Start = "a server starts",
        /// MySQL's default.
        RestartWritable = "a server restarts without read_only",
        /// A clean shutdown of the cluster.
        StopAll = "all servers are stopped",
        /// A planned change of the leader.
        Switchover = "a switchover",
        /// The failover of a system without elections.
        Promote = "a server is promoted by hand",
        /// A test of a Patroni replica, or a Galera node that is bootstrapped alone.
        Diverge = "a server begins its own history",
        /// A new copy of the leader's data.
        Rebuild = "a server is rebuilt",
        /// The terms start again.
        Restore = "the cluster is restored",
        /// A new member.
        Add = "a host is added",
        /// A new member in place of an old member.
        Replace = "a host is replaced",
        /// A former member leads another cluster.
        Reuse = "a host is reused",
        /// Far more than the system's limit.
        Lag = "a replica lags",
        /// It answers late.
        Busy = "a server is busy",
        /// The balancers still reach it.
        Isolate = "a server loses or regains its cluster",
        /// Patroni's etcd, or the Sentinels.
        ToggleStore = "the consensus store fails or returns",
        /// Their epoch starts again.
        ResetSentinels = "the Sentinels lose their files",
        /// It is empty while the copy runs.
        Recopy = "a server is copied slowly",
        /// The identity changes. The other servers stay stopped, with their old data.
        Upgrade = "one server is upgraded",
        /// The terms start again. The other servers copy it slowly, or keep their old data.
        RestoreOne = "one server is restored",
        /// It is no member, and no file names it.
        Copy = "somebody adds a replica outside of the cluster",
        /// A copy for tests, or a drill in the second site.
        Detach = "an outside replica is promoted beside the leader",
        /// A copy is switched off, and the second site is rebuilt.
        Discard = "such a test ends",
        /// The first site loses power.
        SiteFailover = "the second site takes over",
        /// As for a backup.
        ToggleReplication = "a replica stops or continues its replication",
        /// It keeps calling its dead source.
        Unlock = "a replica is promoted by read_only alone",
        /// As during a migration.
        ToggleChannel = "the leader starts or stops replicating from outside",
        /// The two servers then follow each other.
        Pair = "the leader replicates from a writable replica",
        /// The first step of its repair. It then answers like a primary.
        ResetReplica = "a writable replica loses its source",
        /// As for a snapshot.
        ToggleReadOnly = "the leader becomes read-only or writable",
        /// As by SIGSTOP. Its host still accepts connections.
        Hang = "a server hangs",
        /// They become checkable between two checks of the other servers.
        StartAll = "all stopped servers start together",
        /// As for an upgrade by logical replication. The new cluster does not run yet.
        BuildBeside = "the replicas are set up as a new cluster",
        /// The new cluster has all data now.
        CutOver = "the old leader is stopped for the new cluster",
        /// It never becomes a candidate.
        IsolateNonVoter = "a node without a vote loses or regains its cluster",
        /// It refuses new connections, and serves the open ones, as in a graceful stop.
        CloseListener = "a server closes its listener",
        /// As with an expired password. The logins of clients still work.
        ToggleLogin = "the servers reject or accept the login of the checks",
    }
}

words! {
    /// What can happen to the balancers.
    pub enum BalancerStep {
        /// The data path and the run directory stay.
        Kill = "an agent is killed",
        /// The data path is detached.
        Stop = "an agent is stopped",
        /// As by SIGSTOP.
        Freeze = "an agent is frozen",
        /// The run directory is lost.
        Reboot = "a balancer reboots",
        /// By up to two hours.
        StepClock = "a clock is set wrong",
        /// State files cannot be saved.
        ToggleDisk = "a disk fills up or is freed",
        /// Other balancers still reach it.
        ToggleServer = "a balancer loses or regains a server",
        /// In one direction.
        TogglePeer = "a balancer loses or regains a peer",
        /// With the same addresses.
        Reload = "the file is reloaded",
        /// To the current members.
        UpdateFile = "the file is updated",
        /// The old cluster keeps running.
        Migrate = "the file names another cluster",
        /// For one server.
        Drain = "lb drain",
        /// For one server.
        Maint = "lb set maint",
        /// For all servers.
        Clear = "lb clear",
        /// For the writes.
        Pause = "lb pause",
        /// For the writes.
        Resume = "lb resume",
        /// On the balancer with the VIP.
        Handover = "lb handover",
        /// For the true leader.
        Accept = "lb accept",
        /// As in a new container.
        Reinstall = "a balancer starts without stored state",
    }
}

words! {
    /// What a site can have.
    pub enum Feature {
        /// The file names only a replica, and `lb` has to discover the other servers.
        OneServer = "one-server",
        /// `lb` asks for the replication partners of its servers, as with a URL.
        Search = "search",
        /// The file has host names. In a migration, they move one after the other.
        Dns = "dns",
        /// A replica outside of the cluster is a backup server in the file.
        SecondSite = "second-site",
        /// Another cluster runs on the first three hosts, and never fails.
        SecondPool = "second-pool",
        /// All servers but the first are marked as backup servers, as some installers do.
        Backups = "backups",
        /// A Raft service has no `/replica`.
        OnlyPrimary = "only-primary",
        /// The file has `role.follower_status`, as `lb init` writes it for such a service.
        FollowerReads = "follower-reads",
        /// Redis is promoted by hand.
        NoSentinels = "no-sentinels",
        /// The file has a login for the sessions of Patroni.
        Login = "login",
        /// The answers of each server have a delay of their own, so they overtake those of other servers.
        Staggered = "staggered",
        /// A Raft service has the status page of rqlite, and the file also names a node without a vote.
        NonVoter = "non-voter",
    }
}

/// The kind of a step.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    Server(ServerStep),
    Balancer(BalancerStep),
}

impl Kind {
    pub fn all() -> impl Iterator<Item = Self> {
        let servers = ServerStep::ALL.iter().copied().map(Self::Server);
        servers.chain(BalancerStep::ALL.iter().copied().map(Self::Balancer))
    }

    /// Returns false for the steps that only the catalogue has. Scores of different commits can only be
    /// compared if each seed keeps its scenario.
    const fn is_random(self) -> bool {
        use ServerStep::{
            BuildBeside, CloseListener, CutOver, Hang, IsolateNonVoter, Pair, ResetReplica,
            StartAll, ToggleLogin, ToggleReadOnly,
        };
        !matches!(
            self,
            Self::Server(Hang | Pair | ResetReplica | ToggleReadOnly)
                | Self::Server(StartAll | BuildBeside | CutOver | IsolateNonVoter)
                | Self::Server(CloseListener | ToggleLogin)
                | Self::Balancer(BalancerStep::Reinstall)
        )
    }

    pub fn name(self) -> &'static str {
        match self {
            Self::Server(step) => step.word(),
            Self::Balancer(step) => step.word(),
        }
    }

    /// Returns its name in a stored scenario.
    fn code(self) -> String {
        match self {
            Self::Server(step) => format!("{step:?}"),
            Self::Balancer(step) => format!("Lb{step:?}"),
        }
    }
}

/// A step selects its server and its balancer by their state, so that it keeps its meaning if the
/// shrinker removes earlier steps. It is skipped if it is impossible.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Step {
    /// Time since the previous step.
    pub delay: Duration,
    pub kind: Kind,
    /// 0 prefers the leader.
    pub server: usize,
    /// 0 prefers the balancer with the VIP.
    pub balancer: usize,
    /// How long the effect lasts, if it ends by itself.
    pub duration: Duration,
}

/// A site and its life.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Scenario {
    /// Also determines the latency of each message.
    pub(crate) seed: u64,
    pub(crate) system: System,
    pub(crate) balancers: usize,
    pub(crate) features: BTreeSet<Feature>,
    /// The longest time that an answer of a server travels.
    pub(crate) latency: Duration,
    pub(crate) steps: Vec<Step>,
}

impl Scenario {
    pub(crate) fn from_seed(seed: u64) -> Self {
        let rng = &mut Rng::with_seed(seed);
        // `raft` takes no random number, so the other seeds keep the scenarios that tests rely on.
        let other = choose(rng, &System::ALL[..System::Raft as usize]);
        let system = if seed % 8 == 7 { System::Raft } else { other };
        // Each seed has only a few kinds of steps, at its own rates. With all kinds, a given
        // sequence of four steps would almost never occur.
        let mut kinds = vec![Kind::Server(ServerStep::Start); 2];
        let possible = Kind::all().filter(|&kind| kind.is_random() && system.has_step(kind));
        let possible: Vec<Kind> = possible.collect();
        if system.has_step(Kind::Server(ServerStep::Promote)) {
            kinds.extend([Kind::Server(ServerStep::Promote); 2]);
        }
        for _ in 0..rng.u32(2..9) {
            kinds.extend([choose(rng, &possible)].repeat(rng.usize(1..4)));
        }
        // Most other steps only matter together with the loss of a server or of an agent.
        let losses = [
            ServerStep::Stop,
            ServerStep::Crash,
            ServerStep::PowerOff,
            ServerStep::Isolate,
        ];
        kinds.extend([Kind::Server(choose(rng, &losses))].repeat(rng.usize(0..4)));
        let losses = [
            BalancerStep::Kill,
            BalancerStep::Reboot,
            BalancerStep::ToggleServer,
        ];
        kinds.extend([Kind::Balancer(choose(rng, &losses))].repeat(rng.usize(0..3)));
        if kinds.contains(&Kind::Server(ServerStep::Reuse)) {
            kinds.extend([Kind::Server(ServerStep::Replace); 2]);
        }
        let mut features = BTreeSet::new();
        let mut add = |feature, is_possible: bool, one_in| {
            let is_added = is_possible && rng.u8(..one_in) == 0;
            features.extend(is_added.then_some(feature));
            is_added
        };
        let has = |step| kinds.contains(&Kind::Server(step));
        let has_copies = has(ServerStep::Copy) || has(ServerStep::Detach);
        let can_search = system.has_step(Kind::Server(ServerStep::Copy));
        let searches = add(Feature::Search, can_search, if has_copies { 1 } else { 4 });
        let names_one = add(Feature::OneServer, searches || system.lists_members(), 3);
        let can_have_site = !names_one && system.has_step(Kind::Server(ServerStep::SiteFailover));
        let needs_site = has_copies || has(ServerStep::SiteFailover);
        add(
            Feature::SecondSite,
            can_have_site,
            if needs_site { 1 } else { 4 },
        );
        add(Feature::Dns, true, 5);
        add(Feature::SecondPool, true, 6);
        if has_copies {
            let life = [ServerStep::Copy, ServerStep::Detach, ServerStep::Discard];
            kinds.extend(life.map(Kind::Server));
            kinds.retain(|&kind| system.has_step(kind));
        }
        let length = choose(rng, &[6, 10, 16, 40]);
        let steps = (0..length).map(|_| Step {
            delay: milliseconds(choose(rng, &[100, 400, 1500, 5000, 15_000, 45_000])),
            kind: choose(rng, &kinds),
            server: choose(rng, &[0, 0, 1, 2, 3]),
            balancer: choose(rng, &[0, 0, 0, 1, 2, 3, 4]),
            duration: milliseconds(choose(rng, &[300, 2000, 8000, 40_000])),
        });
        Self {
            steps: steps.collect(),
            seed,
            system,
            balancers: choose(rng, &[1, 1, 1, 2, 2, 2, 3, 3, 4, 5]),
            features,
            latency: milliseconds(choose(rng, &[1, 1, 20, 200])),
        }
    }

    pub(crate) fn has(&self, feature: Feature) -> bool {
        self.features.contains(&feature)
    }

    /// Returns the scenario as a line of `regressions.txt`, which describes the format.
    pub fn to_line(&self) -> String {
        let (seed, system, latency) = (self.seed, self.system, self.latency.as_millis());
        let mut head = format!("{seed} {system} {} {latency}", self.balancers);
        head.extend(self.features.iter().map(|feature| format!(" {feature}")));
        let steps = self.steps.iter().map(|step| {
            let (delay, duration) = (step.delay.as_millis(), step.duration.as_millis());
            let (kind, server, balancer) = (step.kind.code(), step.server, step.balancer);
            format!("{delay} {kind} {server} {balancer} {duration}")
        });
        format!("{head}: {}", Vec::from_iter(steps).join(", "))
    }

    /// Parses a file such as `regressions.txt`.
    pub fn from_lines(text: &str) -> Result<Vec<Self>, String> {
        let lines = text
            .lines()
            .filter(|line| !line.starts_with('#') && !line.trim().is_empty());
        let invalid =
            |line| format!("{line:?} is not a line as in tests/simulator/src/regressions.txt");
        lines
            .map(|line| Self::from_line(line).ok_or_else(|| invalid(line)))
            .collect()
    }

    /// Parses the result of [`Self::to_line`].
    pub fn from_line(line: &str) -> Option<Self> {
        let (head, steps) = line.split_once(':')?;
        let mut head = head.split_whitespace();
        let step = |text: &str| {
            let [delay, kind, server, balancer, duration] =
                Vec::from_iter(text.split_whitespace()).try_into().ok()?;
            Some(Step {
                delay: milliseconds(delay.parse().ok()?),
                kind: Kind::all().find(|known| known.code() == kind)?,
                server: server.parse().ok()?,
                balancer: balancer.parse().ok()?,
                duration: milliseconds(duration.parse().ok()?),
            })
        };
        let steps = steps.split(',').filter(|text| !text.trim().is_empty());
        Some(Self {
            seed: head.next()?.parse().ok()?,
            system: parse_word(head.next()?)?,
            balancers: head.next()?.parse().ok()?,
            latency: milliseconds(head.next()?.parse().ok()?),
            features: head.map(parse_word).collect::<Option<_>>()?,
            steps: steps.map(step).collect::<Option<_>>()?,
        })
    }
}

fn parse_word<T: Word>(text: &str) -> Option<T> {
    T::ALL.iter().copied().find(|known| known.word() == text)
}

pub fn choose<T: Copy>(rng: &mut Rng, values: &[T]) -> T {
    values[rng.usize(..values.len())]
}

impl fmt::Display for Scenario {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self {
            system,
            balancers,
            latency,
            ..
        } = self;
        write!(
            out,
            "{system} on n1 to n3; balancers: {balancers}; latency up to {latency:?}"
        )?;
        self.features
            .iter()
            .try_for_each(|feature| write!(out, "; {feature}"))
    }
}
