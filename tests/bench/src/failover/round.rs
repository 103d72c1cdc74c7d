//! A round with a fault of the leader. During the round, each balancer has three clients: one
//! writes, one keeps an idle connection open, and one opens new connections.

use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};

use super::Testbed;
use super::decision::Decision;
use super::idle::IdleClient;
use super::scenario::Scenario;
use super::way::Way;
use lb_lab::traffic::Failure;
use lb_lab::traffic::connections::request_node_id;
use lb_lab::traffic::sampling::{Sample, Sampler};
use lb_lab::traffic::writes::{Attempt, Plan, WriteStream};
use lb_lab::wait::pause;

/// Timeout for the slowest balancer. It needs three checks that time out after five seconds, with
/// three seconds between them, and then two successful checks.
const SETTLE_TIMEOUT: Duration = Duration::from_secs(45);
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
pub fn run(testbed: &mut Testbed, scenario: Scenario, round: usize) -> Result<Vec<RoundResult>> {
    let old = testbed.wait_until_settled()?;
    let client = testbed.lab.client().clone();
    let mut streams = Vec::new();
    let mut idle = Vec::new();
    let mut connections = Vec::new();
    for balancer in &testbed.balancers {
        let plan = Plan {
            prefix: format!("{}-{round}-{}", scenario.slug(), balancer.way.slug()),
            writers: 1,
            pause: Duration::from_millis(10),
            retry: Duration::from_millis(4),
            duration_max: 2 * SETTLE_TIMEOUT,
            ..Plan::steady("")
        };
        let (write, name) = (balancer.way.write_address(), balancer.way.name());
        let (idle_client, write_stream, connection_sampler) =
            testbed.start_clients(balancer.way, || {
                let idle_client = IdleClient::connect(&client, write, old);
                let connection_sampler =
                    Sampler::start(&client, CONNECT_PAUSE, move || request_node_id(write));
                (
                    idle_client,
                    WriteStream::start(&client, write, &plan),
                    connection_sampler,
                )
            });
        connections.push(connection_sampler);
        idle.push(idle_client.context(name)?);
        streams.push(write_stream);
    }
    wait_for_writes(testbed, &streams)?;
    pause(SETTLE_TIME);

    let fault_time = Instant::now();
    scenario.inject(&testbed.lab, &mut testbed.cluster, old)?;
    let elected = testbed.wait_for_election(fault_time, old, SETTLE_TIMEOUT)?;
    for balancer in &mut testbed.balancers {
        balancer.wait_for_writer(elected.1, SETTLE_TIMEOUT)?;
    }
    wait_for_writes(testbed, &streams)?;
    scenario.undo(&testbed.lab, &mut testbed.cluster, old)?;
    testbed.cluster.wait_until_settled(SETTLE_TIMEOUT)?;
    pause(SETTLE_TIME);

    let mut results = Vec::new();
    let clients = streams.into_iter().zip(idle).zip(connections);
    for (balancer, ((stream, idle), connections)) in testbed.balancers.iter_mut().zip(clients) {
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

fn wait_for_writes(testbed: &Testbed, streams: &[WriteStream]) -> Result<()> {
    for (balancer, stream) in testbed.balancers.iter().zip(streams) {
        let has_progress = stream.wait_for_more(WRITES_MIN, SETTLE_TIMEOUT);
        ensure!(
            has_progress,
            "no write succeeded through {}",
            balancer.way.name()
        );
    }
    Ok(())
}
