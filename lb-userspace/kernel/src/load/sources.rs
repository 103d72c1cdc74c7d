//! Finds out whether SOURCES may have entries. If not, the programs skip the lookup when a
//! connection begins or ends.

use std::path::Path;

use aya::maps::{HashMap, Map, MapData};
use lb_common::tables::limit::SourceState;
use lb_common::tables::service::{Listener, Service, SourceKey};

use super::OpenError;
use crate::tables::Family;

/// Returns true if the SOURCES table of a previous agent has entries, or may get some: the attached
/// programs add an entry for each client of a service with source limits.
pub(super) fn may_have_entries<A: Family>(pins: &Path) -> Result<bool, OpenError> {
    if !pins.join(A::SOURCES).exists() || !pins.join(A::SERVICES).exists() {
        return Ok(false);
    }
    let failed = |source| OpenError::Map {
        name: A::SOURCES,
        source,
    };
    let open_map = |name| Map::from_map_data(MapData::from_pin(pins.join(name))?);
    let sources = open_map(A::SOURCES).and_then(HashMap::<_, SourceKey<A>, SourceState>::try_from);
    if sources.map_err(failed)?.keys().next().is_some() {
        return Ok(true);
    }
    let services = open_map(A::SERVICES).and_then(HashMap::<_, Listener<A>, Service>::try_from);
    let services = services.map_err(failed)?;
    Ok(services
        .iter()
        .any(|service| !service.is_ok_and(|(_, service)| !service.limits_sources())))
}
