//! Runs scenarios, counts what they reach, and shrinks their failures.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Write as _;
use std::num::NonZero;
use std::sync::Mutex;
use std::thread;
use std::time::Duration;

use crate::checker::{Excuse, Failure, Level, Score, Situation, Symptom};
use crate::scenario::{Feature, Kind, Scenario};
use crate::servers::System;
use crate::world::{self, Run};
use crate::{incidents, milliseconds};

/// Failures with one symptom and one system are taken for the same fault.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Class(Symptom, &'static str, Level);

impl Class {
    fn of(system: System, failure: &Failure) -> Self {
        Self(failure.symptom, system.word(), failure.level)
    }

    fn find(self, system: System, run: &Run) -> Option<&Failure> {
        run.failures
            .iter()
            .find(|failure| Self::of(system, failure) == self)
    }
}

/// Returns the number of balancers in the scenario of a seed.
pub fn balancers(seed: u64) -> usize {
    Scenario::from_seed(seed).balancers
}

/// The results of several seeds.
#[derive(Debug, Default)]
pub struct Search {
    /// The failures that count.
    level: Level,
    /// The score, the failures, the title and the steps of each scenario, by its number.
    lines: BTreeMap<usize, String>,
    /// The first scenario, whose story is told if it is the only one.
    first: Option<Scenario>,
    pub(crate) score: Score,
    /// The score if the file names all servers, which the plain balancer needs.
    fair_score: Score,
    simulated: Duration,
    reached: BTreeMap<&'static str, u64>,
    excused: BTreeMap<Excuse, Duration>,
    /// The number of scenarios with each class of failure, and the shortest one with its cost.
    failures: BTreeMap<Class, (u64, Duration, Scenario)>,
}

impl Search {
    /// Runs the scenarios of these seeds, on all CPUs. Only failures of level 1 count.
    pub fn run(seeds: impl Iterator<Item = u64> + Send) -> Self {
        Self::run_scenarios(Level::Always, seeds.map(Scenario::from_seed))
    }

    /// Runs the scenario of a seed. All failures count.
    pub fn examine(seed: u64) -> Self {
        Self::run_scenarios(Level::Incidents, [Scenario::from_seed(seed)].into_iter())
    }

    /// Runs the catalogue of incidents. All failures count.
    pub fn run_incidents(seed: u64) -> Self {
        Self::run_titled(Level::Incidents, incidents::catalogue(seed).into_iter())
    }

    /// Runs the scenarios in lines of `regressions.txt`. All failures count.
    ///
    /// # Errors
    /// A line is not valid.
    pub fn replay(lines: &str) -> Result<Self, String> {
        Ok(Self::run_scenarios(
            Level::Incidents,
            Scenario::from_lines(lines)?.into_iter(),
        ))
    }

    /// Runs these scenarios. The failures up to `level` count.
    pub fn run_scenarios(level: Level, scenarios: impl Iterator<Item = Scenario> + Send) -> Self {
        Self::run_titled(level, scenarios.map(|scenario| (String::new(), scenario)))
    }

    /// Like [`Self::run_scenarios`], with a title for each line of [`Self::list`].
    pub fn run_titled(
        level: Level,
        scenarios: impl Iterator<Item = (String, Scenario)> + Send,
    ) -> Self {
        let shared = Mutex::new((
            scenarios.enumerate(),
            Self {
                level,
                ..Self::default()
            },
        ));
        let lock = || shared.lock().expect("a scenario does not hold the lock");
        let next = || lock().0.next();
        thread::scope(|scope| {
            for _ in 0..thread::available_parallelism().map_or(1, NonZero::get) {
                scope.spawn(|| {
                    while let Some((number, (title, scenario))) = next() {
                        let run = world::run(&scenario);
                        lock().1.add(number, &title, &scenario, run);
                    }
                });
            }
        });
        std::mem::take(&mut lock().1)
    }

    fn add(&mut self, number: usize, title: &str, scenario: &Scenario, mut run: Run) {
        let symptoms = run
            .failures
            .iter()
            .map(|it| format!("{}:{}", it.level as u8, it.symptom));
        let (symptoms, steps) = (Vec::from_iter(symptoms).join(","), scenario.to_line());
        self.lines.insert(
            number,
            format!("{}\t{symptoms}\t{title}\t{steps}\n", run.score.lb),
        );
        run.failures.retain(|failure| failure.level <= self.level);
        self.first.get_or_insert_with(|| scenario.clone());
        self.score += run.score;
        if !scenario.has(Feature::OneServer) {
            self.fair_score += run.score;
        }
        self.simulated += run.length;
        for (name, count) in run.reached {
            *self.reached.entry(name).or_default() += count;
        }
        for (&excuse, &time) in &run.excused {
            *self.excused.entry(excuse).or_default() += time;
        }
        let cost = run.length * scenario.balancers as u32;
        let classes = run
            .failures
            .iter()
            .map(|failure| Class::of(scenario.system, failure));
        for class in BTreeSet::from_iter(classes) {
            let first = || (0, cost, scenario.clone());
            let (count, least, shortest) = self.failures.entry(class).or_insert_with(first);
            *count += 1;
            if (cost, scenario.seed) < (*least, shortest.seed) {
                (*least, *shortest) = (cost, scenario.clone());
            }
        }
    }

    /// Returns the seconds in which `lb` has had a wrong writer, and no writer.
    pub fn losses(&self) -> [f64; 2] {
        [self.score.lb.wrong_writer, self.score.lb.no_writer].map(|time| time.as_secs_f64())
    }

    /// Returns true if a seed has failed.
    pub fn has_failure(&self) -> bool {
        !self.failures.is_empty()
    }

