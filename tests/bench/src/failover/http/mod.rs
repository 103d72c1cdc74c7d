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

use std::time::Duration;

use anyhow::Result;
use lb_lab::cluster::RaftCluster;
use lb_lab::lab::Spec;
use lb_lab::wait::pause;

use self::cluster::{Cluster, Stop};
use self::etcd::Etcd;
use super::harness::{
    Client, Copies, DOUBLED, Kind, LOST, NODES, Polling, Requests, Table, Testbed, Way,
    collect_rounds, in_lab, measure_scenarios,
};
use crate::Effort;
use crate::options::HttpScenario;
use crate::report::Row;

/// The name of this benchmark in its rows and files.
pub const NAME: &str = "failover-http";
/// The name of the benchmark with gRPC.
pub const GRPC_NAME: &str = "failover-grpc";
/// Timeout for the start, and for the recovery after each step.
const TIMEOUT: Duration = Duration::from_secs(90);
/// A client has recovered after this many successes in a row of each kind of request.
const RECOVERY_REQUESTS: u64 = 10;
/// How long a node stays away. It is longer than an election and its detection.
const ABSENCE: Duration = Duration::from_secs(3);
/// The time from the return of a follower until its reads are counted, and for how long.
const SHARE_WINDOW: [Duration; 2] = [Duration::from_secs(2), Duration::from_secs(3)];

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
    // With the default timers of `raft-node`, the clients would cause elections on a small machine.
    in_lab(Spec::for_test(NODES.len()).steady_cluster(), |lab| {
        let cluster = C::start(lab)?;
        let balancers = balancers::start(lab, &C::lb_toml(lab)?, &C::haproxy_routes())?;
        let mut testbed = Testbed::new(lab, cluster, balancers, Polling::within(TIMEOUT));
        for library in C::LIBRARIES {
            for way in Way::BOTH {
                testbed.clients.push(client::start(lab, library, way)?);
            }
        }
        measure_scenarios(scenarios, |scenario| {
            let rounds = match effort {
                Effort::Full => C::rounds(scenario),
                Effort::Quick | Effort::Smoke => 1,
            };
            measure(&mut testbed, scenario, rounds)
        })
    })
}

fn measure<C: Cluster>(
    testbed: &mut Testbed<'_, C>,
    scenario: HttpScenario,
    rounds: u32,
) -> Result<Vec<Row>> {
    let mut leader = settle(testbed)?;
    testbed.tallies().for_each(|tally| tally.clear());
    let shares = collect_rounds(scenario.name(), rounds, |_| {
        let shares = play(testbed, scenario, leader)?;
        leader = settle(testbed)?;
        Ok(shares)
    })?;
    let copies = testbed.system.copies(testbed.lab)?;
    let ways = match scenario {
        HttpScenario::Reload | HttpScenario::Restart => &[Way::Lb][..],
        _ => &Way::BOTH,
    };
    let mut table = Table::new(C::BENCH, scenario.name());
    for &way in ways {
        report(&mut table, way, &testbed.clients, &copies);
        if let Some(shares) = shares.get(&way) {
            let what = "reads of the returned node";
            table.add(what, way.name(), "% of even", shares);
        }
    }
    Ok(table.rows)
}

/// Plays one round. Afterwards, all nodes run. Returns [`shares_of`] each node that was stopped.
fn play(
    testbed: &mut Testbed<'_, impl Cluster>,
    scenario: HttpScenario,
    leader: usize,
) -> Result<Vec<(Way, f64)>> {
    let (follower, mut shares) = (leader % NODES.len() + 1, Vec::new());
    let mut interrupt = |how, node| -> Result<()> {
        testbed.system.stop(how, node)?;
        pause(ABSENCE);
        testbed.system.restore(testbed.lab, how, node)?;
        shares.extend(shares_of(testbed, node)?);
        Ok(())
    };
    match scenario {
        HttpScenario::Transfer => testbed.system.transfer(testbed.lab, leader),
        HttpScenario::RollingRestart => NODES
            .into_iter()
            .try_for_each(|node| interrupt(Stop::Terminate, node)),
        HttpScenario::KillFollower => interrupt(Stop::Kill, follower),
        HttpScenario::StopFollower => interrupt(Stop::Suspend, follower),
        HttpScenario::KillLeader => interrupt(Stop::Kill, leader),
        HttpScenario::Reload => balancers::reload(&testbed.balancers.lb),
        HttpScenario::Restart => balancers::restart(&mut testbed.balancers.lb),
    }?;
    Ok(shares)
}

/// Waits until `node` has a role again, and returns its reads through each balancer, in percent of an
/// even share. Returns nothing if the node has become the leader.
fn shares_of(testbed: &mut Testbed<'_, impl Cluster>, node: usize) -> Result<Vec<(Way, f64)>> {
    testbed.system.settle(testbed.lab)?;
    pause(SHARE_WINDOW[0]);
    testbed.mark()?;
    pause(SHARE_WINDOW[1]);
    testbed.refresh()?;
    if testbed.system.settle(testbed.lab)? == node {
        return Ok(Vec::new());
    }
    let node = Some(testbed.system.id_in_answers(node));
    // `lb` reads from the followers, and HAProxy from all nodes.
    let readers = [(Way::Lb, NODES.len() - 1), (Way::Haproxy, NODES.len())];
    let shares = readers.map(|(way, readers)| {
        let clients = testbed.clients.iter().filter(|it| it.way == way);
        let reads = clients.flat_map(|it| it.output.tallies[&Kind::Read].nodes_since_mark());
        let reads = Vec::from_iter(reads);
        let own = reads.iter().filter(|&&answered| answered == node).count();
        let percent = (100 * own * readers) as f64 / reads.len().max(1) as f64;
        (way, percent)
    });
    Ok(shares.into())
}

/// Waits until the cluster is stable, and the clients have recovered. Returns the leader.
fn settle(testbed: &mut Testbed<'_, impl Cluster>) -> Result<usize> {
    testbed.system.settle(testbed.lab)?;
    testbed.wait_for_recovery(RECOVERY_REQUESTS)?;
    testbed.system.settle(testbed.lab)
}

/// Prints the errors of a balancer's clients, and adds their totals.
fn report(table: &mut Table, way: Way, clients: &[Client<Requests>], copies: &Copies) {
    let clients = || clients.iter().filter(|it| it.way == way);
    clients().for_each(Client::print_errors);
    let tallies = |kind| clients().filter_map(move |it| it.output.tallies.get(&kind));
    let failed = |kind| tallies(kind).map(|it| it.failed()).sum();
    let mut add = |what: &str, unit, total| table.add_total(what, way, unit, total);
    let requests = tallies(Kind::Write).chain(tallies(Kind::Read));
    add("requests", "count", requests.map(|it| it.count()).sum());
    for kind in [Kind::Write, Kind::Read] {
        let longest = tallies(kind).map(|it| it.longest_ms).max().unwrap_or(0);
        add(&format!("failed {}s", kind.name()), "count", failed(kind));
        add(&format!("longest {}", kind.name()), "ms", longest);
    }
    // Only some clients have a watch.
    if tallies(Kind::Watch).next().is_some() {
        add("ended watches", "count", failed(Kind::Watch));
    }
    let harm = Vec::from_iter(clients().filter_map(|it| it.lost_and_doubled(copies)));
    add(LOST, "count", harm.iter().map(|it| it.lost).sum());
    add(DOUBLED, "count", harm.iter().map(|it| it.doubled).sum());
}
