//! Tests of the agent in typical situations, with simulated time.

mod backup_and_slow_start;
mod certificates;
mod clusters;
mod disconnected_replicas;
mod discovery;
mod failing_requests;
mod first_algorithm;
mod health;
mod hosts;
#[cfg(debug_assertions)]
mod invariants;
mod leaderless_time;
mod leadership;
mod lease;
mod logins;
mod majority;
mod open_connections;
mod owner_rules;
mod path_check;
mod paths;
mod pauses;
mod peers;
mod readers;
mod reloads;
mod replicas;
mod replication;
mod restarts;
mod sentinels;
mod server_ports;
mod services;
mod sources;
mod suspicion;
mod terms;
mod unchecked;
mod watch;
mod without_terms;

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use Response::{
    CheckPortRefused, Leader, LeaderWithServicePortRefused, LeaderWithServicePortTimeout, NoRole,
    NotChecked, Refused, Replica, ReplicaOf, Timeout,
};
use lb_api::{ServerState, ServiceState};
use lb_common::tables::target::TargetId;
use lb_config::{Algorithm, Config, ConnectionAction, Route, Service};

use crate::tests::fixtures::*;
use crate::{Action, Agent, CheckInterval, Event, KernelTables, Notice, Op, ProblemSource, TICK};

const WRITE: u16 = 8080;
const READ: u16 = 8081;
const DRAIN: Duration = Service::DRAIN_TIMEOUT;

/// Changes `config` as `lb drain` does for server `number`.
fn drain_server(config: &mut Config, number: usize, since: Instant, deadline: Duration) {
    for pool in config.pools.values_mut() {
        let (server, deadline) = (&mut pool.servers[number - 1], Some(deadline));
        server.admin = lb_config::AdminState::Drain;
        server.drain = Some(lb_config::Drain { since, deadline });
    }
}

/// An agent with a simulated clock.
struct TestAgent {
    agent: Agent,
    now: Instant,
}

impl TestAgent {
    /// Creates an agent with routes to all servers, but without check results.
    fn new(config: Config) -> Self {
        Self::adopting(config, KernelTables::default())
    }

    fn adopting(config: Config, installed: KernelTables) -> Self {
        let now = Instant::now();
        let (agent, _) = Agent::new(config, installed, now);
        let mut test_agent = Self { agent, now };
        for number in 1..=3 {
            test_agent.handle(route_event(number));
        }
        test_agent
    }

    /// Creates an agent with n1 as the leader in term 5, and n2 and n3 as its replicas.
    fn with_leader(config: Config) -> Self {
        let mut test_agent = Self::new(config);
        test_agent.check(1, Leader(Some(5)));
        test_agent.check(2, Replica(Some(5)));
        test_agent.check(3, Replica(Some(5)));
        assert_eq!(test_agent.writer(), Some(1));
        test_agent
    }

    fn handle(&mut self, event: Event) -> Vec<Action> {
        self.agent.handle(self.now, event)
    }

    fn check(&mut self, number: u8, response: Response) -> Vec<Action> {
        self.handle(checked(self.now, number, response))
    }

    /// Fails `fall` checks of a server, one interval apart. Returns the actions of all of them.
    fn fail(&mut self, number: u8, response: Response) -> Vec<Action> {
        let mut actions = self.check(number, response);
        for _ in 1..pool().check.fall {
            self.now += INTERVAL;
            actions.extend(self.check(number, response));
        }
        actions
    }

    /// Advances the clock without check results.
    fn wait(&mut self, time: Duration) -> Vec<Action> {
        let end = self.now + time;
        let mut actions = Vec::new();
        while self.now < end {
            self.now += TICK.min(end - self.now);
            actions.extend(self.handle(Event::Tick));
        }
        actions
    }

    fn targets(&self, port: u16) -> Vec<u8> {
        let installed = self.agent.installed();
        let servers = installed
            .selectable(vip(port))
            .into_iter()
            .map(|id| installed.targets[&id].server);
        let numbers =
            servers.map(|address| (1..=3).find(|&n| server_address(n) == address).unwrap());
        numbers.collect::<BTreeSet<u8>>().into_iter().collect()
    }

    fn concerns(&self) -> String {
        let status = self.agent.status(self.now);
        format!("{:?}", status.concerns(&Default::default(), &[], &[]))
    }

    fn writer(&self) -> Option<u8> {
        let targets = self.targets(WRITE);
        assert!(targets.len() <= 1, "{targets:?}");
        targets.first().copied()
    }

    fn id(&self, port: u16, number: u8) -> TargetId {
        let installed = self.agent.installed();
        let service = installed.services[&vip(port)].id;
        let mut targets = installed.targets.iter();
        let found = targets.find(|(_, target)| {
            target.service == service && target.server == server_address(number)
        });
        *found.unwrap().0
    }

    fn problem(&self) -> Option<String> {
        self.agent.status(self.now).pools[0].problem.clone()
    }
}

/// Runs `lb accept` for a server.
fn accept(test_agent: &mut TestAgent, number: u8) -> Result<Option<u64>, String> {
    let server = format!("n{number}").as_str().into();
    let accepted = test_agent
        .agent
        .accept(test_agent.now, &"kv".into(), &server);
    accepted.map(|(term, _)| term)
}

fn explanations(server: &lb_api::ServerStatus) -> Vec<String> {
    server.why.iter().map(ToString::to_string).collect()
}

fn ops(actions: &[Action]) -> Vec<Op> {
    let plans = actions.iter().filter_map(|action| match action {
        Action::Apply(ops) => Some(ops.clone()),
        _ => None,
    });
    plans.flatten().collect()
}

fn reset_targets(actions: &[Action]) -> Vec<TargetId> {
    let ids = ops(actions).into_iter().filter_map(|op| match op {
        Op::ResetConnections { id } => Some(id),
        _ => None,
    });
    ids.collect()
}

fn requested_checks(actions: &[Action]) -> Vec<String> {
    let requests = actions.iter().filter_map(|action| match action {
        Action::CheckNow { server, .. } => Some(server.to_string()),
        _ => None,
    });
    requests.collect()
}

/// Returns the reported problems with the leader decision.
fn problems(actions: &[Action]) -> Vec<Option<String>> {
    problems_with(actions, |source| matches!(source, ProblemSource::Leader(_)))
}

fn problems_with(
    actions: &[Action],
    is_wanted: impl Fn(&ProblemSource) -> bool,
) -> Vec<Option<String>> {
    let problems = actions.iter().filter_map(|action| match action {
        Action::Notice(Notice::Problem { source, problem }) if is_wanted(source) => {
            Some(problem.clone())
        }
        _ => None,
    });
    problems.collect()
}
