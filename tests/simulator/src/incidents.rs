//! The catalogue of incidents, for which the manual promises that `lb` is right: from a healthy
//! cluster, one procedure and at most one unrelated fault.
//!
//! A step is `SECONDS KIND SERVER [BALANCER [MILLISECONDS]]`, and the server 0 is the leader.
//! `FAILOVER` is the system's own way to a new leader. No fault comes between steps that `+` joins.

use fastrand::Rng;

use crate::milliseconds;
use crate::scenario::{Feature, Scenario, choose};
use crate::servers::System::{
    self, Etcd, Galera, Mysql, Patroni, Postgresql, Raft, RaftNode, Redis,
};

/// How the file names the servers.
#[derive(Clone, Copy)]
enum Files {
    /// All of them, or only one if `lb` can find the others.
    Usual,
    /// Likewise, also by host names.
    AlsoByDns,
    /// With these features.
    Only(&'static str),
}
use Files::{AlsoByDns, Only, Usual};

const ALL: &[System] = System::ALL;
const ROLES: &[System] = &[RaftNode, Etcd, Patroni, Redis, Postgresql, Mysql, Raft];
const IDENTITIES: &[System] = &[Etcd, Patroni, Postgresql, Galera];
const TIMELINES: &[System] = &[Patroni, Postgresql];

#[rustfmt::skip]
const PROCEDURES: &[(&str, &[System], Files, &str)] = &[
    ("crash", ALL, Usual, "2 Crash 0, FAILOVER, 10 Start 0"),
    ("power loss", ALL, Usual, "2 PowerOff 0, FAILOVER, 10 Start 0"),
    ("partition", ALL, Usual, "2 Isolate 0, FAILOVER"),
    ("old leader returns alone", ROLES, Usual, "2 Crash 0, FAILOVER, 10 PowerOff 0, 5 Start 1"),
    ("switchover and back", ROLES, Usual, "2 Switchover 0, 15 Switchover 0"),
    ("rolling restart", ALL, Usual, "2 Stop 1, 3 Start 0, 10 Stop 2, 3 Start 0, 10 Stop 0, 3 Start 0, FAILOVER"),
    ("full stop", ALL, Usual, "2 StopAll 0, 10 Start 1, 5 Start 0, 5 Start 0, FAILOVER"),
    ("new member leads", ROLES, Usual, "2 Add 0, 15 Switchover 2"),
    ("host replaced", ALL, Usual, "2 Replace 1, 15 LbUpdateFile 0, 5 Reuse 0"),
    // For `raft`, this has a twin: see `tests/twins.rs`.
    ("host reused as a leader", &[RaftNode, Etcd, Patroni, Redis, Postgresql, Mysql, Galera], Usual, "2 Replace 1, 15 Reuse 0"),
    ("host reused as a replica", ALL, Usual, "2 Replace 1, 15 Reuse 2"),
    ("replica copied again", ALL, Usual, "2 Recopy 1"),
    ("restore of all", ALL, Usual, "2 StopAll 0, 10 Restore 1"),
    ("restore beside a reused host", &[Patroni], Only(""), "2 Replace 1, 15 Reuse 0 + 8 StopAll 0, 20 Restore 1"),
    ("restore of one", ALL, Usual, "2 RestoreOne 1"),
    ("major upgrade", IDENTITIES, Usual, "2 Upgrade 0, 20 Rebuild 0"),
    ("copy for a test", &[Postgresql, Mysql, Redis], Usual, "2 Copy 0, 15 Detach 0, 20 Discard 0"),
    ("drill", TIMELINES, Only("second-site"), "2 Detach 0, 20 Discard 0"),
    ("site lost", TIMELINES, Only("second-site"), "2 SiteFailover 0"),
    ("migration", ALL, AlsoByDns, "2 LbMigrate 0"),
    ("store fails", &[Patroni, Redis], Usual, "2 ToggleStore 0, 20 ToggleStore 0"),
    ("own history", &[Patroni, Galera], Usual, "2 Diverge 0"),
    ("busy leader", ALL, Usual, "2 Busy 0"),
    ("Sentinels reset", &[Redis], Usual, "2 ResetSentinels 0, 10 Crash 0, FAILOVER, 10 Start 0"),
    ("backup on a writable replica", &[Mysql], Usual, "2 RestartWritable 1, 10 ToggleReplication 0, 15 ToggleReplication 0"),
    ("promotion by read_only", &[Mysql], Usual, "2 PowerOff 0, 5 Unlock 0"),
    ("channel from outside", &[Mysql], Usual, "2 ToggleChannel 0, 10 RestartWritable 0"),
    ("successor fails just after the start", &[Postgresql], Only(""), "2 Isolate 0, FAILOVER, 2 LbReinstall 0 + 8.1 PowerOff 0"),
    ("repair of the passive primary", &[Mysql], Usual, "2 RestartWritable 1, 5 Pair 0, 10 ResetReplica 0"),
    ("drain of the active primary", &[Mysql], Only(""), "2 RestartWritable 1, 5 Pair 0, 12 LbDrain 0 + 2 Switchover 0 + 0 LbAccept 0 + 0 LbAccept 0 1"),
    ("snapshot for a reset replica", &[Mysql], Usual, "2 RestartWritable 1, 5 ResetReplica 0, 12 ToggleReadOnly 0 + 3 ToggleReadOnly 0"),
    ("start beside a writable replica", &[Mysql], Usual, "2 RestartWritable 2, 5 LbReinstall 0"),
    ("failover to a backup server", &[Postgresql, Etcd], Only("backups"), "2 Switchover 0, 10 Isolate 0, FAILOVER"),
    ("hang", ALL, Only(""), "2 Hang 0, FAILOVER, 10 Start 0"),
    ("crash without Sentinels", &[Redis], Only("no-sentinels"), "2 Crash 0, FAILOVER, 10 Start 0"),
    ("crash with only /primary", &[Raft], Only("only-primary"), "2 Crash 0, FAILOVER, 10 Start 0"),
    ("partition with only /primary", &[Raft], Only("only-primary"), "2 Isolate 0, FAILOVER"),
    ("crash with reads at the followers", &[Raft], Only("only-primary follower-reads"), "2 Crash 0, FAILOVER, 10 Start 0"),
    ("partition with reads at the followers", &[Raft], Only("only-primary follower-reads"), "2 Isolate 0, FAILOVER"),
    ("spike of lag", TIMELINES, Only(""), "2 Lag 0"),
    ("spike of lag with a login", &[Patroni], Only("login"), "2 Lag 0"),
    ("all servers start together", ALL, Usual, "2 StopAll 0, 10 StartAll 0, FAILOVER"),
    ("replicas start together", ALL, Usual, "2 Stop 1 + 2 Stop 1, 10 StartAll 0, FAILOVER"),
    ("old leader returns with a replica", ROLES, Usual, "2 Crash 0, FAILOVER, 5 Stop 1, 5 StartAll 0"),
    ("new cluster starts beside the leader", IDENTITIES, Only(""), "2 BuildBeside 0, 10 StartAll 0, 15 CutOver 0"),
    ("new cluster appears between two checks", IDENTITIES, Only(""), "2 BuildBeside 1 + 0 StartAll 0, 15 CutOver 0"),
    ("spike of lag on all replicas", &[Postgresql], Only(""), "2 Lag 0 + 0 Lag 1"),
    // The restored server has lost against a leader, which then runs as a replica on a higher timeline.
    ("restore beside a lagging replica", &[Patroni], Only(""), "2 Switchover 0, 10 Crash 0, FAILOVER, 5 RestoreOne 1 1 + 0 Lag 0 0 90000, 15 LbResume 0"),
    ("node without a vote is cut off", &[Raft], Only("non-voter"), "2 IsolateNonVoter 0, 45 IsolateNonVoter 0"),
];

const FAULTS: [(&str, &str); 8] = [
    ("no fault", ""),
    ("agent killed", "1 LbKill 0"),
    ("balancer reboots", "1 LbReboot 0"),
    ("agent frozen", "1 LbFreeze 0"),
    ("way to the leader lost", "1 LbToggleServer 0"),
    ("peer lost", "1 LbTogglePeer 0"),
    ("replica crashes", "3 Crash 2"),
    ("leader restarts", "3 Stop 0, 3 Start 0, FAILOVER"),
];

impl Files {
    fn features(self, system: System) -> Vec<String> {
        let one = match system {
            RaftNode | Etcd | Patroni => Some("one-server"),
            Redis | Postgresql | Mysql => Some("one-server search"),
            Galera | Raft => None,
        };
        let usual = [""].into_iter().chain(one).map(str::to_owned);
        match self {
            Usual => usual.collect(),
            AlsoByDns => usual.flat_map(|it| [format!("{it} dns"), it]).collect(),
            Only(features) => vec![features.to_owned()],
        }
    }
}

/// Returns each procedure with each fault, and a title for it. The seed selects the point of the
/// fault, the first leader, the number of balancers, the latency and the order of the answers.
pub fn catalogue(seed: u64) -> Vec<(String, Scenario)> {
    let (rng, mut incidents) = (&mut Rng::with_seed(seed), Vec::new());
    for &(name, systems, files, procedure) in PROCEDURES {
        for &system in systems {
            for features in files.features(system) {
                incidents.extend(FAULTS.map(|(title, fault)| {
                    let scenario = incident(rng, system, &features, procedure, fault);
                    (format!("{name}, {title}"), scenario)
                }));
            }
        }
    }
    incidents
}

fn incident(
    rng: &mut Rng,
    system: System,
    features: &str,
    procedure: &str,
    fault: &str,
) -> Scenario {
    let mut steps = Vec::from_iter(procedure.split(", "));
    steps.insert(rng.usize(..=steps.len()), fault);
    // An earlier change of the leader gives the balancers a memory. `LbResume` only lets time pass.
    if system != Galera {
        steps.splice(
            ..0,
            [
                choose(rng, &["6 Switchover 0", "6 Switchover 1"]),
                "10 LbResume 0",
            ],
        );
    }
    let balancers = if fault.contains("Peer") {
        2
    } else {
        choose(rng, &[1, 1, 2])
    };
    let mut incident = Scenario {
        balancers,
        seed: rng.u32(..1_000_000).into(),
        latency: milliseconds(choose(rng, &[1, 20])),
        ..scenario(system, features, &steps.join(", "))
    };
    if rng.bool() {
        incident.features.insert(Feature::Staggered);
    }
    incident
}

/// Returns the scenario for steps in the notation of the catalogue, with one balancer.
pub fn scenario(system: System, features: &str, steps: &str) -> Scenario {
    let failover = match system {
        Redis if features.contains(Feature::NoSentinels.word()) => "5 Promote 0",
        Postgresql | Mysql | Galera => "5 Promote 0",
        RaftNode | Etcd | Raft => "3 LbResume 0",
        Patroni | Redis => "32 LbResume 0",
    };
    let text = steps.replace("FAILOVER", failover);
    let steps = text.split([',', '+']).filter_map(|step| {
        let (seconds, rest) = step.trim().split_once(' ')?;
        let seconds: f64 = seconds.parse().expect("a step starts with its delay");
        let defaults = match rest.split(' ').count() {
            2 => "0 8000",
            3 => "8000",
            _ => "",
        };
        Some(format!("{:.0} {rest} {defaults},", seconds * 1000.0))
    });
    let line = format!("0 {system} 1 1 {features}: {}", String::from_iter(steps));
    Scenario::from_line(&line).expect(&line)
}
