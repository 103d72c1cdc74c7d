//! Counts the requests that real clients lose in planned work and in faults of a cluster. Each
//! client runs twice at the same time: through `lb` in the mode `http`, and through HAProxy.
//!
//! `cluster`: what differs between `raft_node`, for HTTP/1, and `etcd`, for gRPC. `balancers`: `lb`
//! and HAProxy. `client`: the clients. `copies`: finds lost and doubled writes. [`fresh_reads`]:
//! another benchmark with the same nodes and balancers.

mod balancers;
mod client;
mod cluster;
mod copies;
mod etcd;
pub mod fresh_reads;
mod raft_node;

use std::collections::BTreeMap;
use std::mem;
use std::time::Duration;

use anyhow::{Context as _, Result};
use clap::ValueEnum as _;
use lb_lab::cluster::RaftCluster;
use lb_lab::lab::{Lab, Spec};
use lb_lab::wait::{interrupted, pause, wait_for};

use self::balancers::{Balancers, Way};
use self::client::{Client, Kind, Request};
use self::cluster::{Cluster, Stop};
use self::copies::Copies;
use self::etcd::Etcd;
use crate::Effort;
use crate::options::HttpScenario;
use crate::report::Row;

/// The name of this benchmark in its rows and files.
pub const NAME: &str = "failover-http";
/// The name of the benchmark with gRPC.
pub const GRPC_NAME: &str = "failover-grpc";
const NODES: [usize; 3] = [1, 2, 3];
/// Timeout for the start, and for the recovery after each step.
const TIMEOUT: Duration = Duration::from_secs(90);
/// A client has recovered after this many successes in a row of each kind of request.
const RECOVERY_REQUESTS: u32 = 10;
/// How long a node stays away. It is longer than an election and its detection.
const ABSENCE: Duration = Duration::from_secs(3);
/// The time from the return of a follower until its reads are counted, and for how long.
const SHARE_WINDOW: [Duration; 2] = [Duration::from_secs(2), Duration::from_secs(3)];
const LOST: &str = "lost writes";
const DOUBLED: &str = "doubled writes";

impl HttpScenario {
    /// Returns the name in the result rows.
    pub const fn name(self) -> &'static str {
        match self {
            Self::Transfer => "transfers",
            Self::RollingRestart => "rolling restart",
            Self::KillFollower => "killed follower",
            Self::StopFollower => "hanging follower",
            Self::KillLeader => "killed leaders",
            Self::Reload => "reload of lb",
            Self::Restart => "restart of lb",
        }
    }
}

/// Measures these scenarios with HTTP/1 and `raft-node`, or all if the list is empty.
pub fn run(effort: Effort, scenarios: &[HttpScenario]) -> Result<Vec<Row>> {
    run_with::<RaftCluster>(effort, scenarios)
}

/// Measures these scenarios with gRPC and etcd, or all if the list is empty.
pub fn run_grpc(effort: Effort, scenarios: &[HttpScenario]) -> Result<Vec<Row>> {
    run_with::<Etcd>(effort, scenarios)
}

fn run_with<C: Cluster>(effort: Effort, scenarios: &[HttpScenario]) -> Result<Vec<Row>> {
    let scenarios = match scenarios {
        [] => HttpScenario::value_variants(),
        selected => selected,
    };
    let mut testbed = Testbed::<C>::start()?;
    let mut rows = Vec::new();
    for &scenario in scenarios {
        let rounds = match effort {
            Effort::Full => C::rounds(scenario),
            Effort::Quick | Effort::Smoke => 1,
        };
        let measured = testbed.measure(scenario, rounds);
        if interrupted() {
            break;
        }
        rows.extend(measured.with_context(|| format!("{}\n{}", scenario.name(), testbed.logs()))?);
    }
    Ok(rows)
}

