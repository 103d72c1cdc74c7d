//! Runs real engines against whole clusters in virtual time: see `README.md`.
//!
//! A seed or the catalogue of `incidents` gives a `scenario`. The `world` applies its steps to the
//! `servers` and to each `balancer`, and the `checker` judges the result. `search` shrinks
//! and counts failures, and `behaviour` measures the times after single events.

mod balancer;
pub mod behaviour;
mod checker;
mod incidents;
mod scenario;
pub mod search;
pub mod servers;
#[cfg(test)]
mod tests;
mod vrrp;
mod world;

use std::time::Duration;

pub use checker::Level;
pub use incidents::catalogue;
pub use scenario::Scenario;

/// The time since the start of a scenario.
type Time = Duration;

const fn seconds(count: u64) -> Duration {
    Duration::from_secs(count)
}

const fn milliseconds(count: u64) -> Duration {
    Duration::from_millis(count)
}
