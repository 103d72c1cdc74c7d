//! Tests that the commands of operators apply to all balancers, and that the balancers agree.

mod group;
mod readiness;

use std::collections::BTreeSet;
use std::thread;

use group::{FAMILY, Group, address};
use lb_tests::balancer::{POOL, READ_SERVICE, Status, WRITE_SERVICE};
use lb_tests::fake::ReportedRole;
use lb_tests::privileged;
use lb_tests::wait::wait_until;
use rustix::process::Signal;
use serde_json::Value;

use crate::fixture::WAIT_TIMEOUT;

fn warning(index: usize) -> String {
    format!("warning: {} did not confirm", address(index))
}

#[test]
fn each_command_applies_to_all_balancers_unless_it_is_local() {
    privileged!();
    let mut group = Group::start(3, |_| {});
    let paused = format!("{WRITE_SERVICE} paused");
    let spare = format!("{}:1", group.lab.node_address(FAMILY, 2));
    let added = format!("n9 added, {spare}");
    let steps = [
        (format!("set {POOL}/n2 weight 7"), "n2 weight 7"),
        (format!("drain {POOL}/n2"), "n2 weight 7, drain"),
        (format!("set {POOL}/n2 state ready"), "n2 weight 7"),
        (format!("remove {POOL}/n2"), "n2 removed"),
        (format!("clear {POOL}/n2"), ""),
        (format!("add {POOL} n9 {spare}"), &added),
        (format!("remove {POOL}/n9"), ""),
        (format!("pause {WRITE_SERVICE} --timeout 1h"), &paused),
        (format!("resume {WRITE_SERVICE}"), ""),
    ];
    // On a busy machine, a confirmation can be late. The steps undo each other, so they are repeated
    // until both other balancers have confirmed each command in time.
    let mut unconfirmed: BTreeSet<&String> = steps.iter().map(|(line, _)| line).collect();
    wait_until(WAIT_TIMEOUT, || {
        for (step, (line, expected)) in steps.iter().enumerate() {
            let output = group.lb(step % 3, line);
            for index in 0..3 {
                // A balancer that is not named has the change before the command returns.
                if output.contains(&warning(index)) {
                    assert!(wait_until(WAIT_TIMEOUT, || group.changes(index) == *expected));
                }
                assert_eq!(group.changes(index), *expected, "lb {line}: {index}");
            }
            if !(0..3).any(|index| output.contains(&warning(index))) {
                unconfirmed.remove(line);
            }
        }
        unconfirmed.is_empty()
    });
    assert!(unconfirmed.is_empty(), "never confirmed: {unconfirmed:?}");

    group.lb(1, &format!("set {POOL}/n2 weight 2 --local"));
    group.lb(1, &format!("pause {WRITE_SERVICE} --timeout 1h --local"));
    // The next command would carry the local ones with it.
    group.lb(1, &format!("set {POOL}/n1 weight 3"));
    assert!(wait_until(WAIT_TIMEOUT, || group.changes(0).contains("n1")));
    assert_eq!(group.changes(0), "n1 weight 3");
    assert_eq!(
        group.changes(1),
        format!("n1 weight 3; n2 weight 2; {paused}")
    );
    group.lb(0, &format!("resume {WRITE_SERVICE}"));
    group.command(0, "clear", "");

    group.balancers[2].signal(Signal::STOP).unwrap();
    let output = group.lb(0, &format!("drain {POOL}/n2"));
    assert!(output.contains(&warning(2)), "{output}");
    group.balancers[2].signal(Signal::CONT).unwrap();
    assert!(wait_until(WAIT_TIMEOUT, || group.changes(2) == "n2 drain"));
}

mod variants {
    use super::*;

