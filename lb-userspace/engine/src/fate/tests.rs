//! Tests of the table and its clocks.

use std::time::{Duration, Instant};

use super::*;
use crate::tests::fixtures;

const SECOND: Duration = Duration::from_secs(1);

/// Returns the read service of a built-in system.
fn readers() -> Service {
    Service {
        on_change: ConnectionAction::MoveIdle,
        on_down: None,
        ..fixtures::service("read", 80, Route::ReplicasFirst)
    }
}

fn situation(down: Option<Cause>, causes: &[Cause]) -> Situation {
    Situation {
        down,
        causes: causes.to_vec(),
        has_successor: true,
        has_other_replica: true,
        reports_work: true,
    }
}

/// Returns for each second which causes close connections, and whether the reset is due.
fn timeline(
    start: Instant,
    service: &Service,
    at: impl Fn(u32) -> Situation,
) -> Vec<(Vec<Cause>, bool)> {
    let mut clocks = Clocks::default();
    let seconds = (0..70).map(|second| {
        let now = start + second * SECOND;
        clocks.update(now, &decide(service, &at(second)));
        let closing = clocks.closing().map(|clock| clock.fate.cause).collect();
        (closing, clocks.deadline().is_some_and(|end| end <= now))
    });
    seconds.collect()
}

#[test]
fn no_cause_delays_or_hastens_another() {
    let start = Instant::now();
    let mut all = vec![
        Cause::Replaced,
        Cause::Demoted,
        Cause::AllFail(Row::Unfit),
        Cause::Drained(start + 600 * SECOND),
        Cause::Paused(start + 40 * SECOND),
    ];
    all.extend(manual::ROWS.iter().flat_map(|(causes, _)| *causes));
    all.extend(manual::EXCEPTIONS.iter().map(|(cause, _)| *cause));
    for on_change in [ConnectionAction::MoveIdle, ConnectionAction::Move] {
        let service = Service {
            on_change,
            ..readers()
        };
        let run = |begins: &[(Cause, u32)]| {
            timeline(start, &service, |second| {
                let begun = begins.iter().filter(|(_, begin)| *begin <= second);
                situation(None, &Vec::from_iter(begun.map(|(cause, _)| *cause)))
            })
        };
        let pairs = all.iter().flat_map(|&a| all.iter().map(move |&b| (a, b)));
        for (first, second) in pairs.filter(|(a, b)| a != b) {
            for offset in [0, 3, 25] {
                let pair = [(first, 0), (second, offset)];
                let alone = run(&pair[..1]).into_iter().zip(run(&pair[1..]));
                for ((closing, is_reset), (a, b)) in run(&pair).into_iter().zip(alone) {
                    assert_eq!(closing.contains(&first), a.0 == [first], "{pair:?}");
                    assert_eq!(closing.contains(&second), b.0 == [second], "{pair:?}");
                    assert_eq!(is_reset, a.1 || b.1, "{pair:?}");
                }
            }
        }
    }
}

#[test]
fn a_cause_inherits_no_time_but_keeps_its_own_behind_a_failure() {
    use Cause::{Lags, Other, Silent, Unfit, Unsuited};
    let first_close = |watched, at: fn(u32) -> Cause| {
        let seconds = timeline(Instant::now(), &readers(), |second| {
            situation(None, &[at(second)])
        });
        seconds
            .iter()
            .position(|(closing, _)| closing.contains(&watched))
    };
    assert_eq!(
        first_close(Lags, |at| if at < 30 { Unsuited } else { Lags }),
        Some(50)
    );
    assert_eq!(
        first_close(Unfit, |at| if at < 8 { Silent } else { Unfit }),
        Some(18)
    );
    assert_eq!(
        first_close(Silent, |at| [Silent, Unfit][at as usize % 2]),
        Some(10)
    );
    assert_eq!(
        first_close(Lags, |at| if at == 9 { Silent } else { Lags }),
        Some(20)
    );
    assert_eq!(
        first_close(Lags, |at| if at == 9 { Other } else { Lags }),
        Some(21)
    );
    assert_eq!(
        first_close(Unsuited, |at| if at == 9 { Other } else { Unsuited }),
        Some(30)
    );
}

#[test]
fn the_drain_of_on_down_goes_on_if_the_failure_changes() {
    let service = Service {
        on_down: Some(ConnectionAction::Drain),
        ..readers()
    };
    let seconds = timeline(Instant::now(), &service, |second| match second {
        ..9 => situation(Some(Cause::Unfit), &[]),
        _ => situation(Some(Cause::Refuses), &[]),
    });
    assert_eq!(seconds.iter().position(|(_, is_reset)| *is_reset), Some(30));
}

#[test]
fn settings_replace_their_rows() {
    let drain = DrainPolicy::Drain(Deadline::After(Service::DRAIN_TIMEOUT));
    let settings = [
        (ConnectionAction::Reset, DrainPolicy::Reset),
        (ConnectionAction::Drain, drain),
        (ConnectionAction::Keep, DrainPolicy::Keep),
    ];
    let failures = [
        Cause::Refuses,
        Cause::TurnsAway,
        Cause::Silent,
        Cause::Lags,
        Cause::Unfit,
    ];
    for (on_change, by_change) in settings {
        for (on_down, by_down) in settings {
            let service = Service {
                on_change,
                on_down: Some(on_down),
                ..readers()
            };
            for down in failures {
                let all = situation(Some(down), &[Cause::Replaced, Cause::Unsuited]);
                let policies = decide(&service, &all).into_iter().map(|fate| fate.policy);
                assert_eq!(Vec::from_iter(policies), [by_change, by_down, by_change]);
            }
        }
    }
}

#[test]
fn the_writers_of_a_demoted_node_leave_at_once_if_it_reports_its_work() {
    let writers = Service {
        on_change: ConnectionAction::Move,
        ..readers()
    };
    for (reports_work, fate) in [
        (true, "end, except for running work"),
        (false, "are reset after 20 s"),
    ] {
        let demoted = Situation {
            reports_work,
            ..situation(None, &[Cause::Demoted])
        };
        assert_eq!(decide(&writers, &demoted)[0].describe(), fate);
    }
}
