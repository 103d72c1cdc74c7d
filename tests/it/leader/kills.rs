//! Failures of the leader while clients write.

use lb_tests::balancer::DataPath;

use super::trial::Trial;
use crate::fixture::test_each_data_path;

test_each_data_path!(writes_continue_after_a_kill_of_the_leader_and_none_is_lost);

fn writes_continue_after_a_kill_of_the_leader_and_none_is_lost(path: DataPath) {
    kill_leaders(path, 2);
}

fn kill_leaders(path: DataPath, count: usize) {
    let mut trial = Trial::start(path);
    for _ in 0..count {
        let old_leader =
            trial.fail_leader(|deployment, leader| deployment.cluster.kill(leader).unwrap());
        trial.deployment.cluster.start_node(old_leader).unwrap();
    }
    trial.finish();
}

fn a_stopped_leader_loses_the_writes_and_does_not_get_them_back_when_it_continues(path: DataPath) {
    let mut trial = Trial::start(path);
    for _ in 0..2 {
        let old_leader =
            trial.fail_leader(|deployment, leader| deployment.cluster.suspend(leader).unwrap());
        // When the node resumes, it still considers itself the leader, and has connections that its
        // kernel accepted while it was stopped.
        trial.deployment.cluster.resume(old_leader).unwrap();
        trial.wait_for_writes();
    }
    trial.finish();
}

fn an_isolated_leader_loses_the_writes_and_there_are_never_two_write_targets(path: DataPath) {
    let mut trial = Trial::start(path);
    for _ in 0..2 {
        let old_leader =
            trial.fail_leader(|deployment, leader| deployment.lab.isolate(leader).unwrap());
        trial.deployment.lab.end_isolation(old_leader).unwrap();
        trial.wait_for_writes();
    }
    trial.finish();
}

fn a_terminated_leader_transfers_the_writes(path: DataPath) {
    let mut trial = Trial::start(path);
    for _ in 0..2 {
        let old_leader =
            trial.fail_leader(|deployment, leader| deployment.cluster.terminate(leader).unwrap());
        trial.deployment.cluster.start_node(old_leader).unwrap();
    }
    trial.finish();
}

mod variants {
    use super::*;

    test_each_data_path!(
        a_stopped_leader_loses_the_writes_and_does_not_get_them_back_when_it_continues,
        a_terminated_leader_transfers_the_writes,
        an_isolated_leader_loses_the_writes_and_there_are_never_two_write_targets
    );
}

mod endurance {
    use super::*;

    fn writes_continue_after_ten_kills_of_the_leader_and_none_is_lost(path: DataPath) {
        kill_leaders(path, 10);
    }

    mod extended {
        use super::*;

        test_each_data_path!(writes_continue_after_ten_kills_of_the_leader_and_none_is_lost);
    }
}
