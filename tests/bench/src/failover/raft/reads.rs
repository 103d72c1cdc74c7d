//! Stops a replica with SIGSTOP while clients read through each balancer. The replica's kernel
//! still accepts connections, but there is no response.

use std::time::{Duration, Instant};

use anyhow::{Result, ensure};

use super::breakdown::millis;
use super::settings::addresses;
use super::{Bench, SETTLE_TIMEOUT};
use crate::failover::harness::Way;
use crate::options::Scenario;
use lb_lab::http;
use lb_lab::traffic::Failure;
use lb_lab::traffic::sampling::{Sample, Sampler};
use lb_lab::wait::pause;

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
    /// From the fault to the end of the last failed read. 0 if no read failed.
    pub last_failure: f64,
    /// Duration of the longest read.
    pub longest: f64,
    /// Number of failed reads.
    pub failed: usize,
}

/// Runs a round.
pub fn run(bench: &mut Bench<'_>, round: u32) -> Result<Vec<(Way, ReadOutage)>> {
    let scenario = Scenario::StoppedReplica;
    let leader = bench.wait_until_settled()?;
    let mut replicas = Vec::from_iter(bench.cluster.ids().filter(|&id| id != leader));
    for compared in &mut bench.balancers {
        compared.wait_for_readers(&replicas)?;
    }
    // Alternate between the replicas.
    let stopped = replicas.remove(round as usize % replicas.len());

    let client = bench.lab.client();
    let readers: Vec<Vec<Sampler<Result<(), Failure>>>> = bench
        .balancers
        .iter()
        .map(|compared| {
            let [_, target] = addresses(compared.way);
            let start = |_| Sampler::start(client, PAUSE, move || read(target));
            bench.start_clients(compared.way, || (0..READERS).map(start).collect())
        })
        .collect();
    pause(SETTLE_TIME);
    let fault_time = Instant::now();
    scenario.inject(bench.lab, &mut bench.cluster, stopped)?;
    for compared in &mut bench.balancers {
        compared.wait_for_readers(&replicas)?;
    }
    pause(TIMEOUT + SETTLE_TIME);
    let mut outages = Vec::new();
    for (compared, readers) in bench.balancers.iter().zip(readers) {
        let samples: Vec<_> = readers.into_iter().flat_map(Sampler::stop).collect();
        ensure!(
            samples
                .iter()
                .any(|sample| sample.started < fault_time && sample.value.is_ok()),
            "no read succeeded through {}",
            compared.way.name()
        );
        outages.push((compared.way, read_outage(fault_time, &samples)));
    }
    scenario.undo(bench.lab, &mut bench.cluster, stopped)?;
    bench.cluster.wait_until_settled(SETTLE_TIMEOUT)?;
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

fn read_outage(fault_time: Instant, samples: &[Sample<Result<(), Failure>>]) -> ReadOutage {
    let after_fault = || samples.iter().filter(|sample| sample.ended >= fault_time);
    let failed = || after_fault().filter(|sample| sample.value.is_err());
    let largest = |numbers: &mut dyn Iterator<Item = f64>| numbers.fold(0.0, f64::max);
    ReadOutage {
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
        let outage = read_outage(at(100), &samples);
        let expected = ReadOutage {
            last_failure: 250.0,
            longest: 260.0,
            failed: 2,
        };
        assert_eq!(outage, expected);
        let without_failures = read_outage(at(400), &samples[4..]);
        assert_eq!(
            (without_failures.last_failure, without_failures.failed),
            (0.0, 0)
        );
    }
}
