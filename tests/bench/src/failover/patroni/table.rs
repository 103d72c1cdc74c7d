//! Turns the attempts of the clients into result rows.

use std::time::Duration;

use super::client::{Attempt, Outcome};
use super::way::Way;
use crate::report::Row;

/// What the client of one way has seen in one round.
#[derive(Debug, Clone, Copy, PartialEq)]
pub(super) struct Outage {
    way: Way,
    /// From the fault to the first write on another node.
    milliseconds: f64,
    refused: usize,
    failed_connections: usize,
    failed_writes: usize,
}

impl Outage {
    /// Returns `None` until a node other than `old` has acknowledged a write.
    pub(super) fn of(way: Way, attempts: &[Attempt], fault: Duration, old: usize) -> Option<Self> {
        let attempts = || attempts.iter().filter(|attempt| attempt.end >= fault);
        let first = attempts()
            .find(|attempt| matches!(attempt.outcome, Outcome::Written(node) if node != old))?;
        let count = |outcome| attempts().filter(|found| found.outcome == outcome).count();
        Some(Self {
            way,
            milliseconds: (first.end - fault).as_secs_f64() * 1000.0,
            refused: count(Outcome::Refused),
            failed_connections: count(Outcome::ConnectFailed),
            failed_writes: count(Outcome::WriteFailed),
        })
    }
}

/// Returns the rows of a fault. Each round has the outages of all ways.
pub(super) fn rows(fault: &str, rounds: &[Vec<Outage>]) -> Vec<Row> {
    type Measure = fn(&Outage, &[Outage]) -> f64;
    let measures: [(&str, &str, Measure); 5] = [
        ("time without writes", "ms", |own, _| own.milliseconds),
        ("later than the best rival", "ms", |own, round| {
            let rivals = round.iter().filter(|outage| outage.way.is_rival());
            let times = rivals.map(|outage| outage.milliseconds);
            own.milliseconds - times.fold(f64::INFINITY, f64::min)
        }),
        ("refused connections", "count", |own, _| own.refused as f64),
        ("other failed connections", "count", |own, _| {
            own.failed_connections as f64
        }),
        ("failed writes", "count", |own, _| own.failed_writes as f64),
    ];
    let mut rows = Vec::new();
    for (name, unit, measure) in measures {
        for way in Way::ALL {
            let samples = rounds.iter().filter_map(|round| {
                let own = round.iter().find(|outage| outage.way == way)?;
                Some(measure(own, round))
            });
            let (name, samples) = (format!("{fault}: {name}"), samples.collect::<Vec<_>>());
            rows.push(Row::new(super::NAME, &name, way.name(), unit, &samples));
        }
    }
    rows
}

#[cfg(test)]
mod tests {
    use super::*;

    const FAULT: Duration = Duration::from_millis(100);

    fn outage(way: Way, attempts: &[(u64, Outcome)]) -> Option<Outage> {
        let attempts = attempts.iter().map(|&(end, outcome)| Attempt {
            end: Duration::from_millis(end),
            outcome,
        });
        Outage::of(way, &attempts.collect::<Vec<_>>(), FAULT, 1)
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
        assert_eq!(outage(Way::Lb, &attempts[..4]), None);
        let expected = Outage {
            way: Way::Lb,
            milliseconds: 500.0,
            refused: 1,
            failed_connections: 1,
            failed_writes: 1,
        };
        assert_eq!(outage(Way::Lb, &attempts), Some(expected));
    }

    #[test]
    fn ways_are_compared_with_the_best_rival_of_the_same_round() {
        let round = |times: [u64; 5]| {
            let ways = Way::ALL.into_iter().zip(times);
            let outages = ways.map(|(way, end)| outage(way, &[(end, Outcome::Written(2))]));
            outages.flatten().collect()
        };
        let rounds = [
            round([350, 600, 100, 1100, 6100]),
            round([2600, 3100, 3100, 2100, 6100]),
        ];
        let rows = rows("stop", &rounds);
        let mut rows = rows.iter();
        let row = rows.find(|row| row.name == "stop: later than the best rival");
        let row = row.unwrap();
        assert_eq!((&row.path[..], row.min, row.max), ("lb", -250.0, 500.0));
    }
}
