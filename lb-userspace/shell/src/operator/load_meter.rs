//! Rates and maxima of connections, for the statistics. They are measured once per second.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::time::Instant;

use lb_api::LoadStats;
use lb_common::tables::target::TargetId;

/// Identifies a target. The ID is not enough, because IDs are reused: a new target would inherit
/// the statistics of a removed one.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct MeasuredTarget {
    /// Its ID.
    pub id: TargetId,
    /// VIP and port of its service.
    pub listen: SocketAddr,
    /// Address of its server.
    pub server: SocketAddr,
}

/// Connections of a target.
#[derive(Clone, Copy, Debug, Default)]
pub struct TargetLoad {
    /// Open connections.
    pub open: u64,
    /// All connections so far.
    pub connections: u64,
}

/// The last measurement.
#[derive(Debug, Default)]
pub struct LoadMeter {
    measured: Option<Instant>,
    /// Statistics of each target, and its total number of connections so far.
    targets: BTreeMap<MeasuredTarget, (LoadStats, u64)>,
    /// Statistics of each service, by VIP and port.
    services: BTreeMap<SocketAddr, LoadStats>,
}

impl LoadMeter {
    /// Adds a measurement of all targets. Removes targets and services that no longer exist.
    pub fn update(
        &mut self,
        now: Instant,
        targets: impl Iterator<Item = (MeasuredTarget, TargetLoad)>,
    ) {
        let last = self.measured.replace(now);
        let span = last.map(|last| now.saturating_duration_since(last));
        let mut services: BTreeMap<SocketAddr, (u64, u64)> = BTreeMap::new();
        let targets = targets.filter_map(|(target, load)| {
            let service = services.entry(target.listen).or_default();
            let previous = self.targets.get(&target).copied();
            // Some targets never get a connection, such as the replicas in a service for writes.
            if previous.is_none() && load.open == 0 && load.connections == 0 {
                return None;
            }
            // The counters of a new target start at 0. The first measurement has no rate, because
            // the counters may include connections of a previous agent.
            let (stats, connections) = previous.unwrap_or_default();
            let rate = span.map(|span| lb_api::rate(connections, load.connections, span));
            let rate = rate.map_or(0, |rate| rate.round() as u64);
            service.0 += load.open;
            service.1 += rate;
            Some((target, (update(stats, load.open, rate), load.connections)))
        });
        self.targets = targets.collect();
        let services = services.into_iter().map(|(listen, (open, rate))| {
            let stats = self.services.get(&listen).copied().unwrap_or_default();
            (listen, update(stats, open, rate))
        });
        self.services = services.collect();
    }

    /// Returns the statistics of a target.
    pub fn target(&self, target: &MeasuredTarget) -> LoadStats {
        let measured = self.targets.get(target);
        measured.map_or_else(LoadStats::default, |(stats, _)| *stats)
    }

    /// Returns the statistics of the service at this VIP and port.
    pub fn service(&self, listen: SocketAddr) -> LoadStats {
        self.services.get(&listen).copied().unwrap_or_default()
    }
}

/// Returns the statistics, updated with a new measurement.
fn update(stats: LoadStats, open: u64, rate: u64) -> LoadStats {
    // Connections can open and close between two measurements. If there were new connections, the
    // maximum is at least 1.
    let open = open.max(u64::from(rate > 0));
    LoadStats {
        open_max: stats.open_max.max(open),
        rate,
        rate_max: stats.rate_max.max(rate),
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    fn target(id: u32, server: &str) -> MeasuredTarget {
        MeasuredTarget {
            id: TargetId(id),
            listen: "10.0.0.100:80".parse().unwrap(),
            server: server.parse().unwrap(),
        }
    }

    fn stats(open_max: u64, rate: u64, rate_max: u64) -> LoadStats {
        LoadStats {
            open_max,
            rate,
            rate_max,
        }
    }

    #[test]
    fn rates_and_maxima_are_measured_per_target_and_per_service() {
        let (one, two) = (target(1, "10.0.0.1:80"), target(2, "10.0.0.2:80"));
        let mut meter = LoadMeter::default();
        let start = Instant::now();
        let mut measure = |seconds, loads: [(u64, u64); 2]| {
            let loads = loads.map(|(open, connections)| TargetLoad { open, connections });
            let now = start + Duration::from_secs(seconds);
            meter.update(now, [one, two].into_iter().zip(loads));
            (
                meter.target(&one),
                meter.target(&two),
                meter.service(one.listen),
            )
        };
        // Connections of a previous agent do not count as new.
        let first = measure(0, [(5, 1000), (1, 70)]);
        assert_eq!(first, (stats(5, 0, 0), stats(1, 0, 0), stats(6, 0, 0)));
        let second = measure(1, [(9, 1030), (0, 70)]);
        assert_eq!(second, (stats(9, 30, 30), stats(1, 0, 0), stats(9, 30, 30)));
        // The maxima of the servers were reached at different times, so the maximum of the service
        // is less than their sum.
        let third = measure(3, [(2, 1030), (8, 90)]);
        assert_eq!(
            third,
            (stats(9, 0, 30), stats(8, 10, 10), stats(10, 10, 30))
        );
    }

    #[test]
    fn a_service_keeps_its_maxima_when_its_server_is_replaced() {
        let (old, new) = (target(1, "10.0.0.1:80"), target(2, "10.0.0.2:80"));
        let mut meter = LoadMeter::default();
        let start = Instant::now();
        let load = |open, connections| TargetLoad { open, connections };
        meter.update(start, [(old, load(50, 50))].into_iter());
        let later = start + Duration::from_secs(1);
        meter.update(later, [(new, load(0, 0))].into_iter());
        assert_eq!(meter.service(old.listen), stats(50, 0, 0));
    }

    #[test]
    fn a_new_target_with_a_reused_id_does_not_inherit_old_statistics() {
        let (old, new) = (target(1, "10.0.0.1:80"), target(1, "10.0.0.2:80"));
        let mut meter = LoadMeter::default();
        let start = Instant::now();
        let load = |open, connections| TargetLoad { open, connections };
        meter.update(start, [(old, load(50, 50))].into_iter());
        let later = start + Duration::from_secs(1);
        meter.update(later, [(new, load(3, 60))].into_iter());
        assert_eq!(meter.target(&new), stats(3, 60, 60));
        assert_eq!(meter.target(&old), LoadStats::default());
        // A connection that opened and closed between two measurements counts for `open_max`.
        let later = later + Duration::from_secs(1);
        meter.update(later, [(old, load(0, 1))].into_iter());
        assert_eq!(meter.target(&old), stats(1, 1, 1));
    }
}
