//! Which balancer yields to which.

use lb_api::PeerReport;
use serde_json::json;

use super::*;

const GRADES: [Grade; 5] = [
    Grade::NoServer,
    Grade::NoTarget,
    Grade::FailedFeature,
    Grade::NotSynced,
    Grade::Fit,
];
const LONG_MS: u64 = 60_000;

fn fitness(grade: Grade) -> Fitness {
    let lacks_target = grade <= Grade::NoTarget;
    Fitness {
        grade: match grade {
            Grade::NoTarget => Grade::Fit,
            grade => grade,
        },
        has_vip: false,
        without_target: lacks_target.then(|| "write".into()).into_iter().collect(),
    }
}

fn connected(grade: Grade) -> PeerStatus {
    let report = PeerReport {
        fitness: fitness(grade),
        fitness_since_ms: LONG_MS,
        ..PeerReport::default()
    };
    PeerStatus {
        report: Some(report),
        connected: true,
        ..PeerStatus::new([10, 0, 0, 9].into())
    }
}

fn off() -> PeerStatus {
    PeerStatus {
        problem: Some("no answer".to_owned()),
        ..PeerStatus::new([10, 0, 0, 8].into())
    }
}

fn status(grade: Grade, peers: &[PeerStatus]) -> Status {
    let service = json!({
        "name": "write", "listen": "10.0.0.100:80", "route": "leader", "algorithm": "maglev",
        "pool": "kv", "state": "serving", "targets": [],
    });
    Status {
        services: vec![lb_api::sample::service(service)],
        peers: peers.to_vec(),
        standing: Some(Standing {
            fitness: fitness(grade),
            fitness_since_ms: LONG_MS,
            ..Standing::default()
        }),
        ..Status::default()
    }
}

fn with(mut status: Status, change: impl FnOnce(&mut Standing)) -> Status {
    change(status.standing.as_mut().unwrap());
    status
}

fn paused(mut status: Status) -> Status {
    status.services[0].state = ServiceState::Paused;
    status
}

fn is_ready(status: &Status) -> bool {
    why_not_ready(status, &["write".to_owned()]).is_none()
}

#[test]
fn exactly_the_best_balancers_are_ready() {
    for own in GRADES {
        assert!(is_ready(&status(
            own,
            &[off(), connected(Grade::Unreachable)]
        )));
        for (second, third) in GRADES.iter().flat_map(|&a| GRADES.map(|b| (a, b))) {
            let status = status(own, &[connected(second), off(), connected(third)]);
            let is_best = own >= second.max(third);
            assert_eq!(is_ready(&status), is_best, "{own:?} {second:?} {third:?}");
        }
    }
}

#[test]
fn a_problem_of_the_last_balancer_only_counts_if_clients_cannot_reach_it() {
    for (grade, expected) in [
        (Grade::NoServer, None),
        (Grade::Unreachable, Some("problem")),
    ] {
        let mut status = status(grade, &[off()]);
        status.problems.push("problem".to_owned());
        assert_eq!(why_not_ready(&status, &[]).as_deref(), expected);
    }
}

#[test]
fn a_service_only_counts_if_it_is_named_and_must_exist() {
    let status = status(Grade::NoTarget, &[connected(Grade::Fit)]);
    assert_eq!(why_not_ready(&status, &[]), None);
    let reason = why_not_ready(&status, &["web".to_owned()]).unwrap();
    assert!(reason.starts_with("no service is named"), "{reason}");
}

#[test]
fn the_vip_does_not_move_because_another_balancer_checks_a_moment_earlier() {
    let behind = |since_ms| {
        with(status(Grade::NoServer, &[connected(Grade::Fit)]), |own| {
            (own.fitness.has_vip, own.fitness_since_ms) = (true, since_ms);
        })
    };
    assert!(is_ready(&behind(GRACE_MS - 1)));
    assert!(!is_ready(&behind(GRACE_MS)));
    assert!(is_ready(&paused(behind(GRACE_MS))));
    assert!(!is_ready(&paused(behind(GRACE_IN_PAUSE_MS))));
}

#[test]
fn without_reports_a_balancer_only_yields_if_its_own_network_may_have_failed() {
    let isolated = |peers: &[PeerStatus]| {
        with(status(Grade::NoServer, peers), |own| {
            own.may_be_isolated = true;
        })
    };
    assert!(is_ready(&status(Grade::NoServer, &[off()])));
    assert!(is_ready(&isolated(&[off(), connected(Grade::NoServer)])));
    let status = isolated(&[off()]);
    assert!(!is_ready(&status));
    assert!(is_ready(&paused(status.clone())));
    assert!(is_ready(&with(status, |own| own.is_refused = true)));
}

#[test]
fn a_starting_balancer_keeps_the_vip_but_does_not_take_it() {
    let starting = || status(Grade::Starting, &[off()]);
    assert!(!is_ready(&starting()));
    assert!(is_ready(&with(starting(), |own| own.fitness.has_vip = true)));
    assert!(is_ready(&with(starting(), |own| own.is_last = true)));
}

#[test]
fn without_peers_all_servers_may_be_stopped_during_a_pause() {
    let mut status = status(Grade::Fit, &[]);
    status.standing = None;
    assert_eq!(why_not_ready(&status, &[]).as_deref(), Some(NO_SERVER));
    let mut status = paused(status);
    assert_eq!(why_not_ready(&status, &[]), None);
    let mut other = status.services[0].clone();
    (other.pool, other.state) = ("other".into(), ServiceState::NoTarget);
    status.services.push(other);
    assert_eq!(why_not_ready(&status, &[]).as_deref(), Some(NO_SERVER));
}

#[test]
fn the_table_has_the_order_in_which_peers_compare_grades() {
    assert!(FAULTS.is_sorted_by(|worse, milder| worse.grade < milder.grade));
}
