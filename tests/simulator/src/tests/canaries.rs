//! Shows that the checker can find each symptom: a scenario has none, and has that one as soon as the
//! balancers break a rule.

use crate::balancer::Sabotage;
use crate::checker::{Excuse, Symptom};
use crate::scenario::Scenario;
use crate::{seconds, world};

const FAILOVER: &str = "0 postgresql 1 1: 0 Crash 0 0 0, 2000 Promote 1 0 0";
const OLD_LEADER_RETURNS_ALONE: &str = "0 postgresql 1 1: 0 Crash 0 0 0, 2000 Promote 0 0 0, \
    5000 PowerOff 0 0 0, 1000 LbReboot 0 0 300, 1000 Start 1 0 0";

fn canary(symptom: Symptom) -> (Sabotage, &'static str) {
    match symptom {
        Symptom::DeposedWriter => (Sabotage::ForgetsClusters, OLD_LEADER_RETURNS_ALONE),
        Symptom::ForeignWriter => (
            Sabotage::KeepsConnections,
            "0 postgresql 1 1: 0 LbMigrate 0 0 0",
        ),
        Symptom::UncheckedWriter => (
            Sabotage::WritesUnchecked,
            "0 patroni 1 1: 0 ToggleLogin 0 0 0, 590000 Isolate 0 0 0",
        ),
        Symptom::IgnoredLeader => (
            Sabotage::NeverFailsOver,
            "0 postgresql 1 1: 0 Switchover 0 0 0",
        ),
        Symptom::Outage | Symptom::NoRecovery => (Sabotage::NeverFailsOver, FAILOVER),
        Symptom::WorseWriter => (Sabotage::StopsChecking, FAILOVER),
        Symptom::NeedlessReset => (Sabotage::ResetsAll, "0 postgresql 1 1: 0 Crash 1 0 0"),
        Symptom::NeedlessClose => (
            Sabotage::ClosesAll,
            "0 postgresql 1 1 second-site: 45000 LbToggleServer 2 0 300",
        ),
        Symptom::CutWork => (
            Sabotage::TrustsTimer,
            "0 postgresql 1 1: 0 Lag 0 0 90000, 60000 LbClear 0 0 0",
        ),
        Symptom::StrandedReader => (
            Sabotage::KeepsConnections,
            "0 postgresql 1 1: 0 Lag 0 0 90000, 60000 LbClear 0 0 0",
        ),
        Symptom::CutOffReader => (
            Sabotage::StopsChecking,
            "0 raft 1 1 non-voter: 0 IsolateNonVoter 0 0 0, 5000 LbClear 0 0 0",
        ),
        Symptom::Overload => (
            Sabotage::RepeatsRequests,
            "0 patroni 1 1: 0 ToggleStore 0 0 0",
        ),
        Symptom::LostMember => (
            Sabotage::ForgetsMembers,
            "0 patroni 1 1 one-server: 0 PowerOff 2 0 0, 15000 LbClear 0 0 0",
        ),
        Symptom::Bystander => (
            Sabotage::MixesPools,
            "0 postgresql 1 1 second-pool: 0 LbToggleServer 1 0 0",
        ),
        Symptom::MisplacedVip => (
            Sabotage::IsAlwaysReady,
            "0 postgresql 2 1: 0 LbToggleServer 0 0 0",
        ),
        Symptom::Disagreement => (
            Sabotage::IgnoresCommands,
            "0 postgresql 2 1: 0 LbMaint 1 0 0",
        ),
        Symptom::Panic => (Sabotage::Panics, "0 postgresql 1 1:"),
    }
}

fn symptoms(line: &str, sabotage: Option<Sabotage>) -> Vec<Symptom> {
    let run = world::run_with(&Scenario::from_line(line).unwrap(), sabotage);
    run.failures.iter().map(|failure| failure.symptom).collect()
}

#[test]
fn a_broken_rule_causes_each_symptom() {
    for &symptom in Symptom::ALL {
        let (sabotage, line) = canary(symptom);
        assert_eq!(symptoms(line, None), [], "{line}");
        let found = symptoms(line, Some(sabotage));
        assert!(
            found.contains(&symptom),
            "{sabotage:?} causes {found:?}, not {symptom}"
        );
    }
}

#[test]
fn new_connections_to_another_cluster_are_found() {
    let line = "0 postgresql 1 1: 0 Replace 1 0 0, 0 Reuse 0 0 0, 3000 PowerOff 0 0 0, \
        0 LbReboot 0 0 300";
    assert_eq!(symptoms(line, None), []);
    assert!(symptoms(line, Some(Sabotage::ForgetsClusters)).contains(&Symptom::ForeignWriter));
}

#[test]
fn a_reset_during_a_graceful_stop_is_found() {
    for host in [0, 1] {
        let line = format!("0 postgresql 1 1: 2000 CloseListener {host} 0 0, 15000 LbResume 0 0 0");
        assert_eq!(symptoms(&line, None), []);
        let found = symptoms(&line, Some(Sabotage::ResetsOnDown));
        assert_eq!(found, [Symptom::NeedlessReset], "{line}");
    }
}

#[test]
fn the_exception_is_counted() {
    // The former leader is restored, and only looks as if it had returned.
    let line = "0 postgresql 1 1: 0 Crash 0 0 0, 2000 Promote 0 0 0, 5000 PowerOff 0 0 0, \
        5000 RestoreOne 1 0 40000";
    let run = world::run(&Scenario::from_line(line).unwrap());
    assert_eq!(run.failures, []);
    assert_eq!(Vec::from_iter(run.excused.keys()), [&Excuse::OldLeader]);
    assert!(run.excused[&Excuse::OldLeader] > seconds(10));
}
