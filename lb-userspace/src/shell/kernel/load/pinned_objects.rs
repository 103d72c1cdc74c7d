//! Open handles of everything that is pinned. If the pins disappear, for example because their
//! bpffs is unmounted, these handles keep the maps and links alive, so that they can be pinned
//! again.

use std::fs;
use std::io;
use std::os::fd::OwnedFd;
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};

use super::bpf_link::Link;

/// The pinned objects, with their paths.
#[derive(Debug, Default)]
pub(super) struct PinnedObjects(Vec<(PathBuf, PinnedObject)>);

#[derive(Debug)]
enum PinnedObject {
    /// A map or a link. The kernel opens both in the same way.
    Object(Link),
    /// The symbolic link that marks a TC filter.
    FilterMarker(PathBuf),
}

impl PinnedObjects {
    /// Opens everything that is pinned in `pins`.
    ///
    /// # Errors
    /// An entry cannot be opened.
    pub(super) fn open(pins: &Path) -> io::Result<Self> {
        let entries = fs::read_dir(pins)?.flatten().map(|entry| {
            let path = entry.path();
            let pinned = match fs::read_link(&path) {
                Ok(marker_text) => PinnedObject::FilterMarker(marker_text),
                Err(_) => PinnedObject::Object(Link::from_pin(&path)?),
            };
            Ok((path, pinned))
        });
        entries.collect::<io::Result<_>>().map(Self)
    }

    /// Duplicates the handle of the object at `path`.
    pub(super) fn clone_fd(&self, path: &Path) -> Option<OwnedFd> {
        let found = self.0.iter().find(|(pin, _)| pin == path);
        match &found?.1 {
            PinnedObject::Object(object) => object.clone_fd().ok(),
            PinnedObject::FilterMarker(_) => None,
        }
    }

    /// Returns true if all pins still exist.
    pub(super) fn are_all_pinned(&self) -> bool {
        self.0.iter().all(|(path, _)| exists(path))
    }

    /// Restores missing pins.
    ///
    /// # Errors
    /// A pin cannot be created.
    pub(super) fn restore_missing(&self) -> io::Result<()> {
        let mut missing = self.0.iter().filter(|(path, _)| !exists(path));
        missing.try_for_each(|(path, pinned)| match pinned {
            PinnedObject::Object(object) => object.pin(path),
            PinnedObject::FilterMarker(marker_text) => symlink(marker_text, path),
        })
    }
}

fn exists(path: &Path) -> bool {
    path.symlink_metadata().is_ok()
}
