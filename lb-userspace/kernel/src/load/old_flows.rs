//! Maps of older releases, where FLOWS and PENDING were hash maps. Connections stay in the old maps
//! until they end: the programs and the agent search both tables.

use std::mem::offset_of;
use std::path::Path;

use aya::maps::{HashMap, Map, MapInfo};
use aya_obj::maps::bpf_map_def;
use lb_common::tables::flow::{Flow, FlowKey};
use lb_common::tables::flow_buckets::FlowBucket;
use lb_common::tables::flow_table::FlowTable;
use lb_common::wire::addr::{Ipv4, Ipv6};
use object::read::elf::ElfFile64;
use object::{Endianness, Object as _, ObjectSection as _, ObjectSymbol as _};

use super::OpenError;
use super::pinned_maps::{open_pinned_map, remove_pin};
use crate::tables::Family;

/// Size of an element of `FLOW_LINES_V6` up to commit 27bc59c4.
pub(super) const BARE_BUCKET_SIZE: u32 = size_of::<FlowBucket<Ipv6>>() as u32;

/// Returns true if the pinned table for IPv6 has no room for acknowledgment numbers. Such a table
/// stays in use until the data path is removed, and its connections are reset without the numbers.
pub(super) fn has_bare_buckets(pins: &Path) -> bool {
    let map = MapInfo::from_pin(pins.join(Ipv6::FLOW_LINES));
    map.is_ok_and(|map| map.value_size() == BARE_BUCKET_SIZE)
}

/// Changes the definition of that table in the kernel object to elements of [`BARE_BUCKET_SIZE`]. aya
/// refuses a pinned map that differs from its definition, and has no setting for this size.
pub(super) fn define_bare_buckets(object: &mut [u8]) -> Option<()> {
    let elf = ElfFile64::<Endianness>::parse(&*object).ok()?;
    let symbol = elf.symbol_by_name(Ipv6::FLOW_LINES)?;
    let section = elf.section_by_index(symbol.section_index()?).ok()?;
    let definition = (section.file_range()?.0 + symbol.address()) as usize;
    let field = object.get_mut(definition + offset_of!(bpf_map_def, value_size)..)?;
    *field.first_chunk_mut()? = BARE_BUCKET_SIZE.to_ne_bytes();
    Some(())
}

/// Removes the pins of the old maps that are no longer needed.
pub(super) fn remove_unneeded_maps(pins: &Path) -> Result<(), OpenError> {
    remove_in_family::<Ipv4>(pins)?;
    remove_in_family::<Ipv6>(pins)
}

/// Returns the old maps that are pinned. The attached programs use all of them.
pub(super) fn pinned_old_maps(pins: &Path) -> impl Iterator<Item = &'static str> {
    let names = [
        Ipv4::OLD_FLOWS,
        Ipv6::OLD_FLOWS,
        Ipv4::OLD_PENDING,
        Ipv6::OLD_PENDING,
    ];
    names.into_iter().filter(|name| pins.join(name).exists())
}

fn remove_in_family<A: Family>(pins: &Path) -> Result<(), OpenError> {
    let mut names = vec![A::OLD_FLOWS, A::OLD_PENDING];
    names.retain(|name| pins.join(name).exists());
    // Until the new table is in use, the program of the old release still adds connections to the
    // old maps, so all of them are needed.
    if names.is_empty() || !is_new_table_in_use::<A>(pins)? {
        return Ok(());
    }
    let has_flows = names.contains(&A::OLD_FLOWS) && has_flows::<A>(pins)?;
    for name in names {
        // The old program was replaced during an earlier start, so its handshakes are over.
        if name == A::OLD_PENDING || !has_flows {
            remove_pin(&pins.join(name))?;
        }
    }
    Ok(())
}

/// Returns true if a program that uses the new connection table was attached.
fn is_new_table_in_use<A: Family>(pins: &Path) -> Result<bool, OpenError> {
    let (buckets, control) = (A::FLOW_LINES, A::FLOW_CONTROL);
    if !pins.join(buckets).exists() || !pins.join(control).exists() {
        return Ok(false);
    }
    let table = FlowTable::<A>::open(
        &open_pinned_map(pins, buckets)?,
        &open_pinned_map(pins, control)?,
    );
    Ok(table.is_ok_and(|table| table.is_in_use()))
}

fn has_flows<A: Family>(pins: &Path) -> Result<bool, OpenError> {
    let name = A::OLD_FLOWS;
    let failed = |source| OpenError::Map { name, source };
    let map = Map::from_map_data(open_pinned_map(pins, name)?).map_err(failed)?;
    let flows = HashMap::<_, FlowKey<A>, Flow<A>>::try_from(map).map_err(failed)?;
    Ok(flows.keys().next().is_some())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_table_for_ipv6_gets_the_old_size_of_elements() {
        if crate::load::object::skips_without_programs() {
            return;
        }
        let mut object = lb_object::LB.to_vec();
        define_bare_buckets(&mut object).unwrap();
        let [before, after] =
            [lb_object::LB, &object].map(|it| aya_obj::Object::parse(it).unwrap());
        let changed = after.maps.iter().filter_map(|(name, map)| {
            let size = map.value_size();
            (size != before.maps[name].value_size()).then_some((name.as_str(), size))
        });
        assert_eq!(Vec::from_iter(changed), [(Ipv6::FLOW_LINES, 96)]);
    }
}
