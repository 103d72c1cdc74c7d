//! Pools that use the member list of their cluster.

use std::net::SocketAddr;

use lb_config::Member;

use super::*;
use crate::layers::Discovered;

fn config_with_discovery() -> Config {
    let mut config = write_and_read();
    for pool in config.pools.values_mut() {
        pool.discover = Some(discover_config());
        pool.slow_start = Some(Duration::from_secs(60));
    }
    config
}

fn members(numbers: &[u8]) -> Vec<Member> {
    let member = |&number: &u8| Member {
        name: format!("n{number}").into(),
        address: server_address(number),
        check_address: SocketAddr::new(server_address(number).ip(), 10_001),
        host: None,
    };
    numbers.iter().map(member).collect()
}

fn member_list_event(number: u8, report: Result<Vec<Member>, String>) -> Event {
    Event::MembersListed {
        pool: "kv".into(),
        server: format!("n{number}").as_str().into(),
        report: report.map(|members| lb_config::MemberList {
            members,
            skipped: None,
        }),
    }
}

fn requested_lists(actions: &[Action]) -> Vec<String> {
    let requests = actions.iter().filter_map(|action| match action {
        Action::ListMembers { server, .. } => Some(server.to_string()),
        _ => None,
    });
    requests.collect()
}

fn new_member_lists(test_agent: &mut TestAgent) -> Vec<Vec<Member>> {
    let new_member_lists = test_agent
        .agent
        .take_discovered()
        .filter_map(|found| match found {
            Discovered::Members(_, members) => Some(members),
            _ => None,
        });
    new_member_lists.collect()
}

fn member_list_problems(actions: &[Action]) -> Vec<Option<String>> {
    let member_list = |source: &ProblemSource| matches!(source, ProblemSource::MemberList(_));
    problems_with(actions, member_list)
}

#[test]
fn a_leader_is_queried_every_interval_and_a_new_leader_at_once() {
    let mut test_agent = TestAgent::new(config_with_discovery());
    assert_eq!(
        requested_lists(&test_agent.wait(TICK * 3)),
        [""; 0],
        "there is no leader"
    );
    let mut test_agent = TestAgent::with_leader(config_with_discovery());
    assert_eq!(requested_lists(&test_agent.wait(TICK)), ["n1"]);
    assert_eq!(requested_lists(&test_agent.wait(TICK * 3)), [""; 0]);
    test_agent.check(2, Leader(Some(6)));
    assert_eq!(requested_lists(&test_agent.wait(TICK)), ["n2"]);
    let mut without_discovery = TestAgent::with_leader(write_and_read());
    assert_eq!(requested_lists(&without_discovery.wait(TICK * 3)), [""; 0]);
}

#[test]
fn the_only_server_is_queried_with_its_first_answer() {
    let mut config = config_with_discovery();
    config.pools.get_mut("kv").unwrap().servers.truncate(1);
    let mut test_agent = TestAgent::new(config);
    let actions = test_agent.check(1, Leader(Some(1)));
    assert_eq!(requested_lists(&actions), ["n1"]);
    assert_eq!(requested_lists(&test_agent.wait(TICK)), [""; 0]);
}

#[test]
fn only_a_changed_list_from_the_leader_replaces_the_members() {
    let mut test_agent = TestAgent::with_leader(config_with_discovery());
    test_agent.handle(member_list_event(1, Ok(members(&[3, 2, 1]))));
    assert_eq!(new_member_lists(&mut test_agent), Vec::<Vec<Member>>::new());
    test_agent.handle(member_list_event(1, Ok(members(&[1, 2, 4]))));
    assert_eq!(new_member_lists(&mut test_agent), [members(&[1, 2, 4])]);
    let mut with_other_check_port = members(&[1, 2, 3]);
    with_other_check_port[2].check_address.set_port(10_002);
    test_agent.handle(member_list_event(1, Ok(with_other_check_port.clone())));
    assert_eq!(new_member_lists(&mut test_agent), [with_other_check_port]);
    let mut renamed = members(&[1, 2, 3]);
    renamed[2].name = "other".into();
    test_agent.handle(member_list_event(1, Ok(renamed)));
    assert_eq!(new_member_lists(&mut test_agent), Vec::<Vec<Member>>::new());
    test_agent.handle(member_list_event(2, Ok(members(&[2, 3]))));
    assert_eq!(new_member_lists(&mut test_agent), Vec::<Vec<Member>>::new());
}

