//! A deployment with continuous writes, and clients that record the behavior of all parts.

use std::time::{Duration, Instant};

use anyhow::Result;
use lb_tests::balancer::leader_history::contradictions;
use lb_tests::balancer::{DataPath, READ_SERVICE, Status, WRITE_SERVICE};
use lb_tests::deployment::Deployment;
use lb_tests::lab::{Spec, address};
use lb_tests::traffic::leader_probe::{LeaderProbe, ProbeResults};
use lb_tests::traffic::sampling::{Sample, Sampler};
use lb_tests::traffic::writes::{Plan, Report, WriteStream};
use lb_tests::wait::wait_for;

use crate::fixture::WAIT_TIMEOUT;

/// Number of acknowledgements that show that writes work. It is higher than the number of writes
/// that can be in progress.
const ACKNOWLEDGEMENTS: usize = 20;
/// Pause between two requests for the status.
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
}

impl Trial {
    /// Starts everything, including the clients. The client that writes is behind the NAT.
    pub fn start(path: DataPath) -> Self {
        Self::start_in(path, &Spec::for_test(3).data_in_memory())
    }

    /// Like [`Self::start`], for a test that any election would fail.
    pub fn start_without_elections(path: DataPath) -> Self {
        Self::start_in(path, &Spec::for_test(3).without_elections())
    }

    fn start_in(path: DataPath, spec: &Spec) -> Self {
        let deployment = Deployment::start_on(path, spec).unwrap();
        let client = deployment.lab.client();
        let plan = Plan {
            pause: Duration::from_millis(50),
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
        let fault_at = Instant::now();
        inject_fault(&mut self.deployment, old_leader);
        self.wait_for_writes();
        self.outages.push(Outage {
            fault_at,
            old_leader,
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
    pub fn finish(self) -> ProbeResults {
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
        for outage in outages {
            check_outage(&report, outage);
        }
        deployment.shut_down().unwrap();
        probe_results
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

/// Checks that another node has acknowledged a write after the fault.
fn check_outage(report: &Report, outage: Outage) {
    let mut later = report
        .acknowledged()
        .filter(|write| write.started >= outage.fault_at);
    let old_leader = outage.old_leader as u64;
    assert!(later.any(|write| matches!(write.outcome, Ok(Some(node)) if node != old_leader)));
}

/// Returns the node's name in the balancer's configuration.
pub fn name(id: usize) -> String {
    format!("n{id}")
}
