//! Simulates a cluster that elects leaders, with messages that are delayed, reordered or lost.
//!
//! Unlike in `simulation`, the servers only report what they know. Check results and watch messages
//! can arrive in any order, except that the watch messages of one connection stay in order.
//! Connections can break, answers can be lost, the service port can stop responding, and events can
//! wait until the agent handles them. After every step:
//!
//! - There is at most one writer, also after each operation of a plan.
//! - The writer's claim has not been replaced by one in a newer term.
//! - The newest message from the writer is a claim to lead.
//! - No other server has claimed the same term in its last check, without a watch message since,
//!   unless it has had the writes before.
//!
//! When all messages have arrived, the real leader gets the writes.

use std::collections::{BTreeSet, VecDeque};
use std::net::SocketAddr;
use std::time::{Duration, Instant};

use lb_config::{Config, Route};
use proptest::prelude::*;
use proptest::test_runner::TestCaseResult;

use crate::tests::fixtures::*;
use crate::verdict::STEADY_TIME;
use crate::{Action, Agent, Event, KernelTables};

const NODES: usize = 3;

/// Nodes are numbered from 0 here.
#[derive(Clone, Copy, Debug)]
enum Step {
    /// A majority elects this node. Only the node itself knows it.
    Elect(usize),
    /// The node learns about the leader in the newest term.
    LearnLeader(usize),
    /// The node loses contact with the other nodes.
    LoseContact(usize),
    /// The service port of the node stops responding, or responds again.
    ToggleStuck(usize),
    /// A check of the node begins, unless one is in progress.
    StartCheck(usize),
    /// The node answers the check.
    AnswerCheck(usize),
    /// The answer arrives.
    FinishCheck(usize),
    /// The answer is lost.
    LoseAnswer(usize),
    /// The next watch message of the node arrives.
    ReceiveWatchMessage(usize),
    /// The watch connection of the node breaks and is opened again.
    ReconnectWatch(usize),
    /// The agent handles all events that have arrived.
    ProcessEvents,
}

fn step() -> impl Strategy<Value = Step> {
    let node = || 0..NODES;
    prop_oneof![
        2 => node().prop_map(Step::Elect),
        3 => node().prop_map(Step::LearnLeader),
        1 => node().prop_map(Step::LoseContact),
        1 => node().prop_map(Step::ToggleStuck),
        4 => node().prop_map(Step::StartCheck),
        4 => node().prop_map(Step::AnswerCheck),
        4 => node().prop_map(Step::FinishCheck),
        1 => node().prop_map(Step::LoseAnswer),
        3 => node().prop_map(Step::ReceiveWatchMessage),
        1 => node().prop_map(Step::ReconnectWatch),
        6 => Just(Step::ProcessEvents),
    ]
}

/// A message from a node. Numbers show the order in which messages were sent.
#[derive(Clone, Copy, Debug)]
struct Message {
    number: u64,
    response: Response,
}

/// A check in progress.
#[derive(Clone, Copy, Debug)]
struct Check {
    began: Instant,
    answer: Option<Message>,
}

/// An event that has arrived: the node, its message if there is one, and the event.
type Arrival = (usize, Option<Message>, Event);

struct Node {
    response: Response,
    /// The service port does not respond, so checks fail.
    stuck: bool,
    check: Option<Check>,
    watch_messages: VecDeque<Message>,
    /// Newest message that the agent has handled.
    newest: Option<Message>,
    /// When the agent handled the last watch message.
    last_watch_message: Option<Instant>,
    /// The node's claim in its last check, if this check passed and there was no watch message
    /// since.
    confirmed_claim: Option<Response>,
    /// The last term in which it has had the writes, or `Some(None)` without terms.
    led_in: Option<Option<u64>>,
}

struct Simulation {
    config: Config,
    agent: Agent,
    tables: KernelTables,
    nodes: Vec<Node>,
    pending_events: VecDeque<Arrival>,
    with_terms: bool,
    term: u64,
    leader: Option<usize>,
    message_count: u64,
    /// The newest term that has had the writes.
    highest_term: Option<u64>,
    /// The last node that has had the writes.
    writer: Option<usize>,
    now: Instant,
}

