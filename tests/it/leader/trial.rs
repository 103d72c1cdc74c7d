//! A deployment with continuous writes, and clients that record the behavior of all parts.

use std::fmt;
use std::time::{Duration, Instant};

use anyhow::Result;
use lb_tests::balancer::leader_history::contradictions;
use lb_tests::balancer::{DataPath, READ_SERVICE, Status, WRITE_SERVICE};
use lb_tests::cluster;
use lb_tests::deployment::Deployment;
use lb_tests::http::Connection;
use lb_tests::lab::{Lab, Spec, address};
use lb_tests::traffic::leader_probe::{LeaderProbe, ProbeResults};
use lb_tests::traffic::sampling::{Sample, Sampler};
use lb_tests::traffic::writes::{Plan, Report, WriteStream};
use lb_tests::wait::wait_for;

use crate::fixture::WAIT_TIMEOUT;

/// Number of acknowledgements that show that writes work. It is higher than the number of writes
/// that can be in progress.
const ACKNOWLEDGEMENTS: usize = 50;
/// Pause between the requests that detect when a node becomes leader.
const ELECTION_PAUSE: Duration = Duration::from_millis(4);
/// Pause between two calls of `lb status`, each of which starts a new process.
const STATUS_PAUSE: Duration = Duration::from_millis(15);

/// A deployment with three nodes and its observers.
pub struct Trial {
    pub deployment: Deployment,
    stream: WriteStream,
    leader_probe: LeaderProbe,
    status: Sampler<Result<Status>>,
    outages: Vec<Outage>,
}

/// A time without acknowledged writes.
#[derive(Debug, Clone, Copy)]
struct Outage {
    /// When the fault was injected.
    fault_at: Instant,
    /// The previous leader.
    old_leader: usize,
    /// When `/primary` of another node returned 200 for the first time.
    elected_at: Option<Instant>,
}

impl Trial {
    /// Starts everything, including the clients. The client that writes is behind the NAT.
    pub fn start(path: DataPath) -> Self {
        let deployment = Deployment::start_on(path, &Spec::for_test(3).data_in_memory()).unwrap();
        let client = deployment.lab.client();
        let plan = Plan {
            duration_max: Duration::from_secs(180),
            ..Plan::steady("trial")
        };
        Self {
            stream: WriteStream::start(deployment.lab.nat_client(), address::WRITE, &plan),
            leader_probe: LeaderProbe::start(client, address::WRITE),
            status: deployment.balancer.watch_status(STATUS_PAUSE),
            outages: Vec::new(),
            deployment,
        }
    }

    /// Waits until the cluster and `lb` agree on the leader and the replicas. Returns the leader.
    pub fn wait_until_settled(&self) -> usize {
        let Deployment {
            balancer, cluster, ..
        } = &self.deployment;
        let settled = wait_for(WAIT_TIMEOUT, || {
            let leader = cluster.leader()?;
            let status = balancer.status().ok()?;
            let replicas: Vec<String> =
                cluster.ids().filter(|&id| id != leader).map(name).collect();
            let mut reads = status.targets(READ_SERVICE);
            reads.sort_unstable();
            (status.targets(WRITE_SERVICE) == [name(leader)] && reads == replicas).then_some(leader)
        });
        settled.unwrap_or_else(|| {
            let (roles, status) = (cluster.roles(), balancer.status());
            panic!(
                "{roles:?} and {status:?} do not match:\n{}",
                balancer.output()
            )
        })
    }

    /// Injects a fault into the leader and waits until writes work again. Returns the previous
    /// leader.
    pub fn fail_leader(&mut self, inject_fault: impl FnOnce(&mut Deployment, usize)) -> usize {
        let old_leader = self.wait_until_settled();
        let election = watch_election(&self.deployment.lab, old_leader);
        let fault_at = Instant::now();
        inject_fault(&mut self.deployment, old_leader);
        self.wait_for_writes();
        let mut samples = election.stop().into_iter();
        let elected_at = samples
            .find(|sample| sample.value)
            .map(|sample| sample.ended);
        self.outages.push(Outage {
            fault_at,
            old_leader,
            elected_at,
        });
        old_leader
    }

    /// Waits until more writes are acknowledged.
    pub fn wait_for_writes(&self) {
        if !self.stream.wait_for_more(ACKNOWLEDGEMENTS, WAIT_TIMEOUT) {
            let roles = self.deployment.cluster.roles();
            panic!(
                "no write is acknowledged; {roles:?}:\n{}",
                self.deployment.balancer.output()
            );
        }
    }

