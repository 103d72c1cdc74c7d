//! Creates the result rows of each scenario: first the effect on clients, then the parts of the
//! outage.

use std::collections::BTreeMap;

use super::breakdown::Breakdown;
use super::reads::ReadOutage;
use super::scenario::Scenario;
use super::way::Way;
use crate::report::Row;

const BENCH: &str = "failover";
/// The balancer that all others are compared with.
const BASELINE: Way = Way::Tuned;

/// Returns the rows of a scenario with a fault of the leader.
pub fn outages(scenario: Scenario, breakdowns: &BTreeMap<Way, Vec<Breakdown>>) -> Vec<Row> {
    let mut rows = Vec::new();
    let mut add_rows = |name: &str, unit: &str, value_of: &dyn Fn(&Breakdown) -> Option<f64>| {
        rows.extend(compare_with_baseline(
            scenario, name, unit, breakdowns, value_of,
        ));
    };
    add_rows("time without writes", "ms", &|breakdown| {
        Some(breakdown.outage)
    });
    add_rows("refused connections", "connections", &|breakdown| {
        Some(breakdown.refused as f64)
    });
    add_rows(
        "refused before the detection",
        "connections",
        &|breakdown| Some((breakdown.refused - breakdown.refused_after_detection) as f64),
    );
    add_rows("refused after the detection", "connections", &|breakdown| {
        Some(breakdown.refused_after_detection as f64)
    });
    add_rows("slowest new connection", "ms", &|breakdown| {
        Some(breakdown.slowest_connection)
    });
    add_rows("last failed write", "ms", &|breakdown| {
        Some(breakdown.last_failure)
    });
    add_rows("flaps", "writes", &|breakdown| Some(breakdown.flaps as f64));
    add_rows("idle client notified", "ms", &|breakdown| {
        breakdown.idle_closed
    });
    add_rows("added by the balancer", "ms", &|breakdown| {
        Some(breakdown.balancer_time())
    });
    add_rows("detection", "ms", &|breakdown| Some(breakdown.detection));
    add_rows("first write", "ms", &|breakdown| {
        Some(breakdown.first_write)
    });
    // The following rows exist only for `lb`, because the log of HAProxy has no separate times for
    // the decision and the update.
    let lb_breakdowns = breakdowns.iter().filter(|(way, _)| way.is_lb());
    let lb_breakdowns: BTreeMap<Way, Vec<Breakdown>> = lb_breakdowns
        .map(|(&way, breakdowns)| (way, breakdowns.clone()))
        .collect();
    let mut add_rows = |name: &str, value_of: &dyn Fn(&Breakdown) -> Option<f64>| {
        rows.extend(compare_with_baseline(
            scenario,
            name,
            "ms",
            &lb_breakdowns,
            value_of,
        ));
    };
    add_rows("map update", &|breakdown| Some(breakdown.map_update));
    add_rows("idle client notified, after the update", &|breakdown| {
        breakdown.idle_closed_after_change
    });
    // The election is the same for all balancers.
    let elections = breakdowns.values().next().into_iter().flatten();
    let elections: Vec<f64> = elections.map(|breakdown| breakdown.election).collect();
    let name = format!("{}: election", scenario.name());
    rows.push(Row::new(BENCH, &name, "raft-node", "ms", &elections));
    rows
}

/// Returns the rows of the scenario for reads.
pub fn reads(results: &BTreeMap<Way, Vec<ReadOutage>>) -> Vec<Row> {
    let scenario = Scenario::StoppedReplica;
    let rows_for = |name: &str, unit: &str, value_of: &dyn Fn(&ReadOutage) -> f64| {
        compare_with_baseline(scenario, name, unit, results, &|result| {
            Some(value_of(result))
        })
    };
    let mut rows = rows_for("reads disturbed", "ms", &|outage| outage.last_failure);
    rows.extend(rows_for("longest read", "ms", &|outage| outage.longest));
    rows.extend(rows_for("failed reads", "reads", &|outage| {
        outage.failed as f64
    }));
    rows
}

/// Returns the numbers of acknowledged and of lost writes.
pub fn lost(scenario: Scenario, way: Way, acknowledged: usize, lost: usize) -> [Row; 2] {
    let row = |name: &str, count: usize| {
        let name = format!("{}: {name}", scenario.name());
        Row::new(BENCH, &name, way.name(), "writes", &[count as f64])
    };
    [row("acknowledged", acknowledged), row("lost", lost)]
}

/// Returns a row for each balancer with results.
fn compare_with_baseline<T>(
    scenario: Scenario,
    name: &str,
    unit: &str,
    results: &BTreeMap<Way, Vec<T>>,
    value_of: &dyn Fn(&T) -> Option<f64>,
) -> Vec<Row> {
    let name = format!("{}: {name}", scenario.name());
    let rows = results.iter().filter_map(|(way, results)| {
        let samples: Vec<f64> = results.iter().filter_map(value_of).collect();
        let row = || Row::new(BENCH, &name, way.name(), unit, &samples);
        (!samples.is_empty()).then(row)
    });
    let rows: Vec<Row> = rows.collect();
    let tuned = rows.iter().find(|row| row.path == BASELINE.name()).cloned();
    let add_ratio = |row: Row| match &tuned {
        Some(tuned) if row.path != tuned.path => row.compare_with(tuned, &tuned.path),
        Some(_) | None => row,
    };
    rows.into_iter().map(add_ratio).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn breakdown(outage: f64) -> Breakdown {
        Breakdown {
            outage,
            last_failure: 0.0,
            election: 400.0,
            detection: 2.0,
            map_update: 0.5,
            first_write: 5.0,
            idle_closed: Some(1.0),
            idle_closed_after_change: None,
            flaps: 0,
            refused: 0,
            refused_after_detection: 0,
            slowest_connection: 410.0,
        }
    }

    #[test]
    fn rows_are_compared_with_the_tuned_haproxy() {
        let breakdowns = BTreeMap::from([
            (
                Way::Push,
                vec![breakdown(400.0), breakdown(420.0), breakdown(500.0)],
            ),
            (Way::Tuned, vec![breakdown(840.0)]),
        ]);
        let rows = outages(Scenario::Kill, &breakdowns);
        let find = |name: &str, path: &str| {
            let mut rows = rows.iter();
            rows.find(|row| row.name == name && row.path == path)
        };
        let outage_row = find("SIGKILL: time without writes", "lb, push").unwrap();
        assert_eq!(
            (outage_row.min, outage_row.median, outage_row.max),
            (400.0, 420.0, 500.0)
        );
        assert_eq!(outage_row.ratio, Some(0.5));
        assert_eq!(outage_row.ratio_to.as_deref(), Some("HAProxy, tuned"));
        assert_eq!(
            find("SIGKILL: added by the balancer", "lb, push")
                .unwrap()
                .median,
            2.5
        );
        let row_name = "SIGKILL: idle client notified, after the update";
        assert!(find(row_name, "lb, push").is_none(), "there is no sample");
        assert!(find("SIGKILL: map update", "HAProxy, tuned").is_none());
        let election = find("SIGKILL: election", "raft-node").unwrap();
        assert_eq!(election.runs, 3);
    }
}
