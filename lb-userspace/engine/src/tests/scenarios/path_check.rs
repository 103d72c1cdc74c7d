//! The path check: which servers are probed, the verdicts, and their effects.

use std::net::IpAddr;

use lb_config::{Firewall, Mode};

use super::*;
use crate::durations::PROBE_TIMEOUT;
use crate::{PathProbe, ProbeResult};

const ANSWERED: ProbeResult = ProbeResult::Answered {
    has_served_client: false,
};
const LOST: ProbeResult = ProbeResult::Lost {
    has_served_client: false,
};
const LOST_BESIDE_CLIENT: ProbeResult = ProbeResult::Lost {
    has_served_client: true,
};

const fn seconds(count: u64) -> Duration {
    Duration::from_secs(count)
}

fn source() -> IpAddr {
    next_hop().snat
}

fn with_fallback() -> Config {
    Config {
        firewall: Firewall::Obey,
        has_default_interfaces: true,
        ..write_and_read()
    }
}

/// An agent whose health checks pass, and whose probes get a result after their timeout.
struct Network {
    test: TestAgent,
    in_flight: Vec<(Instant, PathProbe)>,
    /// The server of each probe so far.
    probed: Vec<u8>,
    /// All other actions so far.
    actions: Vec<Action>,
    leader: u8,
}

impl Network {
    fn new(config: Config) -> Self {
        Self::around(TestAgent::with_leader(config))
    }

    fn around(mut test: TestAgent) -> Self {
        test.agent.set_own_addresses(&[source()]);
        let rules = crate::host_rules::HostRules {
            is_loaded: true,
            ..Default::default()
        };
        test.handle(Event::HostRules {
            rules: rules.into(),
        });
        Self {
            test,
            in_flight: Vec::new(),
            probed: Vec::new(),
            actions: Vec::new(),
            leader: 1,
        }
    }

    /// Lets `time` pass. `result` gets the number of the probe's server.
    fn run(&mut self, time: Duration, mut result: impl FnMut(u8) -> ProbeResult) {
        self.run_with(time, |probe| result(number_of(probe)));
    }

    fn run_with(&mut self, time: Duration, mut result: impl FnMut(&PathProbe) -> ProbeResult) {
        let end = self.test.now + time;
        while self.test.now < end {
            let mut actions = self.test.wait(TICK);
            let term = Some(4 + u64::from(self.leader));
            for number in 1..=3 {
                let role = if number == self.leader {
                    Leader
                } else {
                    Replica
                };
                actions.extend(self.test.check(number, role(term)));
            }
            let now = self.test.now;
            let ended = self.in_flight.extract_if(.., |(end, _)| *end <= now);
            let results = ended.map(|(_, probe)| (probe.path, result(&probe)));
            let results = results.collect();
            actions.extend(self.test.handle(Event::PathsProbed { results }));
            for action in actions {
                let Action::ProbePaths(probes) = action else {
                    self.actions.push(action);
                    continue;
                };
                self.probed.extend(probes.iter().map(number_of));
                let probes = probes.into_iter().map(|probe| (now + PROBE_TIMEOUT, probe));
                self.in_flight.extend(probes);
            }
        }
    }

    fn fail_client(&mut self, port: u16, number: u8) {
        let (id, failure) = (self.test.id(port, number), crate::ClientFailure::Unanswered);
        self.test.handle(Event::ClientFailed { id, failure });
    }

    fn proxied(&self) -> Vec<u16> {
        let services = &self.test.agent.installed().services;
        let is_proxied = |port: &u16| services[&vip(*port)].settings.is_proxied;
        [WRITE, READ].into_iter().filter(is_proxied).collect()
    }

    fn broken(&self) -> Vec<String> {
        let status = self.test.agent.status(self.test.now);
        let servers = status.pools[0].servers.iter();
        let broken = servers.filter(|server| server.broken_paths == [source()]);
        broken.map(|server| server.name.to_string()).collect()
    }

    /// Returns `is_broken` of each notice about a path.
    fn notices(&self) -> Vec<bool> {
        let notices = self.actions.iter().filter_map(|action| match action {
            Action::Notice(Notice::Path { is_broken, .. }) => Some(*is_broken),
            _ => None,
        });
        notices.collect()
    }
}

