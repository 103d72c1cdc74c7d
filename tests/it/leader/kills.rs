//! Failures of the leader while clients write.

use lb_tests::privileged;

use super::trial::Trial;

#[test]
fn writes_continue_after_a_kill_of_the_leader_and_none_is_lost() {
    privileged!();
    kill_leaders(2);
}

fn kill_leaders(count: usize) {
    let mut trial = Trial::start();
    for _ in 0..count {
        let old_leader =
            trial.fail_leader(|deployment, leader| deployment.cluster.kill(leader).unwrap());
        trial.deployment.cluster.start_node(old_leader).unwrap();
    }
    trial.finish().print_outages("SIGKILL");
}

#[test]
fn a_stopped_leader_loses_the_writes_and_does_not_get_them_back_when_it_continues() {
    privileged!();
    let mut trial = Trial::start();
    for _ in 0..2 {
        let old_leader =
            trial.fail_leader(|deployment, leader| deployment.cluster.suspend(leader).unwrap());
        // When the node resumes, it still considers itself the leader, and has connections that its
        // kernel accepted while it was stopped.
        trial.deployment.cluster.resume(old_leader).unwrap();
        trial.wait_for_writes();
    }
    trial.finish().print_outages("SIGSTOP");
}

#[test]
fn an_isolated_leader_loses_the_writes_and_there_are_never_two_write_targets() {
    privileged!();
    let mut trial = Trial::start();
    for _ in 0..2 {
        let old_leader =
            trial.fail_leader(|deployment, leader| deployment.lab.isolate(leader).unwrap());
        trial.deployment.lab.end_isolation(old_leader).unwrap();
        trial.wait_for_writes();
    }
    trial.finish().print_outages("isolation");
}

#[test]
fn a_terminated_leader_transfers_the_writes() {
    privileged!();
    let mut trial = Trial::start();
    for _ in 0..2 {
        let old_leader =
            trial.fail_leader(|deployment, leader| deployment.cluster.terminate(leader).unwrap());
        trial.deployment.cluster.start_node(old_leader).unwrap();
    }
    trial.finish().print_outages("SIGTERM");
}

mod endurance {
    use super::*;

    #[test]
    fn writes_continue_after_ten_kills_of_the_leader_and_none_is_lost() {
        privileged!();
        kill_leaders(10);
    }
}
