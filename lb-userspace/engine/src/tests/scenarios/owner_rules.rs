//! Local clients while the firewall tests the owner of their sockets.

use std::sync::Arc;

use lb_api::Urgency;
use lb_config::{LocalPath, Mode};

use super::paths::with_fallback;
use super::*;
use crate::host_rules::{
    Chain, Effect, End, Hook, HostRules, OwnerRules, Ranges, Rule, Table, Test,
};

fn file(change: impl Fn(&mut Service)) -> Config {
    let mut config = with_fallback();
    for service in config.services.values_mut() {
        service.local_clients = None;
        service.queue_timeout = Duration::from_secs(10);
        change(service);
    }
    config
}

/// Reports a firewall that drops the packets of some users if one of the `tests` holds.
fn drop_for_owners(test: &mut TestAgent, tests: impl IntoIterator<Item = Test>) {
    let rules = tests.into_iter().map(|test| Rule {
        conditions: vec![test.into(), Test::Owner.into()],
        effect: Effect::Drop,
    });
    let chain = Chain {
        hook: Some(Hook::Output),
        rules: rules.collect(),
        ..Chain::default()
    };
    let table = Table {
        chains: [("out".to_owned(), chain)].into(),
        ..Table::default()
    };
    let rules = Arc::new(HostRules {
        owners: Some(OwnerRules {
            tables: Arc::new(Vec::from_iter(table.owner_chains())),
            can_connect_directly: true,
        }),
        is_loaded: true,
        ..HostRules::default()
    });
    test.handle(Event::HostRules { rules });
}

fn to_address(address: impl Into<std::net::IpAddr>) -> Test {
    Test::Address(End::Destination, Ranges::of_network(address.into().into()))
}

fn is_direct_only(agent: &Agent) -> bool {
    let mut services = agent.installed().services.values();
    services.all(|service| service.settings.is_direct_only)
}

fn urgencies(agent: &Agent) -> Vec<Urgency> {
    agent.owner_concerns().iter().map(|it| it.urgency).collect()
}

#[test]
fn clients_avoid_the_proxy_while_a_rule_may_match_a_server_or_loopback() {
    let mut test = TestAgent::with_leader(file(|_| {}));
    assert!(is_direct_only(&test.agent), "the firewall is still unknown");
    for (rule, is_direct) in [
        (None, false),
        (Some(to_address(server_address(2).ip())), true),
        (Some(to_address([192, 0, 2, 77])), false),
        (Some(to_address([127, 0, 0, 1])), true),
        (None, false),
    ] {
        drop_for_owners(&mut test, rule.clone());
        assert_eq!(is_direct_only(&test.agent), is_direct, "{rule:?}");
        let note = Vec::from_iter(is_direct.then_some(Urgency::Note));
        assert_eq!(urgencies(&test.agent), note);
        // The clients of other hosts still wait.
        let mut services = test.agent.installed().services.values();
        assert!(services.all(|service| service.settings.queue));

        let (config, installed) = (file(|_| {}), test.agent.installed().clone());
        let (restarted, _) = Agent::new(config, installed, test.now);
        assert_eq!(is_direct_only(&restarted), is_direct, "after a restart");
    }
}

#[test]
fn the_file_wins_and_the_status_warns_unless_it_asks_for_the_proxy() {
    for (path, expected) in [
        (LocalPath::Proxy, vec![]),
        (LocalPath::Connect, vec![Urgency::Soon]),
    ] {
        let mut test = TestAgent::with_leader(file(|it| it.local_clients = Some(path)));
        drop_for_owners(&mut test, [to_address(server_address(1).ip())]);
        assert!(!is_direct_only(&test.agent));
        assert_eq!(urgencies(&test.agent), expected);
    }
}

#[test]
fn a_service_of_the_proxy_has_a_warning_until_a_rule_covers_its_own_address() {
    let mut test = TestAgent::with_leader(file(|it| it.mode = Mode::Proxy));
    let to_server = to_address(server_address(1).ip());
    drop_for_owners(&mut test, [to_server.clone()]);
    assert_eq!(urgencies(&test.agent), [Urgency::Soon]);
    drop_for_owners(&mut test, [Test::Unknown]);
    assert_eq!(urgencies(&test.agent), [Urgency::Soon]);
    drop_for_owners(&mut test, [to_server, to_address(vip(0).ip())]);
    assert_eq!(urgencies(&test.agent), []);
}

#[test]
fn a_wildcard_has_a_warning_while_other_loopback_addresses_lead_to_the_proxy() {
    let wildcard = |service: &mut Service| {
        service.listen.set_ip([127, 0, 0, 1].into());
        service.is_wildcard = true;
    };
    let to_server = to_address(server_address(1).ip());
    let mut test = TestAgent::new(file(wildcard));
    drop_for_owners(&mut test, [to_server.clone(), to_address([127, 0, 0, 1])]);
    assert_eq!(urgencies(&test.agent), [Urgency::Note, Urgency::Soon]);
    drop_for_owners(&mut test, [to_server.clone(), to_address([127, 0, 0, 2])]);
    assert_eq!(urgencies(&test.agent), [Urgency::Note]);

    let mut test = TestAgent::new(file(|service| {
        wildcard(service);
        service.proxy_fallback = Some(false);
    }));
    drop_for_owners(&mut test, [to_server]);
    assert_eq!(urgencies(&test.agent), [Urgency::Note]);
}

#[test]
fn clients_that_need_a_header_keep_the_proxy_with_a_warning() {
    let mut config = file(|_| {});
    for pool in config.pools.values_mut() {
        pool.send_proxy = Some(lb_config::ProxyVersion::V2);
    }
    let mut test = TestAgent::with_leader(config);
    drop_for_owners(&mut test, [to_address(server_address(1).ip())]);
    assert!(!is_direct_only(&test.agent));
    assert_eq!(urgencies(&test.agent), [Urgency::Soon]);
}
