//! Servers with a host name as their address.

use lb_config::{DnsAnswers, Host, ResolvedHosts};

use super::*;
use crate::layers::Discovered;
use crate::{Answer, LookupFailure};

const TTL: Duration = Duration::from_secs(30);
const DB: &str = "db.example:8081";
const NO_NAME: &str = "DNS has no such name";

/// A test agent, and the part of the shell that stores the addresses of host names.
struct HostTest {
    test_agent: TestAgent,
    file: Config,
    answers: ResolvedHosts,
    /// False if the queries for IPv6 addresses get no answer.
    complete: bool,
    is_from_docker: bool,
}

fn host(text: &str) -> Host {
    Host::parse(text).unwrap()
}

impl HostTest {
    /// Creates the usual services with these servers, such as `n1 = "10.0.0.11:8081"`.
    fn new(servers: &[(&str, &str)]) -> Self {
        let server = |(name, address): &(&str, &str)| {
            format!("{{ name = \"{name}\", address = \"{address}\" }}")
        };
        let servers: Vec<String> = servers.iter().map(server).collect();
        let text = format!(
            "[pool.kv]\nserver = [{}]\n[service.s]\nlisten = \"10.0.0.100:8080\"\npool = \"kv\"\n\
             route = \"any\"",
            servers.join(", ")
        );
        let mut file = write_and_read();
        let read = Config::parse(&text).unwrap().pools.remove("kv").unwrap();
        let pool = file.pools.get_mut("kv").unwrap();
        (pool.servers, pool.host_servers) = (read.servers, read.host_servers);
        Self {
            test_agent: TestAgent::new(file.clone()),
            file,
            answers: ResolvedHosts::new(),
            complete: true,
            is_from_docker: false,
        }
    }

    /// Handles a DNS answer as `Balancer` does.
    fn answer_lookup(&mut self, name: &str, report: Result<&[u8], &str>) -> Vec<Action> {
        let report = match report {
            Ok(numbers) => Ok(Answer {
                addresses: numbers.iter().copied().map(server_address).collect(),
                ttl: TTL,
                complete: self.complete,
                is_from_docker: self.is_from_docker,
            }),
            Err(error) => Err(LookupFailure {
                reason: error.to_owned(),
                is_answer: error == NO_NAME,
            }),
        };
        let host = host(name);
        self.handle(Event::HostResolved { host, report })
    }

    /// Answers one lookup of [`DB`] after the other, each when the TTL of the previous answer has
    /// expired.
    fn answer_lookups(&mut self, answers: &[&[u8]]) {
        for answer in answers {
            self.test_agent.now += TTL;
            self.answer_lookup(DB, Ok(answer));
        }
    }

    /// Creates a pool with the name [`DB`], whose answers rotate. Both of its servers are UP.
    fn rotating() -> Self {
        let mut host_test = Self::new(&[("db", DB)]);
        host_test.answer_lookups(&[&[1], &[2], &[1], &[2]]);
        host_test.check("db", Replica(Some(5)));
        host_test.check("db.2", Replica(Some(5)));
        assert_eq!(host_test.servers(), ["db 10.0.0.11", "db.2 10.0.0.12"]);
        host_test
    }

    /// Handles an event, and applies new addresses as `Balancer` does.
    fn handle(&mut self, event: Event) -> Vec<Action> {
        let mut actions = self.test_agent.handle(event);
        if let Some(Discovered::Addresses(found)) = self.test_agent.agent.take_discovered().last() {
            self.answers.extend(found);
            let config = Box::new(self.file.resolve_hosts(&self.answers));
            actions.extend(self.test_agent.handle(Event::Configured { config }));
            for number in 1..=3 {
                self.test_agent.handle(route_event(number));
            }
        }
        actions
    }

    /// Gives the agent `response` as the result of a health check of the server `name`.
    fn check(&mut self, name: &str, response: Response) -> Vec<Action> {
        let mut event = checked(self.test_agent.now, 0, response);
        if let Event::Checked { server, .. } = &mut event {
            *server = name.into();
        }
        self.handle(event)
    }

