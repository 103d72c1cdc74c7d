//! Turns the attempts of the clients into result rows.

use std::time::Duration;

use super::client::{Attempt, Outcome};
use super::settings::RIVALS;
use crate::failover::harness::{Results, Table};

/// What the client of one way has seen in one round.
#[derive(Debug, Clone, Copy, PartialEq)]
pub(super) struct Outage {
    /// From the fault to the first write on another node.
    milliseconds: f64,
    refused: usize,
    failed_connections: usize,
    failed_writes: usize,
}

impl Outage {
    /// Returns `None` until a node other than `old` has acknowledged a write.
    pub(super) fn of(attempts: &[Attempt], fault: Duration, old: usize) -> Option<Self> {
        let attempts = || attempts.iter().filter(|attempt| attempt.end >= fault);
        let first = attempts()
            .find(|attempt| matches!(attempt.outcome, Outcome::Written(node) if node != old))?;
        let count = |outcome| attempts().filter(|found| found.outcome == outcome).count();
        Some(Self {
            milliseconds: (first.end - fault).as_secs_f64() * 1000.0,
            refused: count(Outcome::Refused),
            failed_connections: count(Outcome::ConnectFailed),
            failed_writes: count(Outcome::WriteFailed),
        })
    }
}

/// Adds the rows of a fault. Each way has an outage in each round.
pub(super) fn add_outages(table: &mut Table, all: &Results<Outage>) {
    table.add_rounds("time without writes", "ms", all, |it| it.milliseconds);
    for (way, outages) in all {
        let lateness = outages.iter().enumerate().map(|(round, own)| {
            let rivals = RIVALS.iter().map(|rival| all[rival][round].milliseconds);
            own.milliseconds - rivals.fold(f64::INFINITY, f64::min)
        });
        let lateness = Vec::from_iter(lateness);
        table.add("later than the best rival", way.name(), "ms", &lateness);
    }
    let mut add_counts = |what, count: fn(&Outage) -> usize| {
        table.add_rounds(what, "count", all, |it| count(it) as f64);
    };
    add_counts("refused connections", |it| it.refused);
    add_counts("other failed connections", |it| it.failed_connections);
    add_counts("failed writes", |it| it.failed_writes);
}

#[cfg(test)]
mod tests {
    use super::super::settings::WAYS;
    use super::*;

    const FAULT: Duration = Duration::from_millis(100);

    fn outage(attempts: &[(u64, Outcome)]) -> Option<Outage> {
        let attempts = attempts.iter().map(|&(end, outcome)| Attempt {
            end: Duration::from_millis(end),
            outcome,
        });
        Outage::of(&attempts.collect::<Vec<_>>(), FAULT, 1)
    }

    #[test]
    fn an_outage_lasts_from_the_fault_to_a_write_on_another_node() {
        let attempts = [
            (50, Outcome::Refused),
            (110, Outcome::Written(1)),
            (120, Outcome::WriteFailed),
            (130, Outcome::Refused),
            (600, Outcome::Written(2)),
            (700, Outcome::ConnectFailed),
        ];
        assert_eq!(outage(&attempts[..4]), None);
        let expected = Outage {
            milliseconds: 500.0,
            refused: 1,
            failed_connections: 1,
            failed_writes: 1,
        };
        assert_eq!(outage(&attempts), Some(expected));
    }

    #[test]
    fn ways_are_compared_with_the_best_rival_of_the_same_round() {
        let ends = [
            [350, 2600],
            [600, 3100],
            [100, 3100],
            [1100, 2100],
            [6100, 6100],
        ];
        let outages = ends.map(|ends| {
            ends.map(|end| outage(&[(end, Outcome::Written(2))]).unwrap())
                .into()
        });
        let mut table = Table::new("failover-patroni", "stop");
        add_outages(&mut table, &WAYS.into_iter().zip(outages).collect());
        let mut rows = table.rows.iter();
        let row = rows.find(|row| row.name == "stop: later than the best rival");
        let row = row.unwrap();
        assert_eq!((&row.path[..], row.min, row.max), ("lb", -250.0, 500.0));
    }
}
