//! Measures how long writes fail when the leader is lost, and which part of that time each
//! component needs. `lb` and HAProxy run in parallel in front of one cluster.
//!
//! - [`way`]: the compared balancers (each is called a "way") and their configuration.
//!   [`compared_balancer`]: a running balancer.
//! - [`scenario`]: the faults. [`round`]: one round with all balancers. [`reads`]: the scenario for
//!   reads.
//! - [`node_watcher`], [`decision`], [`idle`]: record when a node became leader, when a balancer
//!   changed its decision, and when an idle connection was closed. [`event_log`] stores the events.
//! - [`breakdown`], [`table`], [`timeline`], [`picture`]: create the results, rows and figures.
//! - [`patroni`]: the failover of PostgreSQL, with its own cluster and rivals.
//! - [`pools`]: real connection pools during planned work.
//! - [`http`]: real HTTP and gRPC clients, through the mode `http`.

pub mod breakdown;
pub mod compared_balancer;
pub mod decision;
pub mod event_log;
pub mod http;
pub mod idle;
pub mod node_watcher;
pub mod patroni;
pub mod picture;
pub mod pools;
pub mod reads;
pub mod round;
pub mod scenario;
pub mod table;
pub mod timeline;
pub mod way;

use std::collections::BTreeMap;
use std::fs;
use std::path::Path;
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, anyhow};
use clap::ValueEnum as _;

use self::breakdown::break_down;
use self::compared_balancer::ComparedBalancer;
use self::node_watcher::NodeWatcher;
use self::picture::Picture;
use self::round::RoundResult;
use self::scenario::Scenario;
use self::timeline::Line;
use self::way::Way;
use super::Effort;
use super::report::Row;
use lb_lab::cluster::{RaftCluster, api_address};
use lb_lab::lab::{Lab, ThreadCgroup, join_result};
use lb_lab::traffic::writes::Report;
use lb_lab::wait::{interrupted, wait_for};

/// Timeout for the cluster and the slowest balancer to reach a stable state.
const SETTLE_TIMEOUT: Duration = Duration::from_secs(45);

/// Three nodes, a client, and all balancers. Each balancer has its own host, except for the one on
/// the client's host. Dropping it ends all processes.
#[derive(Debug)]
pub struct Testbed {
    /// The running balancers. Declared before the lab, so that they are dropped first.
    pub balancers: Vec<ComparedBalancer>,
    /// Role changes of the nodes.
    node_watcher: NodeWatcher,
    /// The Raft nodes.
    pub cluster: RaftCluster,
    /// The lab.
    pub lab: Lab,
    /// The cgroup of clients that are load balanced in `connect()`. Declared after the
    /// lab, because the lab's processes are in the same parent cgroup.
    client_cgroup: ThreadCgroup,
}

impl Testbed {
    /// Starts all processes. Returns when all balancers serve.
    pub fn start(ways: &[Way]) -> Result<Self> {
        let client_cgroup = ThreadCgroup::new()?;
        // The first balancer runs in the lab's balancer namespace. The remaining balancers run in
        // additional client namespaces.
        let spec = crate::benchmark_spec(3)
            .clients(ways.len())
            .without_peer_program();
        let lab = Lab::new(&spec)?;
        let cluster = RaftCluster::start(&lab)?;
        cluster.wait_until_settled(SETTLE_TIMEOUT)?;
        let hosts = [lab.balancer()].into_iter().chain(&lab.clients()[1..]);
        let compared_balancers = ways.iter().zip(hosts).map(|(&way, host)| {
            let host = match way {
                Way::Connect => lab.client(),
                Way::Push | Way::Poll | Way::Tuned | Way::Usual => host,
            };
            ComparedBalancer::start(&lab, host, way, &client_cgroup)
        });
        let compared_balancers: Result<_> = compared_balancers.collect();
        Ok(Self {
            balancers: compared_balancers?,
            node_watcher: NodeWatcher::start(&lab),
            cluster,
            lab,
            client_cgroup,
        })
    }

    /// Runs `start`, which starts clients of `way`. If `way` balances in `connect()`, the clients
    /// are started in the cgroup that it handles.
    pub fn start_clients<T: Send>(&self, way: Way, start: impl FnOnce() -> T + Send) -> T {
        match way {
            Way::Connect => self.client_cgroup.enter(start),
            Way::Push | Way::Poll | Way::Tuned | Way::Usual => start(),
        }
    }

    /// Waits until there is a leader, all other nodes are replicas, and every balancer sends writes
    /// only to the leader. Returns the leader.
    pub fn wait_until_settled(&mut self) -> Result<usize> {
        let leader = self.cluster.wait_until_settled(SETTLE_TIMEOUT)?;
        for compared in &mut self.balancers {
            compared.wait_for_writer(leader, SETTLE_TIMEOUT)?;
        }
        Ok(leader)
    }