/// Returns true if this row counts writes that were lost or doubled through `lb`.
pub fn shows_harm(row: &Row) -> bool {
    [NAME, GRPC_NAME].contains(&row.bench.as_str())
        && row.path == Way::Lb.name()
        && [LOST, DOUBLED].iter().any(|end| row.name.ends_with(end))
        && row.max > 0.0
}

/// The lab is last, so that it is dropped last.
struct Testbed<C> {
    /// The finished requests of the current scenario.
    requests: Vec<Request>,
    /// For each return of a node in the current scenario, its share of the reads of each balancer.
    shares: Vec<[f64; 2]>,
    clients: Vec<Client>,
    balancers: Balancers,
    cluster: C,
    lab: Lab,
}

impl<C: Cluster> Testbed<C> {
    fn start() -> Result<Self> {
        // With the default timers of `raft-node`, the clients would cause elections on a small machine.
        let spec = Spec::for_test(NODES.len()).steady_cluster();
        let lab = Lab::new(&spec.without_peer_program())?;
        let cluster = C::start(&lab)?;
        let balancers = Balancers::start::<C>(&lab, C::lb_toml(&lab)?)?;
        let mut clients = Vec::new();
        for library in C::LIBRARIES {
            for way in Way::BOTH {
                clients.push(Client::start(&lab, library, way)?);
            }
        }
        Ok(Self {
            requests: Vec::new(),
            shares: Vec::new(),
            clients,
            balancers,
            cluster,
            lab,
        })
    }

    fn measure(&mut self, scenario: HttpScenario, rounds: usize) -> Result<Vec<Row>> {
        let mut leader = self.settle()?;
        self.requests.clear();
        for round in 1..=rounds {
            eprintln!("  {}: round {round} of {rounds}", scenario.name());
            self.play(scenario, leader)?;
            leader = self.settle()?;
        }
        let (shares, copies) = (mem::take(&mut self.shares), self.cluster.copies(&self.lab)?);
        let ways = match scenario {
            HttpScenario::Reload | HttpScenario::Restart => &[Way::Lb][..],
            _ => &Way::BOTH,
        };
        let rows = ways.iter().flat_map(|&way| {
            let requests: Vec<_> = self.requests.iter().filter(|it| it.way == way).collect();
            let shares: Vec<_> = shares.iter().map(|both| both[way as usize]).collect();
            report((C::BENCH, scenario), way, &requests, &shares, &copies)
        });
        Ok(rows.collect())
    }

    /// Plays one round. Afterwards, all nodes run.
    fn play(&mut self, scenario: HttpScenario, leader: usize) -> Result<()> {
        let follower = leader % NODES.len() + 1;
        match scenario {
            HttpScenario::Transfer => self.cluster.transfer(&self.lab, leader),
            HttpScenario::RollingRestart => NODES
                .into_iter()
                .try_for_each(|node| self.interrupt(Stop::Terminate, node)),
            HttpScenario::KillFollower => self.interrupt(Stop::Kill, follower),
            HttpScenario::StopFollower => self.interrupt(Stop::Suspend, follower),
            HttpScenario::KillLeader => self.interrupt(Stop::Kill, leader),
            HttpScenario::Reload => self.balancers.reload_lb(),
            HttpScenario::Restart => self.balancers.restart_lb(),
        }
    }

    fn interrupt(&mut self, how: Stop, node: usize) -> Result<()> {
        self.cluster.stop(how, node)?;
        pause(ABSENCE);
        self.cluster.restore(&self.lab, how, node)?;
        self.measure_share(node)
    }

    /// Waits until `node` has a role again, and records its reads in percent of an even share.
    /// Records nothing if the node has become the leader.
    fn measure_share(&mut self, node: usize) -> Result<()> {
        self.cluster.settle(&self.lab)?;
        pause(SHARE_WINDOW[0]);
        self.read_requests()?;
        let start = self.requests.len();
        pause(SHARE_WINDOW[1]);
        self.read_requests()?;
        if self.cluster.settle(&self.lab)? != node {
            let node = self.cluster.id_in_answers(node);
            let share = |way| percent_of_even_share(&self.requests[start..], way, node);
            self.shares.push(Way::BOTH.map(share));
        }
        Ok(())
    }

