//! Simulates random events and checks conditions after every step.
//!
//! There are three servers that may report anything at any time. Routes can appear and disappear,
//! clients connect, connections are counted, and the configuration changes. The agent can be killed
//! in the middle of a plan and started again. The kernel is a model with tables, generations and
//! connections. After every operation of every plan:
//!
//! - All write services together use at most one server.
//! - Slots only have installed targets that accept connections.
//! - The list of targets that is stored after a service's slots has the same targets as the slots.
//! - The server of a target ID does not change while there are connections to it.
//!
//! After every event:
//!
//! - If write services use a server (the writer), its last report claims leadership, and no
//!   other server has just claimed it in a higher term than any before.
//! - Until all servers have been checked, the writer is the one adopted from the previous agent.
//! - Write services have no open connections to other servers. Without a leader, the last leader may
//!   keep its connections while its checks have not reached `fall` and it has not reported that it
//!   is a replica.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::time::{Duration, Instant};

use lb_common::tables::target::TargetId;
use lb_config::{Access, Algorithm, Config, Route};
use proptest::prelude::*;
use proptest::test_runner::TestCaseResult;

use self::record::ExpectedWriter;
use crate::tests::fixtures::*;
use crate::{Action, Agent, Event, KernelTables, Op, TICK};

mod record;

const STEP_TIME: Duration = Duration::from_millis(2);

#[derive(Clone, Debug)]
enum Step {
    Check(u8, Response),
    /// A watch message.
    WatchMessage(u8, Response),
    RouteFound(u8),
    RouteLost(u8),
    Wait(u8),
    Connect,
    Disconnect,
    Sweep,
    /// The configuration file is read again. It may have changed.
    Reload,
    /// The agent dies after this many operations of its next plan.
    Crash(usize),
}

fn step() -> impl Strategy<Value = Step> {
    let term = prop_oneof![1 => Just(None), 4 => (1..6_u64).prop_map(Some)];
    let response = prop_oneof![
        4 => term.clone().prop_map(Response::Leader),
        4 => term.clone().prop_map(Response::Replica),
        1 => term.clone().prop_map(Response::NoRole),
        2 => Just(Response::Timeout),
        1 => Just(Response::NotChecked),
        1 => Just(Response::Refused),
        1 => Just(Response::CheckPortRefused),
        1 => term.clone().prop_map(Response::LeaderWithServicePortRefused),
        1 => term.clone().prop_map(Response::LeaderWithServicePortTimeout),
    ];
    let watch_response = prop_oneof![
        term.clone().prop_map(Response::Leader),
        term.clone().prop_map(Response::Replica),
        term.clone().prop_map(Response::NoRole),
    ];
    let number = || 1..=3_u8;
    prop_oneof![
        12 => (number(), response).prop_map(|(number, response)| Step::Check(number, response)),
        3 => (number(), watch_response).prop_map(|(number, response)| Step::WatchMessage(number, response)),
        3 => number().prop_map(Step::RouteFound),
        1 => number().prop_map(Step::RouteLost),
        1 => (1..12_u8).prop_map(Step::Wait),
        3 => Just(Step::Connect),
        1 => Just(Step::Disconnect),
        2 => Just(Step::Sweep),
        1 => Just(Step::Reload),
        1 => (0..5_usize).prop_map(Step::Crash),
    ]
}

/// A connection with its target and the generation in which it was opened.
#[derive(Clone, Copy, Debug)]
struct Flow {
    id: TargetId,
    server: SocketAddr,
    generation: u32,
}

#[derive(Default)]
struct Kernel {
    tables: KernelTables,
    generations: BTreeMap<TargetId, u32>,
    flows: Vec<Flow>,
}

impl Kernel {
    fn generation(&self, id: TargetId) -> u32 {
        self.generations.get(&id).copied().unwrap_or(0)
    }

    fn writers(&self, config: &Config) -> BTreeSet<SocketAddr> {
        let services = config.services.values();
        services
            .filter(|service| service.route == Route::Leader)
            .flat_map(|service| self.tables.selectable(service.listen))
            .map(|id| self.tables.targets[&id].server)
            .collect()
    }

