//! Measures how long writes fail when the leader is lost, and which part of that time each
//! component needs. `lb` and HAProxy run in parallel in front of one cluster.
//!
//! - `settings`: the addresses and files of the balancers. `compared_balancer`: a running balancer.
//! - `scenario`: the faults. `round`: one round with all balancers. `reads`: the scenario for reads.
//! - `node_watcher`, `decision`, `idle`: record when a node became leader, when a balancer changed
//!   its decision, and when an idle connection was closed. `event_log` stores the events.
//! - `breakdown`, `table`, `timeline`, `picture`: create the results, rows and figures.

mod breakdown;
mod compared_balancer;
mod decision;
mod event_log;
mod idle;
mod node_watcher;
mod picture;
mod reads;
mod round;
mod scenario;
mod settings;
mod table;
mod timeline;

use std::collections::BTreeMap;
use std::fs;
use std::path::Path;
use std::thread;
use std::time::Duration;

use anyhow::{Context as _, Result};
use lb_lab::cluster::{RaftCluster, api_address};
use lb_lab::lab::{Lab, ThreadCgroup, join_result};
use lb_lab::traffic::writes::{Attempt, Report};

use self::breakdown::break_down;
use self::compared_balancer::ComparedBalancer;
use self::node_watcher::NodeWatcher;
use self::picture::Picture;
use self::settings::WAYS;
use self::timeline::Line;
use super::harness::{NODES, Table, Way, collect_rounds, in_lab, measure_scenarios};
use crate::Effort;
use crate::options::Scenario;
use crate::report::Row;

/// The name of this benchmark in its rows and files.
pub const NAME: &str = "failover";
/// Timeout for the cluster and the slowest balancer. That balancer needs three checks that time out
/// after five seconds, with three seconds between them, and then two successful checks.
const SETTLE_TIMEOUT: Duration = Duration::from_secs(45);

/// Measures these scenarios, or all if the list is empty. Writes a timeline for each to `figures`.
pub fn run(effort: Effort, scenarios: &[Scenario], figures: &Path) -> Result<Vec<Row>> {
    let (rounds, ways) = match effort {
        Effort::Full => (20, &WAYS[..]),
        // The last balancer is left out, because most of the time would be spent waiting for it.
        Effort::Quick => (3, &WAYS[..4]),
        // Without HAProxy, which may not be installed.
        Effort::Smoke => (1, &WAYS[..3]),
    };
    fs::create_dir_all(figures).with_context(|| format!("cannot create {}", figures.display()))?;
    // It must outlive the lab, because the lab's processes are in the same parent cgroup.
    let client_cgroup = ThreadCgroup::new()?;
    let spec = crate::benchmark_spec(NODES.len()).clients(ways.len());
    in_lab(spec, |lab| {
        let mut bench = Bench::start(lab, ways, &client_cgroup)?;
        measure_scenarios(scenarios, |scenario| {
            let mut table = Table::new(NAME, scenario.name());
            if scenario == Scenario::StoppedReplica {
                let play = |round| reads::run(&mut bench, round);
                table::add_reads(&mut table, &collect_rounds(scenario.name(), rounds, play)?);
            } else {
                bench.measure_outages(&mut table, scenario, rounds, figures)?;
            }
            Ok(table.rows)
        })
    })
}

/// The nodes, and balancers whose logs are read. The clients are threads, which each round starts.
#[derive(Debug)]
struct Bench<'a> {
    balancers: Vec<ComparedBalancer>,
    node_watcher: NodeWatcher,
    cluster: RaftCluster,
    lab: &'a Lab,
    /// The cgroup of clients that are load balanced in `connect()`.
    client_cgroup: &'a ThreadCgroup,
}

impl<'a> Bench<'a> {
    /// Starts all processes. Each balancer has its own host, except for the one on the client's host.
    fn start(lab: &'a Lab, ways: &[Way], client_cgroup: &'a ThreadCgroup) -> Result<Self> {
        let cluster = RaftCluster::start(lab)?;
        cluster.wait_until_settled(SETTLE_TIMEOUT)?;
        let hosts = [lab.balancer()].into_iter().chain(&lab.clients()[1..]);
        let balancers = ways.iter().zip(hosts).map(|(&way, host)| match way {
            Way::Connect => ComparedBalancer::start(lab, lab.client(), way, client_cgroup),
            _ => ComparedBalancer::start(lab, host, way, client_cgroup),
        });
        Ok(Self {
            balancers: balancers.collect::<Result<_>>()?,
            node_watcher: NodeWatcher::start(lab),
            cluster,
            lab,
            client_cgroup,
        })
    }

    /// Runs `start`, which starts clients of `way`. If `way` balances in `connect()`, the clients
    /// are started in the cgroup that it handles.
    fn start_clients<T: Send>(&self, way: Way, start: impl FnOnce() -> T + Send) -> T {
        match way {
            Way::Connect => self.client_cgroup.enter(start),
            _ => start(),
        }
    }

    /// Waits until there is a leader, all other nodes are replicas, and every balancer sends writes
    /// only to the leader. Returns the leader.
    fn wait_until_settled(&mut self) -> Result<usize> {
        let leader = self.cluster.wait_until_settled(SETTLE_TIMEOUT)?;
        for compared in &mut self.balancers {
            compared.wait_for_writer(leader)?;
        }
        Ok(leader)
    }

    /// Runs all rounds of a scenario with a fault of the leader, and draws them.
    fn measure_outages(
        &mut self,
        table: &mut Table,
        scenario: Scenario,
        rounds: u32,
        figures: &Path,
    ) -> Result<()> {
        let mut writes: BTreeMap<Way, Vec<Attempt>> = BTreeMap::new();
        let (mut lines, mut pictures) = (Vec::new(), Vec::new());
        let breakdowns = collect_rounds(scenario.name(), rounds, |round| {
            let results = round::run(self, scenario, round)?;
            if scenario == Scenario::Kill {
                pictures.extend(Picture::of(&results));
            }
            let mut breakdowns = Vec::new();
            for result in results {
                breakdowns.push((result.way, break_down(&result)?));
                lines.push(Line::of(&result));
                let writes = writes.entry(result.way).or_default();
                writes.extend(result.attempts);
            }
            Ok(breakdowns)
        })?;
        table::add_outages(table, &breakdowns);
        self.count_lost_writes(table, writes)?;
        let title = format!("{}: writes of {rounds} rounds", scenario.name());
        let path = figures.join(format!("failover-{}-timeline.svg", scenario.slug()));
        timeline::draw(&path, &title, &lines)?;
        println!("{}", path.display());
        if let Some(picture) = Picture::median(pictures) {
            let path = figures.join("one-failover.svg");
            picture.draw(&path)?;
            println!("{}", path.display());
        }
        Ok(())
    }

    /// Checks that the leader has every acknowledged write, after all rounds.
    fn count_lost_writes(
        &mut self,
        table: &mut Table,
        writes: BTreeMap<Way, Vec<Attempt>>,
    ) -> Result<()> {
        let (leader, client) = (api_address(self.wait_until_settled()?), self.lab.client());
        thread::scope(|scope| {
            let threads = writes.into_iter().map(|(way, attempts)| {
                let report = Report { attempts };
                let acknowledged = report.acknowledged().count();
                let thread = scope.spawn(move || report.lost(client, leader));
                (way, acknowledged, thread)
            });
            for (way, acknowledged, thread) in Vec::from_iter(threads) {
                let lost = join_result(thread.join())?.len();
                table.add_total("acknowledged", way, "writes", acknowledged as u64);
                table.add_total("lost", way, "writes", lost as u64);
            }
            Ok(())
        })
    }
}