    /// Returns the name and address of each server in the pool.
    fn servers(&self) -> Vec<String> {
        let status = self.test_agent.agent.status(self.test_agent.now);
        let servers = status.pools[0].servers.iter();
        let servers = servers.map(|server| format!("{} {}", server.name, server.address.ip()));
        servers.collect()
    }

    fn count_lookups_during(&mut self, time: Duration) -> usize {
        let actions = self.test_agent.wait(time);
        let is_lookup = |action: &&Action| matches!(action, Action::ResolveHost { .. });
        actions.iter().filter(is_lookup).count()
    }
}

#[test]
fn a_new_address_replaces_the_old_one_after_its_first_check() {
    let mut host_test = HostTest::new(&[("n1", "10.0.0.11:8081"), ("db", "db.example:8081")]);
    host_test.answer_lookup("db.example:8081", Ok(&[2]));
    host_test.check("n1", Leader(Some(5)));
    host_test.check("db", Replica(Some(5)));
    assert_eq!(host_test.test_agent.targets(READ), [2]);
    let old_id = host_test.test_agent.id(READ, 2);
    let open = [(old_id, 1)].into();
    host_test
        .test_agent
        .handle(Event::ConnectionsCounted { open });

    host_test.answer_lookup(DB, Ok(&[3]));
    assert_eq!(host_test.test_agent.targets(READ), [2]);
    let actions = host_test.check("db.2", Replica(Some(5)));
    assert_eq!(reset_targets(&actions), [], "its connections stay open");
    // `db.2` keeps its state, and is renamed to `db`, the name in the configuration file.
    assert_eq!(host_test.servers(), ["n1 10.0.0.11", "db 10.0.0.13"]);
    assert_eq!(host_test.test_agent.targets(READ), [3]);
    assert_eq!(host_test.test_agent.writer(), Some(1));
    let status = host_test.test_agent.agent.status(host_test.test_agent.now);
    assert_eq!(status.draining.len(), 1);
    assert!(reset_targets(&host_test.test_agent.wait(DRAIN + TICK)).contains(&old_id));
}

#[test]
fn switchovers_back_and_forth_are_not_a_rotation() {
    let mut host_test = HostTest::new(&[("db", DB)]);
    host_test.answer_lookups(&[&[1]]);
    // The first switchover is undone at once.
    for (writer, repeats) in [(2, 0), (1, 4), (2, 4), (1, 4), (2, 0)] {
        host_test.answer_lookups(&[&[writer]]);
        host_test.check("db.2", Leader(None));
        assert_eq!(host_test.servers(), [format!("db 10.0.0.1{writer}")]);
        host_test.answer_lookups(&vec![&[writer][..]; repeats]);
    }
}

#[test]
fn if_answers_rotate_a_server_stays_until_dns_has_lacked_it_for_five_minutes() {
    let mut host_test = HostTest::rotating();
    host_test.answer_lookups(&[&[1]]);
    host_test.answer_lookups(&[&[2][..]; 10]);
    assert_eq!(host_test.test_agent.targets(READ), [1, 2]);
    host_test.answer_lookups(&[&[2]]);
    assert_eq!(host_test.servers(), ["db 10.0.0.12"]);
    // The name becomes stable again.
    host_test.answer_lookups(&[&[2][..]; 10]);
    host_test.answer_lookups(&[&[3]]);
    host_test.check("db.2", Replica(Some(5)));
    assert_eq!(host_test.servers(), ["db 10.0.0.13"]);
}

#[test]
fn cached_answers_do_not_end_a_rotation() {
    let mut host_test = HostTest::rotating();
    for _ in 0..25 {
        host_test.test_agent.now += TTL / 30;
        host_test.answer_lookup(DB, Ok(&[2]));
    }
    assert_eq!(host_test.test_agent.targets(READ), [1, 2]);
}

