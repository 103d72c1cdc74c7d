//! Creates the result rows of each scenario: first the effect on clients, then the parts of the
//! outage.

use super::breakdown::Breakdown;
use super::reads::ReadOutage;
use crate::failover::harness::{Results, Table, Way};

/// Adds the rows of a scenario with a fault of the leader.
pub fn add_outages(table: &mut Table, all: &Results<Breakdown>) {
    table.add_rounds("time without writes", "ms", all, |it| it.outage);
    let mut add_refused = |what, count: fn(&Breakdown) -> usize| {
        table.add_rounds(what, "connections", all, |it| count(it) as f64);
    };
    add_refused("refused connections", |it| it.refused);
    add_refused("refused before the detection", |it| {
        it.refused - it.refused_after_detection
    });
    add_refused("refused after the detection", |it| {
        it.refused_after_detection
    });
    table.add_rounds("slowest new connection", "ms", all, |it| {
        it.slowest_connection
    });
    table.add_rounds("last failed write", "ms", all, |it| it.last_failure);
    table.add_rounds("flaps", "writes", all, |it| it.flaps as f64);
    table.add_rounds("idle client notified", "ms", all, |it| it.idle_closed);
    table.add_rounds("added by the balancer", "ms", all, Breakdown::balancer_time);
    table.add_rounds("detection", "ms", all, |it| it.detection);
    table.add_rounds("first write", "ms", all, |it| it.first_write);
    // The log of HAProxy has no separate times for the decision and the update.
    let mut of_lb = all.clone();
    of_lb.retain(|way, _| way.is_lb());
    table.add_rounds("map update", "ms", &of_lb, |it| it.map_update);
    let what = "idle client notified, after the update";
    table.add_rounds(what, "ms", &of_lb, |it| it.idle_closed_after_change);
    compare_with_tuned_haproxy(table);
    // The election is the same for all balancers.
    let rounds = all.values().next().into_iter().flatten();
    let elections = Vec::from_iter(rounds.map(|it| it.election));
    table.add("election", "raft-node", "ms", &elections);
}

/// Adds the rows of the scenario for reads.
pub fn add_reads(table: &mut Table, all: &Results<ReadOutage>) {
    table.add_rounds("reads disturbed", "ms", all, |it| it.last_failure);
    table.add_rounds("longest read", "ms", all, |it| it.longest);
    table.add_rounds("failed reads", "reads", all, |it| it.failed as f64);
    compare_with_tuned_haproxy(table);
}

fn compare_with_tuned_haproxy(table: &mut Table) {
    let ways = [Way::Push, Way::Poll, Way::Connect, Way::Usual];
    table.compare(&ways, Way::Tuned);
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
        let breakdowns = Results::from([
            (
                Way::Push,
                vec![breakdown(400.0), breakdown(420.0), breakdown(500.0)],
            ),
            (Way::Tuned, vec![breakdown(840.0)]),
        ]);
        let mut table = Table::new("failover", "SIGKILL");
        add_outages(&mut table, &breakdowns);
        let find = |name: &str, path: &str| {
            let mut rows = table.rows.iter();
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