    /// Waits until the cluster is stable, the clients' earlier requests have ended, and new ones
    /// succeed. Returns the leader.
    fn settle(&mut self) -> Result<usize> {
        self.cluster.settle(&self.lab)?;
        self.read_requests()?;
        for client in &mut self.clients {
            client.successes.values_mut().for_each(|count| *count = 0);
        }
        let recovered = wait_for(TIMEOUT, || {
            let read = self.read_requests();
            let mut counts = self
                .clients
                .iter()
                .flat_map(|client| client.successes.values());
            (read.is_err() || counts.all(|&count| count >= RECOVERY_REQUESTS)).then_some(read)
        });
        recovered.context("timeout while waiting for the clients")??;
        self.cluster.settle(&self.lab)
    }

    fn read_requests(&mut self) -> Result<()> {
        for client in &mut self.clients {
            self.requests.extend(client.new_requests()?);
        }
        Ok(())
    }

    fn logs(&self) -> String {
        let clients: String = self.clients.iter().map(Client::last_lines).collect();
        let Balancers { lb, haproxy, .. } = &self.balancers;
        let (lb, haproxy) = (lb.last_lines(20), haproxy.last_lines(5));
        format!("log of lb:\n{lb}\nlog of HAProxy:\n{haproxy}\n{clients}")
    }
}

fn percent_of_even_share(requests: &[Request], way: Way, node: u64) -> f64 {
    let reads = requests
        .iter()
        .filter(|it| it.way == way && it.kind == Kind::Read);
    let own = reads.clone().filter(|it| it.outcome == Ok(node)).count();
    (100 * own * way.readers()) as f64 / reads.count().max(1) as f64
}

/// Prints the errors of a balancer's `requests`, and returns its rows.
fn report(
    (bench, scenario): (&str, HttpScenario),
    way: Way,
    requests: &[&Request],
    shares: &[f64],
    copies: &Copies,
) -> Vec<Row> {
    let row = |what: &str, unit, values: &[f64]| {
        let name = format!("{}: {what}", scenario.name());
        Row::new(bench, &name, way.name(), unit, values)
    };
    let count = |what: &str, count: usize| row(what, "count", &[count as f64]);
    let calls = requests.iter().filter(|it| it.kind != Kind::Watch);
    let mut rows = vec![count("requests", calls.count())];
    for kind in Kind::ALL {
        let requests = requests.iter().filter(|it| it.kind == kind);
        let is_watch = kind == Kind::Watch;
        let kind = kind.name();
        let mut errors = BTreeMap::<_, usize>::new();
        for request in requests.clone() {
            if let Err(error) = &request.outcome {
                *errors.entry((request.library, error)).or_default() += 1;
            }
        }
        for ((library, error), count) in &errors {
            eprintln!("  {}, {kind} of {library}: {count} x {error}", way.name());
        }
        // Only some clients have a watch.
        let Some(longest) = requests.map(|it| it.milliseconds).max() else {
            continue;
        };
        if is_watch {
            rows.push(count("ended watches", errors.values().sum()));
        } else {
            rows.push(count(&format!("failed {kind}s"), errors.values().sum()));
            rows.push(row(&format!("longest {kind}"), "ms", &[longest.into()]));
        }
    }
    let writes = requests.iter().filter(|it| it.kind == Kind::Write);
    let writes = writes.map(|write| (write.outcome.is_ok(), copies.of(&write.id())));
    let lost = writes.clone().filter(|&write| write == (true, 0));
    let doubled = writes.filter(|&(_, copies)| copies > 1);
    rows.extend([count(LOST, lost.count()), count(DOUBLED, doubled.count())]);
    if !shares.is_empty() {
        rows.push(row("reads of the returned node", "% of even", shares));
    }
    rows
}