    fn apply(&mut self, config: &Config, op: &Op) -> TestCaseResult {
        if let Op::ResetConnections { id } = op {
            *self.generations.entry(*id).or_default() += 1;
        }
        if let Op::ClearTarget { id } = op {
            prop_assert!(self.flows.iter().all(|flow| flow.id != *id), "{:?}", op);
        }
        self.tables.apply(op);
        for &listen in self.tables.services.keys() {
            let selectable = self.tables.selectable(listen);
            for id in &selectable {
                let target = self.tables.targets.get(id);
                prop_assert!(target.is_some_and(|entry| entry.accepts), "after {:?}", op);
            }
            let slots = self.tables.slots_of(listen).iter().copied();
            let used: BTreeSet<_> = slots.filter(|&id| id != TargetId::NONE).collect();
            prop_assert_eq!(used, selectable, "after {:?}", op);
        }
        let writers = self.writers(config);
        prop_assert!(writers.len() <= 1, "{:?} after {:?}", writers, op);
        for flow in &self.flows {
            let server = self
                .tables
                .targets
                .get(&flow.id)
                .map(|target| target.server);
            prop_assert_eq!(server, Some(flow.server), "after {:?}", op);
        }
        Ok(())
    }

    /// Opens one connection to each target that accepts connections.
    fn connect(&mut self) {
        let services = self.tables.services.keys();
        let ids: Vec<TargetId> = services
            .flat_map(|&listen| self.tables.selectable(listen))
            .collect();
        for id in ids {
            let (server, generation) = (self.tables.targets[&id].server, self.generation(id));
            self.flows.push(Flow {
                id,
                server,
                generation,
            });
        }
    }

    /// Returns the connection count of each target, then removes the connections that were reset.
    fn sweep(&mut self) -> BTreeMap<TargetId, u64> {
        let mut counts = BTreeMap::new();
        for flow in &self.flows {
            *counts.entry(flow.id).or_default() += 1;
        }
        let generations = self.generations.clone();
        let current = |id: TargetId| generations.get(&id).copied().unwrap_or(0);
        self.flows
            .retain(|flow| flow.generation == current(flow.id));
        counts
    }
}

struct Simulation {
    config: Config,
    /// The other version of the configuration file. Each time the file is read, the versions are
    /// swapped.
    other_config: Option<Config>,
    agent: Agent,
    kernel: Kernel,
    expected: ExpectedWriter,
    /// The last leader, until it is DOWN or reports that it is a replica.
    last_leader: Option<SocketAddr>,
    now: Instant,
    crash_after: Option<usize>,
}

impl Simulation {
    fn new(config: Config) -> Self {
        let now = Instant::now();
        let (agent, actions) = Agent::new(config.clone(), KernelTables::default(), now);
        let mut simulation = Self {
            config,
            other_config: None,
            agent,
            kernel: Kernel::default(),
            expected: ExpectedWriter::default(),
            last_leader: None,
            now,
            crash_after: None,
        };
        simulation.execute(actions).unwrap();
        simulation
    }