    /// Returns each system, step and situation, and how often it was reached.
    pub fn coverage(&self) -> impl Iterator<Item = (&'static str, u64)> {
        let systems = System::ALL.iter().map(|system| system.word());
        let situations = Situation::ALL.iter().map(|situation| situation.word());
        let features = Feature::ALL.iter().map(|feature| feature.word());
        let names = systems
            .chain(features)
            .chain(Kind::all().map(Kind::name))
            .chain(situations);
        names.map(|name| (name, self.reached.get(name).copied().unwrap_or(0)))
    }

    /// Returns a line for each scenario, so that `diff` can compare two commits.
    pub fn list(&self) -> String {
        self.lines.values().cloned().collect()
    }

    /// Returns the score and, for several scenarios, their coverage.
    pub fn report(&self) -> String {
        let Self {
            score,
            fair_score: fair,
            ..
        } = self;
        let (mut text, mut rows) = (
            String::new(),
            vec![(score.lb, "lb"), (score.plain, "plain balancer")],
        );
        if self.lines.len() > 1 {
            text = self.describe_coverage();
            rows.push((fair.lb, "lb, if the file names all servers"));
            rows.push((fair.plain, "plain balancer, likewise"));
        }
        text += "wrong writer  no writer  seconds of\n";
        for (losses, name) in rows {
            let _ = writeln!(text, "{losses}  {name}");
        }
        text + match self.level {
            _ if self.has_failure() => "",
            Level::Always => "\nno failure at level 1\n",
            Level::Incidents => "\nno failure at levels 1 and 2\n",
        }
    }

    /// Returns the counts of the situations, and the times that the checker has excused.
    fn describe_coverage(&self) -> String {
        let mut text = "  count  situation\n".to_owned();
        for (name, count) in self.coverage() {
            let _ = writeln!(text, "{count:>7}  {name}");
        }
        text += "\nseconds  without service beside a plain balancer that serves, because of\n";
        for &excuse in Excuse::ALL {
            let time = self.excused.get(&excuse).copied().unwrap_or_default();
            let _ = writeln!(text, "{:>7}  {excuse}", time.as_secs());
        }
        let hours = self.simulated.as_secs_f64() / 3600.0;
        text + &format!(
            "\n{} seeds, {hours:.1} simulated hours\n\n",
            self.lines.len()
        )
    }

    /// Returns a shrunk story for each class of failure. `has_log` adds the agents' messages.
    pub fn stories(&self, has_log: bool) -> String {
        let is_single = self.lines.len() == 1 && !self.has_failure();
        let single = self.first.as_ref().filter(|_| is_single);
        let mut text = single.map_or(String::new(), |it| tell(it, None, has_log));
        for (&class, (count, _, scenario)) in &self.failures {
            let title = format!(
                "FAILURE: {:?} at level {}, in {count} of the seeds",
                class.0, class.2 as u8
            );
            let fails =
                |scenario: &Scenario| class.find(scenario.system, &world::run(scenario)).is_some();
            let shrunk = shrink(scenario.clone(), fails);
            let (seed, story) = (scenario.seed, tell(&shrunk, Some(class), has_log));
            let is_random = *scenario == Scenario::from_seed(seed);
            let option = if is_random {
                format!(" (--seed {seed})")
            } else {
                String::new()
            };
            let _ = write!(text, "\n{title}{option}\n{story}");
            let _ = writeln!(text, "  --steps '{}'", shrunk.to_line());
        }
        text
    }
}

/// Returns a scenario that still `fails`, and from which nothing more can be removed.
pub(crate) fn shrink(mut scenario: Scenario, fails: impl Fn(&Scenario) -> bool) -> Scenario {
    loop {
        let before = scenario.clone();
        let mut attempt = |change: &dyn Fn(&mut Scenario)| {
            let mut simpler = scenario.clone();
            change(&mut simpler);
            let is_better = simpler != scenario && fails(&simpler);
            if is_better {
                scenario = simpler;
            }
            is_better
        };
        while attempt(&|simpler| simpler.balancers = (simpler.balancers - 1).max(1)) {}
        attempt(&|simpler| simpler.latency = milliseconds(1));
        for feature in &before.features {
            attempt(&|simpler| _ = simpler.features.remove(feature));
        }
        let mut length = before.steps.len();
        while attempt(&|simpler| simpler.steps.truncate(length * 2 / 3)) {
            length = length * 2 / 3;
        }
        for index in (0..length).rev() {
            // The time before a step can matter, even if the step does not.
            let _ = attempt(&|simpler| _ = simpler.steps.remove(index))
                || attempt(&|simpler| {
                    let delay = simpler.steps.remove(index).delay;
                    simpler
                        .steps
                        .iter_mut()
                        .skip(index)
                        .take(1)
                        .for_each(|next| next.delay += delay);
                });
        }
        if scenario == before {
            return scenario;
        }
    }
}

/// Returns the story of a scenario, up to its failure of this class.
fn tell(scenario: &Scenario, class: Option<Class>, has_log: bool) -> String {
    let run = world::run(scenario);
    let failure = class.and_then(|class| class.find(scenario.system, &run));
    let end = failure.map_or((run.length, "the end".to_owned()), |it| {
        (it.at, it.text.clone())
    });
    let mut lines: Vec<_> = run
        .story
        .iter()
        .chain(run.log.iter().filter(|_| has_log))
        .collect();
    lines.retain(|(at, _)| *at < end.0 + lb_engine::TICK);
    lines.sort_by_key(|(at, _)| *at);
    let mut text = format!("  {scenario}\n");
    for (at, line) in lines.into_iter().chain([&end]) {
        let _ = writeln!(text, "{:>8.1} s  {line}", at.as_secs_f64());
    }
    text
}
