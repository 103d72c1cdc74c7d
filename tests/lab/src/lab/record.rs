//! A record on disk of everything that a lab has created, so that the next lab can remove it if the
//! process is killed.
//!
//! The record is written before anything in it is created. The process holds a lock on the record
//! until it exits, so a record that can be locked belongs to a dead lab. A second lock, on the
//! directory, ensures that only one process at a time creates or removes records.

use std::fs::{self, File, TryLockError};
use std::io;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context as _, Result, bail};
use rustix::mount::{UnmountFlags, unmount};
use serde::{Deserialize, Serialize};

use super::{cgroup, ip, namespace, process};
use crate::wait::wait_uninterrupted;

/// Directory of the records and run directories of all labs.
pub const DIRECTORY: &str = "/run/lb-lab";

/// Everything that a lab creates on the machine.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(super) struct Record {
    /// Name of the lab, which its processes have in `LB_LAB`.
    pub lab: String,
    /// ID of the process that created the lab. The lock on the record, not this ID, decides whether
    /// the lab is still running.
    pub owner: u32,
    /// Names in `/run/netns`.
    pub namespaces: Vec<String>,
    /// Interface in the machine's own namespace.
    pub root_link: Option<String>,
    /// Mount point of the bpffs.
    pub bpffs: PathBuf,
    /// Directories that are removed with their content, after the bpffs is unmounted.
    pub directories: Vec<PathBuf>,
}

/// A record that this process has written and locked.
#[derive(Debug)]
pub(super) struct OwnedRecord {
    record: Record,
    #[expect(dead_code, reason = "keeps the lock")]
    locked: File,
}

impl OwnedRecord {
    /// Removes dead labs, then writes and locks the record.
    ///
    /// # Errors
    /// A running lab has the same name, or something in `record` exists and does not belong to a
    /// lab.
    pub fn new(record: Record) -> Result<Self> {
        let _directory_lock = lock_directory()?;
        remove_dead_labs()?;
        let path = path_of(&record.lab);
        if let Ok(text) = fs::read(&path) {
            let owner = serde_json::from_slice::<Record>(&text).map(|record| record.owner);
            bail!(
                "the lab `{}` is already running (pid {}); stop it first",
                record.lab,
                owner.unwrap_or_default()
            );
        }
        for name in &record.namespaces {
            if Path::new(namespace::DIRECTORY).join(name).exists() {
                bail!(
                    "the network namespace `{name}` exists and does not belong to a lab; remove it first"
                );
            }
        }
        if let Some(link) = &record.root_link
            && link_exists(link)
        {
            bail!(
                "the network interface `{link}` exists and does not belong to a lab; remove it first"
            );
        }
        // Rename the file only when it is complete and locked, so that no process reads a partial
        // record.
        let temporary_path = path.with_extension("new");
        let locked = File::create(&temporary_path)
            .with_context(|| format!("cannot create {}", temporary_path.display()))?;
        locked.lock()?;
        serde_json::to_writer(&locked, &record)?;
        fs::rename(&temporary_path, &path)?;
        Ok(Self { record, locked })
    }

    /// Removes everything in the record, then the record itself.
    pub fn release(&self) -> Result<()> {
        let _directory_lock = lock_directory()?;
        let outcome = tear_down(&self.record);
        remove_empty_directory();
        outcome
    }
}

/// Removes all labs and cgroups of processes that no longer exist.
pub fn clean_up() -> Result<()> {
    let _directory_lock = lock_directory()?;
    let outcome = remove_dead_labs();
    remove_empty_directory();
    outcome.and(cgroup::remove_abandoned())
}

/// Removes all labs without a running process. The directory must be locked.
fn remove_dead_labs() -> Result<()> {
    for entry in fs::read_dir(DIRECTORY)? {
        let path = entry?.path();
        match path.extension().and_then(|extension| extension.to_str()) {
            Some("json") => {}
            // The process ended before the record was complete, so nothing in it was created.
            Some("new") => {
                fs::remove_file(&path)?;
                continue;
            }
            _ => continue,
        }
        let file = File::open(&path)?;
        let record: Record = serde_json::from_reader(&file)
            .with_context(|| format!("cannot read {}", path.display()))?;
        if !is_abandoned(&file, record.owner)? {
            continue;
        }
        tear_down(&record).with_context(|| {
            format!(
                "cannot clean up the lab `{}` of an exited process",
                record.lab
            )
        })?;
    }
    Ok(())
}

