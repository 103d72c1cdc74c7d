//! The example `examples/three-hosts`: each host loses power in each role, and only the sessions
//! with its own database end.

mod clients;
mod hosts;
mod session;

use std::thread::{self, ScopedJoinHandle};
use std::time::{Duration, Instant};

use clients::{Client, HeldSession, add_missing_sessions, clients_and_services};
use hosts::{Hosts, IDS};
use lb_tests::balancer::Flows;
use lb_tests::lab::join_result;
use lb_tests::{privilege, privileged};

/// When each client opens new connections, in milliseconds after the loss of power: before and
/// after the VIP moves, and before and after the checks fail.
const NEW_CONNECTIONS: [u64; 5] = [0, 1000, 2000, 3000, 4500];

/// A host, and its roles when it loses power.
#[derive(Clone, Copy, Debug)]
struct Case {
    host: usize,
    is_leader: bool,
    is_active: bool,
}

fn all_cases() -> Vec<Case> {
    let roles = [(true, true), (true, false), (false, true), (false, false)];
    let cases = roles.into_iter().flat_map(|(is_leader, is_active)| {
        IDS.map(|host| Case {
            host,
            is_leader,
            is_active,
        })
    });
    cases.collect()
}

/// Removes and returns the case that needs the least preparation. A switchover of Patroni takes
/// longer than a move of the VIP.
fn take_nearest(cases: &mut Vec<Case>, leader: usize, active: usize) -> Option<Case> {
    let (index, _) = cases.iter().enumerate().min_by_key(|(_, case)| {
        let needs_switchover = (case.host == leader) != case.is_leader;
        (needs_switchover, (case.host == active) != case.is_active)
    })?;
    Some(cases.remove(index))
}

/// Waits until each balancer knows all sessions that pass the active balancer.
fn wait_for_replication(hosts: &Hosts, sessions: &[HeldSession]) {
    for id in IDS {
        hosts.wait_for(&format!("all sessions on n{id}"), || {
            let flows = hosts.balancer(id).lb(&["flows", "--json", "--limit=1000"]);
            let Flows { flows, .. } = serde_json::from_str(&flows.ok()?).unwrap();
            let mut sources = sessions.iter().filter_map(HeldSession::forwarded_source);
            let is_known = |source: String| flows.iter().any(|flow| flow.snat == source);
            sources
                .all(|source| is_known(source.to_string()))
                .then_some(())
        });
    }
}

/// Uses all sessions and opens new connections, all at the same time, directly after host `failed`
/// has lost power. Returns the problems.
fn observe_failure(
    hosts: &Hosts,
    failed: usize,
    sessions: &mut [HeldSession],
    expires_lock: bool,
) -> Vec<String> {
    thread::scope(|scope| {
        let mut new_connections = Vec::new();
        for delay in NEW_CONNECTIONS.map(Duration::from_millis) {
            let clients = clients_and_services();
            let clients = clients.filter(|&(client, _)| client != Client::OnHost(failed));
            new_connections.extend(clients.map(|(client, service)| {
                scope.spawn(move || {
                    thread::sleep(delay);
                    let result = client.connect(hosts, service).map(drop);
                    result.map_err(|problem| format!("after {delay:?}: {problem}"))
                })
            }));
        }
        let outcomes = sessions.iter_mut();
        let outcomes = outcomes.map(|held| scope.spawn(move || held.check_outcome(failed)));
        let mut problems = problems_of(outcomes.collect());
        if expires_lock {
            hosts.expire_lock(failed);
        }
        problems.extend(problems_of(new_connections));
        problems
    })
}

fn problems_of(threads: Vec<ScopedJoinHandle<'_, Result<(), String>>>) -> Vec<String> {
    let results = threads.into_iter().map(|thread| join_result(thread.join()));
    results.filter_map(Result::err).collect()
}

fn expect_working(hosts: &Hosts, case: Case, sessions: &mut [HeldSession]) {
    let problems = thread::scope(|scope| {
        let pings = sessions.iter_mut().map(|held| scope.spawn(|| held.ping()));
        problems_of(pings.collect())
    });
    expect_none(hosts, case, &problems);
}

fn expect_none(hosts: &Hosts, case: Case, problems: &[String]) {
    let list = problems.join("\n");
    assert!(problems.is_empty(), "{case:?}:\n{list}\n{}", hosts.logs());
}

mod extended {
    use super::*;

    #[test]
    fn a_host_without_power_only_ends_the_sessions_with_its_own_database() {
        privileged!();
        let requirements = [
            "curl",
            "patroni",
            "etcd",
            "postgres",
            "user postgres",
            "keepalived",
        ];
        if !privilege::has_requirements(&requirements) {
            return;
        }
        let started = Instant::now();
        let mut hosts = Hosts::start();
        let mut cases = all_cases();
        // Sessions that survive stay open, so they also see several takeovers in a row.
        let mut sessions = Vec::new();
        let mut has_waited_for_ttl = false;
        let mut leader = hosts.wait_until_complete();
        while let Some(case) = take_nearest(&mut cases, leader, hosts.active()) {
            if (case.host == leader) != case.is_leader {
                // Patroni restarts the old leader, which ends its sessions.
                sessions.clear();
                let next = if case.is_leader {
                    case.host
                } else {
                    leader % 3 + 1
                };
                hosts.move_leader(leader, next);
                leader = hosts.wait_until_complete();
            }
            if (case.host == hosts.active()) != case.is_active {
                hosts.move_vip(if case.is_active {
                    case.host
                } else {
                    case.host % 3 + 1
                });
            }
            add_missing_sessions(&hosts, leader, &mut sessions);
            wait_for_replication(&hosts, &sessions);
            println!("{:.0?}: {case:?}", started.elapsed());

            sessions.iter_mut().for_each(HeldSession::start_slow_query);
            hosts.power_off(case.host);
            sessions.retain(|held| held.client != Client::OnHost(case.host));
            // One failover with the real `ttl` is enough, because it takes 20 s.
            let expires_lock = case.is_leader && has_waited_for_ttl;
            has_waited_for_ttl |= case.is_leader;
            let problems = observe_failure(&hosts, case.host, &mut sessions, expires_lock);
            expect_none(&hosts, case, &problems);
            sessions.retain(|held| held.server != case.host);
            expect_working(&hosts, case, &mut sessions);
            println!(
                "{:.0?}: {} sessions continue",
                started.elapsed(),
                sessions.len()
            );

            if cases.is_empty() {
                break;
            }
            hosts.boot(case.host);
            leader = hosts.wait_until_complete();
            // `lb` moves the readers away from a promoted replica.
            sessions.retain(|held| !held.reads_from(leader));
            expect_working(&hosts, case, &mut sessions);
        }
    }
}