#[test]
fn saved_addresses_that_the_first_answer_lacks_stay_until_the_name_is_stable() {
    // `hosts.json` of 27bc59c4.
    let saved = r#"{"db.example:8081": {"v4": ["10.0.0.11:8081", "10.0.0.12:8081"], "v6": []}}"#;
    let mut host_test = HostTest::new(&[("db", DB)]);
    host_test.answers = serde_json::from_str(saved).unwrap();
    host_test.test_agent = TestAgent::new(host_test.file.resolve_hosts(&host_test.answers));
    host_test.answer_lookups(&[&[2][..]; 4]);
    assert_eq!(host_test.servers(), ["db 10.0.0.11", "db.2 10.0.0.12"]);
    host_test.answer_lookups(&[&[2]]);
    assert_eq!(host_test.servers(), ["db 10.0.0.12"]);
}

#[test]
fn a_server_that_is_down_and_missing_only_comes_back_by_dns() {
    for answer in [Ok(&[2][..]), Err(NO_NAME)] {
        for is_down_first in [false, true] {
            let mut host_test = HostTest::rotating();
            host_test.answer_lookup(DB, if is_down_first { Ok(&[1]) } else { answer });
            for _ in 0..3 {
                assert_eq!(host_test.servers().len(), 2);
                host_test.check("db", Timeout);
            }
            if is_down_first {
                host_test.answer_lookup(DB, Err("away"));
                assert_eq!(host_test.servers().len(), 2, "DNS has not answered");
                host_test.answer_lookup(DB, answer);
            }
            let servers = host_test.servers();
            assert!(
                servers.len() == 1 && servers[0].ends_with(".12"),
                "{servers:?}"
            );
            host_test.answer_lookup(DB, Ok(&[1]));
            assert_eq!(host_test.servers().len(), 2);
        }
    }
}

#[test]
fn dns_interval_limits_the_time_between_lookups() {
    let mut host_test = HostTest::new(&[("db", DB)]);
    host_test.file.pools.get_mut("kv").unwrap().dns_interval = TTL / 10;
    for _ in 0..2 {
        host_test.answer_lookup(DB, Ok(&[1]));
        assert_eq!(host_test.count_lookups_during(TTL / 10 - TICK), 0);
        assert_eq!(host_test.count_lookups_during(TICK), 1);
    }
}

#[test]
fn an_old_address_is_removed_if_queries_for_ipv6_get_no_answer() {
    let mut host_test = HostTest::new(&[("db", "db.example:8081")]);
    host_test.answer_lookup("db.example:8081", Ok(&[1, 2]));
    host_test.complete = false;
    host_test.answer_lookup(DB, Ok(&[2]));
    assert_eq!(host_test.servers(), ["db 10.0.0.12"]);
}

#[test]
fn a_leader_stays_when_the_number_in_its_name_changes() {
    let mut host_test = HostTest::new(&[("db", "db.example:8081")]);
    host_test.answer_lookup("db.example:8081", Ok(&[1, 2]));
    host_test.check("db", Replica(Some(5)));
    host_test.check("db.2", Leader(Some(5)));
    assert_eq!(host_test.test_agent.writer(), Some(2));
    for _ in 0..3 {
        host_test.check("db", Timeout);
    }
    for _ in 0..5 {
        host_test.answer_lookup("db.example:8081", Ok(&[2]));
    }
    assert_eq!(host_test.servers(), ["db 10.0.0.12"]);
    assert_eq!(host_test.test_agent.writer(), Some(2));
}

#[test]
fn an_address_that_dns_returns_for_another_host_is_removed_at_once() {
    let mut host_test = HostTest::new(&[("a", "a:8081"), ("b", "b:8081"), ("c", "c:8081")]);
    host_test.answer_lookup("a:8081", Ok(&[1]));
    host_test.answer_lookup("b:8081", Ok(&[2]));
    host_test.answer_lookup("a:8081", Err("DNS has no such name"));
    let before = ["a 10.0.0.11", "b 10.0.0.12", "c 0.0.0.0"];
    assert_eq!(host_test.servers(), before);
    host_test.answer_lookup("c:8081", Ok(&[1]));
    let after = ["b 10.0.0.12", "c 10.0.0.11", "a 0.0.0.0"];
    assert_eq!(host_test.servers(), after);
}

