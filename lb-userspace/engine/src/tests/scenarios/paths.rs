//! The path of new and open connections, and the listeners of a wildcard.

use std::sync::Arc;

use lb_api::Urgency;
use lb_config::{Firewall, Mode};

use super::*;
use crate::host_rules::{
    AttachedNic, Chain, Effect, End, Hook, HostRules, Ranges, Rule, RuleKind, Table, Test,
};

fn with_fallback() -> Config {
    Config {
        firewall: Some(Firewall::Obey),
        has_default_interfaces: true,
        ..write_and_read()
    }
}

fn detour(number: u8) -> Event {
    Event::Detoured {
        server: server_address(number).ip(),
        why: "a tunnel".to_owned(),
    }
}

fn is_proxied(agent: &Agent, port: u16) -> bool {
    agent.installed().services[&vip(port)].settings.is_proxied
}

fn reload(test: &mut TestAgent, config: Config) -> Vec<Action> {
    test.handle(Event::Configured {
        config: Box::new(config),
    })
}

/// Returns a table with one rule for outgoing packets.
fn table(kind: RuleKind, test: Test) -> Table {
    let chain = Chain {
        hook: Some(Hook::Output),
        rules: vec![Rule {
            conditions: vec![test.into()],
            effect: Effect::Change(kind),
        }],
        ..Chain::default()
    };
    Table {
        chains: [("out".to_owned(), chain)].into(),
        ..Table::default()
    }
}

fn set_rules(test: &mut TestAgent, firewall: Table, ipsec: Table) -> Vec<Action> {
    let nic = |name: &str| AttachedNic {
        name: name.to_owned(),
        networks: [].into(),
    };
    let rules = Arc::new(HostRules {
        ipsec,
        firewall: Arc::new(vec![firewall]),
        nics: [(2, nic("inner")), (3, nic("outer"))].into(),
        failures: Vec::new(),
        is_loaded: true,
    });
    let mut actions = test.handle(Event::HostRules { rules });
    actions.extend(test.wait(TICK));
    actions
}

#[test]
fn only_a_rule_that_applies_selects_the_proxy_and_a_pair_is_warned() {
    let peers = lb_config::Peers {
        balancers: vec![[10, 0, 1, 1].into(), [10, 0, 1, 2].into()],
        key_file: lb_config::FileReference {
            path: "/key".into(),
            offset: 0,
        },
        active: lb_config::ActiveBalancers::default(),
        delivery: lb_config::Delivery::default(),
    };
    let leaves_by = |nic: &str| Test::Nic(End::Destination, vec![nic.to_owned()]);
    for (peers, urgency) in [(None, Urgency::Note), (Some(peers), Urgency::Soon)] {
        let mut test = TestAgent::with_leader(Config {
            peers,
            ..with_fallback()
        });
        for (condition, takes_proxy, expected) in [
            (leaves_by("outer"), false, vec![]),
            (leaves_by("inner"), true, vec![urgency; 2]),
            (Test::Unknown, false, vec![Urgency::Note]),
        ] {
            let actions = set_rules(
                &mut test,
                table(RuleKind::Snat, condition),
                Table::default(),
            );
            assert_eq!(reset_targets(&actions), []);
            assert_eq!(is_proxied(&test.agent, WRITE), takes_proxy);
            let concerns = test.agent.path_concerns();
            assert_eq!(
                Vec::from_iter(concerns.iter().map(|concern| concern.urgency)),
                expected
            );
            for concern in concerns {
                assert_eq!(
                    concern.mend.contains("not replicated"),
                    concern.urgency == Urgency::Soon
                );
            }
        }
    }
}

#[test]
fn a_doubt_about_ipsec_selects_the_proxy_but_resets_nothing() {
    let mut test = TestAgent::with_leader(with_fallback());
    let policy = table(
        RuleKind::Ipsec,
        Test::Mark {
            matches_unmarked: false,
        },
    );
    set_rules(&mut test, Table::default(), policy.clone());
    assert!(!is_proxied(&test.agent, WRITE));
    let actions = set_rules(&mut test, table(RuleKind::Mark, Test::Unknown), policy);
    assert!(is_proxied(&test.agent, WRITE));
    assert_eq!(reset_targets(&actions), []);
}

#[test]
fn a_rule_for_some_clients_moves_only_their_network() {
    let mut test = TestAgent::with_leader(with_fallback());
    let network = "10.8.0.0/16".parse().unwrap();
    let clients = Test::Address(End::Destination, Ranges::of_network(network));
    set_rules(&mut test, table(RuleKind::Mss, clients), Table::default());
    assert!(!is_proxied(&test.agent, WRITE));
    assert_eq!(test.agent.proxied_networks(), [network].into());
}

