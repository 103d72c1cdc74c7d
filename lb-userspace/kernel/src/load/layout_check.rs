//! Detects a data path from another version of lb that uses a different map layout.

use std::fs;
use std::path::Path;

use lb_common::tables::layout::MAPS_VERSION;

use super::{OpenError, pin_directory, pin_name};

/// Returns an error if a data path with a different map layout is attached to the NIC. Its tables
/// cannot be adopted, and two programs would process the same packets.
pub(super) async fn check_layout_version(pins: &Path, interface: &str) -> Result<(), OpenError> {
    let directories = pins.parent().map(fs::read_dir);
    for directory in directories.into_iter().flatten().flatten().flatten() {
        let path = directory.path();
        let parsed_name =
            pin_directory::parse_directory_name(&directory.file_name().to_string_lossy());
        let parsed_name = parsed_name.filter(|(name, _)| pin_name(name) == pin_name(interface));
        let is_empty = || fs::read_dir(&path).is_ok_and(|mut pins| pins.next().is_none());
        if let Some((_, found)) = parsed_name
            && found != MAPS_VERSION
            && !is_empty()
            && !pin_directory::is_in_other_namespace(&path).await
        {
            // Remove the directory that this start created. This fails if it is not empty.
            let _ = fs::remove_dir(pins);
            return Err(OpenError::OtherLayout {
                path,
                found,
                supported: MAPS_VERSION,
            });
        }
    }
    Ok(())
}