fn number_of(probe: &PathProbe) -> u8 {
    let mut numbers = 1..=3;
    let number = numbers.find(|&number| server_address(number) == probe.path.server);
    number.unwrap()
}

fn all_answer(_: u8) -> ProbeResult {
    ANSWERED
}

/// Returns results in which only the path to one server is broken.
fn without(broken: u8) -> impl Fn(u8) -> ProbeResult {
    move |number| {
        if number == broken { LOST } else { ANSWERED }
    }
}

#[test]
fn each_server_is_probed_at_once_and_then_each_minute() {
    let mut network = Network::new(with_fallback());
    network.run(seconds(60), all_answer);
    assert_eq!(network.probed, [1, 2, 3]);
    network.run(seconds(2), all_answer);
    assert_eq!(network.probed, [1, 2, 3, 1, 2, 3]);
    assert_eq!((network.proxied(), network.notices()), (vec![], vec![]));
}

#[test]
fn a_failed_client_a_new_route_and_a_return_cause_a_probe() {
    let mut network = Network::new(with_fallback());
    network.run(seconds(5), all_answer);
    network.probed.clear();
    network.fail_client(WRITE, 1);
    network.run(seconds(2), all_answer);
    assert_eq!(network.probed, [1]);

    let server = server_address(2).ip();
    let route = Ok(next_hop());
    network.test.handle(Event::RouteChanged { server, route });
    network.run(seconds(2), all_answer);
    assert_eq!(network.probed, [1, 2]);

    network.test.fail(3, Refused);
    network.test.wait(TICK);
    network.run(seconds(2), all_answer);
    assert_eq!(network.probed, [1, 2, 3]);
}

#[test]
fn the_proxy_serves_while_a_service_uses_a_broken_path() {
    let mut network = Network::new(with_fallback());
    network.run(seconds(4), without(2));
    assert_eq!(
        (network.broken(), network.proxied()),
        (vec!["n2".to_owned()], vec![READ])
    );
    assert_eq!(network.test.targets(READ), [2, 3]);
    assert_eq!(reset_targets(&network.actions), []);
    assert!(network.test.agent.silent_services().is_empty());
    let concerns = network.test.agent.path_concerns();
    let [concern] = &concerns[..] else {
        panic!("{concerns:?}");
    };
    let address = server_address(2);
    let names = format!("kv/n2 at {address} from the source address {}", source());
    assert!(concern.what.contains(&names), "{concern:?}");
    assert!(
        concern.mend.ends_with("the proxy serves read."),
        "{concern:?}"
    );

    // The verdict is already known, so the failover does not wait for it.
    network.leader = 2;
    network.run(2 * TICK, without(2));
    assert_eq!(
        (network.test.writer(), network.proxied()),
        (Some(2), vec![WRITE])
    );
    assert_eq!(network.notices(), [true]);
}

#[test]
fn a_broken_path_works_again_after_30_seconds_of_answers() {
    let mut network = Network::new(with_fallback());
    network.run(seconds(4), without(1));
    network.run(seconds(30), all_answer);
    network.run(seconds(11), without(1));
    network.run(seconds(30), all_answer);
    assert_eq!(network.proxied(), [WRITE]);
    network.run(seconds(15), all_answer);
    assert_eq!(
        (network.proxied(), network.notices()),
        (vec![], vec![true, false])
    );
    assert_eq!(reset_targets(&network.actions), []);
}

#[test]
fn probes_without_an_answer_become_rare_even_if_clients_fail() {
    for result in [ProbeResult::Inconclusive, LOST, LOST_BESIDE_CLIENT] {
        let mut network = Network::new(write_and_read());
        let mut probes_in = |time| {
            network.probed.clear();
            for _ in 0..time / 5 {
                network.fail_client(WRITE, 1);
                network.run(seconds(5), |_| result);
            }
            network.probed.iter().filter(|&&number| number == 1).count()
        };
        probes_in(100);
        let series = if result == LOST_BESIDE_CLIENT { 2 } else { 1 };
        assert_eq!(probes_in(125), 2 * series, "{result:?}");
    }
}