    #[test]
    fn a_returning_balancer_gets_the_commands_and_brings_back_nothing() {
        privileged!();
        let mut group = Group::start(3, |_| {});
        let paused = |service| format!("{service} paused");
        group.command(0, &format!("set {POOL}/n2 state maint"), "n2 maint");
        let expected = format!("n2 maint; {}", paused(READ_SERVICE));
        group.command(0, &format!("pause {READ_SERVICE} --timeout 1h"), &expected);
        group.balancers[2].kill().unwrap();
        let output = group.command(1, "clear", &paused(READ_SERVICE));
        assert!(output.contains(&warning(2)), "{output}");
        group.command(1, &format!("resume {READ_SERVICE}"), "");
        group.command(1, &format!("set {POOL}/n1 weight 4"), "n1 weight 4");
        let expected = format!("n1 weight 4; {}", paused(WRITE_SERVICE));
        group.command(1, &format!("pause {WRITE_SERVICE} --timeout 1h"), &expected);

        // The balancer of the commands is off, so they must come from the third one.
        group.power_off(1);
        group.start_again(2);
        assert_eq!([0, 2].map(|index| group.changes(index)), [&*expected; 2]);
        group.power_off(0);
        group.start_again(1);
        assert_eq!(group.changes(1), expected);
        let events = group.lb(2, "events");
        let event = format!("`lb set {POOL}/n1 weight 4` on {}", address(1));
        assert!(events.contains(&event), "{events}");
    }

    #[test]
    fn a_drain_waits_for_the_connections_of_another_balancer() {
        privileged!();
        // Proxied connections are not replicated, so only the first balancer knows them.
        let group = Group::start(2, |configuration| {
            configuration.write_service = "mode = \"proxy\"\ndrain_timeout = \"10m\"".to_owned();
        });
        for (line, undo) in [
            (format!("drain {POOL}/n1 --wait"), "clear".to_owned()),
            (
                format!("pause {WRITE_SERVICE} --timeout 1h --drain --wait"),
                format!("resume {WRITE_SERVICE}"),
            ),
        ] {
            let mut connection = group.connect(FAMILY.write());
            thread::scope(|scope| {
                let drain = scope.spawn(|| group.lb(1, &line));
                group.wait_for_json(1, "the drain of the other balancer", |status| {
                    status["peers"][0]["report"]["draining"][0]["server"] == "n1"
                });
                // This round trip takes longer than a command that does not wait.
                group.lb(0, &format!("set {POOL}/n2 weight 2"));
                connection.ping().unwrap();
                assert!(!drain.is_finished(), "lb {line}");
                connection.abort();
            });
            group.lb(0, &undo);
        }
    }

    #[test]
    fn with_the_algorithm_first_all_balancers_use_the_server_of_the_active_one() {
        privileged!();
        let mut group = Group::start(2, |configuration| {
            configuration.read_service = "algorithm = \"first\"\nfailback = false".to_owned();
        });
        let uses_n2 = |status: &Status| status.targets(READ_SERVICE) == ["n2"];
        // The second balancer has no reason of its own to change its server.
        group.block_nodes(0, &[1]);
        group.wait_for(1, "the server of the active balancer", uses_n2);
        group.block_nodes(0, &[]);
        group.wait_for(0, "n1", |status| status.targets(WRITE_SERVICE) == ["n1"]);

        // A handover pauses the service, and a new agent would select n1.
        group.lb(0, "handover");
        group.take_vip(1);
        group.release_vip(0);
        group.power_off(0);
        group.start_again(0);
        for index in 0..2 {
            group.wait_for(index, "the same server", uses_n2);
        }
        assert_eq!(group.connect(FAMILY.read()).server, 2);
    }

