//! Compares pinned maps with the definitions in the kernel object, before anything is changed. The
//! error names all differences, and says what to do.
//!
//! `MAPS_VERSION` has to be changed whenever the definition of a map changes. This check detects
//! cases in which that was forgotten.

use std::path::Path;

use aya::EbpfError;
use aya::maps::{MapError, MapInfo, MapType};
use aya_obj::generated::bpf_map_type;
use aya_obj::{Map, Object};
use lb_common::wire::addr::Ipv6;

use super::pinned_maps::adopted_names;
use super::{OpenError, is_permission_error, old_flows};
use crate::tables::Family as _;

/// Maps that are adopted with any size, because the size depends on the configuration, or because
/// the map can be replaced by a larger one (see `resize`).
const RESIZABLE_MAPS: &[&str] = &[
    "SLOTS",
    "SERVICES_V4",
    "SERVICES_V6",
    "SERVICE_LOAD",
    "SERVICE_VERDICTS",
    "TARGETS_V4",
    "TARGETS_V6",
    "TARGET_TRAFFIC",
    "TARGET_COUNTERS",
    "TARGET_RESETS",
    "SOURCES_V4",
    "SOURCES_V6",
    "AFFINITIES_V4",
    "AFFINITIES_V6",
    "FLOW_LINES_V4",
    "FLOW_LINES_V6",
    "PEND_LINES_V4",
    "PEND_LINES_V6",
    "SOCKETS_V4",
    "SOCKETS_V6",
    "SOCKET_CELLS_V4",
    "SOCKET_CELLS_V6",
    "VERDICTS",
    "RECORDS_V4",
    "RECORDS_V6",
    "JUDGED_SYNS",
    "ENDED",
];

/// The properties of a map that a program depends on.
#[derive(Clone, Copy, Debug)]
struct MapDefinition {
    kind: MapType,
    key_size: u32,
    value_size: u32,
    entries: u32,
    flags: u32,
}

impl MapDefinition {
    fn from_object(map: &Map) -> Result<Self, MapError> {
        let kind = bpf_map_type::try_from(map.map_type())?;
        Ok(Self {
            kind: kind.try_into()?,
            key_size: map.key_size(),
            value_size: map.value_size(),
            entries: map.max_entries(),
            flags: map.map_flags(),
        })
    }

    fn from_pin(path: &Path) -> Result<Self, MapError> {
        let info = MapInfo::from_pin(path)?;
        Ok(Self {
            kind: info.map_type()?,
            key_size: info.key_size(),
            value_size: info.value_size(),
            entries: info.max_entries(),
            flags: info.map_flags(),
        })
    }
}

/// Returns an error if a pinned map differs from the definition in the kernel object.
pub(super) fn check_pinned_maps(pins: &Path) -> Result<(), OpenError> {
    let existing: Vec<String> = adopted_names()
        .filter(|name| pins.join(name).exists())
        .collect();
    if existing.is_empty() {
        return Ok(());
    }
    let object = Object::parse(lb_object::LB).map_err(EbpfError::from)?;
    let failed = |error: MapError| match is_permission_error(&error) {
        true => OpenError::MissingPrivilege,
        false => OpenError::Load(error.into()),
    };
    let mut found = Vec::new();
    for name in existing {
        // Old maps that the object no longer has are not adopted.
        let Some(map) = object.maps.get(&name) else {
            continue;
        };
        let mut wanted = MapDefinition::from_object(map).map_err(failed)?;
        if name == Ipv6::FLOW_LINES && old_flows::has_bare_buckets(pins) {
            wanted.value_size = old_flows::BARE_BUCKET_SIZE;
        }
        let pinned = MapDefinition::from_pin(&pins.join(&name)).map_err(failed)?;
        found.extend(describe_difference(&name, wanted, pinned));
    }
    if found.is_empty() {
        return Ok(());
    }
    Err(OpenError::IncompatibleMaps {
        path: pins.to_owned(),
        found: found.join(", "),
    })
}

/// Describes how the pinned map called `name` differs from the wanted definition.
fn describe_difference(name: &str, wanted: MapDefinition, pinned: MapDefinition) -> Option<String> {
    let differs = |property, wanted: u32, pinned: u32| {
        (wanted != pinned).then(|| format!("{property} {pinned} instead of {wanted}"))
    };
    let kind = (wanted.kind != pinned.kind)
        .then(|| format!("type {:?} instead of {:?}", pinned.kind, wanted.kind));
    let entries = if RESIZABLE_MAPS.contains(&name) {
        None
    } else {
        differs("entries", wanted.entries, pinned.entries)
    };
    let differences = [
        kind,
        differs("key size", wanted.key_size, pinned.key_size),
        differs("value size", wanted.value_size, pinned.value_size),
        entries,
        differs("flags", wanted.flags, pinned.flags),
    ];
    let differences: Vec<String> = differences.into_iter().flatten().collect();
    (!differences.is_empty()).then(|| format!("{name} ({})", differences.join(", ")))
}

#[cfg(test)]
mod tests {
    use super::*;

    const DEFINITION: MapDefinition = MapDefinition {
        kind: MapType::Hash,
        key_size: 12,
        value_size: 36,
        entries: 1024,
        flags: 0,
    };

    #[test]
    fn an_equal_definition_has_no_difference() {
        assert_eq!(
            describe_difference("SNATS_V4", DEFINITION, DEFINITION),
            None
        );
    }

    #[test]
    fn every_difference_of_a_definition_is_named() {
        for (pinned, expected) in [
            (
                MapDefinition {
                    kind: MapType::LruHash,
                    ..DEFINITION
                },
                "type LruHash instead of Hash",
            ),
            (
                MapDefinition {
                    key_size: 16,
                    ..DEFINITION
                },
                "key size 16 instead of 12",
            ),
            (
                MapDefinition {
                    value_size: 40,
                    ..DEFINITION
                },
                "value size 40 instead of 36",
            ),
            (
                MapDefinition {
                    entries: 512,
                    ..DEFINITION
                },
                "entries 512 instead of 1024",
            ),
            (
                MapDefinition {
                    flags: 1,
                    ..DEFINITION
                },
                "flags 1 instead of 0",
            ),
        ] {
            let found = describe_difference("SNATS_V4", DEFINITION, pinned);
            assert_eq!(found, Some(format!("SNATS_V4 ({expected})")));
        }
    }

    #[test]
    fn several_differences_are_all_named() {
        let pinned = MapDefinition {
            key_size: 16,
            value_size: 40,
            ..DEFINITION
        };
        assert_eq!(
            describe_difference("SNATS_V4", DEFINITION, pinned).as_deref(),
            Some("SNATS_V4 (key size 16 instead of 12, value size 40 instead of 36)")
        );
    }

    #[test]
    fn some_maps_may_have_any_size() {
        let pinned = MapDefinition {
            entries: 512,
            ..DEFINITION
        };
        for name in RESIZABLE_MAPS {
            assert_eq!(describe_difference(name, DEFINITION, pinned), None);
        }
    }
}
