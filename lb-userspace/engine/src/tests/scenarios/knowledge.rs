//! Identities, witnesses and ranks of evidence, in cases that the simulator does not create.

use lb_config::{Evidence, IdentityCheck};

use super::*;
use crate::event::CheckReport;

fn start(evidence: Evidence) -> TestAgent {
    let mut config = write_and_read();
    for pool in config.pools.values_mut() {
        pool.identity = Some(IdentityCheck::default());
        pool.role.as_mut().unwrap().evidence = evidence;
    }
    TestAgent::new(config)
}

impl TestAgent {
    fn answer(&mut self, number: u8, response: Response, change: impl Fn(&mut CheckReport)) {
        self.now += INTERVAL;
        let mut event = checked(self.now, number, response);
        if let Event::Checked { report, .. } = &mut event {
            change(report);
        }
        self.handle(event);
    }

    fn answer_in(&mut self, cluster: &str, number: u8, response: Response) {
        self.answer(number, response, |report| {
            report.identity.cluster = Some(cluster.into())
        });
    }

    /// Answers as a MySQL server that replicates from `source`. `Leader` means that it is writable.
    fn replicate(&mut self, number: u8, response: Response, source: Option<u8>) {
        self.answer(number, response, |report| {
            let role = report.role.as_mut().unwrap();
            role.node_id = Some(number.to_string());
            role.leader = source.map(|source| source.to_string());
            role.has_both_roles = source.is_some() && response == Leader(None);
        });
    }
}

#[test]
fn a_tie_between_clusters_is_reported_and_an_operator_decides() {
    let mut test = start(Evidence::Election);
    test.answer_in("a", 1, Leader(Some(5)));
    test.answer_in("b", 2, Leader(Some(9)));
    test.fail(3, Refused);
    assert_eq!(test.writer(), None);
    assert!(test.problem().unwrap().contains("lb accept kv/n1"));
    accept(&mut test, 1).unwrap();
    assert_eq!(test.writer(), Some(1));
}

#[test]
fn one_server_at_two_addresses_is_no_conflict() {
    let mut test = start(Evidence::Election);
    let answer = |test: &mut TestAgent, number| {
        test.answer(number, Leader(Some(5)), |report| {
            report.identity.server = Some("same".into())
        })
    };
    test.check(3, Replica(Some(5)));
    answer(&mut test, 1);
    answer(&mut test, 2);
    assert_eq!((test.writer(), test.problem()), (Some(1), None));
    test.fail(1, Refused);
    answer(&mut test, 2);
    assert_eq!(test.writer(), Some(2));
}

#[test]
fn only_a_steady_lower_term_is_a_withdrawal() {
    let mut test = TestAgent::with_leader(write_and_read());
    test.check(2, Replica(Some(6)));
    for interruption in [Replica(None), NoRole(Some(1)), Replica(Some(6)), Timeout] {
        test.check(2, Replica(Some(5)));
        test.check(2, interruption);
        test.now += Duration::from_secs(3);
        test.check(1, Leader(Some(5)));
        assert_eq!(test.writer(), None, "{interruption:?}");
    }
    test.check(2, Replica(Some(5)));
    assert_eq!(test.writer(), None);
    test.now += Duration::from_secs(3);
    test.check(2, Replica(Some(5)));
    test.check(1, Leader(Some(5)));
    assert_eq!(test.writer(), Some(1));
}

#[test]
fn a_replica_on_its_own_timeline_stops_no_writes_and_gets_no_reads() {
    let mut test = start(Evidence::Lock);
    test.check(1, Leader(Some(5)));
    test.check(2, Replica(Some(5)));
    test.check(3, Replica(Some(6)));
    assert_eq!((test.writer(), test.targets(READ)), (Some(1), vec![2]));
}

#[test]
fn of_two_primaries_that_replicate_from_each_other_the_active_one_keeps_the_writes() {
    let mut test = start(Evidence::Claim);
    test.replicate(2, Replica(None), Some(1));
    test.replicate(3, Replica(None), Some(1));
    test.replicate(1, Leader(None), Some(2));
    assert_eq!(test.writer(), Some(1));
    test.replicate(2, Leader(None), Some(1));
    test.replicate(1, Leader(None), Some(2));
    assert_eq!(test.writer(), Some(1));
    test.replicate(1, Replica(None), Some(2));
    test.replicate(2, Leader(None), Some(1));
    assert_eq!(test.writer(), Some(2));
}

#[test]
fn a_promoted_standby_cluster_takes_over_but_a_copy_with_its_own_leader_does_not() {
    for (copy, expected) in [(Replica(Some(5)), Some(2)), (Leader(Some(6)), None)] {
        let mut test = start(Evidence::Lock);
        for (number, role) in [
            (1, Leader(Some(5))),
            (2, Replica(Some(5))),
            (3, Replica(Some(5))),
        ] {
            test.answer_in("east/7", number, role);
        }
        test.answer_in("west/7", 2, copy);
        test.answer_in("west/7", 3, Replica(Some(5)));
        test.answer_in("east/7", 1, Leader(Some(5)));
        assert_eq!(test.writer(), Some(1));
        test.fail(1, Refused);
        test.answer_in("west/7", 2, Leader(Some(6)));
        assert_eq!(test.writer(), expected);
    }
}