    #[test]
    fn a_handover_is_local_names_absent_balancers_and_ends_when_the_vip_has_left() {
        privileged!();
        let mut group = Group::start(3, |_| {});
        let mut connection = group.connect(FAMILY.write());
        group.power_off(2);
        group.wait_for_json(0, "the lost balancer", |status: &Value| {
            status["peers"][1]["connected"] == false
        });
        let paused = format!("{READ_SERVICE} paused");
        group.command(0, &format!("pause {READ_SERVICE} --timeout 1h"), &paused);
        let output = group.lb(0, "handover --timeout 1h");
        let absent = format!("warning: balancer {} cannot take over", address(2));
        assert!(
            output.contains(&format!("continue on {};", address(1))),
            "{output}"
        );
        assert!(
            output.contains(&absent) && !output.contains("pause"),
            "{output}"
        );
        assert_eq!(
            group.changes(0),
            format!("{paused}; {WRITE_SERVICE} paused")
        );
        assert_eq!(group.changes(1), paused);

        thread::scope(|scope| {
            let waiting = scope.spawn(|| group.connect(FAMILY.write()));
            group.wait_for_json(0, "the waiting client", |status| {
                status["services"][1]["queue"]["waiting"] == 1
            });
            group.take_vip(1);
            group.release_vip(0);
            assert!(wait_until(WAIT_TIMEOUT, || group.changes(0) == paused));
            waiting.join().unwrap().ping().unwrap();
        });
        connection.ping().unwrap();
        // The waiting client has only had a handshake through the new balancer.
        assert_eq!(group.balancers[0].stats().unwrap().packets("opened"), 1);
    }

    #[test]
    fn status_warns_about_another_configuration_and_another_leader() {
        privileged!();
        let group = Group::start(2, |_| {});
        let wait_for_warning = |text: &str, is_shown: bool| {
            let status = || group.lb(0, "status");
            let text = format!("warning: Balancer {} {text}", address(1));
            let is_right = wait_until(WAIT_TIMEOUT, || status().contains(&text) == is_shown);
            assert!(is_right, "{text} {is_shown}: {}", status());
        };
        let settings = format!("has a different configuration: pool.{POOL}.");
        group.reload(1, |configuration| {
            configuration.servers.truncate(1);
            configuration.top += "\n# a comment\non_stop = \"leave\"";
        });
        wait_for_warning(&settings, true);
        let output = group.lb(0, &format!("drain {POOL}/n2"));
        assert!(output.contains(&warning(1)), "{output}");
        group.reload(1, |_| {});
        wait_for_warning(&settings, false);
        assert_eq!(group.changes(1), "n2 drain");

        let leader = format!("sees a different leader of {POOL}: none there, n1 here.");
        group.block_nodes(1, &[1]);
        wait_for_warning(&leader, true);
        group.block_nodes(1, &[]);
        wait_for_warning(&leader, false);
    }
}

mod endurance {
    use super::*;

    #[test]
    fn an_accept_reaches_a_balancer_that_was_disconnected_during_a_failover() {
        privileged!();
        let mut group = Group::start(3, |_| {});
        let has_leader = |name: &'static str| move |s: &Status| s.targets(WRITE_SERVICE) == [name];
        group.set_role(2, ReportedRole::leader(6));
        for index in 0..3 {
            group.wait_for(index, "the failover", has_leader("n2"));
        }
        group.set_role(2, ReportedRole::none());
        for index in 0..3 {
            group.wait_for(index, "the hint", |status| {
                let problem = status.pools[0].problem.as_ref();
                problem.is_some_and(|problem| problem.contains("lb accept"))
            });
        }
        group.balancers[2].signal(Signal::STOP).unwrap();
        let output = group.lb(0, &format!("accept {POOL}/n1"));
        assert!(output.contains(&warning(2)), "{output}");
        group.wait_for(1, "the accepted leader", has_leader("n1"));
        group.set_role(2, ReportedRole::leader(7));
        group.wait_for(1, "the next leader", has_leader("n2"));
        group.balancers[2].signal(Signal::CONT).unwrap();
        group.wait_for(2, "the next leader", has_leader("n2"));

        // The old command does not make n1 valid again, not even for a new agent.
        group.power_off(1);
        group.start_again(1);
        group.set_role(2, ReportedRole::replica(7));
        for index in 0..3 {
            group.wait_for_json(index, "the outdated claim", |status| {
                let pool = &status["pools"][0];
                let roles = [0, 1].map(|server| &pool["servers"][server]["role"]);
                roles == ["leader", "replica"] && pool["leader"].is_null()
            });
        }
    }
}
