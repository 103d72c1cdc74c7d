//! Each assertion of `agent::invariants` fails if its invariant is broken.

use std::sync::Arc;

use super::*;
use crate::agent::invariants::{BeforeEvent, assert_slots, assert_steps, assert_write_services};
use crate::pool::Pool;
use crate::server::health::Phase;

impl TestAgent {
    fn healthy() -> Self {
        Self::with_leader(write_and_read())
    }

    fn pool_mut(&mut self) -> &mut Pool {
        Arc::make_mut(self.agent.pools.values_mut().next().unwrap())
    }

    fn tables_mut(&mut self) -> &mut KernelTables {
        Arc::make_mut(&mut self.agent.installed)
    }

    fn set_write_slots(&mut self, targets: Vec<TargetId>) {
        let tables = self.tables_mut();
        let first = tables.services[&vip(WRITE)].first_slot;
        tables.slots.insert(first, Arc::new(targets));
    }
}

/// Changes the pool while an event is handled.
fn change_during_event(change: impl FnOnce(&mut Pool)) {
    let mut test_agent = TestAgent::healthy();
    let before = BeforeEvent::record(&test_agent.agent, &Event::Tick);
    change(test_agent.pool_mut());
    before.assert_leaders(&test_agent.agent);
}

/// Checks the plan of a leader change after `change` has modified it.
fn check_changed_plan(change: impl FnOnce(&mut Vec<Op>)) {
    let mut test_agent = TestAgent::healthy();
    let before = test_agent.agent.share_installed();
    let mut plan = ops(&test_agent.check(2, Leader(Some(6))));
    change(&mut plan);
    assert_steps(&before, &plan);
}

#[test]
#[should_panic(expected = "have the leaders")]
fn only_one_verdict_may_select_a_leader() {
    change_during_event(|pool| pool.members[1].verdict = pool.members[0].verdict.clone());
}

#[test]
#[should_panic(expected = "has no valid claim")]
fn a_leader_must_be_up() {
    change_during_event(|pool| pool.members[0].phase = Phase::DOWN);
}

#[test]
#[should_panic(expected = "has 2 slots")]
fn a_write_service_must_have_one_slot() {
    let mut test_agent = TestAgent::healthy();
    test_agent.set_write_slots(vec![test_agent.id(WRITE, 1); 2]);
    assert_write_services(&test_agent.agent);
}

#[test]
#[should_panic(expected = "but the leader is Some")]
fn a_write_service_must_not_use_a_replica() {
    let mut test_agent = TestAgent::healthy();
    test_agent.set_write_slots(vec![test_agent.id(WRITE, 2)]);
    // This reload needs no plan.
    let config = Box::new(write_and_read());
    test_agent.handle(Event::Configured { config });
}

#[test]
#[should_panic(expected = "but the leader is None")]
fn a_write_service_must_be_empty_without_a_leader() {
    let mut test_agent = TestAgent::healthy();
    *test_agent.pool_mut() = Pool::new(&pool(), test_agent.now);
    assert_write_services(&test_agent.agent);
}

#[test]
#[should_panic(expected = "changes slots after it has reset")]
fn the_slot_must_be_written_before_the_generation() {
    check_changed_plan(|plan| plan.sort_by_key(|op| !matches!(op, Op::ResetConnections { .. })));
}

#[test]
#[should_panic(expected = "after it has changed slots")]
fn a_target_must_be_opened_before_its_slot_is_written() {
    check_changed_plan(|plan| plan.sort_by_key(|op| !matches!(op, Op::SetSlots { .. })));
}

#[test]
#[should_panic(expected = "which is not free")]
fn a_target_id_must_keep_its_server() {
    check_changed_plan(|plan| {
        if let Op::SetTarget { target, .. } = &mut plan[0] {
            target.server = server_address(9);
        }
    });
}

#[test]
#[should_panic(expected = "has a free, closed or foreign target")]
fn a_slot_must_not_have_a_free_target_id() {
    let mut test_agent = TestAgent::healthy();
    let id = test_agent.id(WRITE, 1);
    test_agent.tables_mut().targets.remove(&id);
    // The plan for this event only changes the read service.
    test_agent.fail(3, Timeout);
}

#[test]
#[should_panic(expected = "still gets new connections")]
fn a_target_in_a_slot_must_not_be_reset() {
    let test_agent = TestAgent::healthy();
    let id = test_agent.id(WRITE, 1);
    assert_slots(test_agent.agent.installed(), &[Op::ResetConnections { id }]);
}
