//! Replaces pinned maps that are too small: SLOTS if the configuration needs more slots, and
//! VERDICTS if an older release created it with fewer counters.
//!
//! The old map is set aside, loading the kernel object creates a larger one, and the entries are
//! copied. Then the new program is attached. Until then, the old program uses the old map. SLOTS
//! cannot change in between, because the directory of pins is locked. Packets that are counted
//! between the copy and the replacement of the program are missing in the new counters.

use std::fs;
use std::path::{Path, PathBuf};

use aya::Ebpf;
use aya::maps::{Map, MapData, PerCpuArray};
use lb_common::tables::counters::{REASONS_STRIDE, Traffic};

use super::OpenError;
use crate::shell::kernel::slots::Slots;

const SLOTS: &str = "SLOTS";
const VERDICTS: &str = "VERDICTS";

/// An old map that was set aside, so that loading the kernel object creates a new one.
pub(super) struct MapResize {
    name: &'static str,
    old_map: MapData,
    /// Where the old map is pinned until its entries are copied to the new map.
    old_pin: PathBuf,
}

/// Sets aside the pinned maps that have too few entries. SLOTS needs at least `slots` entries.
pub(super) fn start_resizes(pins: &Path, slots: u32) -> Result<Vec<MapResize>, OpenError> {
    let mut resizes = Vec::new();
    for (name, entries) in [(SLOTS, slots), (VERDICTS, REASONS_STRIDE)] {
        resizes.extend(set_aside(pins, name, entries)?);
    }
    Ok(resizes)
}

fn set_aside(
    pins: &Path,
    name: &'static str,
    entries: u32,
) -> Result<Option<MapResize>, OpenError> {
    let (pin, old_pin) = (pins.join(name), pins.join(format!("{name}_BEFORE")));
    let failed = OpenError::pin_directory(&pin);
    if old_pin.exists() {
        // An earlier start did not finish. The map that it created is not in use, so replace it by
        // the old one.
        fs::rename(&old_pin, &pin).map_err(failed)?;
    }
    if !pin.exists() {
        return Ok(None);
    }
    let old_map = MapData::from_pin(&pin).map_err(aya::EbpfError::from)?;
    let info = old_map.info().map_err(aya::EbpfError::from)?;
    if info.max_entries() >= entries {
        return Ok(None);
    }
    fs::rename(&pin, &old_pin).map_err(failed)?;
    Ok(Some(MapResize {
        name,
        old_map,
        old_pin,
    }))
}

impl MapResize {
    /// Copies the entries to the new map in `ebpf`, and removes the old map.
    pub(super) fn finish(self, ebpf: &mut Ebpf) -> Result<(), OpenError> {
        let Self {
            name,
            old_map,
            old_pin,
        } = self;
        let new_map = ebpf.map_mut(name).ok_or(OpenError::Missing(name))?;
        match new_map {
            Map::Array(new_map) => copy_slots(&old_map, new_map)?,
            new_map => {
                let copied = copy_counters(old_map, new_map);
                copied.map_err(|source| OpenError::Map { name, source })?;
            }
        }
        fs::remove_file(&old_pin).map_err(OpenError::pin_directory(&old_pin))
    }
}

fn copy_slots(old: &MapData, new: &MapData) -> Result<(), OpenError> {
    let old = Slots::map(old).map_err(OpenError::Slots)?;
    let targets = old.load(0, old.count());
    let mut new = Slots::map(new).map_err(OpenError::Slots)?;
    new.store(0, &targets).ok_or(OpenError::Missing(SLOTS))
}

fn copy_counters(old: MapData, new: &mut Map) -> Result<(), aya::maps::MapError> {
    let old = Map::from_map_data(old)?;
    let old = PerCpuArray::<_, Traffic>::try_from(old)?;
    let mut new = PerCpuArray::<_, Traffic>::try_from(new)?;
    for index in 0..old.len() {
        new.set(index, old.get(&index, 0)?, 0)?;
    }
    Ok(())
}
