//! Runs a scenario, one tick after the other.

mod links;
mod steps;

use std::collections::BTreeMap;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::time::Duration;

use fastrand::Rng;
use lb_engine::TICK;
use links::Links;

use crate::balancer::{BalancerHost, Sabotage};
use crate::checker::{Checker, Excuse, Failure, Level, Score, Situation, Symptom, View};
use crate::scenario::{Feature, Kind, Scenario};
use crate::servers::{Host, Servers};
use crate::vrrp::{self, Router};
use crate::{Time, seconds};

/// Time before the first step, in which clients open their sessions.
pub const WARM_UP: Duration = seconds(6);
/// Time in which the last step can show its effects.
const AFTERMATH: Duration = seconds(20);
/// After the faults have stopped, all balancers must agree and serve within this time.
const RECOVERY_TIME: Duration = seconds(15);

/// The result of a scenario.
#[derive(Debug, Default, PartialEq)]
pub struct Run {
    pub length: Duration,
    /// The steps and the elections.
    pub story: Vec<(Time, String)>,
    /// The messages of all agents.
    pub log: Vec<(Time, String)>,
    pub failures: Vec<Failure>,
    pub score: Score,
    /// How often each system, step and [`Situation`] has occurred.
    pub reached: BTreeMap<&'static str, u64>,
    /// How long balancers have served worse than the plain one, by the reason that allows it.
    pub excused: BTreeMap<Excuse, Duration>,
}

struct World<'a> {
    scenario: &'a Scenario,
    servers: Servers,
    /// The servers in the configuration file of all balancers.
    file: Vec<Host>,
    hosts: Vec<BalancerHost>,
    links: Links,
    routers: Vec<Router>,
    checker: Checker,
    run: Run,
    observer: Observer<'a>,
}

/// Is called after each tick, with the first balancer.
type Observer<'a> = &'a mut dyn FnMut(&Servers, &View);

pub fn run(scenario: &Scenario) -> Run {
    run_with(scenario, None)
}

/// Like [`run`], with balancers that break a rule.
pub fn run_with(scenario: &Scenario, sabotage: Option<Sabotage>) -> Run {
    observe(scenario, sabotage, &mut |_, _| ())
}

/// Like [`run_with`], and shows each tick to `observer`.
pub fn observe(scenario: &Scenario, sabotage: Option<Sabotage>, observer: Observer<'_>) -> Run {
    let (mut rng, count) = (Rng::with_seed(scenario.seed), scenario.balancers);
    let hosts = (0..count).map(|index| BalancerHost::new(index, scenario, sabotage, rng.fork()));
    let mut world = World {
        scenario,
        servers: Servers::of(scenario),
        file: Vec::new(),
        hosts: hosts.collect(),
        links: Links::new(count),
        routers: vec![Router::NEW; count],
        checker: Checker::new(count),
        run: Run::default(),
        observer,
    };
    // The engine asserts its own invariants.
    if let Err(panic) = catch_unwind(AssertUnwindSafe(|| world.live())) {
        let text = panic.downcast_ref::<String>().cloned();
        world.checker.failures.push(Failure {
            level: Level::Always,
            at: world.servers.now,
            symptom: Symptom::Panic,
            text: text.unwrap_or_else(|| "an assertion fails".to_owned()),
        });
    }
    world.finish()
}

fn views(hosts: &[BalancerHost]) -> Vec<&View> {
    hosts.iter().map(|host| &host.view).collect()
}

impl World<'_> {
    fn live(&mut self) {
        self.file = self.first_file(self.servers.wanted);
        if self.scenario.has(Feature::SecondSite) {
            let site = self.servers.add_second_site(self.scenario.seed % 2 == 1);
            self.file.push(site);
        }
        if self.scenario.has(Feature::NonVoter) {
            self.file.push(self.servers.add_copy());
        }
        self.pass(WARM_UP);
        for step in &self.scenario.steps {
            self.pass(step.delay);
            let text = match step.kind {
                Kind::Server(kind) => self.servers.apply(kind, step),
                Kind::Balancer(kind) => self.apply(kind, step),
            };
            if let Some(text) = text {
                self.count(step.kind.name());
                self.tell(text);
            }
        }
        self.pass(AFTERMATH);
        self.repair();
        self.tell("all faults are repaired".to_owned());
        self.pass(RECOVERY_TIME);
        self.checker
            .check_recovery(&self.servers, &views(&self.hosts));
    }

    fn pass(&mut self, time: Duration) {
        let end = self.servers.now + time;
        while self.servers.now < end {
            self.tick();
        }
    }

    fn tick(&mut self) {
        let now = self.servers.now;
        self.links.update(&self.hosts, now);
        for (index, host) in self.hosts.iter_mut().enumerate() {
            host.resume(self.scenario, &self.file, &self.servers);
            let round = self.links.round(index, &mut host.view, now);
            host.run(round, &self.servers);
        }
        if let Some(holder) = vrrp::advance(&mut self.routers, &mut self.hosts, now)
            && now > WARM_UP
        {
            self.checker.reach(Situation::VipMoves);
            self.tell(format!("b{} takes the VIP", holder + 1));
        }
        self.checker.check(&self.servers, &views(&self.hosts));
        (self.observer)(&self.servers, &self.hosts[0].view);
        self.hosts.iter_mut().for_each(|host| host.view.end_tick());
        if let Some(leader) = self.servers.advance(now + TICK) {
            self.checker.reach(Situation::Failover);
            self.tell(format!(
                "n{leader} is elected in term {}",
                self.servers.cluster().term
            ));
        }
    }

    fn count(&mut self, name: &'static str) {
        *self.run.reached.entry(name).or_default() += 1;
    }

    fn tell(&mut self, text: String) {
        self.run.story.push((self.servers.now, text));
    }

    fn finish(mut self) -> Run {
        self.count(self.scenario.system.word());
        for feature in &self.scenario.features {
            self.count(feature.word());
        }
        for situation in std::mem::take(&mut self.checker.reached) {
            self.count(situation.word());
        }
        for (number, host) in (1..).zip(self.hosts) {
            let lines = host.log.into_iter();
            self.run
                .log
                .extend(lines.map(|(at, text)| (at, format!("    b{number}: {text}"))));
        }
        Run {
            length: self.servers.now,
            failures: self.checker.failures,
            score: self.checker.score,
            excused: self.checker.excused,
            ..self.run
        }
    }
}