    fn execute(&mut self, actions: Vec<Action>) -> TestCaseResult {
        let mut actions = actions;
        loop {
            let plans = actions.into_iter().filter_map(|action| match action {
                Action::Apply(ops) => Some(ops),
                Action::CheckNow { .. }
                | Action::SetCheckInterval { .. }
                | Action::SetVips(_)
                | Action::ProbePaths(_)
                | Action::CloseSessions(_)
                | Action::ListMembers { .. }
                | Action::ResolveHost { .. }
                | Action::Notice(_) => None,
            });
            let plan: Vec<Op> = plans.flatten().collect();
            let applied_count = match self.crash_after {
                Some(count) if !plan.is_empty() => count,
                _ => plan.len(),
            };
            for op in plan.iter().take(applied_count) {
                self.kernel.apply(&self.config, op)?;
            }
            if applied_count >= plan.len() {
                break;
            }
            self.crash_after = None;
            self.expected = ExpectedWriter::with_adopted(self.kernel.writers(&self.config));
            self.load_config();
            // Each service's range of slots has two halves. A half that the killed agent wrote but
            // did not activate belongs to no service, so the next agent does not see it.
            let tables = &mut self.kernel.tables;
            let in_use: BTreeSet<u32> = tables
                .services
                .values()
                .map(|service| service.first_slot)
                .collect();
            tables.slots.retain(|first, _| in_use.contains(first));
            let installed = tables.clone();
            (self.agent, actions) = Agent::new(self.config.clone(), installed, self.now);
        }
        prop_assert_eq!(self.agent.installed(), &self.kernel.tables);
        let members = &self.agent.pools["kv"].members;
        let is_up = |address: &SocketAddr| {
            let mut members = members.iter();
            members.any(|member| member.server.address == *address && member.phase.is_up())
        };
        self.last_leader = self.agent_leader().or(self.last_leader.filter(is_up));
        self.check()
    }

    fn load_config(&mut self) {
        if let Some(edited) = &mut self.other_config {
            std::mem::swap(&mut self.config, edited);
        }
    }

    fn check(&self) -> TestCaseResult {
        let writers = self.kernel.writers(&self.config);
        self.expected.check(&writers)?;
        let services = self.config.services.values();
        for service in services.filter(|service| service.route == Route::Leader) {
            let Some(entry) = self.kernel.tables.services.get(&service.listen) else {
                continue;
            };
            for flow in &self.kernel.flows {
                let target = &self.kernel.tables.targets[&flow.id];
                let alive = flow.generation == self.kernel.generation(flow.id);
                // Connections are reset if their server is no longer the leader, but not if only
                // the route to the server is lost.
                let is_leader = self.last_leader == Some(target.server);
                prop_assert!(
                    target.service != entry.id
                        || !alive
                        || is_leader
                        || writers.contains(&target.server),
                    "{:?} is alive",
                    flow
                );
            }
        }
        Ok(())
    }

    fn agent_leader(&self) -> Option<SocketAddr> {
        let status = self.agent.status(self.now);
        let pool = &status.pools[0];
        let leader = pool.leader.as_ref()?;
        pool.servers
            .iter()
            .find(|server| server.name == *leader)
            .map(|server| server.address)
    }

    fn handle(&mut self, event: Event) -> TestCaseResult {
        let actions = self.agent.handle(self.now, event);
        self.execute(actions)
    }

    fn step(&mut self, step: &Step) -> TestCaseResult {
        if let Step::Check(number, Response::Replica(_))
        | Step::WatchMessage(number, Response::Replica(_)) = *step
        {
            self.last_leader
                .take_if(|leader| *leader == server_address(number));
        }
        match *step {
            Step::Check(number, response) => {
                // Longer than a check takes, so the check began after all watch messages so far.
                self.now += STEP_TIME;
                self.expected.record_check(number, response);
                self.handle(checked(self.now, number, response))
            }
            Step::WatchMessage(number, response) => {
                self.expected.record_watch_message(number, response);
                self.handle(watch_event(number, response))
            }
            Step::RouteFound(number) => self.handle(route_event(number)),
            Step::RouteLost(number) => self.handle(Event::RouteChanged {
                server: server_address(number).ip(),
                route: Err("it is unplugged".to_owned()),
            }),
            Step::Wait(ticks) => {
                for _ in 0..ticks {
                    // Record the wait before each tick: if the agent is killed during a tick,
                    // `expected` is replaced and the timeouts start again.
                    self.expected.wait();
                    self.now += TICK;
                    self.handle(Event::Tick)?;
                }
                Ok(())
            }
            Step::Connect => {
                self.kernel.connect();
                Ok(())
            }
            Step::Disconnect => {
                self.kernel.flows.clear();
                Ok(())
            }
            Step::Sweep => {
                let open = self.kernel.sweep();
                self.handle(Event::ConnectionsCounted { open })
            }
            Step::Reload => {
                self.load_config();
                self.handle(Event::Configured {
                    config: Box::new(self.config.clone()),
                })
            }
            Step::Crash(after) => {
                self.crash_after = Some(after);
                Ok(())
            }
        }
    }
}

