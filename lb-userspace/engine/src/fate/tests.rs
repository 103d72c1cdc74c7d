//! Tests of the table, and of its copy in the manual.

use super::*;
use crate::tests::fixtures;

/// Returns the read service of a built-in system.
fn readers() -> Service {
    Service {
        on_change: ConnectionAction::MoveIdle,
        on_down: None,
        ..fixtures::service("read", 80, Route::ReplicasFirst)
    }
}

/// Returns a situation to which only `row` applies.
fn situation(row: Row) -> Situation {
    let mut it = Situation {
        may_work: true,
        has_successor: true,
        reports_work: true,
        ..Situation::default()
    };
    match row {
        Row::Lost => it.has_lost = true,
        Row::Unsuited => it.flaw = Some(Flaw::Rank),
        Row::Drained => it.deadline = Some(Deadline::after(GRACE_TIME)),
        Row::Other => {}
        _ => it.down = Some(row),
    }
    it
}

#[test]
fn the_manual_has_the_same_table() {
    let manual = include_str!("../../../../docs/guides/clusters.md");
    let lines = manual
        .lines()
        .skip_while(|line| !line.starts_with("| row |"));
    let lines = lines.skip(2).take_while(|line| line.starts_with('|'));
    let found = lines.map(|line| {
        let cells = Vec::from_iter(line.split('|').map(str::trim));
        [1, 2, 4, 5].map(|index| cells[index].to_owned())
    });
    let expected = Row::ALL.map(|row| {
        let fate = decide(&readers(), &situation(row));
        let alone = decide(
            &readers(),
            &Situation {
                has_successor: false,
                ..situation(row)
            },
        );
        assert_eq!((fate.row, alone.row), (row, row));
        let alone = if alone == fate {
            "the same".to_owned()
        } else {
            alone.describe()
        };
        [
            (row as u8).to_string(),
            row.cause().to_owned(),
            fate.describe(),
            alone,
        ]
    });
    assert_eq!(Vec::from_iter(found), expected);
}

#[test]
fn a_deadline_applies_beside_each_row() {
    let deadline = Some(Deadline::after(Duration::from_secs(1)));
    for row in Row::ALL {
        let fate = decide(
            &readers(),
            &Situation {
                deadline,
                ..situation(row)
            },
        );
        match row {
            Row::Lost | Row::Refuses => assert_eq!(fate.policy, DrainPolicy::Reset),
            _ => assert_eq!(Some(fate.policy), deadline.map(DrainPolicy::Drain)),
        }
    }
}

#[test]
fn settings_replace_their_rows_and_the_stricter_one_wins() {
    let drain = DrainPolicy::Drain(Deadline::after(Service::DRAIN_TIMEOUT));
    let strictest_first = [
        (ConnectionAction::Reset, DrainPolicy::Reset),
        (ConnectionAction::Drain, drain),
        (ConnectionAction::Keep, DrainPolicy::Keep),
    ];
    for (change, &(on_change, by_change)) in strictest_first.iter().enumerate() {
        for (down, &(on_down, by_down)) in strictest_first.iter().enumerate() {
            let service = Service {
                on_change,
                on_down: Some(on_down),
                ..readers()
            };
            let policy = |it| decide(&service, &it).policy;
            assert_eq!(policy(situation(Row::Lost)), by_change);
            assert_eq!(policy(situation(Row::Unsuited)), by_change);
            for &row in &Row::ALL[1..6] {
                assert_eq!(policy(situation(row)), by_down);
                let both = Situation {
                    has_lost: true,
                    ..situation(row)
                };
                assert_eq!(policy(both), strictest_first[change.min(down)].1);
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
        let it = Situation {
            flaw: Some(Flaw::Demoted),
            reports_work,
            ..situation(Row::Other)
        };
        assert_eq!(decide(&writers, &it).describe(), fate);
    }
}