/// Returns true if the record is not locked. If it is locked but its owner no longer exists, waits
/// up to two seconds: the owner may have been killed while it started a child process, and the
/// child holds the lock until it calls `exec`.
fn is_abandoned(record: &File, owner: u32) -> Result<bool> {
    let lock_result = wait_uninterrupted(Duration::from_secs(2), || match record.try_lock() {
        Ok(()) => Some(Ok(true)),
        Err(TryLockError::WouldBlock) => {
            let is_running = Path::new("/proc").join(owner.to_string()).exists();
            is_running.then_some(Ok(false))
        }
        Err(TryLockError::Error(error)) => Some(Err(error)),
    });
    Ok(lock_result.transpose()?.unwrap_or(false))
}

/// Removes everything in the record that still exists. If a step fails, the remaining steps still
/// run, and the record is kept.
fn tear_down(record: &Record) -> Result<()> {
    let Record {
        lab,
        owner: _,
        namespaces,
        root_link,
        bpffs,
        directories,
    } = record;
    let mut outcome = kill_processes(record);
    if let Some(link) = root_link
        && link_exists(link)
    {
        outcome = outcome.and(ip::ip(&["link", "del", link]));
    }
    for name in namespaces {
        outcome = outcome.and(namespace::remove(name));
    }
    // Ignore errors: if the bpffs is mounted and cannot be unmounted, the removal below fails.
    let _ = unmount(bpffs, UnmountFlags::DETACH);
    for directory in directories {
        match fs::remove_dir_all(directory) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => {
                let description = format!("cannot remove {}", directory.display());
                outcome = outcome.and(Err(anyhow::Error::new(error).context(description)));
            }
            _ => {}
        }
    }
    outcome?;
    fs::remove_file(path_of(lab)).context("cannot remove the record of the lab")
}

/// Removes the directory if it is empty.
fn remove_empty_directory() {
    let _ = fs::remove_dir(DIRECTORY);
}

/// Kills all processes of the lab and waits until they have exited, because they keep its
/// namespaces alive. These are the processes with the lab's name in their environment, and all
/// processes in its namespaces, because some servers clear their environment.
fn kill_processes(record: &Record) -> Result<()> {
    let names = record.namespaces.iter();
    // In an interactive lab, do not kill all processes in the namespaces: the user may have a shell
    // there.
    let names = names.filter(|_| record.root_link.is_none());
    let namespaces: Vec<_> = names
        .filter_map(|name| namespace::identity_of(name))
        .collect();
    let lab = &record.lab;
    let result = wait_uninterrupted(Duration::from_secs(5), || {
        let mut found = false;
        for pid in process::other_processes() {
            found |= process::kill_if(pid, || {
                process::has_variable(pid, process::LAB_VARIABLE, lab)
                    || namespace::is_inside(pid, &namespaces)
            });
        }
        (!found).then_some(())
    });
    if result.is_none() {
        bail!("processes of the lab `{lab}` could not be killed");
    }
    Ok(())
}

fn link_exists(name: &str) -> bool {
    Path::new("/sys/class/net").join(name).exists()
}

fn path_of(lab: &str) -> PathBuf {
    Path::new(DIRECTORY).join(format!("{lab}.json"))
}

/// Creates and locks the directory. The lock is released when the file is dropped.
fn lock_directory() -> Result<File> {
    loop {
        fs::create_dir_all(DIRECTORY).with_context(|| format!("cannot create {DIRECTORY}"))?;
        let Ok(directory) = File::open(DIRECTORY) else {
            continue;
        };
        directory.lock()?;
        // Another process may have removed the directory before it released the lock.
        let locked = directory.metadata()?;
        if fs::metadata(DIRECTORY).is_ok_and(|current| current.ino() == locked.ino()) {
            return Ok(directory);
        }
    }
}
