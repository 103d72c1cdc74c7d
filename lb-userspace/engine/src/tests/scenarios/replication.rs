//! Connections that are replicated from another balancer.

use lb_config::Mode;

use super::paths::{detour, is_proxied, reload, set_rules, table, to_network, with_fallback};
use super::*;
use crate::ProbeResult;
use crate::agent::replication::TargetDescription;
use crate::host_rules::{RuleKind, Table};

fn describe(test_agent: &TestAgent, port: u16, number: u8) -> TargetDescription {
    let id = test_agent.id(port, number);
    let mut targets = test_agent.agent.describe_targets();
    targets.find(|(found, _)| *found == id).unwrap().1
}

/// Announces replicated connections to the described target. Returns the target's local ID if the
/// agent accepts these connections.
fn expect(test_agent: &mut TestAgent, description: &TargetDescription) -> Option<TargetId> {
    let answers = test_agent
        .agent
        .expect_connections(std::slice::from_ref(description));
    answers.into_iter().next().unwrap().ok()
}

#[test]
fn replicated_connections_to_a_server_that_was_never_in_a_slot_are_reset() {
    // n3 is a backup server, so it is not in a slot.
    let mut config = write_and_read();
    let pools = config.pools.values_mut();
    pools.for_each(|pool| pool.servers[2].backup = true);
    let mut test_agent = TestAgent::with_leader(config);
    assert_eq!(test_agent.targets(READ), [2]);
    let id = test_agent.id(READ, 3);
    let resets_after_refusal = |test_agent: &mut TestAgent| {
        let mut actions = test_agent.fail(3, Refused);
        actions.extend(test_agent.wait(TICK));
        reset_targets(&actions)
    };
    // Without connections, there is nothing to reset.
    let mut other = TestAgent {
        agent: test_agent.agent.clone(),
        now: test_agent.now,
    };
    assert!(!resets_after_refusal(&mut other).contains(&id));
    let description = describe(&test_agent, READ, 3);
    assert_eq!(expect(&mut test_agent, &description), Some(id));
    let resets = resets_after_refusal(&mut test_agent);
    assert_eq!(resets.iter().filter(|&&reset| reset == id).count(), 1);
    // The server is still DOWN, so the agent rejects further replicated connections: it would have
    // to reset them immediately.
    assert!(expect(&mut test_agent, &description).is_none());
}

#[test]
fn only_connections_to_the_leader_of_the_same_term_are_accepted() {
    let mut test_agent = TestAgent::with_leader(write_and_read());
    let leader = describe(&test_agent, WRITE, 1);
    assert_eq!(leader.term, Some(5));
    let id = test_agent.id(WRITE, 1);
    assert_eq!(expect(&mut test_agent, &leader), Some(id));
    let non_leader = describe(&test_agent, WRITE, 2);
    assert!(expect(&mut test_agent, &non_leader).is_none());
    let newer_term = TargetDescription {
        term: Some(6),
        ..leader.clone()
    };
    assert!(expect(&mut test_agent, &newer_term).is_none());
    let actions = test_agent.check(2, Leader(Some(6)));
    assert_eq!(reset_targets(&actions), [id]);
    assert!(expect(&mut test_agent, &leader).is_none());
}

/// Why the proxy serves the writes of a standby.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Obstacle {
    /// The standby has the VIP, too, and the answers to its probes reach the other balancer.
    SplitBrain,
    Rule(RuleKind),
    Mark,
    Lro,
    Ipsec,
    Tunnel,
    File,
}

/// Returns a standby whose leader is n1.
fn standby(term: Option<u64>) -> TestAgent {
    let mut test = TestAgent::new(Config {
        peers: Some(pair()),
        ..with_fallback()
    });
    set_rules(&mut test, Table::default(), Table::default());
    settle(&mut test, term);
    test
}

/// Lets the checks pass, the probes get lost, the sweeps find no connection, and a removed IPsec policy
/// expire.
fn settle(test: &mut TestAgent, term: Option<u64>) {
    for _ in 0..25 {
        for action in test.wait(TICK) {
            let mut actions = vec![action];
            while let Some(Action::ProbePaths(probes)) = actions.pop() {
                let has_served_client = false;
                let lost = ProbeResult::Lost { has_served_client };
                let results = probes.iter().map(|probe| (probe.path, lost)).collect();
                actions = test.handle(Event::PathsProbed { results });
            }
        }
        for (number, response) in (1..).zip([Leader(term), Replica(term), Replica(term)]) {
            test.check(number, response);
        }
        test.handle(Event::ConnectionsCounted { open: [].into() });
    }
}

