//! Gives a measurement one CPU core. On one core, no thread waits for another core to wake up, and
//! a rate depends only on the CPU time of an operation.

use std::thread;

use anyhow::{Context as _, Result};
use lb_lab::lab::{disable_wakeup_preemption, join_result};
use rustix::thread::{CpuSet, sched_getaffinity, sched_setaffinity};

/// The cores that this process may use.
#[derive(Debug, Clone, Copy)]
pub struct Cores {
    measured: CpuSet,
    others: CpuSet,
}

impl Cores {
    /// Selects the last core for the measurement, because the first gets most interrupts.
    pub fn new() -> Result<Self> {
        let mut others = sched_getaffinity(None)?;
        let last = (0..CpuSet::MAX_CPU).rfind(|core| others.is_set(*core));
        let last = last.context("this process has no CPU")?;
        let mut measured = CpuSet::new();
        measured.set(last);
        if others.count() > 1 {
            others.unset(last);
        }
        Ok(Self { measured, others })
    }

    /// Returns the core of the measurement and another core, or `None` if there is only one.
    pub fn pair(&self) -> Option<[CpuSet; 2]> {
        // The first and the last CPU are rarely two threads of one core.
        let first = (0..CpuSet::MAX_CPU).find(|core| self.others.is_set(*core))?;
        let mut other = CpuSet::new();
        other.set(first);
        (!self.measured.is_set(first)).then_some([self.measured, other])
    }

    /// Runs `work`, and all threads and processes that it starts, on the core of the measurement.
    pub fn on_measured<T: Send>(&self, work: impl FnOnce() -> Result<T> + Send) -> Result<T> {
        run_on(&self.measured, || {
            disable_wakeup_preemption().context("cannot set the scheduling policy")?;
            work()
        })
    }

    /// Runs `work`, and all threads and processes that it starts, on one other core, if any.
    pub fn on_second<T: Send>(&self, work: impl FnOnce() -> Result<T> + Send) -> Result<T> {
        run_on(&self.pair().map_or(self.measured, |[_, other]| other), work)
    }

    /// Runs `work`, and all threads and processes that it starts, on the other cores, if any.
    pub fn on_others<T: Send>(&self, work: impl FnOnce() -> Result<T> + Send) -> Result<T> {
        run_on(&self.others, work)
    }
}

fn run_on<T: Send>(cores: &CpuSet, work: impl FnOnce() -> Result<T> + Send) -> Result<T> {
    thread::scope(|scope| {
        let thread = scope.spawn(|| {
            sched_setaffinity(None, cores).context("cannot select the CPUs")?;
            work()
        });
        join_result(thread.join())
    })
}
