//! Measures connections, requests and bytes per second from a client through a balancer to a
//! server, for each way to forward traffic.
//!
//! All paths exist at the same time, each in its own lab, and take [`turns`]. Client, server and a
//! proxy share one core, so the rate is limited by the total CPU time that a request needs.
//! [`http`] and [`grpc`] do the same for proxies that read HTTP.

mod client;
pub mod grpc;
pub mod http;
mod path;
pub(crate) mod server;

use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use aya::sys::{Stats, enable_stats};
use clap::ValueEnum as _;
use lb_lab::lab::ThreadCgroup;
use lb_lab::wait::interrupted;

use self::client::{Client, Requests};
use self::path::{Choice, Path, Turn};
use self::server::LARGE_BODY;
use super::Effort;
use super::cores::Cores;
use super::options::{Build, Load};
use super::peers::Way;
use super::report::Row;
use super::turns::{self, Limit};

const BENCH: &str = "e2e";
/// How long a turn starts requests.
const TURN: Duration = Duration::from_millis(20);
/// The same for the time of the agent, which sweeps the connection table once a second.
const AGENT_TURN: Duration = Duration::from_secs(2);

/// `lb` with its defaults is also compared with these ways. Each has the end of its rows' names.
const WITH_FIREWALL: [(Way, &str); 2] = [
    (Way::HaproxyWithFirewall, "with a firewall"),
    (Way::RewriteWithFirewall, "to the baseline with a firewall"),
];

/// A value that is calculated from a turn: its name, its unit, and the calculation.
type Metric = (&'static str, &'static str, fn(&Turn) -> f64);

fn rate(turn: &Turn) -> f64 {
    f64::from(turn.counts.answered) / turn.time.as_secs_f64()
}

fn gigabits(turn: &Turn) -> f64 {
    rate(turn) * LARGE_BODY as f64 * 8e-9
}

impl Load {
    fn requests(self) -> Requests {
        let (connections, length, keep_alive) = match self {
            Self::Connections | Self::ProgramTime | Self::AgentTime => (64, 40, false),
            Self::Requests => (64, 40, true),
            Self::Bulk => (1, LARGE_BODY, true),
            Self::ConnectionLatency => (1, 40, false),
            Self::RequestLatency => (1, 40, true),
        };
        Requests::plain(connections, length, keep_alive)
    }

    /// Returns the weight by which the loads share the time of the benchmark.
    fn weight(self) -> u32 {
        match self {
            Self::Connections => 5,
            Self::Requests | Self::AgentTime => 2,
            Self::ProgramTime | Self::Bulk | Self::ConnectionLatency | Self::RequestLatency => 1,
        }
    }

    fn metrics(self) -> &'static [Metric] {
        fn cpu(turn: &Turn) -> f64 {
            turn.cpu_time.as_secs_f64() * 1e6 / f64::from(turn.counts.answered)
        }
        fn program(turn: &Turn) -> f64 {
            turn.program_time.as_secs_f64() * 1e6
        }
        fn agent(turn: &Turn) -> f64 {
            turn.balancer_time.as_secs_f64() * 1e6 / f64::from(turn.counts.answered)
        }
        fn latency(turn: &Turn) -> f64 {
            1e6 / rate(turn)
        }
        match self {
            Self::Connections => &[
                ("connections", "1/s", rate),
                ("CPU per connection", "us", cpu),
            ],
            Self::ProgramTime => &[("program time per connection", "us", program)],
            Self::AgentTime => &[("agent time per connection", "us", agent)],
            Self::Requests => &[
                ("keep-alive requests", "1/s", rate),
                ("CPU per keep-alive request", "us", cpu),
            ],
            Self::Bulk => &[("bulk", "Gbit/s", gigabits)],
            Self::ConnectionLatency => &[("connection latency", "us", latency)],
            Self::RequestLatency => &[("keep-alive latency", "us", latency)],
        }
    }
}

/// Measures the ways that have one of the `words` in their name, and those with `lb` also with
/// each of `builds`. Without `words`, measures the most important ways, and without `loads`, all
/// loads.
pub fn run(effort: Effort, words: &[String], loads: &[Load], builds: &[Build]) -> Result<Vec<Row>> {
    let choices = select_paths(effort, words, builds)?;
    let loads = Load::value_variants()
        .iter()
        .filter(|load| loads.is_empty() || loads.contains(load));
    let (rounds, time) = match effort {
        Effort::Full => (usize::MAX, Duration::from_secs(300)),
        Effort::Quick => (usize::MAX, Duration::from_secs(80)),
        Effort::Smoke => (2, Duration::from_secs(80)),
    };
    let time_unit = time / loads.clone().map(|load| load.weight()).sum::<u32>();
    let cores = Cores::new()?;
    // Only the clients of a path with `connect()` are in a cgroup with programs.
    let has_cgroup = |choice: &Choice<'_>| choice.way == Way::LbConnect;
    let cgroups = choices.iter().any(has_cgroup).then(ThreadCgroup::new);
    let cgroups = cgroups.transpose()?;
    let _spare = Path::start_spare(&cores)?;
    let mut paths = Vec::new();
    for (index, choice) in choices.iter().enumerate() {
        let cgroups = cgroups.as_ref().filter(|_| has_cgroup(choice));
        let cgroup = cgroups.map(|cgroups| cgroups.create_sibling(&format!("path{index}")));
        let path = Path::start(*choice, cgroup.transpose()?, &cores);
        paths.push(path.with_context(|| format!("cannot set up {}", choice.name()))?);
    }
    let mut rows = Vec::new();
    let mut errors = vec![0; paths.len()];
    for load in loads.take_while(|_| !interrupted()) {
        let _stats = (*load == Load::ProgramTime)
            .then(|| enable_stats(Stats::RunTime))
            .transpose()?;
        let (mut measured, mut clients) = (Vec::new(), Vec::new());
        for ((choice, path), errors) in choices.iter().zip(&paths).zip(&mut errors) {
            let is_measured = match load {
                Load::ProgramTime => !path.programs().is_empty(),
                Load::AgentTime => choice.way.has_agent(),
                _ => true,
            };
            if is_measured {
                measured.push(*choice);
                clients.push((path, Client::new(path.target, load.requests())?, errors));
            }
        }
        if measured.is_empty() {
            continue;
        }
        let time = time_unit * load.weight();
        let duration = match load {
            Load::AgentTime if effort != Effort::Smoke => AGENT_TURN,
            _ => TURN,
        };
        let turns = cores.on_measured(|| {
            turns::measure(measured.len(), Limit { rounds, time }, |index| {
                let (path, client, errors) = &mut clients[index];
                let turn = path.turn(client, duration);
                let turn = turn.with_context(|| format!("{}, {load:?}", measured[index].name()))?;
                **errors += turn.counts.failed;
                Ok(turn)
            })
        })?;
        let baseline = (BENCH, Way::Rewrite);
        for metric in load.metrics() {
            rows.extend(rows_of_metric(baseline, metric, &measured, &turns));
        }
    }
    rows.extend(rows_of_errors(BENCH, &choices, &errors));
    Ok(rows)
}