#[test]
fn new_connections_take_the_proxy_only_while_their_server_needs_it() {
    let mut test = TestAgent::with_leader(with_fallback());
    set_rules(&mut test, Table::default(), Table::default());
    let in_kernel = test.id(WRITE, 1);
    test.now += INTERVAL;
    test.handle(detour(1));
    assert_eq!(
        reset_targets(&test.wait(TICK)),
        [],
        "its interface may only be down"
    );
    test.check(1, Leader(Some(5)));
    assert!(reset_targets(&test.wait(TICK)).contains(&in_kernel));
    assert!(is_proxied(&test.agent, WRITE) && !is_proxied(&test.agent, READ));
    assert_eq!(test.writer(), Some(1));

    let (next, _) = Agent::new(with_fallback(), test.agent.installed().clone(), test.now);
    assert!(is_proxied(&next, WRITE) && next.installed().single_target(vip(WRITE)).is_some());

    assert_eq!(reset_targets(&test.handle(route_event(1))), []);
    assert!(!is_proxied(&test.agent, WRITE));
    assert_eq!(reset_targets(&test.wait(DRAIN * 2)), []);
}

#[test]
fn lro_selects_the_proxy_if_the_file_allows_it_and_ends_no_connection() {
    let lro = |nic: Option<&str>| Event::LroChanged {
        nics: crate::LroNics(nic.map(str::to_owned).into_iter().collect()),
    };
    for (config, takes_proxy) in [(with_fallback(), true), (write_and_read(), false)] {
        let mut test = TestAgent::with_leader(config);
        let rules = Arc::new(HostRules {
            is_loaded: true,
            ..HostRules::default()
        });
        test.handle(Event::HostRules { rules });
        assert_eq!(reset_targets(&test.handle(lro(Some("eth0")))), []);
        assert_eq!(is_proxied(&test.agent, WRITE), takes_proxy);
        assert_eq!(test.writer(), Some(1));
        let [concern] = &test.agent.path_concerns()[..] else {
            panic!("{:?}", test.agent.path_concerns());
        };
        assert_eq!(concern.what.contains("the proxy serves"), takes_proxy);
        assert!(concern.mend.contains("`ethtool -K eth0 lro off`"));

        assert_eq!(reset_targets(&test.handle(lro(None))), []);
        assert!(!is_proxied(&test.agent, WRITE));
        assert_eq!(test.agent.path_concerns(), []);
    }
}

#[test]
fn another_mode_ends_no_connection() {
    for algorithm in [Algorithm::Maglev, Algorithm::First] {
        let file = |mode| {
            config(&[Service {
                algorithm,
                mode,
                on_change: ConnectionAction::Reset,
                ..service("read", READ, Route::Any)
            }])
        };
        let mut test = TestAgent::new(file(Mode::Proxy));
        test.check(1, Replica(Some(5)));
        let id = test.id(READ, 1);
        assert_eq!(reset_targets(&reload(&mut test, file(Mode::Nat))), []);
        assert_eq!(reset_targets(&test.wait(DRAIN * 2)), []);
        for _ in 0..2 {
            test.handle(Event::ConnectionsCounted {
                open: BTreeMap::new(),
            });
        }
        assert!(!test.agent.installed().targets.contains_key(&id));
    }
}

#[test]
fn a_new_address_of_a_wildcard_gets_the_present_writer_and_shares_its_count() {
    let file = config(&[Service {
        listen: lb_config::wildcard_of(vip(WRITE)),
        algorithm: Algorithm::First,
        failback: false,
        ..service("write", WRITE, Route::Any)
    }]);
    let (old, new) = (vip(WRITE).ip(), [192, 0, 2, 1].into());
    for addresses in [[old, new], [new, old]] {
        let mut test = TestAgent::new(file.clone().expand_wildcards(&[old]));
        test.check(1, Refused);
        for number in [2, 1, 1, 1] {
            test.check(number, Replica(Some(5)));
        }
        reload(&mut test, file.clone().expand_wildcards(&addresses));
        let (tables, siblings) = (test.agent.installed(), test.agent.siblings());
        let ids = addresses.map(|ip| tables.single_target((ip, WRITE).into()).unwrap());
        assert_eq!(
            ids.map(|id| tables.targets[&id].server),
            [server_address(2); 2]
        );
        let [a, b] = ids.map(|id| siblings[&id.0].0 >> 16);
        assert_eq!(a, b);
    }
}
