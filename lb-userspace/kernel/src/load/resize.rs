//! The maps whose size depends on the [`Needs`], and their replacement by larger ones.
//!
//! Loading the kernel object creates the larger map beside the old one. After the programs are
//! loaded, the entries are copied, and the larger map takes the place of the old pin. Then the new
//! programs are attached. Until then, the old programs use the old map. SLOTS cannot change in
//! between, because only the caller writes it. Packets that are counted between the copy and the
//! replacement of the programs are missing in the new counters.

use std::fs;
use std::path::{Path, PathBuf};

use aya::EbpfError;
use aya::maps::{Array, Map, MapData, PerCpuArray};
use lb_common::tables::counters::{REASONS_STRIDE, TargetCounters, Traffic};
use lb_common::tables::features::FeatureSet;
use lb_common::tables::limit::CLIENTS_CAPACITY;
use lb_common::tables::log::ENDED_BYTES;
use lb_common::tables::target::TargetId;
use lb_config::Config;

use super::bpf_link::pins_with_prefix;
use super::needs::{FEATURES, Needs};
use super::object::MIN_ENTRIES;
use super::pinned_maps::{pinned_size, remove_pin};
use super::{Families, OpenError};
use crate::slots::Slots;

/// Prefix for the pin of a larger map that is not in use yet.
const NEXT_PREFIX: &str = "next-";

/// Copies the entries of the first map to the second map.
type CopyEntries = fn(MapData, MapData) -> Result<(), OpenError>;

