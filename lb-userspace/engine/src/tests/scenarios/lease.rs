//! The lease of the services with the route `leader`.

use super::*;
use crate::durations::LEASE_WAIT;

impl TestAgent {
    fn renews(&self) -> bool {
        self.agent.may_renew_lease(self.now)
    }

    fn assert_renews_after_a_failover(&mut self) {
        for (number, response) in [
            (1, Leader(Some(5))),
            (3, Replica(Some(6))),
            (2, Leader(Some(6))),
        ] {
            assert!(!self.renews(), "before the check of n{number}");
            self.check(number, response);
        }
        assert!(self.renews());
    }
}

#[test]
fn only_the_route_leader_needs_the_lease() {
    let test_agent = TestAgent::with_leader(write_and_read());
    let services = &test_agent.agent.installed().services;
    let needs = [WRITE, READ].map(|port| services[&vip(port)].settings.needs_agent);
    assert_eq!(needs, [true, false]);
}

#[test]
fn a_new_agent_checks_all_servers_before_it_renews_the_lease() {
    let previous = TestAgent::with_leader(write_and_read());
    let installed = previous.agent.installed().clone();
    TestAgent::adopting(write_and_read(), installed).assert_renews_after_a_failover();
}

#[test]
fn a_suspended_agent_checks_all_servers_before_it_renews_the_lease() {
    let mut test_agent = TestAgent::with_leader(write_and_read());
    test_agent.now += LEASE_WAIT / 2;
    test_agent.wait(TICK);
    assert!(test_agent.renews(), "a short stall changes nothing");
    test_agent.now += Duration::from_secs(70);
    assert!(!test_agent.renews());
    test_agent.wait(TICK);
    test_agent.assert_renews_after_a_failover();
}

#[test]
fn a_check_that_does_not_end_only_delays_the_lease() {
    let mut test_agent = TestAgent::with_leader(write_and_read());
    test_agent.now += Duration::from_secs(70);
    test_agent.wait(LEASE_WAIT);
    assert!(!test_agent.renews());
    test_agent.wait(TICK);
    assert!(test_agent.renews());
}
