//! The path of new and open connections, and the listeners of a wildcard.

use std::sync::Arc;

use lb_api::Urgency;
use lb_config::{Access, Firewall, Mode};

use super::*;
use crate::host_rules::{
    AttachedNic, Chain, Effect, End, Hook, HostRules, Ranges, Rule, RuleKind, Table, Test,
};

pub(super) fn with_fallback() -> Config {
    Config {
        firewall: Firewall::Obey,
        has_default_interfaces: true,
        ..write_and_read()
    }
}

pub(super) fn detour(number: u8) -> Event {
    Event::Detoured {
        server: server_address(number).ip(),
        why: "a tunnel".to_owned(),
    }
}

pub(super) fn is_proxied(agent: &Agent, port: u16) -> bool {
    agent.installed().services[&vip(port)].settings.is_proxied
}

pub(super) fn reload(test: &mut TestAgent, config: Config) -> Vec<Action> {
    test.handle(Event::Configured {
        config: Box::new(config),
    })
}

/// Returns a table with one rule for outgoing packets.
pub(super) fn table(kind: RuleKind, test: Test) -> Table {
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

fn host_rules(firewall: Table, ipsec: Table) -> Arc<HostRules> {
    let nic = |name: &str| AttachedNic {
        name: name.to_owned(),
        addresses: [].into(),
    };
    Arc::new(HostRules {
        ipsec,
        firewall: Arc::new(vec![firewall]),
        nics: [(2, nic("inner")), (3, nic("outer"))].into(),
        is_loaded: true,
        ..HostRules::default()
    })
}

pub(super) fn set_rules(test: &mut TestAgent, firewall: Table, ipsec: Table) -> Vec<Action> {
    let rules = host_rules(firewall, ipsec);
    let mut actions = test.handle(Event::HostRules { rules });
    actions.extend(test.wait(TICK));
    actions
}

#[test]
fn only_a_rule_that_applies_selects_the_proxy_and_a_pair_is_warned() {
    let leaves_by = |nic: &str| Test::Nic(End::Destination, vec![nic.to_owned()]);
    for (peers, urgency) in [(None, Urgency::Note), (Some(pair()), Urgency::Soon)] {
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

fn with_interface() -> Config {
    Config {
        interfaces: vec!["inner".to_owned()],
        has_default_interfaces: false,
        ..with_fallback()
    }
}

fn without_fallback() -> Config {
    let mut config = with_interface();
    for service in config.services.values_mut() {
        service.proxy_fallback = Some(false);
        service.queue_timeout = DRAIN;
    }
    config
}

pub(super) fn to_network(network: impl Into<ipnet::IpNet>) -> Test {
    Test::Address(End::Destination, Ranges::of_network(network.into()))
}

#[test]
fn a_list_of_interfaces_allows_the_proxy_only_for_rules_that_protect_data() {
    let mut test = TestAgent::with_leader(with_interface());
    let (in_kernel, leader) = (test.id(WRITE, 1), to_network(server_address(1).ip()));
    set_rules(
        &mut test,
        table(RuleKind::Snat, leader.clone()),
        Table::default(),
    );
    assert!(!is_proxied(&test.agent, WRITE));

    let actions = set_rules(&mut test, Table::default(), table(RuleKind::Ipsec, leader));
    assert_eq!(reset_targets(&actions), [in_kernel]);
    assert!(is_proxied(&test.agent, WRITE) && !is_proxied(&test.agent, READ));
    let (next, _) = Agent::new(with_interface(), test.agent.installed().clone(), test.now);
    assert!(is_proxied(&next, WRITE) && next.installed().single_target(vip(WRITE)).is_some());

    set_rules(&mut test, Table::default(), Table::default());
    check_leader(&mut test, true);
    assert!(!is_proxied(&test.agent, WRITE));
    assert_eq!(test.writer(), Some(1));
}

/// Lets the leader pass its checks for some seconds, with or without new connections to its service port.
fn check_leader(test: &mut TestAgent, reaches_port: bool) {
    for _ in 0..3 {
        let mut event = checked(test.now, 1, Leader(Some(5)));
        if let Event::Checked { report, .. } = &mut event {
            report.service_port_reached.take_if(|_| !reaches_port);
        }
        test.handle(event);
        test.wait(Duration::from_secs(1));
    }
}

fn policy_for_leader() -> Table {
    table(RuleKind::Ipsec, to_network(server_address(1).ip()))
}

fn after_removed_policy(config: Config) -> TestAgent {
    let mut test = TestAgent::with_leader(config);
    set_rules(&mut test, Table::default(), policy_for_leader());
    set_rules(&mut test, Table::default(), Table::default());
    test
}

#[test]
fn a_removed_policy_keeps_the_proxy_until_a_new_connection_has_reached_the_port() {
    for is_by_client in [false, true] {
        let mut test = after_removed_policy(with_interface());
        let count = |test: &mut TestAgent, established| {
            let last = test.agent.last_suspect_target().unwrap();
            let counts = vec![established; last.0 as usize + 1];
            test.handle(Event::Established { counts });
        };
        for _ in 0..2 {
            count(&mut test, 7);
            check_leader(&mut test, false);
        }
        assert!(is_proxied(&test.agent, WRITE) && !is_proxied(&test.agent, READ));
        let concern = test.agent.path_concerns().pop().unwrap();
        assert!(concern.what.ends_with("has been removed."), "{concern:?}");

        count(&mut test, 7 + u64::from(is_by_client));
        check_leader(&mut test, !is_by_client);
        assert!(!is_proxied(&test.agent, WRITE));
        assert_eq!(test.agent.last_suspect_target(), None);
    }
}

#[test]
fn a_connection_that_may_have_used_a_returned_policy_does_not_select_the_kernel_path() {
    let mut test = after_removed_policy(with_interface());
    test.check(1, Leader(Some(5)));
    test.wait(Duration::from_secs(1));
    assert!(is_proxied(&test.agent, WRITE));
    set_rules(&mut test, Table::default(), policy_for_leader());
    set_rules(&mut test, Table::default(), Table::default());
    check_leader(&mut test, false);
    assert!(is_proxied(&test.agent, WRITE));
}

#[test]
fn without_the_proxy_and_a_check_of_the_port_any_check_ends_a_removed_policy() {
    for (mut config, has_proxy) in [(without_fallback(), false), (with_interface(), true)] {
        for pool in config.pools.values_mut() {
            pool.check.service_port = false;
            pool.servers[0].check_address.set_port(8008);
        }
        let mut test = after_removed_policy(config);
        assert_eq!(test.writer().is_some(), has_proxy);
        check_leader(&mut test, false);
        assert_eq!(test.writer(), Some(1));
        assert_eq!(is_proxied(&test.agent, WRITE), has_proxy);
    }
}

#[test]
fn the_first_plan_of_a_restarted_agent_obeys_a_policy() {
    let test = TestAgent::with_leader(with_interface());
    let rules = host_rules(Table::default(), policy_for_leader());
    let (installed, records) = (test.agent.installed().clone(), BTreeMap::new());
    let (next, _) = Agent::with_records(with_interface(), installed, records, rules, test.now);
    assert!(is_proxied(&next, WRITE));
}

#[test]
fn without_the_proxy_only_a_policy_that_certainly_applies_refuses_connections() {
    let mut test = TestAgent::with_leader(without_fallback());
    let (in_kernel, leader) = (test.id(WRITE, 1), to_network(server_address(1).ip()));
    let has_queue = |test: &TestAgent| test.agent.installed().services[&vip(WRITE)].settings.queue;
    let forwarded = Ranges::of_network("192.0.2.0/24".parse().unwrap());
    for policy in [
        table(RuleKind::Ipsec, Test::Unknown),
        table(RuleKind::Ipsec, Test::Address(End::Source, forwarded)),
        table(RuleKind::OptionalIpsec, leader.clone()),
        table(RuleKind::Ipsec, to_network(server_address(2).ip())),
    ] {
        let actions = set_rules(&mut test, Table::default(), policy);
        assert!(!reset_targets(&actions).contains(&in_kernel));
        assert!(test.writer() == Some(1) && has_queue(&test));
    }

    let actions = set_rules(&mut test, Table::default(), table(RuleKind::Ipsec, leader));
    assert_eq!(reset_targets(&actions), [in_kernel]);
    assert!(test.writer().is_none() && !has_queue(&test));
    let concern = test.agent.path_concerns().pop().unwrap();
    assert!(concern.what.starts_with("write refuses"), "{concern:?}");

    set_rules(&mut test, Table::default(), Table::default());
    check_leader(&mut test, false);
    assert_eq!(test.writer(), None);
    check_leader(&mut test, true);
    assert!(test.writer() == Some(1) && has_queue(&test));
}

#[test]
fn a_policy_also_ends_the_kernel_connections_of_a_service_that_now_has_the_mode_proxy() {
    let mut test = TestAgent::with_leader(without_fallback());
    let in_kernel = test.id(WRITE, 1);
    let mut config = without_fallback();
    config.services.get_mut("write").unwrap().mode = lb_config::Mode::Proxy;
    assert_eq!(reset_targets(&test.configure(config)), []);
    for number in [2, 1] {
        let policy = table(RuleKind::Ipsec, to_network(server_address(number).ip()));
        let actions = set_rules(&mut test, Table::default(), policy);
        assert_eq!(reset_targets(&actions).contains(&in_kernel), number == 1);
    }
}

#[test]
fn without_the_proxy_a_policy_for_some_clients_denies_only_them() {
    let [allowed, covered, inner] = ["10.0.0.0/8", "10.8.0.0/16", "10.8.1.0/24"]
        .map(|network| network.parse::<ipnet::IpNet>().unwrap());
    let mut config = without_fallback();
    config.services.retain(|_, it| it.listen == vip(WRITE));
    for service in config.services.values_mut() {
        service.rules.prefixes = [(allowed, Access::Allow), (inner, Access::Allow)].into();
    }
    let mut test = TestAgent::with_leader(config);
    set_rules(
        &mut test,
        Table::default(),
        table(RuleKind::Ipsec, to_network(covered)),
    );
    let rules = test.agent.installed().rules.iter();
    assert_eq!(
        Vec::from_iter(rules.map(|(&(_, prefix), &access)| (prefix, access))),
        [(allowed, Access::Allow), (covered, Access::Deny)]
    );
    assert_eq!(test.writer(), Some(1));
}

#[test]
fn a_doubtful_mark_selects_the_proxy_only_if_it_changes_the_route_to_a_used_server() {
    let marking = |bits| {
        let mut marking = table(RuleKind::Mark, Test::Unknown);
        marking.chains.get_mut("out").unwrap().rules[0].effect = Effect::Mark(bits);
        marking
    };
    for config in [with_fallback(), with_interface()] {
        let mut test = TestAgent::with_leader(config);
        for (bits, routed, expected) in [
            (1, &[][..], [false, false]),
            (1, &[1], [true, false]),
            (0x4000, &[1, 0x80000], [false, false]),
            (u32::MAX, &[0x80000], [true, false]),
            (u32::MAX, &[], [false, false]),
        ] {
            let mut actions = set_rules(&mut test, marking(bits), Table::default());
            actions.extend(test.handle(Event::MarksRouted {
                server: server_address(1).ip(),
                marks: routed.iter().copied().collect(),
            }));
            assert_eq!(reset_targets(&actions), []);
            let found = [WRITE, READ].map(|port| is_proxied(&test.agent, port));
            assert_eq!(found, expected, "{bits:#x}, {routed:?}");
        }
    }
}

#[test]
fn a_firewall_that_is_not_read_may_set_each_routed_mark() {
    let mut test = TestAgent::with_leader(with_fallback());
    test.handle(Event::MarksRouted {
        server: server_address(1).ip(),
        marks: [1].into(),
    });
    assert!(
        is_proxied(&test.agent, WRITE),
        "the first read has not ended"
    );
    for failures in [vec![], vec!["`nft` is not installed".to_owned()]] {
        let is_unread = !failures.is_empty();
        let rules = Arc::new(HostRules {
            failures,
            is_loaded: true,
            ..HostRules::default()
        });
        test.handle(Event::HostRules { rules });
        assert_eq!(is_proxied(&test.agent, WRITE), is_unread);
    }
}

#[test]
fn a_firewall_may_count_connections_until_all_its_rules_are_known() {
    let mut test = TestAgent::with_leader(with_fallback());
    for (is_loaded, failure, counts_connections, expected) in [
        (false, None, false, true),
        (true, None, false, false),
        (true, None, true, true),
        (true, Some("`nft` is not installed"), false, true),
    ] {
        let rules = Arc::new(HostRules {
            is_loaded,
            failures: Vec::from_iter(failure.map(str::to_owned)),
            counts_connections,
            ..HostRules::default()
        });
        test.handle(Event::HostRules { rules });
        let rules = test.agent.host_rules();
        assert_eq!(rules.may_count_connections(), expected, "{rules:?}");
    }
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