/// The sizes of the maps for some needs, and the pinned maps that are too small for them.
pub(super) struct Resize {
    pins: PathBuf,
    features: FeatureSet,
    sizes: Vec<(&'static str, u32)>,
    /// A map without a function is empty, because its feature is new.
    replaced: Vec<(&'static str, Option<CopyEntries>)>,
}

impl Resize {
    /// Compares the maps in `pins`, which were made for the `previous` needs, with `needs`.
    pub(super) fn plan(
        pins: &Path,
        previous: Needs,
        needs: Needs,
        config: &Config,
    ) -> Result<Self, OpenError> {
        let mut resize = Self {
            pins: pins.to_owned(),
            features: needs.features,
            sizes: Vec::new(),
            replaced: Vec::new(),
        };
        let is_smaller =
            |name, entries| pinned_size(pins, name).map(|size| size.is_some_and(|s| s < entries));
        for (name, entries, copy) in maps_with_entries(needs) {
            resize.sizes.push((name, entries));
            if is_smaller(name, entries)? {
                resize.replaced.push((name, Some(copy)));
            }
        }
        for (name, features, entries) in maps_of_features(config) {
            let is_used = needs.features.contains(features);
            let entries = if is_used { entries } else { MIN_ENTRIES };
            resize.sizes.push((name, entries));
            if is_used && !previous.features.contains(features) && is_smaller(name, entries)? {
                resize.replaced.push((name, None));
            }
        }
        // The next agent must not find this map before it has its content.
        if !pins.join(FEATURES).exists() {
            resize.replaced.push((FEATURES, None));
        }
        Ok(resize)
    }

    /// Returns the number of entries of each map.
    pub(super) fn sizes(&self) -> impl Iterator<Item = (&'static str, u32)> {
        self.sizes.iter().copied()
    }

    /// Returns the pin of the map that the new programs use under this name.
    pub(super) fn pin(&self, name: &str) -> PathBuf {
        match self.replaced.iter().any(|&(replaced, _)| replaced == name) {
            true => self.pins.join(format!("{NEXT_PREFIX}{name}")),
            false => self.pins.join(name),
        }
    }

    /// Copies the entries to the larger maps, pins these maps in place of the old ones, and stores
    /// the features. The caller must then attach the new programs before it changes any table.
    pub(super) fn finish(self) -> Result<(), OpenError> {
        let open = |pin: &Path| MapData::from_pin(pin).map_err(EbpfError::from);
        let replace = |name| {
            let pin = self.pins.join(name);
            fs::rename(self.pin(name), &pin).map_err(OpenError::pin_directory(&pin))
        };
        for &(name, copy) in self.replaced.iter().filter(|&&(name, _)| name != FEATURES) {
            if let Some(copy) = copy {
                copy(open(&self.pins.join(name))?, open(&self.pin(name))?)?;
            }
            replace(name)?;
        }
        // The features come last: the next agent expects large maps for each stored feature.
        let features = Map::Array(open(&self.pin(FEATURES))?);
        let stored = Array::try_from(features).and_then(|mut map| map.set(0, &self.features, 0));
        stored.map_err(EbpfError::from)?;
        replace(FEATURES)
    }
}

impl Drop for Resize {
    fn drop(&mut self) {
        for (name, _) in &self.replaced {
            // If this fails, the next agent removes the pin.
            let _ = remove_pin(&self.pin(name));
        }
    }
}

/// Undoes the replacements that a previous agent has not finished.
pub(super) fn undo_unfinished(pins: &Path) -> Result<(), OpenError> {
    pins_with_prefix(pins, NEXT_PREFIX).try_for_each(|pin| remove_pin(&pin))?;
    // Up to release 0.2.0, the old map was set aside instead.
    for name in ["SLOTS", "VERDICTS"] {
        let old_pin = pins.join(format!("{name}_BEFORE"));
        if old_pin.exists() {
            fs::rename(&old_pin, pins.join(name)).map_err(OpenError::pin_directory(&old_pin))?;
        }
    }
    Ok(())
}

/// Returns the maps that are always in use, with their sizes.
fn maps_with_entries(needs: Needs) -> [(&'static str, u32, CopyEntries); 6] {
    let (verdicts, targets) = (needs.services * REASONS_STRIDE, needs.targets);
    [
        ("SLOTS", needs.slots, copy_slots),
        // An older release had fewer reasons.
        ("VERDICTS", REASONS_STRIDE, copy_counters::<Traffic>),
        ("SERVICE_VERDICTS", verdicts, copy_counters::<u64>),
        ("TARGET_TRAFFIC", 2 * targets, copy_counters::<Traffic>),
        ("TARGET_COUNTERS", targets, copy_counters::<TargetCounters>),
        ("TARGET_RESETS", targets, copy_counters::<u64>),
    ]
}

/// Returns the maps that are only used with some features, with their sizes in that case.
fn maps_of_features(config: &Config) -> [(&'static str, FeatureSet, u32); 9] {
    let (v4, v6, log) = (
        FeatureSet::IPV4,
        FeatureSet::IPV6,
        FeatureSet::CONNECTION_LOG,
    );
    let (limits, affinity) = (FeatureSet::SOURCE_LIMITS, FeatureSet::AFFINITY);
    let families = Families::of(config);
    let records = |is_used: bool| match is_used && !config.interfaces.is_empty() {
        true => config.limits.connections,
        false => MIN_ENTRIES,
    };
    [
        ("TARGETS_V4", v4, TargetId::CAPACITY),
        ("TARGETS_V6", v6, TargetId::CAPACITY),
        ("SOURCES_V4", v4 | limits, CLIENTS_CAPACITY),
        ("SOURCES_V6", v6 | limits, CLIENTS_CAPACITY),
        ("AFFINITIES_V4", v4 | affinity, CLIENTS_CAPACITY),
        ("AFFINITIES_V6", v6 | affinity, CLIENTS_CAPACITY),
        ("RECORDS_V4", v4 | log, records(families.v4)),
        ("RECORDS_V6", v6 | log, records(families.v6)),
        ("ENDED", log, ENDED_BYTES),
    ]
}

fn copy_slots(old: MapData, new: MapData) -> Result<(), OpenError> {
    let old = Slots::map(&old).map_err(OpenError::Slots)?;
    let mut new = Slots::map(&new).map_err(OpenError::Slots)?;
    let stored = new.store(0, &old.load(0, old.count()));
    stored.ok_or(OpenError::Missing("SLOTS"))
}

fn copy_counters<V: aya::Pod>(old: MapData, new: MapData) -> Result<(), OpenError> {
    let copy = || {
        let old = PerCpuArray::<_, V>::try_from(Map::PerCpuArray(old))?;
        let mut new = PerCpuArray::<_, V>::try_from(Map::PerCpuArray(new))?;
        (0..old.len()).try_for_each(|index| new.set(index, old.get(&index, 0)?, 0))
    };
    Ok(copy().map_err(EbpfError::from)?)
}