    /// Waits until a node other than `old` reports that it is the leader, after `fault_time`.
    pub fn wait_for_election(
        &self,
        fault_time: Instant,
        old: usize,
        time_limit: Duration,
    ) -> Result<(Instant, usize)> {
        let elected = wait_for(time_limit, || {
            self.node_watcher.find_election(fault_time, old)
        });
        elected.with_context(|| format!("no new leader after n{old} within {time_limit:?}"))
    }
}

/// Measures these scenarios, or all if the list is empty. Writes a timeline for each to `figures`.
pub fn run(effort: Effort, scenarios: &[Scenario], figures: &Path) -> Result<Vec<Row>> {
    let (rounds, ways) = match effort {
        Effort::Full => (20, &Way::ALL[..]),
        // The last balancer is left out, because most of the time would be spent waiting for it.
        Effort::Quick => (3, &Way::ALL[..4]),
        // Without HAProxy, which may not be installed.
        Effort::Smoke => (1, &Way::ALL[..3]),
    };
    let scenarios = match scenarios {
        [] => Scenario::value_variants(),
        selected => selected,
    };
    fs::create_dir_all(figures).with_context(|| format!("cannot create {}", figures.display()))?;
    let mut testbed = Testbed::start(ways)?;
    let mut rows = Vec::new();
    for &scenario in scenarios {
        let scenario_rows = match scenario {
            Scenario::StoppedReplica => measure_reads(&mut testbed, rounds)?,
            Scenario::Kill
            | Scenario::Stop
            | Scenario::LinkCut
            | Scenario::Isolate
            | Scenario::Handover => measure_outages(&mut testbed, scenario, rounds, figures)?,
        };
        if interrupted() {
            break;
        }
        rows.extend(scenario_rows);
    }
    Ok(rows)
}

/// Runs all rounds of a scenario with a fault of the leader.
fn measure_outages(
    testbed: &mut Testbed,
    scenario: Scenario,
    rounds: usize,
    figures: &Path,
) -> Result<Vec<Row>> {
    let mut breakdowns: BTreeMap<Way, Vec<_>> = BTreeMap::new();
    let mut write_reports: BTreeMap<Way, Report> = BTreeMap::new();
    let mut lines = Vec::new();
    let mut pictures = Vec::new();
    for round in 0..rounds {
        let results = round::run(testbed, scenario, round);
        if interrupted() {
            return Ok(Vec::new());
        }
        let name = scenario.name();
        let results = results.with_context(|| format!("{name}, round {round}"))?;
        if scenario == Scenario::Kill {
            pictures.extend(Picture::of(&results));
        }
        for result in results {
            let breakdown =
                break_down(&result).map_err(|reason| anyhow!("{name}, round {round}: {reason}"))?;
            breakdowns.entry(result.way).or_default().push(breakdown);
            lines.push(Line::of(&result));
            let RoundResult { way, attempts, .. } = result;
            let report = write_reports.entry(way).or_insert(Report {
                attempts: Vec::new(),
            });
            report.attempts.extend(attempts);
        }
    }
    let mut rows = table::outages(scenario, &breakdowns);
    rows.extend(find_lost_writes(testbed, scenario, &write_reports)?);
    let title = format!("{}: writes of {rounds} rounds", scenario.name());
    let path = figures.join(format!("failover-{}-timeline.svg", scenario.slug()));
    timeline::draw(&path, &title, &lines)?;
    println!("{}", path.display());
    if let Some(picture) = Picture::median(pictures) {
        let path = figures.join("one-failover.svg");
        picture.draw(&path)?;
        println!("{}", path.display());
    }
    Ok(rows)
}

/// Checks that the leader has every acknowledged write, after all rounds.
fn find_lost_writes(
    testbed: &mut Testbed,
    scenario: Scenario,
    write_reports: &BTreeMap<Way, Report>,
) -> Result<Vec<Row>> {
    let leader = api_address(testbed.wait_until_settled()?);
    let client = testbed.lab.client();
    let lost: Vec<(Way, Result<Vec<String>>)> = thread::scope(|scope| {
        let start = |(&way, report)| {
            (
                way,
                scope.spawn(move || Report::lost(report, client, leader)),
            )
        };
        let threads: Vec<_> = write_reports.iter().map(start).collect();
        let threads = threads.into_iter();
        threads
            .map(|(way, thread)| (way, join_result(thread.join())))
            .collect()
    });
    let mut rows = Vec::new();
    for (way, lost) in lost {
        let acknowledged = write_reports[&way].acknowledged().count();
        rows.extend(table::lost(scenario, way, acknowledged, lost?.len()));
    }
    Ok(rows)
}

/// Runs all rounds of the scenario for reads.
fn measure_reads(testbed: &mut Testbed, rounds: usize) -> Result<Vec<Row>> {
    let mut outages_by_way: BTreeMap<Way, Vec<_>> = BTreeMap::new();
    for round in 0..rounds {
        let read_outages = reads::run(testbed, round);
        if interrupted() {
            return Ok(Vec::new());
        }
        let name = Scenario::StoppedReplica.name();
        for outage in read_outages.with_context(|| format!("{name}, round {round}"))? {
            outages_by_way.entry(outage.way).or_default().push(outage);
        }
    }
    Ok(table::reads(&outages_by_way))
}
