//! Stops a replica with SIGSTOP while clients read through each balancer. The replica's kernel
//! still accepts connections, but there is no response.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};

use super::Testbed;
use super::breakdown::millis;
use super::scenario::Scenario;
use super::way::Way;
use lb_lab::http;
use lb_lab::traffic::Failure;
use lb_lab::traffic::sampling::{Sample, Sampler};
use lb_lab::wait::pause;

/// Timeout for the slowest balancer.
const SETTLE_TIMEOUT: Duration = Duration::from_secs(45);
/// Parallel readers for each balancer, because a request may hang.
const READERS: usize = 3;
/// Pause between two reads of a reader.
const PAUSE: Duration = Duration::from_millis(15);
/// Timeout of a read.
const TIMEOUT: Duration = Duration::from_secs(1);
/// How long the clients read before the fault, and after the recovery.
const SETTLE_TIME: Duration = Duration::from_millis(300);

/// Results of the readers of one balancer in one round, in milliseconds.
#[derive(Debug, Clone, Copy, PartialEq)]
pub struct ReadOutage {
    /// The balancer.
    pub way: Way,
    /// From the fault to the end of the last failed read. 0 if no read failed.
    pub last_failure: f64,
    /// Duration of the longest read.
    pub longest: f64,
    /// Number of failed reads.
    pub failed: usize,
}

/// Runs a round.
pub fn run(testbed: &mut Testbed, round: usize) -> Result<Vec<ReadOutage>> {
    let scenario = Scenario::StoppedReplica;
    let leader = testbed.wait_until_settled()?;
    let replicas: BTreeSet<usize> = testbed.cluster.ids().filter(|&id| id != leader).collect();
    for compared in &mut testbed.balancers {
        compared.wait_for_readers(&replicas, SETTLE_TIMEOUT)?;
    }
    // Alternate between the replicas.
    let stopped = replicas.iter().nth(round % replicas.len());
    let stopped = *stopped.expect("a cluster of three has replicas");
    let running_replicas = replicas
        .iter()
        .copied()
        .filter(|&id| id != stopped)
        .collect();

    let client = testbed.lab.client();
    let readers: Vec<Vec<Sampler<Result<(), Failure>>>> = testbed
        .balancers
        .iter()
        .map(|compared| {
            let target = compared.way.read_address();
            let start = |_| Sampler::start(client, PAUSE, move || read(target));
            testbed.start_clients(compared.way, || (0..READERS).map(start).collect())
        })
        .collect();
    pause(SETTLE_TIME);
    let fault_time = Instant::now();
    scenario.inject(&testbed.lab, &mut testbed.cluster, stopped)?;
    for compared in &mut testbed.balancers {
        compared.wait_for_readers(&running_replicas, SETTLE_TIMEOUT)?;
    }
    pause(TIMEOUT + SETTLE_TIME);
    let mut outages = Vec::new();
    for (compared, readers) in testbed.balancers.iter().zip(readers) {
        let samples: Vec<_> = readers.into_iter().flat_map(Sampler::stop).collect();
        ensure!(
            samples
                .iter()
                .any(|sample| sample.started < fault_time && sample.value.is_ok()),
            "no read succeeded through {}",
            compared.way.name()
        );
        outages.push(read_outage(compared.way, fault_time, &samples));
    }
    scenario.undo(&testbed.lab, &mut testbed.cluster, stopped)?;
    testbed.cluster.wait_until_settled(SETTLE_TIMEOUT)?;
    Ok(outages)
}

fn read(target: std::net::SocketAddrV4) -> Result<(), Failure> {
    let answer = http::get(target, "/kv/none?consistency=eventual", TIMEOUT)?;
    match answer.status {
        // The key does not exist.
        404 => Ok(()),
        status => Err(Failure::Status(status)),
    }
}

fn read_outage(
    way: Way,
    fault_time: Instant,
    samples: &[Sample<Result<(), Failure>>],
) -> ReadOutage {
    let after_fault = || samples.iter().filter(|sample| sample.ended >= fault_time);
    let failed = || after_fault().filter(|sample| sample.value.is_err());
    let largest = |numbers: &mut dyn Iterator<Item = f64>| numbers.fold(0.0, f64::max);
    ReadOutage {
        way,
        last_failure: largest(&mut failed().map(|sample| millis(fault_time, sample.ended))),
        longest: largest(&mut after_fault().map(|sample| millis(sample.started, sample.ended))),
        failed: failed().count(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reads_are_disturbed_until_the_last_failure_ends() {
        let start = Instant::now();
        let at = |ms| start + Duration::from_millis(ms);
        let sample = |started_ms, ended, value| Sample {
            started: at(started_ms),
            ended: at(ended),
            value,
        };
        let samples = [
            sample(0, 10, Err(Failure::Refused)),
            sample(90, 350, Err(Failure::Reset)),
            sample(110, 112, Ok(())),
            sample(120, 340, Err(Failure::Reset)),
            sample(400, 420, Ok(())),
        ];
        let outage = read_outage(Way::Poll, at(100), &samples);
        let expected = ReadOutage {
            way: Way::Poll,
            last_failure: 250.0,
            longest: 260.0,
            failed: 2,
        };
        assert_eq!(outage, expected);
        let without_failures = read_outage(Way::Poll, at(400), &samples[4..]);
        assert_eq!(
            (without_failures.last_failure, without_failures.failed),
            (0.0, 0)
        );
    }
}
