//! Compares the open connections of a service's targets with their weights.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::time::{Duration, Instant};

use lb_common::tables::target::TargetId;
use lb_config::Algorithm;

use crate::tables::installed::{KernelTables, TargetEntry};

/// An imbalance is reported after this time. Short connections even out sooner.
const LASTING: Duration = Duration::from_mins(1);

/// From this number on, it is an imbalance if one server has all connections.
const SEVERAL: u64 = 3;

/// The connections of a target.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Load {
    pub(crate) open: u64,
    /// 0 if the target gets no new connections.
    pub(crate) weight: u64,
}

impl Load {
    /// Returns `None` for a target at its connection limit, which cannot take its share. `open` is
    /// indexed by target ID.
    pub(crate) fn of(id: TargetId, target: &TargetEntry, open: &[u64]) -> Option<Self> {
        let open = open.get(id.0 as usize).copied().unwrap_or_default();
        let is_full = target.max_connections.is_some_and(|max| open >= max.into());
        let weight = if target.accepts {
            target.weight.into()
        } else {
            0
        };
        (!is_full || weight == 0).then_some(Self { open, weight })
    }
}

/// Returns true if the algorithm spreads the connections of one client by the weights.
pub(crate) const fn spreads_by_weight(algorithm: Algorithm) -> bool {
    match algorithm {
        Algorithm::Maglev
        | Algorithm::RoundRobin
        | Algorithm::Random
        | Algorithm::LeastConnections => true,
        Algorithm::SourceHash | Algorithm::LeastLatency | Algorithm::First => false,
    }
}

/// Returns how many connections each target has with an even load, rounded up.
pub(crate) fn shares(loads: &[Load]) -> impl Iterator<Item = u64> {
    let total: u64 = loads.iter().map(|load| load.open).sum();
    let weights: u64 = loads.iter().map(|load| load.weight).sum();
    loads
        .iter()
        .map(move |load| (total * load.weight).div_ceil(weights.max(1)))
}

/// Returns how many connections each target must lose, so that the load is even after their clients
/// have connected again.
pub(crate) fn connections_to_close(loads: &[Load], algorithm: Algorithm) -> Vec<u64> {
    let with_shares = loads.iter().zip(shares(loads));
    let surplus = with_shares.map(|(load, share)| load.open.saturating_sub(share));
    let surplus: Vec<u64> = surplus.collect();
    let serving = loads.iter().filter(|load| load.weight > 0);
    let Some(least) = serving.min_by(|a, b| (a.open * b.weight).cmp(&(b.open * a.weight))) else {
        return vec![0; loads.len()];
    };
    if algorithm == Algorithm::LeastConnections || surplus.iter().all(|&count| count == 0) {
        return surplus;
    }
    // The new connections are spread by the weights, also to the servers that have lost them. So
    // the connections that stay must already be even.
    let kept = |load: &Load| (least.open * load.weight).div_ceil(least.weight);
    loads
        .iter()
        .map(|load| load.open.saturating_sub(kept(load)))
        .collect()
}

fn is_imbalanced(loads: &[Load]) -> bool {
    let serving = Vec::from_iter(loads.iter().copied().filter(|load| load.weight > 0));
    serving.len() > 1 && (has_idle_target(&serving) || has_all_on_one_target(loads))
}

/// Returns true if a target has less than half of its share, and chance does not explain this: the
/// square root of the share is about one standard deviation.
fn has_idle_target(loads: &[Load]) -> bool {
    let mut with_shares = loads.iter().zip(shares(loads));
    with_shares.any(|(load, share)| 2 * load.open < share && (share - load.open).pow(2) > 4 * share)
}

/// Returns true if one target has all of several connections. Even if that is chance, clients that keep
/// their connections never change it.
fn has_all_on_one_target(loads: &[Load]) -> bool {
    let total: u64 = loads.iter().map(|load| load.open).sum();
    let mut with_shares = loads.iter().zip(shares(loads));
    total >= SEVERAL && with_shares.any(|(load, share)| load.open == total && total > share)
}

/// The services with an uneven load, and when it has begun.
#[derive(Clone, Debug, Default)]
pub struct Imbalances(BTreeMap<SocketAddr, Instant>);

impl Imbalances {
    /// Adds a measurement. `open` is indexed by target ID.
    pub fn update(&mut self, now: Instant, installed: &KernelTables, open: &[u64]) {
        let mut services: BTreeMap<SocketAddr, Vec<Load>> = BTreeMap::new();
        for (&id, target) in installed.targets.iter() {
            let loads = services.entry(target.listen).or_default();
            loads.extend(Load::of(id, target, open));
        }
        services.retain(|listen, loads| {
            if !is_imbalanced(loads) {
                return false;
            }
            let service = installed.services.get(listen);
            service.is_some_and(|service| spreads_by_weight(service.settings.algorithm))
        });
        let since = |listen| (listen, self.0.get(&listen).copied().unwrap_or(now));
        self.0 = services.into_keys().map(since).collect();
    }

    /// Returns true if the load of the service at `listen` has been uneven for a while.
    pub fn is_lasting(&self, listen: SocketAddr, now: Instant) -> bool {
        self.0
            .get(&listen)
            .is_some_and(|&since| now >= since + LASTING)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn loads(open: &[u64], weights: &[u64]) -> Vec<Load> {
        let pairs = open.iter().zip(weights);
        pairs
            .map(|(&open, &weight)| Load { open, weight })
            .collect()
    }

    #[test]
    fn just_enough_connections_are_closed() {
        for (open, weights, with_maglev, with_least_connections) in [
            ([10, 10, 10], [1, 1, 1], [0, 0, 0], [0, 0, 0]),
            ([1, 1, 0], [1, 1, 1], [0, 0, 0], [0, 0, 0]),
            ([30, 10, 20], [3, 1, 2], [0, 0, 0], [0, 0, 0]),
            ([14, 8, 8], [1, 1, 1], [6, 0, 0], [4, 0, 0]),
            ([15, 15, 0], [1, 1, 1], [15, 15, 0], [5, 5, 0]),
            ([20, 10, 10], [1, 1, 2], [15, 5, 0], [10, 0, 0]),
            ([10, 5, 5], [0, 1, 1], [10, 0, 0], [10, 0, 0]),
            ([10, 5, 5], [0, 0, 0], [0, 0, 0], [0, 0, 0]),
        ] {
            let to_close = |algorithm| connections_to_close(&loads(&open, &weights), algorithm);
            assert_eq!(to_close(Algorithm::Maglev), with_maglev, "{open:?}");
            assert_eq!(
                to_close(Algorithm::LeastConnections),
                with_least_connections,
                "{open:?}"
            );
        }
    }

    #[test]
    fn only_a_large_difference_is_an_imbalance() {
        for (open, weights, expected) in [
            ([0, 0], [1, 1], false),
            ([2, 0], [1, 1], false),
            ([3, 0], [1, 1], true),
            ([3, 0], [9, 1], false),
            ([3, 0], [0, 1], false),
            ([4, 1], [1, 1], false),
            ([10, 0], [1, 1], true),
            ([8, 2], [1, 1], false),
            ([700, 300], [1, 1], false),
            ([800, 200], [1, 1], true),
            ([800, 200], [4, 1], false),
        ] {
            assert_eq!(is_imbalanced(&loads(&open, &weights)), expected, "{open:?}");
        }
        // The readers have stayed on a promoted follower.
        assert!(is_imbalanced(&loads(&[3, 0, 0], &[0, 1, 1])));
        assert!(!is_imbalanced(&loads(&[30, 1, 1], &[0, 1, 1])));
    }
}