fn rows_of_errors(bench: &str, choices: &[Choice<'_>], errors: &[u32]) -> Vec<Row> {
    let row = |(choice, &errors): (&Choice<'_>, &u32)| {
        Row::new(bench, "errors", &choice.name(), "count", &[errors.into()])
    };
    choices.iter().zip(errors).map(row).collect()
}

/// Returns a path for each way, and for a way with `lb` also one for each of `builds`.
fn with_builds(ways: impl IntoIterator<Item = Way>, builds: &[Build]) -> Vec<Choice<'_>> {
    let mut choices = Vec::new();
    for way in ways {
        choices.push(Choice { way, build: None });
        let builds = builds.iter().filter(|_| way.runs_lb()).map(Some);
        choices.extend(builds.map(|build| Choice { way, build }));
    }
    choices
}

fn select_paths<'a>(
    effort: Effort,
    words: &[String],
    builds: &'a [Build],
) -> Result<Vec<Choice<'a>>> {
    let names = Way::ALL.map(Way::name);
    for word in words {
        let is_known = names.iter().any(|name| name.contains(word.as_str()));
        ensure!(
            is_known,
            "no path contains `{word}` in its name; there are: {}",
            names.join("; ")
        );
    }
    let is_chosen = |way: &Way| match words {
        _ if Way::REFERENCES.contains(way) => true,
        [] => effort == Effort::Smoke || Way::DEFAULT.contains(way),
        _ => words.iter().any(|word| way.name().contains(word)),
    };
    let choices = with_builds(Way::ALL.into_iter().filter(is_chosen), builds);
    ensure!(
        builds.is_empty() || choices.iter().any(|choice| choice.build.is_some()),
        "--compare needs a path with lb; add: --way 'lb tc'"
    );
    Ok(choices)
}

/// Returns a row for each path with its ratio to the baseline, and then a row for each other build
/// with its ratio to this build.
fn rows_of_metric(
    (bench, baseline): (&str, Way),
    metric: &Metric,
    choices: &[Choice<'_>],
    turns: &[Vec<Turn>],
) -> Vec<Row> {
    let (name, unit, value) = *metric;
    let values_of = |choice: Choice<'_>| -> Vec<f64> {
        let paths = choices.iter().zip(turns);
        let own = paths.filter(|(other, _)| **other == choice);
        own.flat_map(|(_, turns)| turns).map(value).collect()
    };
    let row = |name: &str, choice: &Choice<'_>, way: Way| {
        let (values, reference) = (values_of(*choice), Choice { way, build: None });
        let row = Row::new(bench, name, &choice.name(), unit, &values);
        match *choice == reference || !choices.contains(&reference) {
            true => row,
            false => row.compare_in_turns(&values, &values_of(reference), way.name()),
        }
    };
    let to_baseline = choices.iter().map(|choice| row(name, choice, baseline));
    let other_builds = choices.iter().filter(|choice| choice.build.is_some());
    let name = format!("{name} of other builds");
    let to_this_build = other_builds.map(|choice| row(&name, choice, choice.way));
    let mut rows: Vec<Row> = to_baseline.chain(to_this_build).collect();
    for (peer, end) in WITH_FIREWALL {
        if choices.iter().any(|choice| choice.way == peer) {
            let name = format!("{} {end}", metric.0);
            let own = choices.iter().filter(|it| it.way == Way::LbWithFirewall);
            rows.extend(own.map(|choice| row(&name, choice, peer)));
        }
    }
    rows
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_references_are_always_measured_and_other_builds_only_with_lb() {
        let builds = [Build {
            name: "old".to_owned(),
            program: "lb".into(),
        }];
        let select = |words: &[&str]| {
            let words: Vec<String> = words.iter().map(|&word| word.to_owned()).collect();
            let choices = select_paths(Effort::Quick, &words, &builds)?;
            anyhow::Ok(
                choices
                    .iter()
                    .map(Choice::name)
                    .collect::<Vec<_>>()
                    .join("; "),
            )
        };
        assert_eq!(
            select(&["lb tc", "HAProxy TCP"]).unwrap(),
            "direct; rewrite only; rewrite only, control; lb tc; lb tc, old; HAProxy TCP"
        );
        assert!(select(&["HAProxy"]).is_err());
        assert!(select(&["lb tc", "IPVS"]).is_err());
    }
}