fn steps(length: usize) -> impl Strategy<Value = Vec<Step>> {
    prop::collection::vec(step(), 1..length)
}

fn simulate_two_write_services(steps: &[Step]) -> Result<(), TestCaseError> {
    let services =
        [("a", 8080), ("b", 8081)].map(|(name, port)| service(name, port, Route::Leader));
    let mut simulation = Simulation::new(config(&services));
    steps.iter().try_for_each(|step| simulation.step(step))
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(96))]

    #[test]
    fn two_write_services(steps in steps(80)) {
        simulate_two_write_services(&steps)?;
    }
}

mod endurance {
    mod extended {
        use super::super::*;

        proptest! {
            #![proptest_config(ProptestConfig::with_cases(512))]

            #[test]
            #[ignore = "takes long: cargo xtask test endurance"]
            fn two_write_services(steps in steps(80)) {
                simulate_two_write_services(&steps)?;
            }
        }
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(32))]

    #[test]
    fn a_write_and_a_read_service(steps in steps(60)) {
        let services = [service("a", 8080, Route::Leader), service("b", 8081, Route::ReplicasFirst)];
        let mut simulation = Simulation::new(config(&services));
        for step in &steps {
            simulation.step(step)?;
        }
    }

    /// Each time the file is read, the settings of the read service change.
    #[test]
    fn a_read_service_with_changing_settings(steps in steps(60)) {
        let write = service("a", 8080, Route::Leader);
        let before = service("b", 8081, Route::ReplicasFirst);
        let mut after = before.clone();
        after.algorithm = Algorithm::LeastConnections;
        after.max_connections = Some(10);
        after.rules.prefixes = [("10.0.0.0/8".parse().unwrap(), Access::Allow)].into();
        let mut edited = config(&[write.clone(), after]);
        let pool = edited.pools.values_mut().next().unwrap();
        for (server, weight) in pool.servers.iter_mut().zip([5, 3, 2]) {
            server.weight = weight;
        }
        let mut simulation = Simulation::new(config(&[write, before]));
        simulation.other_config = Some(edited);
        for step in &steps {
            simulation.step(step)?;
        }
        let tables = &simulation.kernel.tables;
        for (listen, entry) in &tables.services {
            let mut services = simulation.config.services.values();
            let service = services.find(|service| service.listen == *listen).unwrap();
            prop_assert_eq!(entry.settings.algorithm, service.algorithm);
            prop_assert_eq!(entry.settings.max_connections, service.max_connections);
            prop_assert_eq!(entry.settings.rules, service.rules.default_access());
            let rules = tables.rules.keys().filter(|(id, _)| *id == entry.id);
            prop_assert_eq!(rules.count(), service.rules.prefixes.len());
        }
    }

    /// After any events, a healthy cluster gets connections as configured.
    #[test]
    fn afterwards_a_healthy_cluster_gets_connections(steps in steps(40)) {
        let mut simulation = Simulation::new(write_and_read());
        for step in &steps {
            simulation.step(step)?;
        }
        simulation.crash_after = None;
        for number in 1..=3 {
            simulation.step(&Step::RouteFound(number))?;
        }
        for _ in 0..2 {
            simulation.step(&Step::Check(1, Response::Leader(Some(9))))?;
            simulation.step(&Step::Check(2, Response::Replica(Some(9))))?;
            simulation.step(&Step::Check(3, Response::Replica(Some(9))))?;
        }
        let serving = |port| {
            let ids = simulation.kernel.tables.selectable(vip(port)).into_iter();
            ids.map(|id| simulation.kernel.tables.targets[&id].server).collect::<BTreeSet<_>>()
        };
        prop_assert_eq!(serving(8080), BTreeSet::from([server_address(1)]));
        prop_assert_eq!(serving(8081), BTreeSet::from([server_address(2), server_address(3)]));
    }
}