fn set_obstacle(test: &mut TestAgent, obstacle: Obstacle, is_present: bool) {
    let leader = server_address(1).ip();
    let rule = |kind| match is_present {
        true => table(kind, to_network(leader)),
        false => Table::default(),
    };
    match obstacle {
        Obstacle::SplitBrain => {
            let vips = Vec::from_iter(is_present.then_some(next_hop().snat));
            test.agent.set_own_addresses(&vips);
        }
        Obstacle::Rule(kind) => _ = set_rules(test, rule(kind), Table::default()),
        Obstacle::Mark => {
            let rules = crate::host_rules::HostRules {
                failures: Vec::from_iter(is_present.then(|| "unreadable".to_owned())),
                is_loaded: true,
                ..Default::default()
            };
            let (server, marks, rules) = (leader, [1].into(), rules.into());
            test.handle(Event::MarksRouted { server, marks });
            test.handle(Event::HostRules { rules });
        }
        Obstacle::Lro => {
            let nics = crate::LroNics(is_present.then(|| "eth0".to_owned()).into_iter().collect());
            test.handle(Event::LroChanged { nics });
        }
        Obstacle::Ipsec => _ = set_rules(test, Table::default(), rule(RuleKind::Ipsec)),
        Obstacle::Tunnel if is_present => _ = test.handle(detour(1)),
        Obstacle::Tunnel => _ = test.handle(route_event(1)),
        Obstacle::File => {
            let mut config = test.agent.config().clone();
            let mode = if is_present { Mode::Proxy } else { Mode::Nat };
            config.services.get_mut("write").unwrap().mode = mode;
            reload(test, config);
        }
    }
}

#[test]
fn the_proxy_only_interrupts_the_replication_while_the_kernel_path_is_not_allowed() {
    for (obstacle, is_allowed) in [
        (Obstacle::SplitBrain, true),
        (Obstacle::Rule(RuleKind::Snat), true),
        (Obstacle::Rule(RuleKind::Mss), true),
        (Obstacle::Mark, true),
        (Obstacle::Lro, true),
        (Obstacle::Ipsec, false),
        (Obstacle::Tunnel, false),
        (Obstacle::File, false),
    ] {
        for term in [Some(5), None] {
            let (mut test, what) = (standby(term), format!("{obstacle:?}, {term:?}"));
            let leader = describe(&test, WRITE, 1);
            let id = expect(&mut test, &leader).unwrap();

            set_obstacle(&mut test, obstacle, true);
            settle(&mut test, term);
            assert!(is_proxied(&test.agent, WRITE), "{what}");
            let expected = is_allowed.then_some(id);
            assert_eq!(expect(&mut test, &leader), expected, "{what}");

            set_obstacle(&mut test, obstacle, false);
            settle(&mut test, term);
            assert!(!is_proxied(&test.agent, WRITE), "{what}");
            let id = expect(&mut test, &leader).expect(&what);
            assert_eq!(test.agent.lost_lead_at(id), None, "{what}");
        }
    }
}

#[test]
fn a_service_that_starts_in_the_proxy_gets_replicated_writers_and_resets_them() {
    for term in [Some(5), None] {
        let mut test = standby(term);
        let (leader, config) = (describe(&test, WRITE, 1), test.agent.config().clone());
        let mut without_writes = config.clone();
        without_writes.services.remove("write");
        reload(&mut test, without_writes);
        set_obstacle(&mut test, Obstacle::Lro, true);
        settle(&mut test, term);
        reload(&mut test, config);
        settle(&mut test, term);
        let settings = test.agent.installed().services[&vip(WRITE)].settings;
        assert!(settings.is_proxied && settings.needs_agent);

        let id = expect(&mut test, &leader).unwrap();
        assert!(!test.agent.installed().targets[&id].accepts);
        assert!(reset_targets(&test.check(1, Replica(term))).contains(&id));
        let lost_at = test.now;
        settle(&mut test, term);
        assert_eq!(test.agent.lost_lead_at(id), Some(lost_at));
    }
}