#[test]
fn an_address_of_two_hosts_stays_although_some_answers_lack_it() {
    let mut host_test = HostTest::new(&[("a", "a:8081"), ("all", "all:8081")]);
    host_test.answer_lookup("a:8081", Ok(&[1]));
    for answer in [&[1, 2][..], &[2], &[1, 2], &[2], &[1, 2]] {
        host_test.answer_lookup("all:8081", Ok(answer));
    }
    for _ in 0..3 {
        host_test.answer_lookup("all:8081", Ok(&[2]));
        host_test.answer_lookup("a:8081", Ok(&[1]));
        let addresses = host_test.answers[&host("all:8081")].to_string();
        assert_eq!(addresses, "10.0.0.12, 10.0.0.11");
    }
}

#[test]
fn each_address_of_a_host_is_a_server_with_a_stable_name() {
    let mut host_test = HostTest::new(&[("kv", "kv.example:8081"), ("n3", "10.0.0.13:8081")]);
    host_test.answer_lookup("kv.example:8081", Ok(&[1, 2]));
    let both = ["kv 10.0.0.11", "kv.2 10.0.0.12", "n3 10.0.0.13"];
    assert_eq!(host_test.servers(), both);
    // An address in the configuration file has priority over a resolved one.
    for _ in 0..5 {
        host_test.answer_lookup("kv.example:8081", Ok(&[3, 2]));
    }
    assert_eq!(host_test.servers(), ["kv.2 10.0.0.12", "n3 10.0.0.13"]);
    host_test.answer_lookup("kv.example:8081", Ok(&[2, 1]));
    assert_eq!(host_test.servers(), both);
}

#[test]
fn an_incomplete_answer_removes_no_server() {
    let mut host_test = HostTest::new(&[("kv", "_kv._tcp.example")]);
    host_test.answer_lookup("_kv._tcp.example", Ok(&[1, 2]));
    let report = Ok(Answer {
        addresses: vec![server_address(2), server_address(3)],
        ttl: TTL,
        complete: false,
        is_from_docker: false,
    });
    let host = host("_kv._tcp.example");
    host_test.handle(Event::HostResolved {
        host: host.clone(),
        report,
    });
    assert_eq!(
        host_test.answers[&host].to_string(),
        "10.0.0.11, 10.0.0.12, 10.0.0.13"
    );
}

#[test]
fn the_last_answer_stays_valid_while_dns_fails() {
    let mut host_test = HostTest::new(&[("db", "db.example:8081")]);
    host_test.answer_lookup("db.example:8081", Ok(&[1]));
    host_test.check("db", Leader(Some(5)));
    let unresolved = |actions: &[Action]| {
        problems_with(actions, |source| {
            matches!(source, ProblemSource::HostName(_))
        })
    };
    let after_error = host_test.answer_lookup("db.example:8081", Err("away"));
    assert_eq!(unresolved(&after_error), [Some("away".to_owned())]);
    // An answer without a usable address (empty, or only a VIP) is a failure, too. Only the first
    // of several failures in a row is reported.
    let after_empty_answer = host_test.answer_lookup("db.example:8081", Ok(&[]));
    assert_eq!(unresolved(&after_empty_answer), []);
    let vip = host_test.answer_lookup("db.example:8081", Ok(&[90]));
    assert_eq!(unresolved(&vip), []);
    assert_eq!(host_test.test_agent.writer(), Some(1));
    let status = host_test.test_agent.agent.status(host_test.test_agent.now);
    let reason = &explanations(&status.pools[0].servers[0])[0];
    assert!(
        reason.contains("db.example:8081 is 10.0.0.11:8081"),
        "{reason}"
    );
    assert!(reason.contains("last lookup failed"), "{reason}");
    let after_recovery = host_test.answer_lookup("db.example:8081", Ok(&[1]));
    assert_eq!(unresolved(&after_recovery), [None]);
}

