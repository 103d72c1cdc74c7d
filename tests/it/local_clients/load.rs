//! Tests many connections through the cgroup program, while the agent is killed, reloads its
//! configuration and changes the target for writes.

use std::collections::{BTreeMap, VecDeque};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};
use std::{fs, thread};

use lb_tests::balancer::WRITE_SERVICE;
use lb_tests::fake::ReportedRole;
use lb_tests::http::Connection;
use lb_tests::lab::address::{Family, READ, VIP, WRITE};
use lb_tests::privileged;
use lb_tests::traffic::connections::request_node_id;
use lb_tests::traffic::steady_load::SteadyLoad;
use lb_tests::wait::wait_until;

use super::site;
use crate::fixture::WAIT_TIMEOUT;

/// Number of clients that connect continuously.
const CLIENTS: usize = 4;
/// Number of connections that each client keeps open.
const HELD_PER_CLIENT: usize = 500;

/// Pause between two connections of a client. Without it, the server's accept queue would be full.
const PAUSE: Duration = Duration::from_millis(1);

/// Duration of the load after the change of the leader.
const LOAD_TIME: Duration = Duration::from_millis(300);

/// Each client keeps its last connections open without using them. All connections to the previous
/// leader must be reset, including those that were opened during the change.
#[test]
fn no_connection_to_the_old_leader_survives_a_leader_change_under_load() {
    privileged!(LocalClients);
    let mut site = site(Family::V4, "");
    let client = site.lab.client().clone();
    let is_running = AtomicBool::new(true);
    let connect = || {
        let begun = Instant::now();
        let mut held = VecDeque::with_capacity(HELD_PER_CLIENT);
        while is_running.load(Ordering::Relaxed) && begun.elapsed() < WAIT_TIMEOUT {
            if held.len() == HELD_PER_CLIENT {
                // The first connections stay, because they are certainly to the old leader.
                held.remove(HELD_PER_CLIENT / 10);
            }
            held.extend(Connection::open(WRITE, WAIT_TIMEOUT));
            thread::sleep(PAUSE);
        }
        held
    };
    let held: Vec<_> = thread::scope(|scope| {
        let clients = [(); CLIENTS].map(|()| scope.spawn(|| client.enter(connect)));
        site.wait_for_stats("the load", |stats| {
            stats.service(WRITE_SERVICE).connections > 200
        });
        site.set_role(1, ReportedRole::replica(2));
        site.set_role(2, ReportedRole::leader(2));
        site.wait_for_writer(Some(2));
        thread::sleep(LOAD_TIME);
        is_running.store(false, Ordering::Relaxed);
        clients
            .into_iter()
            .flat_map(|client| client.join().unwrap())
            .collect()
    });
    let to_old_leader = || site.lb_output(&["flows", "--server", "n1"]);
    let are_reset = wait_until(WAIT_TIMEOUT, || {
        to_old_leader().lines().last() == Some("0 connections")
    });
    assert!(are_reset, "{}", to_old_leader());
    let mut answers: BTreeMap<Option<u64>, usize> = BTreeMap::new();
    for mut connection in held {
        let answer = connection.request("GET", "/whoami", None);
        let node = answer
            .ok()
            .and_then(|answer| answer.json()["node"].as_u64());
        *answers.entry(node).or_default() += 1;
    }
    println!("open connections, by node: {answers:?}");
    assert_eq!(answers.get(&Some(1)), None, "{answers:?}");
    let were_reset = answers.get(&None).is_some_and(|&count| count > CLIENTS);
    assert!(
        were_reset,
        "no connection was open during the change: {answers:?}"
    );
}

mod endurance {
    use super::*;

    const KILLS: usize = 30;

    const RELOADS: usize = 30;

    #[test]
    fn kills_and_reloads_of_the_agent_lose_no_connection_and_refuse_none() {
        privileged!(LocalClients);
        let mut site = site(Family::V4, "");
        let mut sessions = site.sessions(WRITE.into());
        let steady = SteadyLoad::start(site.lab.client(), READ, 1);
        let mut check = |when: &str| {
            assert!(
                steady.wait_for_more(3, WAIT_TIMEOUT),
                "{when}: no new connections"
            );
            for session in &mut sessions {
                let answer = session.request("GET", "/whoami", None);
                assert_eq!(answer.expect(when).status, 200, "{when}");
            }
        };
        for kill_number in 1..=KILLS {
            site.balancer.kill().unwrap();
            site.balancer.start_process().unwrap();
            // Sometimes the next kill happens during the start.
            if kill_number.is_multiple_of(4) {
                thread::sleep(Duration::from_millis(5 * (kill_number as u64 % 16)));
            } else {
                let up = wait_until(WAIT_TIMEOUT, || site.balancer.status().is_ok());
                assert!(up, "{}", site.balancer.output());
            }
            check(&format!("kill {kill_number}"));
        }
        site.wait_for_writer(Some(1));

        let file = site.balancer.configuration().to_owned();
        let original = fs::read_to_string(&file).unwrap();
        let with_extra_service = format!(
            "{original}\n[service.more]\nlisten = \"{VIP}:9000\"\npool = \"kv\"\nroute = \"leader\"\n"
        );
        for reload in 1..=RELOADS {
            let has_extra_service = !reload.is_multiple_of(2);
            fs::write(
                &file,
                if has_extra_service {
                    &with_extra_service
                } else {
                    &original
                },
            )
            .unwrap();
            site.balancer.reload().unwrap();
            let found = site.lab.client().enter(|| request_node_id((VIP, 9000)));
            assert_eq!(
                found.is_ok(),
                has_extra_service,
                "reload {reload}: {found:?}"
            );
            check(&format!("reload {reload}"));
        }
        let answers = steady.stop();
        assert_eq!(
            answers.failures,
            BTreeMap::new(),
            "{}",
            site.balancer.output()
        );
        println!("{} connections", answers.total());
    }
}
