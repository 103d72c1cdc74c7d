//! The files that survive a reboot. A thread writes them, so that a slow disk delays no failover.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};
use std::{io, thread};

use lb_engine::balancer::StateFile;
use parking_lot::{Condvar, Mutex, MutexGuard};
use tracing::{info, warn};

/// Time between two attempts after an error.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);
/// A write that takes longer is reported.
const SLOW_TIME: Duration = Duration::from_secs(5);

/// Replaces a file, or deletes it if there is no content.
pub(super) type Write = fn(&Path, StateFile, Option<&[u8]>) -> io::Result<()>;

#[derive(Debug)]
pub(super) struct StateDirectory {
    pub(super) path: PathBuf,
    write: Write,
    queue: Mutex<Queue>,
    progress: Condvar,
}

#[derive(Debug, Default)]
struct Queue {
    /// Only the newest content of a file is written.
    files: BTreeMap<StateFile, Option<Vec<u8>>>,
    /// The start of the thread's current round. The thread ends when it has nothing to do.
    busy_since: Option<Instant>,
    error: Option<String>,
}

impl StateDirectory {
    pub(super) fn new(path: &Path, write: Write) -> Arc<Self> {
        Arc::new(Self {
            path: path.to_owned(),
            write,
            queue: Mutex::default(),
            progress: Condvar::new(),
        })
    }

    pub(super) fn save(self: &Arc<Self>, file: StateFile, content: Option<Vec<u8>>) {
        let mut queue = self.queue.lock();
        queue.files.insert(file, content);
        if queue.busy_since.is_none() {
            let directory = Arc::clone(self);
            match thread::Builder::new()
                .name("state".to_owned())
                .spawn(move || directory.write_all())
            {
                Ok(_) => queue.busy_since = Some(Instant::now()),
                Err(error) => queue.error = Some(error.to_string()),
            }
        }
    }

    fn write_all(&self) {
        let mut queue = self.queue.lock();
        while !queue.files.is_empty() {
            queue.busy_since = Some(Instant::now());
            let mut failure = None;
            for (file, content) in std::mem::take(&mut queue.files) {
                let write = || (self.write)(&self.path.join(file.name()), file, content.as_deref());
                if let Err(error) = MutexGuard::unlocked(&mut queue, write) {
                    queue.files.entry(file).or_insert(content);
                    failure = Some(error.to_string());
                }
            }
            let path = self.path.display();
            match (&queue.error, &failure) {
                (None, Some(error)) => warn!(%path, error, "cannot save a state file"),
                (Some(_), None) => info!(%path, "the state files are saved again"),
                _ => {}
            }
            queue.error = failure;
            if queue.error.is_some() {
                self.progress.notify_all();
                MutexGuard::unlocked(&mut queue, || thread::sleep(RETRY_INTERVAL));
            }
        }
        queue.busy_since = None;
        self.progress.notify_all();
    }

    /// Waits until all files are written, a write fails, or the current round has taken `limit`.
    /// Returns true in the first case.
    pub(super) fn wait(&self, limit: Duration) -> bool {
        let mut queue = self.queue.lock();
        if let Some(since) = queue.busy_since {
            let is_busy = |queue: &mut Queue| queue.busy_since.is_some() && queue.error.is_none();
            self.progress
                .wait_while_until(&mut queue, is_busy, since + limit);
        }
        queue.busy_since.is_none()
    }

    pub(super) fn problem(&self) -> Option<String> {
        let queue = self.queue.lock();
        let is_slow = queue
            .busy_since
            .is_some_and(|since| since.elapsed() > SLOW_TIME);
        let slow = || is_slow.then(|| format!("a write has taken more than {SLOW_TIME:?}"));
        Some(format!(
            "{}: {}",
            self.path.display(),
            queue.error.clone().or_else(slow)?
        ))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_disk_that_hangs_blocks_nobody_and_gets_the_newest_content() {
        static DISK: Mutex<Vec<u8>> = Mutex::new(Vec::new());
        let directory = StateDirectory::new(Path::new("state"), |_, _, content| {
            DISK.lock().extend(content.unwrap());
            Ok(())
        });
        let hanging = DISK.lock();
        for version in 1..=100 {
            directory.save(StateFile::Clusters, Some(vec![version]));
        }
        assert!(!directory.wait(Duration::ZERO));
        drop(hanging);
        assert!(directory.wait(Duration::from_secs(60)));
        assert!(matches!(DISK.lock()[..], [100] | [_, 100]));
    }
}
