//! Measures the CPU time of a sweep.

use std::time::Duration;

use nix::time::{ClockId, clock_gettime};

/// The CPU time of a sweep, including system calls.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Cost {
    /// The CPU time of the whole sweep.
    pub cpu: Duration,
    /// The CPU time of the longest slice. A slice is one system call and the processing of its
    /// result.
    pub longest_slice: Duration,
    /// The number of slices, which does not depend on the speed of the machine.
    pub slices: u64,
}

/// Measures the CPU time of the calling thread.
#[derive(Debug)]
pub(super) struct CpuMeter {
    started: Duration,
    last_slice_end: Duration,
    longest_slice: Duration,
    slices: u64,
}

impl CpuMeter {
    pub(super) fn start() -> Self {
        let started = cpu_time();
        Self {
            started,
            last_slice_end: started,
            longest_slice: Duration::ZERO,
            slices: 0,
        }
    }

    /// Ends a slice.
    pub(super) fn end_slice(&mut self) {
        let now = cpu_time();
        self.longest_slice = self
            .longest_slice
            .max(now.saturating_sub(self.last_slice_end));
        self.last_slice_end = now;
        self.slices += 1;
    }

    /// Ends the sweep and returns its CPU time.
    pub(super) fn finish(mut self) -> Cost {
        self.end_slice();
        Cost {
            cpu: self.last_slice_end.saturating_sub(self.started),
            longest_slice: self.longest_slice,
            slices: self.slices,
        }
    }
}

/// Returns the CPU time of the calling thread.
fn cpu_time() -> Duration {
    // This clock exists on every Linux.
    clock_gettime(ClockId::CLOCK_THREAD_CPUTIME_ID).map_or(Duration::ZERO, Duration::from)
}
