//! Open handles of everything that is pinned. If the pins disappear, for example because their
//! bpffs is unmounted, these handles keep the maps and links alive, so that they can be pinned
//! again.

use std::collections::BTreeSet;
use std::ffi::OsString;
use std::fs;
use std::io;
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};

use aya::Ebpf;

use super::bpf_link::Link;

/// The pinned objects, with their paths.
#[derive(Debug, Default)]
pub(super) struct PinnedObjects(Vec<(PathBuf, PinnedObject)>);

#[derive(Debug)]
enum PinnedObject {
    /// A map of the loaded object, which has the handle.
    LoadedMap(String),
    /// Another map, or a link. The kernel opens both in the same way.
    Object(Link),
    /// The symbolic link that marks a TC filter.
    FilterMarker(PathBuf),
}

impl PinnedObjects {
    /// Opens everything that is pinned in `pins`, except for the maps of `ebpf`.
    ///
    /// # Errors
    /// An entry cannot be opened.
    pub(super) fn open(pins: &Path, ebpf: &Ebpf) -> io::Result<Self> {
        let entries = fs::read_dir(pins)?.flatten().map(|entry| {
            let path = entry.path();
            let name = entry.file_name().to_string_lossy().into_owned();
            let pinned = match fs::read_link(&path) {
                Ok(marker_text) => PinnedObject::FilterMarker(marker_text),
                Err(_) if ebpf.map(&name).is_some() => PinnedObject::LoadedMap(name),
                Err(_) => PinnedObject::Object(Link::from_pin(&path)?),
            };
            Ok((path, pinned))
        });
        entries.collect::<io::Result<_>>().map(Self)
    }

    /// Returns true if the object at `pin` was opened.
    pub(super) fn contains(&self, pin: &Path) -> bool {
        self.0.iter().any(|(path, _)| path == pin)
    }

    /// Returns true if all pins still exist in `pins`. The agent asks this many times a second, so it
    /// reads the directory instead of each path.
    pub(super) fn are_all_pinned(&self, pins: &Path) -> bool {
        let Ok(entries) = fs::read_dir(pins) else {
            // For example, no file descriptor is free.
            return self.0.iter().all(|(path, _)| exists(path));
        };
        let names: BTreeSet<OsString> = entries.flatten().map(|entry| entry.file_name()).collect();
        let mut wanted = self.0.iter().filter_map(|(path, _)| path.file_name());
        wanted.all(|name| names.contains(name))
    }

    /// Restores missing pins.
    ///
    /// # Errors
    /// A pin cannot be created.
    pub(super) fn restore_missing(&self, ebpf: &Ebpf) -> io::Result<()> {
        let mut missing = self.0.iter().filter(|(path, _)| !exists(path));
        missing.try_for_each(|(path, pinned)| match pinned {
            PinnedObject::LoadedMap(name) => {
                let map = ebpf.map(name).ok_or(io::ErrorKind::NotFound)?;
                map.pin(path).map_err(io::Error::other)
            }
            PinnedObject::Object(object) => object.pin(path),
            PinnedObject::FilterMarker(marker_text) => symlink(marker_text, path),
        })
    }
}

fn exists(path: &Path) -> bool {
    path.symlink_metadata().is_ok()
}