impl Simulation {
    fn new(with_terms: bool) -> Self {
        let now = Instant::now();
        // A read service would spend most of the time on its Maglev table.
        let config = config(&[service("write", 8080, Route::Leader)]);
        let (agent, _) = Agent::new(config.clone(), KernelTables::default(), now);
        let node = |_| Node {
            response: Response::NoRole(None),
            stuck: false,
            check: None,
            watch_messages: VecDeque::new(),
            newest: None,
            last_watch_message: None,
            confirmed_claim: None,
            led_in: None,
        };
        let mut simulation = Self {
            config,
            tables: agent.installed().clone(),
            agent,
            nodes: (0..NODES).map(node).collect(),
            pending_events: VecDeque::new(),
            with_terms,
            term: 0,
            leader: None,
            message_count: 0,
            highest_term: None,
            writer: None,
            now,
        };
        for number in 1..=3 {
            simulation.handle(route_event(number)).unwrap();
        }
        simulation
    }

    fn writers(&self) -> BTreeSet<SocketAddr> {
        let listen = self.config.services["write"].listen;
        let ids = self.tables.selectable(listen).into_iter();
        ids.map(|id| self.tables.targets[&id].server).collect()
    }

    fn handle(&mut self, event: Event) -> TestCaseResult {
        for action in self.agent.handle(self.now, event) {
            let Action::Apply(ops) = action else { continue };
            for op in &ops {
                self.tables.apply(op);
                let writers = self.writers();
                prop_assert!(writers.len() <= 1, "{:?} after {:?}", writers, op);
            }
        }
        Ok(())
    }

    fn check(&mut self) -> TestCaseResult {
        if let Some(&writer) = self.writers().first() {
            let node = (0..NODES)
                .find(|&node| server_address(node as u8 + 1) == writer)
                .unwrap();
            let newest = self.nodes[node].newest.map(|message| message.response);
            prop_assert!(
                matches!(newest, Some(Response::Leader(_))),
                "the writer's newest message is {:?}",
                newest
            );
            let term = self.agent.status(self.now).pools[0].term;
            let is_replaced = term < self.highest_term && self.nodes[node].led_in == Some(term);
            let is_new = self.writer.replace(node) != Some(node);
            prop_assert!(
                !(is_new && is_replaced),
                "n{} leads in term {term:?} again",
                node + 1
            );
            self.highest_term = self.highest_term.max(term);
            self.nodes[node].led_in = Some(term);
            let others =
                (0..NODES).filter(|&other| other != node && self.nodes[other].led_in != Some(term));
            let rivals = others
                .filter(|&other| self.nodes[other].confirmed_claim == Some(Response::Leader(term)));
            prop_assert_eq!(
                rivals.count(),
                0,
                "another server has the same claim as n{}",
                node + 1
            );
        }
        Ok(())
    }

    fn term(&self) -> Option<u64> {
        self.with_terms.then_some(self.term)
    }

    /// Changes the role of a node and sends a watch message.
    fn set_role(&mut self, node: usize, response: Response) {
        if self.nodes[node].response != response {
            self.nodes[node].response = response;
            let message = self.next_message(node);
            self.nodes[node].watch_messages.push_back(message);
        }
    }

    fn next_message(&mut self, node: usize) -> Message {
        self.message_count += 1;
        let (number, response) = (self.message_count, self.nodes[node].response);
        Message { number, response }
    }

    /// Ends a check, with or without an answer.
    fn finish_check(&mut self, node: usize, check: Check, message: Option<Message>) {
        let response = match message.map(|message| message.response) {
            Some(Response::Leader(term)) if self.nodes[node].stuck => {
                Response::LeaderWithServicePortTimeout(term)
            }
            Some(response) => response,
            None => Response::Timeout,
        };
        let event = checked(check.began + CHECK_DURATION, node as u8 + 1, response);
        self.pending_events.push_back((node, message, event));
    }

    fn process_events(&mut self) -> TestCaseResult {
        while let Some((node, message, event)) = self.pending_events.pop_front() {
            let newest = &mut self.nodes[node].newest;
            let last_number = newest.map(|newest| newest.number);
            if message.is_some_and(|message| last_number < Some(message.number)) {
                *newest = message;
            }
            self.record_event(node, message, &event);
            self.handle(event)?;
        }
        Ok(())
    }

    /// Updates the expected state before the agent handles an event.
    fn record_event(&mut self, node: usize, message: Option<Message>, event: &Event) {
        let now = self.now;
        let node_state = &mut self.nodes[node];
        let is_confirmed = if let Event::Checked { report, .. } = event {
            report.outcome.passed()
                && node_state
                    .last_watch_message
                    .is_none_or(|received| received <= report.began)
        } else {
            node_state.last_watch_message = Some(now);
            false
        };
        let response = message.map(|message| message.response);
        node_state.confirmed_claim = response.filter(|_| is_confirmed);
    }

