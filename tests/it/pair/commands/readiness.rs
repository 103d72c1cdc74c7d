//! Tests that `lb ready` only fails if another balancer is better.

use lb_tests::balancer::WRITE_SERVICE;
use lb_tests::fake::ReportedRole;
use lb_tests::privileged;
use lb_tests::wait::{wait_for, wait_until};

use super::group::Group;
use crate::fixture::WAIT_TIMEOUT;

fn readiness(group: &Group, index: usize) -> Result<(), String> {
    let result = group.balancers[index].lb(&["ready", "--service", WRITE_SERVICE]);
    result.map(drop).map_err(|error| error.to_string())
}

fn wait_for_grade(group: &Group, index: usize, grade: &str) {
    group.wait_for_json(index, grade, |status| {
        status["standing"]["fitness"]["grade"] == grade
    });
}

#[test]
fn the_last_balancer_stays_ready_during_restarts_of_its_agent_and_of_all_servers() {
    privileged!();
    let mut group = Group::start(2, |_| {});
    group.lab.unplug_balancer(2).unwrap();
    group.balancers[1].kill().unwrap();
    group.balancers[0].kill().unwrap();
    group.balancers[0].start_process().unwrap();
    let first_answer = wait_for(WAIT_TIMEOUT, || {
        let result = readiness(&group, 0);
        let is_down = result
            .as_ref()
            .is_err_and(|error| !error.contains("not ready"));
        (!is_down).then_some(result)
    });
    assert_eq!(first_answer, Some(Ok(())));

    group.nodes = vec![None, None];
    group.wait_for(0, "no server", |status| {
        let mut servers = status.pools[0].servers.iter();
        servers.all(|server| server.state == "DOWN")
    });
    assert_eq!(readiness(&group, 0), Ok(()));
    group.start_node(1, ReportedRole::leader(5));
    group.wait_for(0, "the leader", |status| status.pools[0].leader.is_some());
    assert_eq!(readiness(&group, 0), Ok(()));
}

mod variants {
    use super::*;

    #[test]
    fn a_balancer_without_servers_only_yields_to_a_balancer_with_servers() {
        privileged!();
        let group = Group::start(3, |_| {});
        let wait_until_ready = |expected: [bool; 3]| {
            let found = || [0, 1, 2].map(|index| readiness(&group, index));
            let is_right = || found().map(|result| result.is_ok()) == expected;
            assert!(wait_until(WAIT_TIMEOUT, is_right), "{:?}", found());
        };
        group.block_nodes(0, &[1, 2]);
        group.block_nodes(1, &[1]);
        wait_until_ready([false, false, true]);
        // Without `--service`, it yields a few seconds later.
        let yields = || group.balancers[1].lb(&["ready"]).is_err();
        assert!(wait_until(WAIT_TIMEOUT, yields));
        // As during a failover, no balancer has a leader.
        group.block_nodes(2, &[1]);
        wait_until_ready([false, true, true]);
        for index in 0..3 {
            group.block_nodes(index, &[1, 2]);
            wait_for_grade(&group, index, "no-server");
        }
        wait_until_ready([true, true, true]);
    }
}
