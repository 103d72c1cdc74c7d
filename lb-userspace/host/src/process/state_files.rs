//! Files with state for the next agent. They are replaced atomically.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::{self, Write as _};
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use lb_engine::balancer::StateFile;
use parking_lot::Mutex;
use serde::Serialize;
use serde::de::DeserializeOwned;
use tokio::task::spawn_blocking;
use tokio::time::sleep;
use tracing::{error, warn};

use crate::process::host_events::HostEvents;

/// Time between two searches for removed files.
const RESTORE_INTERVAL: Duration = Duration::from_secs(1);

/// The state files in a run directory. Clones share them.
#[derive(Clone, Debug, Default)]
pub struct StateFiles {
    run_dir: PathBuf,
    /// Each file has its own lock, so that the main loop does not wait for the history.
    files: Arc<Mutex<BTreeMap<StateFile, Arc<Mutex<Tracked>>>>>,
}

#[derive(Debug, Default)]
struct Tracked {
    /// What the file should contain, even if it could not be written.
    content: Option<Vec<u8>>,
    /// True if the file existed when it was last used.
    exists: bool,
}

impl StateFiles {
    /// Returns the files in `run_dir`.
    pub fn new(run_dir: &Path) -> Self {
        Self {
            run_dir: run_dir.to_owned(),
            files: Arc::default(),
        }
    }

    /// Returns the path of a file.
    pub fn path(&self, file: StateFile) -> PathBuf {
        self.run_dir.join(file.name())
    }

    fn tracked(&self, file: StateFile) -> Arc<Mutex<Tracked>> {
        Arc::clone(self.files.lock().entry(file).or_default())
    }

    /// Reads a file, if it exists. An invalid or unreadable file is logged and kept under another
    /// name, because the next [`Self::save`] would overwrite it.
    pub fn load<T>(
        &self,
        file: StateFile,
        parse: impl FnOnce(&[u8]) -> serde_json::Result<T>,
    ) -> Option<T> {
        let path = &self.path(file);
        let (shown, backup) = (path.display(), path.with_added_extension("bad"));
        let kept = backup.display();
        let result = match fs::read(path).map(|bytes| (parse(&bytes), Some(bytes))) {
            Ok((Ok(value), content)) => {
                *self.tracked(file).lock() = Tracked {
                    content,
                    exists: true,
                };
                return Some(value);
            }
            Err(error) if error.kind() == io::ErrorKind::NotFound => return None,
            Ok((Err(error), _)) => {
                error!(path = %shown, %error, %kept, "the saved state is not valid, starting without it");
                fs::rename(path, &backup)
            }
            Err(error) => {
                error!(path = %shown, %error, %kept, "cannot read the saved state, starting without it");
                // Leave the file under its original name, too: the next agent may be able to read
                // the file.
                remove(&backup).and_then(|()| fs::hard_link(path, &backup))
            }
        };
        if let Err(error) = result {
            warn!(path = %shown, %error, "cannot keep a copy of the file");
        }
        None
    }

    /// Like [`Self::load`], but returns the default value if there is no valid file.
    pub fn load_json<T: DeserializeOwned + Default>(&self, file: StateFile) -> T {
        self.load(file, |bytes| serde_json::from_slice(bytes))
            .unwrap_or_default()
    }

    /// Replaces a file, or deletes it if there is no content.
    ///
    /// # Errors
    /// The file cannot be written or deleted.
    pub fn save(&self, file: StateFile, content: Option<String>) -> io::Result<()> {
        let tracked = self.tracked(file);
        let mut tracked = tracked.lock();
        tracked.content = content.map(String::into_bytes);
        self.write(file, &mut tracked)
    }

    /// Replaces a file with `value` as JSON.
    ///
    /// # Errors
    /// The file cannot be written.
    pub fn save_json(&self, file: StateFile, value: &impl Serialize) -> io::Result<()> {
        self.save(file, Some(serde_json::to_string_pretty(value)?))
    }

    /// Deletes files. An error is only logged.
    pub fn delete(&self, files: &[StateFile]) {
        for &file in files {
            if let Err(error) = self.save(file, None) {
                warn!(path = %self.path(file).display(), %error, "cannot delete a state file");
            }
        }
    }

    fn write(&self, file: StateFile, tracked: &mut Tracked) -> io::Result<()> {
        let path = &self.path(file);
        let result = match (&tracked.content, file) {
            (None, _) => remove(path),
            (Some(content), StateFile::LastValid)
                if fs::read(path).is_ok_and(|old| old == *content) =>
            {
                Ok(())
            }
            // A configuration can contain passwords.
            (Some(content), StateFile::LastValid) => replace(path, content, 0o600),
            (Some(content), StateFile::Overrides | StateFile::Pauses | StateFile::Peers) => {
                replace(path, content, 0o666)
                    .or_else(|error| overwrite(path, content).map_err(|_| error))
            }
            (Some(content), _) => replace(path, content, 0o666),
        };
        tracked.exists = path.exists();
        result
    }

