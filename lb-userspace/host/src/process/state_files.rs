//! Files with state for the next agent. They are replaced atomically.
//!
//! The run directory has all of them, where earlier releases expect them. The state directory has
//! copies of those that must survive a reboot.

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
use tracing::{error, info, warn};

use crate::process::host_events::HostEvents;
use crate::process::state_directory::StateDirectory;

/// Time between two searches for removed and unwritten files.
const RESTORE_INTERVAL: Duration = Duration::from_secs(1);

/// How long new servers wait for their file, if the run directory may be on a disk. The next agent
/// needs the file to know the servers in the kernel's tables.
const DISCOVERY_WAIT: Duration = Duration::from_millis(20);
/// How long the end of the agent waits for the disk.
const STOP_WAIT: Duration = Duration::from_secs(3);

/// The state files in a run directory. Clones share them.
#[derive(Clone, Debug, Default)]
pub struct StateFiles {
    run_dir: PathBuf,
    state_dir: Option<Arc<StateDirectory>>,
    /// The files that could not be loaded.
    damaged: Arc<Mutex<Vec<PathBuf>>>,
    /// The files whose last write into the run directory has failed, with the error.
    unwritten: Arc<Mutex<BTreeMap<StateFile, String>>>,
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
            ..Self::default()
        }
    }

    /// Returns the files of an agent. Both directories may be the same.
    pub fn with_state_dir(run_dir: &Path, state_dir: &Path) -> Self {
        let is_same = fs::canonicalize(state_dir)
            .is_ok_and(|path| fs::canonicalize(run_dir).is_ok_and(|other| other == path));
        let state_dir = StateDirectory::new(if is_same { run_dir } else { state_dir }, write_file);
        Self {
            state_dir: Some(state_dir),
            ..Self::new(run_dir)
        }
    }

    /// Returns the directory with a copy of this file.
    fn copy_dir(&self, file: StateFile) -> Option<&Arc<StateDirectory>> {
        self.state_dir
            .as_ref()
            .filter(|directory| file.survives_reboot() && directory.path != self.run_dir)
    }

    /// Returns the directory whose thread writes this file into the run directory. Only the commands
    /// of operators need the result.
    fn background_dir(&self, file: StateFile) -> Option<&Arc<StateDirectory>> {
        let is_learned = matches!(
            file,
            StateFile::Clusters | StateFile::Members | StateFile::Hosts
        );
        self.state_dir
            .as_ref()
            .filter(|directory| is_learned && directory.path == self.run_dir)
    }

    /// Returns why the state directory is not up to date.
    pub fn problem(&self) -> Option<String> {
        self.state_dir.as_ref()?.problem()
    }

    /// Returns why the run directory is not up to date.
    pub fn run_dir_problem(&self) -> Option<String> {
        let error = self.unwritten.lock().values().next()?.clone();
        Some(format!("{}: {error}", self.run_dir.display()))
    }

    /// Returns the files that this agent has set aside, until an operator deletes them.
    pub fn damaged(&self) -> Vec<PathBuf> {
        self.damaged.lock().clone()
    }

    /// Waits a limited time for the state directory, and repeats failed writes.
    pub fn flush(&self) {
        if let Some(directory) = &self.state_dir {
            directory.wait(STOP_WAIT);
        }
        self.repeat_failed_writes();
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
        mut parse: impl FnMut(&[u8]) -> serde_json::Result<T>,
    ) -> Option<T> {
        let copy_dir = self.copy_dir(file);
        let own = self.read(&self.path(file), &mut parse);
        // Release 0.2.0 has made no copy, and a killed agent may not have finished it.
        if let Some((directory, (_, content))) = copy_dir.zip(own.as_ref()) {
            directory.save(file, Some(content.clone()));
        }
        let exists = own.is_some();
        let (value, content) =
            own.or_else(|| self.read(&copy_dir?.path.join(file.name()), parse))?;
        *self.tracked(file).lock() = Tracked {
            content: Some(content),
            exists,
        };
        Some(value)
    }

    fn read<T>(
        &self,
        path: &Path,
        parse: impl FnOnce(&[u8]) -> serde_json::Result<T>,
    ) -> Option<(T, Vec<u8>)> {
        let (shown, backup) = (path.display(), path.with_added_extension("bad"));
        let kept = backup.display();
        let result = match fs::read(path).map(|bytes| (parse(&bytes), bytes)) {
            Ok((Ok(value), content)) => return Some((value, content)),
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
        self.damaged.lock().push(backup);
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
        if let Some(directory) = self.background_dir(file) {
            directory.save(file, tracked.content.clone());
            tracked.exists = tracked.content.is_some();
            if file != StateFile::Clusters {
                directory.wait(DISCOVERY_WAIT);
            }
            return Ok(());
        }
        if let Some(directory) = self.copy_dir(file) {
            directory.save(file, tracked.content.clone());
        }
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
        let result = write_file(path, file, tracked.content.as_deref());
        tracked.exists = path.exists();
        match &result {
            Ok(()) => self.unwritten.lock().remove(&file),
            Err(error) => self.unwritten.lock().insert(file, error.to_string()),
        };
        result
    }

    fn repeat_failed_writes(&self) {
        let files = Vec::from_iter(self.unwritten.lock().keys().copied());
        for file in files {
            let (path, tracked) = (self.path(file), self.tracked(file));
            let mut tracked = tracked.lock();
            let has_copy = |directory: &Arc<StateDirectory>| directory.wait(Duration::ZERO);
            if self.write(file, &mut tracked).is_ok() {
                info!(path = %path.display(), "the state file is saved again");
            } else if self.copy_dir(file).is_some_and(has_copy) {
                // The next agent would prefer the outdated file to the current copy.
                tracked.exists = remove(&path).is_err();
            }
        }
    }

    /// Repeats failed writes, and writes the files again that another program removes, for example
    /// `systemd-tmpfiles`, which cleans directories below `/tmp`. Runs until the runtime ends.
    pub async fn keep_restoring(self, events: HostEvents) {
        loop {
            sleep(RESTORE_INTERVAL).await;
            let (files, events) = (self.clone(), events.clone());
            // This fails only if the runtime ends.
            let _ = spawn_blocking(move || {
                files.repeat_failed_writes();
                files.restore_removed(&events);
            })
            .await;
        }
    }

    fn restore_removed(&self, events: &HostEvents) {
        let damaged = self
            .damaged()
            .into_iter()
            .filter(|path| fs::symlink_metadata(path).is_ok())
            .collect();
        *self.damaged.lock() = damaged;
        let mut files = self.files.lock().clone();
        files.retain(|&file, _| !self.path(file).exists());
        for (file, tracked) in files {
            let mut tracked = tracked.lock();
            // The agent may have deleted or written the file before the lock was taken.
            let is_queued = self
                .background_dir(file)
                .is_some_and(|directory| !directory.wait(Duration::ZERO));
            if is_queued || !tracked.exists || tracked.content.is_none() || self.path(file).exists()
            {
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

fn write_file(path: &Path, file: StateFile, content: Option<&[u8]>) -> io::Result<()> {
    match (content, file) {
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
        // A read-only file system also refuses to delete a file that it does not have.
        Err(error) if error.kind() == io::ErrorKind::ReadOnlyFilesystem && !path.exists() => Ok(()),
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
    fn the_files_of_an_earlier_release_survive_the_next_reboot() {
        let [run, state] = [(); 2].map(|()| tempfile::tempdir().unwrap());
        let start = || StateFiles::with_state_dir(run.path(), state.path());
        let files = start();
        fs::write(files.path(StateFile::Members), "1").unwrap();
        assert_eq!(files.load_json::<u8>(StateFile::Members), 1);
        files.save_json(StateFile::Clusters, &2).unwrap();
        files.save_json(StateFile::Overrides, &3).unwrap();
        files.delete(&[StateFile::Overrides]);
        assert!(files.state_dir.unwrap().wait(Duration::from_secs(60)));
        fs::remove_dir_all(run.path()).unwrap();
        let loaded = [
            StateFile::Members,
            StateFile::Clusters,
            StateFile::Overrides,
        ]
        .map(|file| start().load_json::<u8>(file));
        assert_eq!(loaded, [1, 2, 0]);
    }

    #[test]
    fn a_failed_write_is_reported_and_repeated_and_leaves_no_older_data() {
        for has_state_dir in [true, false] {
            let [run, state] = [(); 2].map(|()| tempfile::tempdir().unwrap());
            let start = || match has_state_dir {
                true => StateFiles::with_state_dir(run.path(), state.path()),
                false => StateFiles::new(run.path()),
            };
            let files = start();
            files.save_json(StateFile::Clusters, &1).unwrap();
            let obstacle = run.path().join("clusters.json.new");
            fs::create_dir(&obstacle).unwrap();
            files.save_json(StateFile::Clusters, &2).unwrap_err();
            if let Some(directory) = &files.state_dir {
                assert!(directory.wait(Duration::from_secs(60)));
            }
            files.repeat_failed_writes();
            assert!(files.run_dir_problem().is_some());
            // Without a copy, old data is better than none.
            let newest = if has_state_dir { 2 } else { 1 };
            assert_eq!(start().load_json::<u8>(StateFile::Clusters), newest);

            fs::remove_dir(obstacle).unwrap();
            files.repeat_failed_writes();
            assert_eq!(files.run_dir_problem(), None);
            assert_eq!(fs::read(files.path(StateFile::Clusters)).unwrap(), b"2");
        }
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
