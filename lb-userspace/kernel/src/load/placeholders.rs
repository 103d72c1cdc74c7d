//! A table that the configuration does not need is only a placeholder with a few entries. If the next
//! agent needs the table, for example for its first IPv6 service, it must not adopt that.

use std::path::Path;

use lb_common::tables::flow::Flow;
use lb_common::tables::flow_table::FlowTable;

use super::OpenError;
use super::object::MIN_ENTRIES;
use super::pinned_maps::{open_pinned_map, pinned_size, remove_pin};
use crate::sockets;
use crate::tables::Family;

/// Removes the pins of empty placeholders for which these numbers of entries are wanted.
pub(super) fn remove<A: Family>(pins: &Path, [flows, sockets]: [u32; 2]) -> Result<(), OpenError> {
    if flows > MIN_ENTRIES && is_flows_placeholder::<A>(pins)? {
        // The buckets go last, so that the next start completes this if the agent is killed.
        let maps = [
            A::PEND_CONTROL,
            A::PEND_LINES,
            A::FLOW_CONTROL,
            A::FLOW_LINES,
        ];
        maps.iter()
            .try_for_each(|name| remove_pin(&pins.join(name)))?;
    }
    if sockets > MIN_ENTRIES
        && pinned_size(pins, A::SOCKETS)? == Some(MIN_ENTRIES)
        && sockets::pinned_cookies::<A>(pins)?.is_empty()
    {
        remove_pin(&pins.join(A::SOCKETS))?;
    }
    Ok(())
}

fn is_flows_placeholder<A: Family>(pins: &Path) -> Result<bool, OpenError> {
    if !pins.join(A::FLOW_LINES).exists() {
        return Ok(false);
    }
    if !pins.join(A::FLOW_CONTROL).exists() {
        return Ok(true);
    }
    let [buckets, control] = [A::FLOW_LINES, A::FLOW_CONTROL].map(|it| open_pinned_map(pins, it));
    let table = FlowTable::<A, Flow<A>>::open(&buckets?, &control?).map_err(OpenError::Flows)?;
    Ok(table.capacity() <= MIN_ENTRIES && table.iter().next().is_none())
}