    /// Writes the files again that another program removes, for example `systemd-tmpfiles`, which
    /// cleans directories below `/tmp`. Runs until the runtime ends.
    pub async fn keep_restoring(self, events: HostEvents) {
        loop {
            sleep(RESTORE_INTERVAL).await;
            let (files, events) = (self.clone(), events.clone());
            // This fails only if the runtime ends.
            let _ = spawn_blocking(move || files.restore_removed(&events)).await;
        }
    }

    fn restore_removed(&self, events: &HostEvents) {
        let mut files = self.files.lock().clone();
        files.retain(|&file, _| !self.path(file).exists());
        for (file, tracked) in files {
            let mut tracked = tracked.lock();
            // The agent may have deleted or written the file before the lock was taken.
            if !tracked.exists || tracked.content.is_none() || self.path(file).exists() {
                continue;
            }
            let result = self.write(file, &mut tracked);
            let (run_dir, file) = (self.run_dir.display(), file.name());
            match result {
                Ok(()) => {
                    warn!(%run_dir, file, "a state file was removed, and is written again");
                    events.report_recovery(format!(
                        "{file} was removed from {run_dir}, and is written again"
                    ));
                }
                Err(error) => error!(%run_dir, file, %error, "cannot restore a removed state file"),
            }
        }
    }
}

fn replace(path: &Path, content: &[u8], mode: u32) -> io::Result<()> {
    if let Some(directory) = path.parent() {
        fs::create_dir_all(directory)?;
    }
    let new = path.with_added_extension("new");
    let replace = || {
        let mut options = File::options();
        let options = options.write(true).create(true).truncate(true).mode(mode);
        let mut file = options.open(&new)?;
        file.write_all(content)?;
        file.sync_all()?;
        fs::rename(&new, path)
    };
    // An incomplete file would use space that may be scarce.
    replace().inspect_err(|_| drop(remove(&new)))?;
    match path.parent() {
        Some(directory) => File::open(directory)?.sync_all(),
        None => Ok(()),
    }
}

/// Overwrites the old file if the new JSON fits into it without its indentation. This needs no free
/// space, so an operator can always remove a pause or an override.
fn overwrite(path: &Path, content: &[u8]) -> io::Result<()> {
    let mut json = serde_json::to_vec(&serde_json::from_slice::<serde_json::Value>(content)?)?;
    let mut file = File::options().write(true).open(path)?;
    let length = file.metadata()?.len() as usize;
    if json.len() > length {
        return Err(io::ErrorKind::StorageFull.into());
    }
    // With spaces up to the old length, a single write leaves valid JSON.
    json.resize(length, b' ');
    file.write_all(&json)?;
    file.sync_all()
}

/// Deletes the file if it exists.
///
/// # Errors
/// The file cannot be deleted.
pub fn remove(path: &Path) -> io::Result<()> {
    match fs::remove_file(path) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
        Ok(()) | Err(_) => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_invalid_file_is_renamed() {
        let directory = tempfile::tempdir().unwrap();
        let files = StateFiles::new(directory.path());
        fs::write(files.path(StateFile::Overrides), "[{").unwrap();
        assert!(files.load_json::<Vec<u8>>(StateFile::Overrides).is_empty());
        assert!(!files.path(StateFile::Overrides).exists());
        assert!(directory.path().join("overrides.json.bad").exists());
    }

    #[test]
    fn a_file_that_cannot_be_read_is_kept() {
        let directory = tempfile::tempdir().unwrap();
        let files = StateFiles::new(directory.path());
        let path = files.path(StateFile::Overrides);
        // A link to itself cannot be read. Mode 000 would not work, because root ignores it.
        std::os::unix::fs::symlink("overrides.json", &path).unwrap();
        assert!(files.load_json::<Vec<u8>>(StateFile::Overrides).is_empty());
        assert!(fs::symlink_metadata(&path).is_ok());
        assert!(fs::symlink_metadata(directory.path().join("overrides.json.bad")).is_ok());
    }

    #[test]
    fn a_removed_file_is_restored_unless_the_agent_has_deleted_it() {
        let directory = tempfile::tempdir().unwrap();
        let files = StateFiles::new(directory.path());
        files
            .save(StateFile::LastValid, Some("text".into()))
            .unwrap();
        files.save_json(StateFile::Pauses, &[1]).unwrap();
        files.delete(&[StateFile::Pauses]);
        fs::write(files.path(StateFile::Hosts), "2").unwrap();
        assert_eq!(files.load_json::<u8>(StateFile::Hosts), 2);
        fs::remove_dir_all(directory.path()).unwrap();
        files.restore_removed(&HostEvents::channel().0);
        assert_eq!(fs::read(files.path(StateFile::LastValid)).unwrap(), b"text");
        assert_eq!(files.load_json::<u8>(StateFile::Hosts), 2);
        assert_eq!(fs::read_dir(directory.path()).unwrap().count(), 2);
    }
}
