//! Calls a function repeatedly in the background and records the times.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use crate::lab::{Namespace, join_result};

/// A sampler ends after this time, even if it is not stopped.
const DURATION_MAX: Duration = Duration::from_secs(180);

/// A value with its time.
#[derive(Debug, Clone)]
pub struct Sample<T> {
    /// When the call started.
    pub started: Instant,
    /// When the call returned.
    pub ended: Instant,
    /// The returned value.
    pub value: T,
}

/// A background thread that runs until it is stopped or dropped.
#[derive(Debug)]
pub struct Sampler<T> {
    stop: Arc<AtomicBool>,
    thread: Option<JoinHandle<Vec<Sample<T>>>>,
}

impl<T: Send + 'static> Sampler<T> {
    /// Calls `take_sample` in `namespace` repeatedly, with `pause` between two calls.
    pub fn start(
        namespace: &Namespace,
        pause: Duration,
        mut take_sample: impl FnMut() -> T + Send + 'static,
    ) -> Self {
        let stop = Arc::new(AtomicBool::new(false));
        let stopped = Arc::clone(&stop);
        let thread = namespace.background(move || {
            let end = Instant::now() + DURATION_MAX;
            let mut samples = Vec::new();
            while !stopped.load(Ordering::Relaxed) && Instant::now() < end {
                let started = Instant::now();
                let value = take_sample();
                samples.push(Sample {
                    started,
                    ended: Instant::now(),
                    value,
                });
                super::rest(pause, started);
            }
            samples
        });
        Self {
            stop,
            thread: Some(thread),
        }
    }

    /// Stops the thread and returns all samples in order.
    pub fn stop(mut self) -> Vec<Sample<T>> {
        self.stop.store(true, Ordering::Relaxed);
        let thread = self.thread.take();
        thread.map_or(Vec::new(), |thread| join_result(thread.join()))
    }
}

impl<T> Drop for Sampler<T> {
    fn drop(&mut self) {
        self.stop.store(true, Ordering::Relaxed);
    }
}
