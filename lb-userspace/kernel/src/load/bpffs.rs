//! The BPF file system and its directories of pins.

use std::fs::{self, File};
use std::io;
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;
use std::time::Duration;

use nix::fcntl::{Flock, FlockArg};
use nix::mount::MsFlags;
use tracing::{info, warn};

use super::{OpenError, accept_local, attach};
use crate::flows::reset_abandoned;
use crate::sockets::reset_steered;

/// Mounts a BPF file system at `path` if there is none.
pub(super) fn mount_bpffs(path: &Path) -> Result<(), OpenError> {
    let failed = |source: io::Error| OpenError::Bpffs {
        path: path.to_owned(),
        source,
    };
    fs::create_dir_all(path).map_err(failed)?;
    let kind = nix::sys::statfs::statfs(path)
        .map_err(|e| failed(e.into()))?
        .filesystem_type();
    if kind == nix::sys::statfs::BPF_FS_MAGIC {
        return Ok(());
    }
    let none: Option<&str> = None;
    nix::mount::mount(Some("bpf"), path, Some("bpf"), MsFlags::empty(), none)
        .map_err(|e| failed(e.into()))?;
    info!(path = %path.display(), "mounted a BPF file system");
    Ok(())
}

/// Creates a directory of pins with its parents.
pub(super) fn create_directory(path: &Path) -> Result<(), OpenError> {
    fs::create_dir_all(path).map_err(OpenError::pin_directory(path))
}

/// Detaches the programs and removes the directory of pins.
pub(super) async fn remove_pins(pins: &Path) -> io::Result<()> {
    /// Time for the ends of connections to answer their probes.
    const ROUND_TRIP: Duration = Duration::from_millis(100);
    let reset = || {
        reset_abandoned(pins)
            .inspect_err(|error| warn!(%error, "cannot reset the open connections"))
    };
    let has_connections = reset().is_ok_and(|segments| segments > 0);
    if has_connections {
        tokio::time::sleep(ROUND_TRIP).await;
    }
    let mut outcome = attach::detach(pins).await;
    // Clients that were reset may have connected again.
    if has_connections {
        let _ = reset();
    }
    if let Err(error) = reset_steered(pins).await {
        warn!(%error, "cannot reset all connections of local clients");
    }
    accept_local::restore(pins).await;
    for name in fs::read_dir(pins)?.flatten().map(|entry| entry.path()) {
        if let Err(error) = fs::remove_file(&name) {
            outcome = Err(error);
        }
    }
    outcome.and(fs::remove_dir(pins))?;
    // Also remove the parent directory. This fails, as intended, if it still contains the pins of
    // another interface.
    if let Some(parent) = pins.parent() {
        let _ = fs::remove_dir(parent);
    }
    Ok(())
}

/// Locks the directory of pins, so that each NIC has only one agent. The lock ends with
/// the process.
pub(super) fn lock_pins(pins: &Path, interface: &str) -> Result<Flock<File>, OpenError> {
    let failed = OpenError::pin_directory(pins);
    let directory = File::open(pins).map_err(failed)?;
    Flock::lock(directory, FlockArg::LockExclusiveNonblock).map_err(|(_, errno)| match errno {
        nix::Error::EWOULDBLOCK => OpenError::AlreadyServed {
            interface: interface.to_owned(),
            path: pins.to_owned(),
        },
        other => failed(other.into()),
    })
}

/// Returns true if `pins` is still the directory that `lock` has locked. It may have been removed,
/// and created again.
pub(super) fn is_locked(pins: &Path, lock: &File) -> io::Result<bool> {
    let (found, locked) = (fs::metadata(pins)?, lock.metadata()?);
    Ok((found.dev(), found.ino()) == (locked.dev(), locked.ino()))
}
