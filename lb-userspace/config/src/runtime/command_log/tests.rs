//! Balancers that exchange their logs in any order get the same overrides and pauses.

use proptest::prelude::*;

use super::*;
use crate::model::{AdminState, Config};
use crate::runtime::change::Change;
use crate::runtime::pauses::Pauses;

const SECOND: Duration = Duration::from_secs(1);

fn file(servers: &[&str]) -> Config {
    let servers = servers.iter().zip(1..);
    let servers =
        servers.map(|(name, i)| format!("{{ name = {name:?}, address = \"10.0.0.{i}:80\" }}"));
    let servers = servers.collect::<Vec<_>>().join(",");
    let service = "listen = \"10.0.0.100:80\"\npool = \"p\"\nroute = \"any\"";
    Config::parse(&format!(
        "[pool.p]\nserver = [{servers}]\n[service.s]\n{service}"
    ))
    .unwrap()
}

/// A balancer whose system clock is wrong by some hours.
struct Host {
    address: IpAddr,
    file: Config,
    clock: Clock,
    log: CommandLog,
    overrides: Overrides,
    pauses: Pauses,
}

impl Host {
    fn new(number: u8, hours: i64) -> Self {
        Self {
            address: [10, 0, 1, number].into(),
            file: file(&["a", "b", "c"]),
            clock: Clock::for_test().stepped(hours),
            log: CommandLog::default(),
            overrides: Overrides::default(),
            pauses: Pauses::default(),
        }
    }

    fn apply(&mut self, command: &Command, age: Duration) -> Result<(), String> {
        let (file, clock) = (&self.file, self.clock);
        match command {
            Command::Change(change) => self.overrides.repeat(file, change, clock.before(age)),
            _ => self.pauses.repeat(file, command, age, clock),
        }
    }

    fn run(&mut self, command: Command, is_local: bool) -> Option<Stamp> {
        self.apply(&command, Duration::ZERO).ok()?;
        Some(self.log.record(command, self.address, is_local, self.clock))
    }

    fn apply_due(&mut self) {
        for due in self.log.due(self.clock) {
            let result = self.apply(&due.command, due.age);
            self.log.finish(due.stamp, result);
        }
    }

    fn reboot(&mut self) {
        (self.log, self.overrides, self.pauses) = Default::default();
    }

    fn reload(&mut self, servers: &[&str]) {
        self.file = file(servers);
        self.overrides.remove_invalid(&self.file);
        self.log.retry(&self.overrides);
        self.apply_due();
    }

    fn pause_left(&self) -> Option<Duration> {
        let mut config = self.file.clone();
        self.pauses.apply_to(&mut config, self.clock);
        let pause = config.services["s"].pause;
        pause.map(|pause| pause.until - self.clock.now)
    }

    fn describe(&self) -> String {
        let all = self.overrides.iter();
        let all = all.map(|((_, server), what)| format!("{server}: {what}"));
        all.collect::<Vec<_>>().join("; ")
    }
}

fn hosts() -> [Host; 3] {
    [Host::new(1, 0), Host::new(2, 5), Host::new(3, -5)]
}

fn wait(hosts: &mut [Host], time: Duration) {
    for host in hosts {
        host.clock = host.clock.after(time);
    }
}

fn send(hosts: &mut [Host], from: usize, to: usize) {
    let Host { log, clock, .. } = &hosts[from];
    let json = serde_json::to_string(&log.report(*clock)).unwrap();
    let (time_ms, to) = (log.shared_time_ms(*clock), &mut hosts[to]);
    let reported: Vec<ReportedCommand> = serde_json::from_str(&json).unwrap();
    to.log.follow_peer_time(time_ms, to.clock);
    to.log.merge(&reported, to.clock);
    to.apply_due();
}

fn connect_all(hosts: &mut [Host]) {
    for (from, to) in [(0, 1), (1, 2), (2, 1), (1, 0)] {
        send(hosts, from, to);
    }
}

fn state(server: &str, state: AdminState) -> Command {
    Command::Change(Change::State {
        pool: "p".into(),
        server: server.into(),
        state,
        deadline_ms: None,
    })
}

fn weight(server: &str, weight: u32) -> Command {
    Command::Change(Change::Weight {
        pool: "p".into(),
        server: server.into(),
        weight,
    })
}

fn clear(server: Option<&str>) -> Command {
    Command::Change(Change::Clear {
        pool: server.map(|_| "p".into()),
        server: server.map(Into::into),
    })
}

fn pause(seconds: u64) -> Command {
    Command::Pause {
        drain_ms: None,
        listener: "s".into(),
        timeout_ms: seconds * 1000,
        drain: true,
    }
}

fn resume() -> Command {
    let listener = "s".into();
    Command::Resume { listener }
}

#[test]
fn a_command_reaches_a_rebooted_balancer_through_a_third_one() {
    let mut hosts = hosts();
    let command = state("a", AdminState::Drain);
    let stamp = hosts[0].run(command.clone(), false).unwrap();
    send(&mut hosts, 0, 1);
    hosts[0].reboot();
    let result =
        |host: &Host| ReportedCommand::result(&host.log.report(host.clock), stamp, &command);
    assert_eq!((result(&hosts[1]), result(&hosts[2])), (Some(Ok(())), None));
    assert!(hosts[1].log.is_ahead_of(&[]));
    connect_all(&mut hosts);
    for host in &hosts {
        assert_eq!(host.describe(), "a: drain");
        assert!(!host.log.is_ahead_of(&hosts[0].log.report(host.clock)));
    }
}

