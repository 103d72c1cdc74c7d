//! What the programs and the maps must be able to do. The data path is loaded for the needs of the
//! configuration, and is [extended](super::extend) if they grow. It never shrinks, because open
//! connections may still use what the configuration no longer has.

use std::path::Path;

use aya::maps::{Array, Map, MapData};
use lb_common::tables::counters::REASONS_STRIDE;
use lb_common::tables::features::FeatureSet;
use lb_common::tables::target::TargetId;
use lb_config::{Config, LoggedConnections, Mode, SourceLimits, slot_count};
use lb_engine::Op;

use super::pinned_maps::pinned_size;
use super::{Families, OpenError};

/// The pinned map with the features of the data path.
pub(super) const FEATURES: &str = "FEATURES";

/// Features of the programs, and room in the maps. Each number is 0 or a power of two.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Needs {
    pub(super) features: FeatureSet,
    /// Entries in SLOTS.
    pub(super) slots: u32,
    /// Services that have counters.
    pub(super) services: u32,
    /// Targets that have counters.
    pub(super) targets: u32,
}

impl Needs {
    /// The room of the smallest data path, so that small changes load no programs.
    const SMALLEST: Self = Self {
        features: FeatureSet::NONE,
        slots: 1 << 16,
        services: 32,
        targets: 256,
    };

    /// Returns the needs of a configuration.
    #[must_use]
    pub fn of_config(config: &Config) -> Self {
        let Families { v4, v6 } = Families::of(config);
        let is_logging = config.log.connections != LoggedConnections::Off;
        let mut features = FeatureSet::NONE
            .with(FeatureSet::IPV4, v4)
            .with(FeatureSet::IPV6, v6)
            .with(FeatureSet::CONNECTION_LOG, is_logging);
        let mut targets = 0;
        for service in config.services.values() {
            let Some(pool) = config.pools.get(&service.pool) else {
                continue;
            };
            targets += pool.servers.len() as u64;
            if !service.mode.is_proxy() {
                features = features
                    | service_features(service.source, service.affinity.is_some())
                    | target_features(service.mode, pool.send_proxy.is_some());
            }
        }
        Self::SMALLEST.union(Self {
            features,
            slots: room(slot_count::used_slots(&slot_count::half_lengths(config))),
            services: room(config.services.len() as u64),
            // A server that is replaced keeps its target while it drains.
            targets: room(2 * targets).min(TargetId::CAPACITY),
        })
    }

    /// Returns the needs of a plan. They can exceed those of the configuration: IDs and slots stay in
    /// use while connections drain, and the free slots may be fragmented.
    #[must_use]
    pub fn of_plan(plan: &[Op]) -> Self {
        let mut needs = Self::default();
        for op in plan {
            match op {
                Op::SetTarget { id, target } => {
                    needs.targets = needs.targets.max(room(u64::from(id.0) + 1));
                    needs.features =
                        needs.features | target_features(target.mode, target.send_proxy.is_some());
                }
                Op::SetSlots { first, targets } => {
                    let end = u64::from(*first) + targets.len() as u64;
                    needs.slots = needs.slots.max(room(end));
                }
                Op::SetService { service, .. } => {
                    needs.services = needs.services.max(room(u64::from(service.id.0) + 1));
                    let settings = service.settings;
                    if !settings.is_proxied {
                        needs.features = needs.features
                            | service_features(settings.source, settings.affinity.is_some());
                    }
                }
                Op::RemoveService { .. }
                | Op::SetRule { .. }
                | Op::RemoveRule { .. }
                | Op::ResetConnections { .. }
                | Op::ClearTarget { .. } => {}
            }
        }
        needs
    }

    /// Returns what the maps of a previous agent provide. That is nothing if there are none.
    pub(super) fn of_pins(pins: &Path) -> Result<Self, OpenError> {
        let Some(slots) = pinned_size(pins, "SLOTS")? else {
            return Ok(Self::default());
        };
        Ok(Self {
            features: stored_features(pins)?,
            slots,
            services: pinned_size(pins, "SERVICE_VERDICTS")?.unwrap_or(0) / REASONS_STRIDE,
            targets: pinned_size(pins, "TARGET_COUNTERS")?.unwrap_or(0),
        })
    }

    /// Returns the smallest needs that include both.
    #[must_use]
    pub(super) fn union(self, other: Self) -> Self {
        Self {
            features: self.features | other.features,
            slots: self.slots.max(other.slots),
            services: self.services.max(other.services),
            targets: self.targets.max(other.targets),
        }
    }
}

fn service_features(limits: SourceLimits, has_affinity: bool) -> FeatureSet {
    FeatureSet::NONE
        .with(FeatureSet::SOURCE_LIMITS, limits != SourceLimits::default())
        .with(FeatureSet::AFFINITY, has_affinity)
}

fn target_features(mode: Mode, has_header: bool) -> FeatureSet {
    FeatureSet::NONE
        .with(FeatureSet::TUNNELS, mode == Mode::Ipip)
        .with(FeatureSet::PROXY_HEADER, has_header && mode != Mode::Proxy)
}

/// Returns the power of two that has room for `count` entries.
fn room(count: u64) -> u32 {
    u32::try_from(count.next_power_of_two()).unwrap_or(1 << 31)
}

/// Returns the features that a previous agent has stored. Up to release 0.2.0, nothing was stored,
/// and each data path had all features.
fn stored_features(pins: &Path) -> Result<FeatureSet, OpenError> {
    let (name, pin) = (FEATURES, pins.join(FEATURES));
    if !pin.exists() {
        return Ok(FeatureSet::ALL);
    }
    let read = || Array::try_from(Map::from_map_data(MapData::from_pin(&pin)?)?)?.get(&0, 0);
    read().map_err(|source| OpenError::Map { name, source })
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;

    const SMALLEST_CONFIG: &str = include_str!("../../../examples/smallest.toml");

    fn needs_after(from: &str, to: &str) -> Needs {
        assert!(SMALLEST_CONFIG.contains(from));
        Needs::of_config(&Config::parse(&SMALLEST_CONFIG.replace(from, to)).unwrap())
    }

    #[test]
    fn a_configuration_needs_only_the_features_that_it_uses() {
        const AFFINITY: &str = "algorithm = \"source-hash\"\naffinity = \"1m\"";
        let in_service = |keys: &str| needs_after("\"any\"", &format!("\"any\"\n{keys}")).features;
        assert_eq!(in_service(""), FeatureSet::IPV4);
        for (keys, feature) in [
            (AFFINITY, FeatureSet::AFFINITY),
            ("source = { rate = 5 }", FeatureSet::SOURCE_LIMITS),
            ("source = { connections = 5 }", FeatureSet::SOURCE_LIMITS),
            ("mode = \"ipip\"", FeatureSet::TUNNELS),
            ("[log]\nconnections = \"all\"", FeatureSet::CONNECTION_LOG),
            (&format!("mode = \"proxy\"\n{AFFINITY}"), FeatureSet::NONE),
        ] {
            assert_eq!(in_service(keys), FeatureSet::IPV4 | feature, "{keys}");
        }
    }

    #[test]
    fn a_plan_needs_room_for_its_last_slot() {
        let slots_for = |first| {
            let targets = Arc::new(vec![TargetId::NONE; 2]);
            Needs::of_plan(&[Op::SetSlots { first, targets }]).slots
        };
        assert_eq!(slots_for((1 << 17) - 2), 1 << 17);
        assert_eq!(slots_for((1 << 17) - 1), 1 << 18);
    }
}