#[test]
fn an_unusable_member_list_is_reported_once_and_changes_nothing() {
    let mut test_agent = TestAgent::with_leader(config_with_discovery());
    let error = "status 404".to_owned();
    let first = test_agent.handle(member_list_event(1, Err(error.clone())));
    assert_eq!(member_list_problems(&first), [Some(error.clone())]);
    let again = test_agent.handle(member_list_event(1, Err(error)));
    assert_eq!(member_list_problems(&again), []);

    let mut on_a_vip = members(&[1, 2]);
    on_a_vip[1].address = vip(9);
    let vip = test_agent.handle(member_list_event(1, Ok(on_a_vip)));
    assert_eq!(new_member_lists(&mut test_agent), Vec::<Vec<Member>>::new());
    assert!(format!("{:?}", member_list_problems(&vip)).contains("is the VIP of service"));

    let mut other_family = members(&[1, 2]);
    other_family[1].address = "[fd00::1]:8081".parse().unwrap();
    let family = test_agent.handle(member_list_event(1, Ok(other_family)));
    assert!(format!("{:?}", member_list_problems(&family)).contains("has another address family"));

    let good = test_agent.handle(member_list_event(1, Ok(members(&[1, 2, 3]))));
    assert_eq!(member_list_problems(&good), [None]);
    assert_eq!(test_agent.targets(READ), [2, 3]);
}

#[test]
fn a_new_member_begins_with_slow_start() {
    let mut test_agent = TestAgent::with_leader(config_with_discovery());
    let mut config = config_with_discovery();
    let pool = config.pools.get_mut("kv").unwrap();
    pool.servers = pool.servers_for_members(&members(&[1, 2, 3, 4]));
    let config = Box::new(config);
    let actions = test_agent.handle(Event::Configured { config });
    assert_eq!(
        (reset_targets(&actions), test_agent.writer()),
        (vec![], Some(1))
    );
    test_agent.handle(route_event(4));
    test_agent.check(4, Replica(Some(5)));
    let targets = test_agent.agent.installed().targets.values();
    let weights: Vec<u32> = [2, 3, 4]
        .map(|number| {
            let mut read_targets = targets.clone().filter(|target| target.accepts);
            read_targets
                .find(|entry| entry.server == server_address(number))
                .unwrap()
                .weight
        })
        .into();
    assert_eq!(weights, [100, 100, 10]);
}

#[test]
fn without_a_leader_the_replicas_are_asked_in_turn_and_only_add_servers() {
    let mut test_agent = TestAgent::with_leader(config_with_discovery());
    test_agent.handle(member_list_event(1, Ok(members(&[1, 2, 3]))));
    test_agent.check(1, NoRole(None));
    assert_eq!(requested_lists(&test_agent.wait(TICK)), ["n2"]);
    assert_eq!(
        requested_lists(&test_agent.wait(lb_config::Discover::INTERVAL)),
        ["n3"]
    );
    test_agent.handle(member_list_event(2, Ok(members(&[2, 4]))));
    assert_eq!(new_member_lists(&mut test_agent), [members(&[1, 2, 3, 4])]);
    test_agent.handle(member_list_event(1, Ok(members(&[1, 5]))));
    assert_eq!(new_member_lists(&mut test_agent), Vec::<Vec<Member>>::new());
    let during_election = test_agent.handle(member_list_event(3, Err("status 500".to_owned())));
    assert_eq!(member_list_problems(&during_election), []);
}

#[test]
fn the_first_list_can_come_from_a_server_without_a_role() {
    let mut test_agent = TestAgent::new(config_with_discovery());
    test_agent.check(1, NoRole(None));
    assert_eq!(requested_lists(&test_agent.wait(TICK)), ["n1"]);
    test_agent.handle(member_list_event(1, Ok(members(&[1, 4]))));
    assert_eq!(new_member_lists(&mut test_agent), [members(&[1, 4, 2, 3])]);
}

#[test]
fn a_cluster_without_a_list_keeps_its_servers() {
    let mut test_agent = TestAgent::with_leader(config_with_discovery());
    assert_eq!(test_agent.handle(member_list_event(1, Ok(Vec::new()))), []);
}
