//! Takes over what the previous agent has left, even if its pins are named after another interface.
//! A program that stayed attached without an agent would send writes to a former leader.

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};

use lb_common::tables::layout::MAPS_VERSION;
use tracing::{info, warn};

use super::OpenError;
use super::bpffs::{lock_pins, remove_pins};
use super::leftovers::Leftover;
use super::pin_directory::LockedPins;

/// The result of [`take_over`]. Unless [`Self::finish`] is called, the adopted pins get their former
/// name back, because that is the name by which the next attempt to start looks for them.
#[derive(Default)]
pub(super) struct Takeover {
    nics: BTreeSet<String>,
    /// The present and the former directory of the adopted pins.
    moved: Option<(PathBuf, PathBuf)>,
}

impl Takeover {
    /// Keeps the pins in their new directory. Returns the NICs of all previous data paths.
    pub(super) fn finish(mut self) -> BTreeSet<String> {
        self.moved = None;
        std::mem::take(&mut self.nics)
    }
}

impl Drop for Takeover {
    fn drop(&mut self) {
        if let Some((present, former)) = &self.moved
            && let Err(error) = fs::rename(present, former)
        {
            warn!(pins = %present.display(), %error, "cannot move the adopted pins back");
        }
    }
}

/// Handles the data paths without an agent that have one of the NICs or cgroups in `names`. If `own`
/// is empty, the first one is moved there. The others are detached.
pub(super) async fn take_over(
    bpffs: &Path,
    names: &[&String],
    own: &mut LockedPins,
) -> Result<Takeover, OpenError> {
    let mut takeover = Takeover::default();
    for leftover in Leftover::find_all(bpffs)? {
        if leftover.pins == own.pins {
            takeover.nics.extend(leftover.nics);
            continue;
        }
        // Another layout is for `layout_check`, which explains the upgrade.
        if leftover.layout != MAPS_VERSION
            || !names.iter().any(|name| leftover.has_name(name))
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
            takeover.moved = Some((own.pins.clone(), leftover.pins.clone()));
            info!(
                previous,
                "adopting the data path of another first interface"
            );
        } else {
            let removed = remove_pins(&leftover.pins).await;
            removed.map_err(OpenError::pin_directory(&leftover.pins))?;
            info!(previous, "detached a second data path of a previous agent");
        }
        takeover.nics.extend(leftover.nics);
    }
    Ok(takeover)
}
