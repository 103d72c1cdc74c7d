//! Replicas without a connection to their source: which servers get the reads, and what the operator learns.

use lb_config::Evidence;

use super::clusters::config_with;
use super::*;

/// The answer of a server, and whether it reports that it is disconnected.
type State = (Response, bool);

const LEADS: State = (Leader(Some(5)), false);
const STOPPED: State = (Refused, false);
const CONNECTED: State = (Replica(Some(5)), false);
const DISCONNECTED: State = (Replica(Some(5)), true);

fn config() -> Config {
    let mut config = config_with(Evidence::Claim);
    config.services.get_mut("read").unwrap().route = Route::ReplicasFirst;
    config
}

fn start() -> TestAgent {
    TestAgent::with_leader(config())
}

impl TestAgent {
    /// Checks n1 to n3 once a second. Returns the messages about their replication.
    fn observe(&mut self, states: [State; 3], seconds: u32) -> Vec<String> {
        let mut actions = Vec::new();
        for _ in 0..seconds {
            self.now += Duration::from_secs(1);
            for (number, (response, is_disconnected)) in (1..).zip(states) {
                let mut event = checked(self.now, number, response);
                if let Event::Checked { report, .. } = &mut event
                    && let Some(role) = &mut report.role
                {
                    role.is_disconnected = is_disconnected;
                }
                actions.extend(self.handle(event));
            }
        }
        let messages = actions.into_iter().filter_map(|action| match action {
            Action::Notice(notice @ Notice::Replication { .. }) => Some(notice.to_string()),
            _ => None,
        });
        messages.collect()
    }
}

#[test]
fn the_replicas_keep_the_reads_while_they_connect_to_a_restarted_leader() {
    let mut test = start();
    assert!(
        test.observe([STOPPED, DISCONNECTED, DISCONNECTED], 30)
            .is_empty()
    );
    for _ in 0..6 {
        assert!(
            test.observe([LEADS, DISCONNECTED, DISCONNECTED], 1)
                .is_empty()
        );
        assert_eq!(test.targets(READ), [2, 3]);
    }
    assert_eq!(test.writer(), Some(1));
    assert!(test.observe([LEADS, CONNECTED, CONNECTED], 10).is_empty());
    assert_eq!(test.targets(READ), [2, 3]);
}

#[test]
fn the_leader_gets_the_reads_if_no_replica_connects_in_time() {
    let mut test = start();
    test.observe([LEADS, DISCONNECTED, DISCONNECTED], 7);
    assert_eq!(test.targets(READ), [2, 3]);
    test.observe([LEADS, DISCONNECTED, DISCONNECTED], 1);
    assert_eq!(test.targets(READ), [1]);

    test.observe([STOPPED, DISCONNECTED, DISCONNECTED], 5);
    let messages = test.observe([LEADS, DISCONNECTED, DISCONNECTED], 3);
    assert_eq!(test.targets(READ), [1], "a restart gives them no more time");
    assert!(messages.is_empty(), "{messages:?}");
}

#[test]
fn a_connected_replica_gets_the_reads_at_once() {
    let mut test = start();
    test.observe([LEADS, DISCONNECTED, CONNECTED], 1);
    assert_eq!(test.targets(READ), [3]);
}

#[test]
fn a_replica_whose_data_can_have_any_age_gets_no_time() {
    let mut after_start = TestAgent::new(config());
    after_start.observe([LEADS, DISCONNECTED, DISCONNECTED], 1);
    assert_eq!(after_start.targets(READ), [1]);

    let mut after_outage = start();
    after_outage.observe([LEADS, STOPPED, STOPPED], 5);
    after_outage.observe([LEADS, DISCONNECTED, STOPPED], 4);
    assert_eq!(after_outage.targets(READ), [1]);
}

#[test]
fn a_replica_that_has_missed_a_failover_gets_no_time() {
    let mut test = start();
    test.observe([STOPPED, (Leader(Some(6)), false), DISCONNECTED], 1);
    assert_eq!(test.targets(READ), [2]);
}

#[test]
fn a_lasting_disconnection_has_a_warning_and_an_event_at_each_end() {
    const WARNING: &str = "No data from the leader reaches n2";
    let mut test = start();
    assert!(test.observe([LEADS, DISCONNECTED, CONNECTED], 7).is_empty());
    assert!(!test.concerns().contains(WARNING));
    assert_eq!(
        test.observe([LEADS, DISCONNECTED, CONNECTED], 30),
        ["server kv/n2 receives no data from the leader: check its replication"]
    );
    assert!(test.concerns().contains(WARNING));
    assert_eq!(
        test.observe([LEADS, CONNECTED, CONNECTED], 30),
        ["server kv/n2 replicates again"]
    );
    assert!(!test.concerns().contains(WARNING));
}