#[test]
fn after_a_long_time_without_answers_a_change_takes_a_minute_longer_at_most() {
    let mut network = Network::new(with_fallback());
    network.run(seconds(200), |_| ProbeResult::Inconclusive);
    network.run(seconds(65), without(1));
    assert_eq!(network.proxied(), [WRITE]);
    network.run(seconds(200), without(1));
    network.run(seconds(95), all_answer);
    assert_eq!(network.proxied(), [0; 0]);

    // An answer has brought the short waits back.
    network.run(seconds(1), all_answer);
    network.fail_client(WRITE, 1);
    network.run(seconds(5), without(1));
    assert_eq!(network.proxied(), [WRITE]);
}

#[test]
fn an_answer_a_failed_control_or_a_served_client_ends_a_series_of_losses() {
    for last in [ANSWERED, ProbeResult::Inconclusive, LOST_BESIDE_CLIENT] {
        let mut network = Network::new(with_fallback());
        let mut results = [LOST, LOST, LOST, LOST, last].into_iter().cycle();
        network.run(seconds(130), |number| match number {
            1 => results.next().unwrap(),
            _ => ANSWERED,
        });
        assert!(network.probed.iter().filter(|&&number| number == 1).count() >= 15);
        assert_eq!(
            (network.proxied(), network.notices()),
            (vec![], vec![]),
            "{last:?}"
        );
    }
}

#[test]
fn without_the_proxy_a_broken_path_is_a_silent_server_until_a_client_is_served() {
    let mut network = Network::new(write_and_read());
    network.run(seconds(4), without(1));
    assert_eq!(
        (network.test.writer(), network.proxied()),
        (Some(1), vec![])
    );
    let silent = network.test.agent.silent_services();
    assert_eq!(
        Vec::from_iter(silent.keys().map(ToString::to_string)),
        ["write"]
    );
    assert!(
        network
            .test
            .concerns()
            .contains("Clients of write get no answer from n1")
    );
    network.run(seconds(6), |_| LOST_BESIDE_CLIENT);
    assert!(network.test.agent.silent_services().is_empty());
    assert_eq!(network.notices(), [true, false]);

    network.run(seconds(10), without(1));
    let has_served_client = true;
    network.run(seconds(6), |_| ProbeResult::Answered { has_served_client });
    assert_eq!(network.notices(), [true, false, true, false]);
}

#[test]
fn a_balancer_without_the_vip_only_remembers_a_verdict_for_its_readiness() {
    let mut network = Network::new(write_and_read());
    network.run(seconds(4), without(1));
    network.test.agent.set_own_addresses(&[]);
    network.probed.clear();
    network.run(seconds(290), without(1));
    assert_eq!((network.broken(), &network.probed), (vec![], &vec![]));
    assert_eq!(network.test.agent.silent_services().len(), 1);
    network.run(seconds(20), without(1));
    assert!(network.test.agent.silent_services().is_empty());
}

#[test]
fn a_formerly_broken_path_takes_the_proxy_until_its_first_answer() {
    let mut network = Network::new(with_fallback());
    network.run(seconds(4), without(1));
    network.test.agent.set_own_addresses(&[]);
    network.run(seconds(2), without(1));
    assert_eq!(network.proxied(), [0; 0]);
    network.test.agent.set_own_addresses(&[source()]);
    network.run(seconds(2), |_| ProbeResult::Inconclusive);
    assert_eq!(network.proxied(), [WRITE]);
    let concerns = network.test.agent.path_concerns();
    let note = "The proxy serves write, because not all servers have answered the path check yet.";
    assert_eq!(Vec::from_iter(concerns.iter().map(|it| &it.what)), [note]);
    network.run(seconds(6), all_answer);
    assert_eq!(network.test.agent.path_concerns(), []);
    assert_eq!(
        (network.proxied(), network.notices()),
        (vec![], vec![true, false])
    );
}

#[test]
fn a_restart_sends_no_client_to_a_broken_path() {
    let mut network = Network::new(with_fallback());
    network.run(seconds(4), without(1));
    let installed = network.test.agent.installed().clone();
    for (results, expected) in [(without(1), vec![WRITE]), (without(0), vec![])] {
        let mut next = Network::around(TestAgent::adopting(with_fallback(), installed.clone()));
        next.run(5 * TICK, &results);
        for _ in 0..60 {
            assert!(next.proxied() == [WRITE] || next.proxied() == expected);
            next.run(TICK, &results);
        }
        assert_eq!(next.proxied(), expected);
    }
}

