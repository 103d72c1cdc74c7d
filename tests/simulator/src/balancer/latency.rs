//! How long the answers of the servers travel, and so in which order they arrive.

use std::collections::BTreeMap;
use std::time::Duration;

use fastrand::Rng;

use crate::milliseconds;
use crate::scenario::{Feature, Scenario};
use crate::servers::Host;

/// With the latency of an incident, an answer then travels for up to 200 ms, as the checker assumes.
const DELAY_MAX: Duration = milliseconds(180);

#[derive(Clone)]
pub struct Latency {
    /// The longest random time of a message.
    jitter: Duration,
    /// With [`Feature::Staggered`], the time that each server adds to all of its messages.
    delays: Option<BTreeMap<Host, Duration>>,
}

impl Latency {
    pub fn of(scenario: &Scenario) -> Self {
        Self {
            jitter: scenario.latency,
            delays: scenario.has(Feature::Staggered).then(BTreeMap::new),
        }
    }

    /// Returns the time that the next message of a server travels.
    pub fn draw(&mut self, host: Host, rng: &mut Rng) -> Duration {
        let jitter = self.jitter.mul_f64(rng.f64());
        let Some(delays) = &mut self.delays else {
            return jitter;
        };
        let delay = delays
            .entry(host)
            .or_insert_with(|| DELAY_MAX.mul_f64(rng.f64()));
        *delay + jitter
    }
}