    /// Ends the test and checks the conditions that must always be true:
    ///
    /// - Each acknowledged write can be read back through the write service.
    /// - No node answered at the write service after its successor had answered.
    /// - `lb status` never showed two targets for writes, a lower term after a higher one, or two
    ///   leaders of one term.
    /// - All processes exit normally.
    pub fn finish(self) -> TrialResults {
        self.wait_until_settled();
        let Self {
            deployment,
            stream,
            leader_probe,
            status,
            outages,
        } = self;
        let report = stream.stop();
        let lost = report.lost(deployment.lab.client(), address::WRITE);
        let probe_results = leader_probe.stop();
        let statuses = status.stop();
        assert_eq!(lost.unwrap(), Vec::<String>::new(), "lost writes");
        check_probe_results(&probe_results, &deployment);
        check_statuses(&statuses);
        deployment.shut_down().unwrap();
        TrialResults {
            report,
            probe_results,
            outages,
        }
    }
}

pub fn check_probe_results(probe_results: &ProbeResults, deployment: &Deployment) {
    let contradictions = probe_results.contradictions();
    let shown: Vec<String> = contradictions.iter().map(ToString::to_string).collect();
    assert!(
        shown.is_empty(),
        "{shown:#?}\n{}",
        deployment.balancer.output()
    );
}

/// Checks that there was never more than one target for writes, and that the terms never decreased.
pub fn check_statuses(statuses: &[Sample<Result<Status>>]) {
    assert_eq!(contradictions(statuses), Vec::<String>::new());
    let has_succeeded = statuses.iter().any(|sample| sample.value.is_ok());
    assert!(has_succeeded, "`lb status` never succeeded");
}

/// Results of a trial.
pub struct TrialResults {
    pub report: Report,
    pub probe_results: ProbeResults,
    outages: Vec<Outage>,
}

impl TrialResults {
    /// Prints the minimum, median and maximum duration of the write outages, and of the part of
    /// each outage that the balancer caused. That part lasts from the new leader's first 200
    /// response at `/primary` to the first write acknowledged through the VIP.
    pub fn print_outages(&self, what: &str) {
        let (mut outages, mut balancer_delays) = (Vec::new(), Vec::new());
        for outage in &self.outages {
            let is_another_node =
                |node: Option<u64>| node.is_some_and(|id| id != outage.old_leader as u64);
            let mut acknowledged = self.report.acknowledged();
            let resumed = acknowledged.find(|attempt| {
                attempt.started >= outage.fault_at
                    && attempt
                        .outcome
                        .as_ref()
                        .is_ok_and(|&node| is_another_node(node))
            });
            let resumed = resumed.expect("writes continued").ended;
            outages.push(resumed - outage.fault_at);
            balancer_delays.extend(
                outage
                    .elected_at
                    .map(|elected_at| resumed.saturating_duration_since(elected_at)),
            );
        }
        println!("{what}: time without writes: {}", MinMedianMax(outages));
        println!(
            "{what}: part of lb in this time: {}",
            MinMedianMax(balancer_delays)
        );
        println!(
            "{what}: {} writes acknowledged, {} failed; {} responses from the write VIP, by {:?} one after the other",
            self.report.acknowledged().count(),
            self.report.failures().count(),
            self.probe_results.answers().count(),
            self.probe_results.answering_nodes()
        );
    }
}

/// Formats durations as minimum, median and maximum.
struct MinMedianMax(Vec<Duration>);

impl fmt::Display for MinMedianMax {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut sorted = self.0.clone();
        sorted.sort_unstable();
        let Some((min, max)) = sorted.first().zip(sorted.last()) else {
            return out.write_str("unknown");
        };
        let median = sorted[sorted.len() / 2];
        write!(
            out,
            "{} / {} / {} ms (min / median / max of {})",
            min.as_millis(),
            median.as_millis(),
            max.as_millis(),
            sorted.len()
        )
    }
}

/// Records whether a node other than `old_leader` reports that it is the leader.
fn watch_election(lab: &Lab, old_leader: usize) -> Sampler<bool> {
    let other_nodes = (1..=lab.nodes().len()).filter(|&id| id != old_leader);
    // Reuse the connections, because a new one for each request would use too much CPU time.
    let mut connections: Vec<(usize, Option<Connection>)> =
        other_nodes.map(|id| (id, None)).collect();
    Sampler::start(lab.client(), ELECTION_PAUSE, move || {
        connections.iter_mut().any(|(id, connection)| {
            is_leader(*id, connection).unwrap_or_else(|_| {
                *connection = None;
                false
            })
        })
    })
}

fn is_leader(id: usize, connection: &mut Option<Connection>) -> std::io::Result<bool> {
    let timeout = Duration::from_millis(500);
    let connection = match connection {
        Some(connection) => connection,
        None => connection.insert(Connection::open(cluster::health_address(id), timeout)?),
    };
    Ok(connection.request("GET", "/primary", None)?.status == 200)
}

/// Returns the node's name in the balancer's configuration.
pub fn name(id: usize) -> String {
    format!("n{id}")
}