#[test]
fn a_host_is_looked_up_after_its_ttl_and_after_a_failed_check() {
    let mut host_test = HostTest::new(&[("db", "db.example:8081")]);
    assert_eq!(host_test.count_lookups_during(TICK * 3), 1);
    assert_eq!(
        host_test.count_lookups_during(TTL * 2),
        0,
        "one lookup at a time"
    );
    host_test.answer_lookup("db.example:8081", Ok(&[1]));
    host_test.check("db", Leader(Some(5)));
    assert_eq!(host_test.count_lookups_during(TTL - TICK), 0);
    assert_eq!(host_test.count_lookups_during(TICK), 1);
    host_test.answer_lookup("db.example:8081", Ok(&[1]));
    host_test.test_agent.wait(TTL / 2);
    host_test.check("db", Timeout);
    assert_eq!(host_test.count_lookups_during(TICK), 1);
    // If the server stays unreachable, not every failed check causes a lookup.
    host_test.answer_lookup("db.example:8081", Ok(&[1]));
    host_test.check("db", Timeout);
    assert_eq!(host_test.count_lookups_during(TICK * 5), 0);
}

#[test]
fn a_start_without_dns_uses_the_servers_with_an_address() {
    let mut host_test = HostTest::new(&[("n1", "10.0.0.11:8081"), ("db", "db.example:8081")]);
    host_test.check("n1", Leader(Some(4)));
    // The other server may lead in a newer term.
    assert_eq!(host_test.test_agent.writer(), None);
    host_test.answer_lookup("db.example:8081", Err("no DNS server answers"));
    assert_eq!(host_test.test_agent.writer(), Some(1));
    let status = host_test.test_agent.agent.status(host_test.test_agent.now);
    let db = &status.pools[0].servers[1];
    let expected = "db.example:8081: cannot be looked up: no DNS server answers";
    assert_eq!(
        (db.state, db.unreachable.as_deref()),
        (ServerState::Down, Some(expected))
    );
    assert_eq!(crate::coordination::why_not_ready(&status, &[]), None);
}

#[test]
fn no_leader_is_selected_before_all_hosts_are_resolved_and_checked() {
    let mut host_test = HostTest::new(&[("a", "a:8081"), ("b", "b:8081")]);
    host_test.answer_lookup("a:8081", Err("away"));
    host_test.answer_lookup("b:8081", Err("away"));
    host_test.answer_lookup("a:8081", Ok(&[1]));
    host_test.check("a", Leader(Some(4)));
    assert_eq!(host_test.test_agent.writer(), None);
    host_test.answer_lookup("b:8081", Ok(&[2]));
    assert_eq!(host_test.test_agent.writer(), None);
    host_test.check("b", Leader(Some(5)));
    assert_eq!(host_test.test_agent.writer(), Some(2));
}

#[test]
fn complete_answers_never_rotate() {
    let headless = "db.shop.svc.cluster.local:8081";
    for (name, is_from_docker, has_key) in [
        (DB, true, false),
        (DB, false, true),
        (headless, false, false),
    ] {
        let mut host_test = HostTest::new(&[("db", name)]);
        host_test.is_from_docker = is_from_docker;
        if has_key {
            host_test.file.pools.get_mut("kv").unwrap().dns_answers = DnsAnswers::Complete;
        }
        for number in [1, 2, 1, 2, 1] {
            host_test.test_agent.now += TTL;
            host_test.answer_lookup(name, Ok(&[number]));
            assert_eq!(
                host_test.servers(),
                [format!("db 10.0.0.1{number}")],
                "{name}"
            );
        }
    }
}

#[test]
fn the_last_container_of_a_name_is_removed_while_its_address_still_answers() {
    let mut host_test = HostTest::new(&[("db", DB)]);
    host_test.is_from_docker = true;
    host_test.answer_lookup(DB, Ok(&[1]));
    host_test.check("db", Replica(Some(5)));
    host_test.answer_lookup(DB, Err("no DNS server answers"));
    assert_eq!(
        host_test.servers(),
        ["db 10.0.0.11"],
        "Docker may be restarting"
    );
    host_test.answer_lookup(DB, Err(NO_NAME));
    assert_eq!(host_test.servers(), ["db 0.0.0.0"]);
}