#[test]
fn a_returning_balancer_brings_back_nothing_whatever_its_clock_says() {
    for (absent, present) in [(1, 2), (2, 1)] {
        let mut hosts = hosts();
        connect_all(&mut hosts);
        wait(&mut hosts, SECOND);
        hosts[absent].clock = hosts[absent].clock.stepped(24);
        // The other balancers never get these commands.
        hosts[absent].run(state("a", AdminState::Maint), false);
        hosts[absent].run(weight("b", 3), true);
        hosts[absent].run(pause(600), false);
        wait(&mut hosts, SECOND);
        hosts[present].run(clear(None), false);
        hosts[present].run(resume(), false);
        hosts[present].run(weight("c", 2), false);
        connect_all(&mut hosts);
        for host in &hosts {
            assert_eq!(
                (&*host.describe(), host.pause_left()),
                ("c: weight 2", None)
            );
        }
    }
}

#[test]
fn a_pause_ends_at_the_same_time_everywhere() {
    let mut hosts = hosts();
    hosts[0].run(pause(60), false);
    let delayed = hosts[0].log.report(hosts[0].clock);
    wait(&mut hosts, 10 * SECOND);
    hosts[1].log.merge(&delayed, hosts[1].clock);
    hosts[1].apply_due();
    assert_eq!(hosts[1].pause_left(), Some(60 * SECOND));
    send(&mut hosts, 0, 1);
    assert_eq!(hosts[1].pause_left(), Some(50 * SECOND));
    // A pause that has expired would reset the connections, because it has a drain.
    wait(&mut hosts, 50 * SECOND);
    send(&mut hosts, 1, 2);
    assert_eq!(hosts[2].pause_left(), None);
}

#[test]
fn a_local_command_stays_local_until_a_later_command_replaces_it() {
    let mut hosts = hosts();
    connect_all(&mut hosts);
    hosts[0].run(weight("a", 2), false);
    wait(&mut hosts, SECOND);
    hosts[1].run(weight("a", 3), true);
    connect_all(&mut hosts);
    let weights = hosts.each_ref().map(Host::describe);
    assert_eq!(weights, ["a: weight 2", "a: weight 3", "a: weight 2"]);
    wait(&mut hosts, SECOND);
    hosts[2].run(weight("a", 4), false);
    connect_all(&mut hosts);
    assert_eq!(hosts[1].describe(), "a: weight 4");
}

#[test]
fn a_refused_command_waits_for_its_server_until_all_balancers_refuse_it() {
    let mut hosts = hosts();
    hosts[1].reload(&["a", "b"]);
    let command = state("c", AdminState::Maint);
    let stamp = hosts[0].run(command.clone(), false).unwrap();
    connect_all(&mut hosts);
    let reported = hosts[1].log.report(hosts[1].clock);
    let refusal = "pool p has no server c; known: a, b".to_owned();
    let result = ReportedCommand::result(&reported, stamp, &command);
    assert_eq!(result, Some(Err(refusal)));
    let others = hosts[0].log.report(hosts[0].clock);
    assert!(!hosts[1].log.drop_refused(&[&others]));
    hosts[1].reload(&["a", "b", "c"]);
    assert_eq!(hosts[1].describe(), "c: maint");

    hosts.iter_mut().for_each(|host| host.reload(&["a", "b"]));
    let [_, second, third] = hosts.each_ref().map(|host| host.log.report(host.clock));
    assert!(hosts[0].log.drop_refused(&[&second, &third]));
    connect_all(&mut hosts);
    for host in &mut hosts {
        host.reload(&["a", "b", "c"]);
        assert_eq!(host.describe(), "");
    }
}

#[test]
fn the_log_does_not_grow_with_servers_that_have_left() {
    let mut hosts = hosts();
    hosts[0].run(weight("a", 2), false);
    for number in 0..UNDOS_MAX + 5 {
        hosts[0].run(clear(Some(&format!("x{number}"))), false);
    }
    assert_eq!(hosts[0].log.entries.len(), UNDOS_MAX + 1);
    assert_eq!(hosts[0].log.entries[0].command, weight("a", 2));
}

fn any_command() -> impl Strategy<Value = Command> {
    let server = || prop::sample::select(vec!["a", "b", "new"]);
    let add = |port: u16| Change::Add {
        pool: "p".into(),
        server: "new".into(),
        address: format!("10.0.0.9:{port}").parse().unwrap(),
        weight: None,
        check_port: None,
        max_connections: None,
    };
    let remove = Change::Remove {
        pool: "p".into(),
        server: "a".into(),
    };
    prop_oneof![
        (server(), 1..4_u32).prop_map(|(server, value)| weight(server, value)),
        (server(), prop::sample::select(AdminState::ALL)).prop_map(|(s, value)| state(s, value)),
        prop::option::of(server()).prop_map(clear),
        (80..82_u16).prop_map(move |port| Command::Change(add(port))),
        Just(Command::Change(remove)),
        (1..30_u64).prop_map(pause),
        Just(resume()),
    ]
}

proptest! {
    #[test]
    fn all_balancers_end_like_a_balancer_that_gets_the_log_at_once(
        steps in prop::collection::vec((0..3_usize, any_command(), 0..12_usize), 1..25),
    ) {
        let mut hosts = hosts();
        for (host, command, next) in steps {
            wait(&mut hosts, SECOND);
            hosts[host].run(command, false);
            match next {
                0..3 => send(&mut hosts, host, next),
                3 => hosts[host].reboot(),
                _ => {}
            }
        }
        connect_all(&mut hosts);
        let result = |host: &Host| (host.describe(), host.pause_left().unwrap_or_default());
        let results = hosts.each_ref().map(result);
        hosts[0].reboot();
        send(&mut hosts, 1, 0);
        for found in results {
            prop_assert_eq!(found, result(&hosts[0]));
        }
    }
}