#[test]
fn what_cannot_be_probed_is_not_broken() {
    let changes: [fn(&mut Config); 4] = [
        |config| config.path_check = false,
        |config| config.snat.addresses = vec![[10, 0, 0, 99].into()],
        |config| {
            let services = config.services.values_mut();
            services.for_each(|service| service.mode = Mode::Dsr);
        },
        |config| {
            config.peers = Some(lb_config::Peers {
                delivery: lb_config::Delivery::Direct,
                ..pair()
            });
        },
    ];
    for (index, change) in changes.into_iter().enumerate() {
        let mut config = with_fallback();
        change(&mut config);
        let mut network = Network::new(config);
        network.run(seconds(6), |_| LOST);
        assert_eq!(
            (&network.probed, network.proxied()),
            (&vec![], vec![]),
            "{index}"
        );
    }
}

#[test]
fn no_probe_is_sent_to_this_host_or_before_the_connections_of_the_peers_have_arrived() {
    let mut network = Network::new(with_fallback());
    let route = Ok(crate::NextHop {
        local: true,
        ..next_hop()
    });
    let server = server_address(2).ip();
    network.test.handle(Event::RouteChanged { server, route });
    network.test.agent.set_awaits_connections(true);
    network.run(seconds(2), all_answer);
    assert_eq!(network.probed, [0; 0]);
    network.test.agent.set_awaits_connections(false);
    network.run(TICK, all_answer);
    assert_eq!(network.probed, [1, 3]);
}

#[test]
fn a_cloud_gets_time_to_assign_the_vip() {
    let start = || {
        let vips = lb_config::Vips::External;
        let mut network = Network::new(Config {
            vips,
            ..with_fallback()
        });
        network.test.agent.set_own_addresses(&[]);
        network.run(seconds(1), all_answer);
        network
            .test
            .agent
            .change_own_addresses(&[source()], network.test.now);
        network.run(seconds(100), |_| LOST);
        assert_eq!(network.notices(), [false; 0]);
        network
    };
    // Another server's answer, a client and the time each show that the VIP has arrived.
    let mut network = start();
    network.run(seconds(10), without(1));
    assert_eq!(network.broken(), ["n1"]);

    let mut network = start();
    network.fail_client(WRITE, 1);
    network.run(seconds(5), |_| LOST);
    assert_eq!(network.proxied().first(), Some(&WRITE));

    let mut network = start();
    network.run(seconds(30), |_| LOST);
    assert_eq!(network.broken().len(), 3);
}

#[test]
fn the_clients_of_one_source_address_do_not_hide_that_another_is_blocked() {
    let (mut config, other) = (with_fallback(), IpAddr::from([10, 0, 0, 101]));
    config.snat.addresses = vec![source(), other];
    let mut network = Network::new(config);
    network.test.agent.set_own_addresses(&[source(), other]);
    network.run_with(seconds(20), |probe| {
        let is_blocked = probe.path.source == source() && number_of(probe) == 1;
        if is_blocked {
            LOST_BESIDE_CLIENT
        } else {
            ANSWERED
        }
    });
    assert_eq!(
        (network.proxied(), network.notices()),
        (vec![WRITE], vec![true])
    );
}

#[test]
fn a_new_source_address_of_the_route_can_repair_a_path() {
    let mut network = Network::new(write_and_read());
    network.run(seconds(4), without(1));
    let snat = IpAddr::from([10, 0, 0, 101]);
    network.test.agent.set_own_addresses(&[source(), snat]);
    let (server, route) = (
        server_address(1).ip(),
        Ok(crate::NextHop { snat, ..next_hop() }),
    );
    network.test.handle(Event::RouteChanged { server, route });
    network.run(seconds(2), all_answer);
    assert!(network.test.agent.silent_services().is_empty());
}

#[test]
fn the_clients_decide_about_a_server_only_if_the_probes_cannot() {
    for (result, silent_services) in [(ProbeResult::Inconclusive, 1), (ANSWERED, 0)] {
        let mut network = Network::new(with_fallback());
        for _ in 0..12 {
            network.fail_client(WRITE, 1);
            let counts = vec![0; 10];
            network.test.handle(Event::Established { counts });
            network.run(seconds(1), |_| result);
        }
        assert_eq!(network.test.agent.silent_services().len(), silent_services);
    }
}
