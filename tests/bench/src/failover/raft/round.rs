//! A round with a fault of the leader. During the round, each balancer has three clients: one
//! writes, one keeps an idle connection open, and one opens new connections.

use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};

use super::decision::Decision;
use super::idle::IdleClient;
use super::settings::addresses;
use super::{Bench, SETTLE_TIMEOUT};
use crate::failover::harness::{Polling, Way};
use crate::options::Scenario;
use lb_lab::traffic::Failure;
use lb_lab::traffic::connections::request_node_id;
use lb_lab::traffic::sampling::{Sample, Sampler};
use lb_lab::traffic::writes::{Attempt, Plan, WriteStream};
use lb_lab::wait::pause;

/// How long the clients write before the fault, and after the recovery.
const SETTLE_TIME: Duration = Duration::from_millis(500);
/// Pause between two new connections.
const CONNECT_PAUSE: Duration = Duration::from_millis(10);
/// Number of acknowledgements that show that writes work.
const WRITES_MIN: usize = 20;

/// Results of one balancer in one round.
#[derive(Debug)]
pub struct RoundResult {
    /// The balancer.
    pub way: Way,
    /// When the fault was injected.
    pub fault_time: Instant,
    /// The leader before the fault.
    pub old: usize,
    /// When another node became leader, and which one.
    pub elected: (Instant, usize),
    /// The balancer's decisions since the fault.
    pub decisions: Vec<Decision>,
    /// All writes, in the order of their end times.
    pub attempts: Vec<Attempt>,
    /// When the idle connection was closed.
    pub idle_closed: Option<Instant>,
    /// New connections with a request each.
    pub connections: Vec<Sample<Result<u64, Failure>>>,
}

/// Runs a round and returns the results of each balancer.
pub fn run(bench: &mut Bench<'_>, scenario: Scenario, round: u32) -> Result<Vec<RoundResult>> {
    let old = bench.wait_until_settled()?;
    let client = bench.lab.client();
    let mut streams = Vec::new();
    let mut idle = Vec::new();
    let mut connections = Vec::new();
    for balancer in &bench.balancers {
        let plan = Plan {
            prefix: format!("{}-{round}-{}", scenario.slug(), balancer.way.slug()),
            writers: 1,
            pause: Duration::from_millis(10),
            retry: Duration::from_millis(4),
            duration_max: 2 * SETTLE_TIMEOUT,
            ..Plan::steady("")
        };
        let ([write, _], name) = (addresses(balancer.way), balancer.way.name());
        let (idle_client, write_stream, connection_sampler) =
            bench.start_clients(balancer.way, || {
                let idle_client = IdleClient::connect(client, write, old);
                let connection_sampler =
                    Sampler::start(client, CONNECT_PAUSE, move || request_node_id(write));
                (
                    idle_client,
                    WriteStream::start(client, write, &plan),
                    connection_sampler,
                )
            });
        connections.push(connection_sampler);
        idle.push(idle_client.context(name)?);
        streams.push(write_stream);
    }
    wait_for_writes(bench, &streams)?;
    pause(SETTLE_TIME);

    let fault_time = Instant::now();
    scenario.inject(bench.lab, &mut bench.cluster, old)?;
    let elected = Polling::within(SETTLE_TIMEOUT).wait("a new leader", || {
        bench.node_watcher.find_election(fault_time, old)
    })?;
    for balancer in &mut bench.balancers {
        balancer.wait_for_writer(elected.1)?;
    }
    wait_for_writes(bench, &streams)?;
    scenario.undo(bench.lab, &mut bench.cluster, old)?;
    bench.cluster.wait_until_settled(SETTLE_TIMEOUT)?;
    pause(SETTLE_TIME);

    let mut results = Vec::new();
    let clients = streams.into_iter().zip(idle).zip(connections);
    for (balancer, ((stream, idle), connections)) in bench.balancers.iter_mut().zip(clients) {
        let attempts = stream.stop().attempts;
        balancer.refresh()?;
        results.push(RoundResult {
            way: balancer.way,
            fault_time,
            old,
            elected,
            decisions: balancer.decisions_since(fault_time),
            attempts,
            idle_closed: idle.stop(),
            connections: connections.stop(),
        });
    }
    Ok(results)
}

fn wait_for_writes(bench: &Bench<'_>, streams: &[WriteStream]) -> Result<()> {
    for (balancer, stream) in bench.balancers.iter().zip(streams) {
        let has_progress = stream.wait_for_more(WRITES_MIN, SETTLE_TIMEOUT);
        ensure!(
            has_progress,
            "no write succeeded through {}",
            balancer.way.name()
        );
    }
    Ok(())
}
