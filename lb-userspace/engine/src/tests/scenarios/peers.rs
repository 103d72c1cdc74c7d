//! What balancers learn from each other about a cluster.

use serde_json::{Value as Json, json};

use super::*;
use crate::Testimony;

impl TestAgent {
    pub(super) fn testimony(&self) -> Json {
        serde_json::to_value(&self.agent.testimonies(self.now)["kv"]).unwrap()
    }

    pub(super) fn hear(&mut self, testimony: &Json) {
        let testimony: Testimony = serde_json::from_value(testimony.clone()).unwrap();
        let peer = ([10, 0, 0, 2].into(), true);
        drop(self.agent.hear(self.now, &"kv".into(), peer, &testimony));
        drop(self.agent.handle_all(self.now, []));
    }
}

fn after_failover() -> TestAgent {
    let mut test = TestAgent::with_leader(write_and_read());
    test.check(2, Leader(Some(6)));
    test
}

/// Returns an agent that only reaches the old leader.
fn behind_partition() -> TestAgent {
    let mut test = TestAgent::with_leader(write_and_read());
    test.fail(2, Timeout);
    test.fail(3, Timeout);
    test
}

#[test]
fn a_defeat_that_only_a_peer_has_seen_outlasts_the_new_leader_and_the_peer() {
    let (mut peer, mut test) = (after_failover(), behind_partition());
    peer.fail(2, Refused);
    test.hear(&peer.testimony());
    drop(test.agent.lose_peer(test.now, [10, 0, 0, 2].into()));
    test.check(1, Leader(Some(5)));
    assert_eq!(test.writer(), None);
}

#[test]
fn an_old_defeat_of_a_peer_does_not_return_after_its_end() {
    let (peer, mut test) = (after_failover(), after_failover());
    test.fail(2, Refused);
    accept(&mut test, 1).unwrap();
    let mut stale = peer.testimony();
    stale["leader"] = Json::Null;
    test.hear(&stale);
    assert_eq!(test.writer(), Some(1));
}

#[test]
fn an_agent_that_was_frozen_names_no_leader_before_its_next_check() {
    let mut test = after_failover();
    assert!(test.testimony()["leader"].is_object());
    test.now += Duration::from_secs(40);
    assert!(test.testimony()["leader"].is_null());
    test.check(2, Leader(Some(6)));
    assert!(test.testimony()["leader"].is_object());
}

/// A peer of the last release reads and writes these fields.
#[test]
fn the_fields_of_a_testimony_keep_their_names() {
    let testimony = after_failover().testimony();
    for field in [
        "leader",
        "leader_since_unix_ms",
        "cluster",
        "standings",
        "named",
        "discovered",
    ] {
        assert!(testimony.get(field).is_some(), "{field}");
    }
    assert_eq!(testimony["standings"][0][0], json!(server_address(1)));
}
