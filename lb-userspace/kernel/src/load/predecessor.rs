//! Takes over what the previous agent has left, even if its pins are named after another interface.
//! A program that stayed attached without an agent would send writes to a former leader.

use std::collections::BTreeSet;
use std::fs;
use std::path::Path;

use lb_common::tables::layout::MAPS_VERSION;
use tracing::info;

use super::OpenError;
use super::bpffs::{lock_pins, remove_pins};
use super::leftovers::Leftover;
use super::pin_directory::LockedPins;

/// Handles the data paths without an agent that have one of the NICs or cgroups in `names`. If `own`
/// is empty, the first one is moved there. The others are detached. Returns all their NICs.
pub(super) async fn take_over(
    bpffs: &Path,
    names: &[&String],
    own: &mut LockedPins,
) -> Result<BTreeSet<String>, OpenError> {
    let mut nics = BTreeSet::new();
    for leftover in Leftover::find_all(bpffs)? {
        if leftover.pins == own.pins {
            nics.extend(leftover.nics);
            continue;
        }
        // Another layout is for `layout_check`, which explains the upgrade.
        if leftover.layout != MAPS_VERSION
            || !names.iter().any(|&name| leftover.nics.contains(name))
            || leftover.is_in_other_namespace().await
        {
            continue;
        }
        // A running agent is for `conflicts`.
        let Ok(lock) = lock_pins(&leftover.pins, &leftover.interface) else {
            continue;
        };
        let previous = &leftover.interface;
        // This only replaces an empty directory.
        if fs::rename(&leftover.pins, &own.pins).is_ok() {
            own.lock = lock;
            info!(
                previous,
                "adopting the data path of another first interface"
            );
        } else {
            let removed = remove_pins(&leftover.pins).await;
            removed.map_err(OpenError::pin_directory(&leftover.pins))?;
            info!(previous, "detached a second data path of a previous agent");
        }
        nics.extend(leftover.nics);
    }
    Ok(nics)
}