    fn step(&mut self, step: Step) -> TestCaseResult {
        self.now += Duration::from_millis(1);
        match step {
            Step::Elect(node) => {
                self.term += 1;
                self.leader = Some(node);
                self.set_role(node, Response::Leader(self.term()));
            }
            Step::LearnLeader(node) => {
                if self.leader.is_some_and(|leader| leader != node) {
                    self.set_role(node, Response::Replica(self.term()));
                }
            }
            Step::LoseContact(node) => {
                self.leader = self.leader.filter(|&leader| leader != node);
                self.set_role(node, Response::NoRole(self.term()));
            }
            Step::ToggleStuck(node) => self.nodes[node].stuck = !self.nodes[node].stuck,
            Step::StartCheck(node) => {
                let began = self.now;
                let check = Check {
                    began,
                    answer: None,
                };
                self.nodes[node].check.get_or_insert(check);
            }
            Step::AnswerCheck(node) => {
                let message = self.next_message(node);
                if let Some(check) = &mut self.nodes[node].check {
                    check.answer.get_or_insert(message);
                }
            }
            Step::FinishCheck(node) => {
                let check = self.nodes[node].check;
                if let Some((check, message)) = check.and_then(|check| Some((check, check.answer?)))
                {
                    self.nodes[node].check = None;
                    self.finish_check(node, check, Some(message));
                }
            }
            Step::LoseAnswer(node) => {
                if let Some(check) = self.nodes[node].check.take() {
                    self.finish_check(node, check, None);
                }
            }
            Step::ReceiveWatchMessage(node) => {
                if let Some(message) = self.nodes[node].watch_messages.pop_front() {
                    let event = watch_event(node as u8 + 1, message.response);
                    self.pending_events.push_back((node, Some(message), event));
                }
            }
            Step::ReconnectWatch(node) => {
                self.nodes[node].watch_messages.clear();
                let message = self.next_message(node);
                self.nodes[node].watch_messages.push_back(message);
            }
            Step::ProcessEvents => self.process_events()?,
        }
        self.check()
    }

    /// Elects one node, makes all other nodes follow it and delivers all messages. Then checks that
    /// this node gets the writes.
    fn stabilize(&mut self) -> TestCaseResult {
        let leader = self.leader.unwrap_or(0);
        self.step(Step::Elect(leader))?;
        for node in 0..NODES {
            self.nodes[node].stuck = false;
            self.step(Step::LearnLeader(node))?;
            while !self.nodes[node].watch_messages.is_empty() {
                self.step(Step::ReceiveWatchMessage(node))?;
            }
        }
        self.step(Step::ProcessEvents)?;
        for node in 0..NODES {
            self.step(Step::LoseAnswer(node))?;
        }
        for _ in 0..3 {
            // Without terms, a former leader needs a steady answer of its successor.
            self.now += STEADY_TIME * u32::from(!self.with_terms);
            for node in 0..NODES {
                self.step(Step::StartCheck(node))?;
                self.step(Step::AnswerCheck(node))?;
                self.step(Step::FinishCheck(node))?;
                self.step(Step::ProcessEvents)?;
            }
        }
        let expected = server_address(leader as u8 + 1);
        prop_assert_eq!(self.writers(), BTreeSet::from([expected]));
        Ok(())
    }
}

fn steps() -> impl Strategy<Value = Vec<Step>> {
    prop::collection::vec(step(), 1..120)
}

fn simulate(with_terms: bool, steps: Vec<Step>) -> TestCaseResult {
    let mut simulation = Simulation::new(with_terms);
    for step in steps {
        simulation.step(step)?;
    }
    simulation.stabilize()
}

proptest! {
    #[test]
    fn reordered_messages_with_terms(steps in steps()) {
        simulate(true, steps)?;
    }

    #[test]
    fn reordered_messages_without_terms(steps in steps()) {
        simulate(false, steps)?;
    }
}

mod endurance {
    mod extended {
        use super::super::*;

        proptest! {
            #![proptest_config(ProptestConfig::with_cases(2048))]

            #[test]
            #[ignore = "takes long: cargo xtask test endurance"]
            fn many_reordered_messages(with_terms: bool, steps in steps()) {
                simulate(with_terms, steps)?;
            }
        }
    }
}
