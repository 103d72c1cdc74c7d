//! Reads files again after they have changed, so that a renewal needs no command.
//!
//! The thread `renewal` looks at each file by its path, so it also notices a swapped link. It reads
//! the files of a value once they have stayed the same for a while: a writer may still be busy with a
//! chain, or with the second file of a pair. If they cannot be used, the previous value stays.

use std::fs;
use std::os::unix::fs::MetadataExt as _;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};
use std::{fmt, thread};

use lb_config::FileReference;
use parking_lot::{Mutex, RwLock};
use tracing::{error, info, warn};

use crate::FileError;

/// Time between two looks at the files.
const POLL_INTERVAL: Duration = Duration::from_millis(400);
/// After an error, unchanged files are read again after this time. The cause may be somewhere else,
/// such as the clock.
const RETRY_INTERVAL: Duration = Duration::from_secs(2);
/// Unchanged files are read again after this time, because the host's trusted CAs have no path.
const REREAD_INTERVAL: Duration = Duration::from_hours(1);

/// Files from which a value is read.
pub trait Source: Send + Sync + 'static {
    /// What the files contain.
    type Value: Send + Sync;

    /// How long changed files must stay the same before they are read.
    const SETTLING_TIME: Duration = Duration::from_secs(2);

    /// Returns the name of the value for the log: `tls.certificate of api`.
    fn describe(&self) -> String;

    /// Returns the files whose changes can change the value.
    fn files(&self) -> Vec<&FileReference>;

    /// Reads the files.
    ///
    /// # Errors
    /// A file cannot be used.
    fn read(&self) -> Result<Self::Value, FileError>;

    /// Returns true if `new` should replace `old`, or false if they are the same.
    ///
    /// # Errors
    /// `new` is worse than no change.
    fn replaces(new: &Self::Value, old: &Self::Value) -> Result<bool, FileError>;
}

/// A value that follows its files for as long as it exists.
pub struct Renewed<S: Source> {
    source: S,
    value: RwLock<Arc<S::Value>>,
    version: AtomicU64,
    problem: Mutex<Option<String>>,
    /// Only the thread `renewal` locks this, because it is held while a file system may hang.
    watch: Mutex<Watch>,
}

/// Device, inode, length and time of the last change of each file. One of them differs after a file
/// was written or replaced.
type Stamps = Vec<Option<(u64, u64, u64, i64, i64)>>;

struct Watch {
    /// The stamps at the last look, and since when the files have had them.
    seen: (Stamps, Instant),
    /// The stamps at the last read, and its time.
    read: (Stamps, Instant),
}

fn read_stamps(source: &impl Source) -> Stamps {
    let files = source.files().into_iter();
    let files = files.map(|file| fs::metadata(&file.path).ok());
    let stamp = |it: fs::Metadata| (it.dev(), it.ino(), it.len(), it.ctime(), it.ctime_nsec());
    files.map(|file| file.map(stamp)).collect()
}

/// Returns a number above 0 and above all earlier results.
fn next_version() -> u64 {
    static NEXT: AtomicU64 = AtomicU64::new(1);
    NEXT.fetch_add(1, Ordering::Relaxed)
}

impl<S: Source> Renewed<S> {
    /// Reads the files now, and from now on after each change.
    ///
    /// # Errors
    /// A file cannot be used.
    pub fn start(source: S) -> Result<Arc<Self>, FileError> {
        let renewed = Arc::new(Self::read(source)?);
        register(Arc::<Self>::downgrade(&renewed));
        Ok(renewed)
    }

    fn read(source: S) -> Result<Self, FileError> {
        // The stamps come first, so that a change during the read causes another read.
        let stamps = (read_stamps(&source), Instant::now());
        Ok(Self {
            value: RwLock::new(Arc::new(source.read()?)),
            version: AtomicU64::new(next_version()),
            problem: Mutex::default(),
            watch: Mutex::new(Watch {
                seen: stamps.clone(),
                read: stamps,
            }),
            source,
        })
    }

    /// Returns the latest value that could be used.
    pub fn get(&self) -> Arc<S::Value> {
        Arc::clone(&self.value.read())
    }

    /// Returns a number that no other value has, and that increases with each renewal. A later
    /// [`Self::get`] returns at least this version.
    pub(crate) fn version(&self) -> u64 {
        self.version.load(Ordering::Acquire)
    }

    /// Returns why the current files are not in use.
    pub(crate) fn problem(&self) -> Option<String> {
        self.problem.lock().clone()
    }

    pub(crate) fn source(&self) -> &S {
        &self.source
    }

    /// Returns true if both have the same settings, and a renewal would keep the contents of `other`.
    pub(crate) fn is_same(&self, other: &Self) -> bool
    where
        S: PartialEq,
    {
        self.source == other.source && !matches!(S::replaces(&self.get(), &other.get()), Ok(true))
    }
}

impl<S: Source> fmt::Debug for Renewed<S> {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.write_str(&self.source.describe())
    }
}

trait Poll: Send + Sync {
    fn poll(&self, now: Instant);
}

impl<S: Source> Poll for Renewed<S> {
    fn poll(&self, now: Instant) {
        let (stamps, mut watch) = (read_stamps(&self.source), self.watch.lock());
        if stamps != watch.seen.0 {
            watch.seen = (stamps, now);
            return;
        }
        let is_changed = stamps != watch.read.0;
        let due = match (is_changed, self.problem.lock().is_some()) {
            (true, _) => watch.seen.1 + S::SETTLING_TIME,
            (false, true) => watch.read.1 + RETRY_INTERVAL,
            (false, false) => watch.read.1 + REREAD_INTERVAL,
        };
        if now < due {
            return;
        }
        let new = self.source.read();
        if read_stamps(&self.source) != stamps {
            return;
        }
        watch.read = (stamps, now);
        let new = new.and_then(|new| Ok(S::replaces(&new, &self.get())?.then_some(new)));
        let problem = new.as_ref().err().map(ToString::to_string);
        let previous = std::mem::replace(&mut *self.problem.lock(), problem.clone());
        match new {
            Ok(Some(new)) => {
                *self.value.write() = Arc::new(new);
                // After the value. Otherwise, another thread could label the old value as new.
                self.version.store(next_version(), Ordering::Release);
                if is_changed || previous.is_some() {
                    info!("reloaded {}", self.source.describe());
                }
            }
            Err(error) if problem != previous => {
                warn!(
                    "lb still uses the previous {}: {error}",
                    self.source.describe()
                );
            }
            Ok(None) | Err(_) => {}
        }
    }
}

/// The values to renew, and whether their thread runs.
static REGISTRY: Mutex<(Vec<Weak<dyn Poll>>, bool)> = Mutex::new((Vec::new(), false));

fn register(value: Weak<dyn Poll>) {
    let (values, is_running) = &mut *REGISTRY.lock();
    values.push(value);
    if !*is_running {
        match thread::Builder::new()
            .name("renewal".to_owned())
            .spawn(poll_all)
        {
            Ok(_) => *is_running = true,
            Err(error) => error!(%error, "cannot start the thread that renews certificates"),
        }
    }
}

/// Returns when the last value has been dropped.
fn poll_all() {
    loop {
        thread::sleep(POLL_INTERVAL);
        let values = {
            let (values, is_running) = &mut *REGISTRY.lock();
            values.retain(|value| value.strong_count() > 0);
            if values.is_empty() {
                *is_running = false;
                return;
            }
            values.clone()
        };
        for value in values.iter().filter_map(Weak::upgrade) {
            value.poll(Instant::now());
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::read_file;

    /// A file with a number.
    struct Number(FileReference);

    impl Source for Number {
        type Value = u32;

        fn describe(&self) -> String {
            "number".to_owned()
        }

        fn files(&self) -> Vec<&FileReference> {
            vec![&self.0]
        }

        fn read(&self) -> Result<u32, FileError> {
            let text = String::from_utf8(read_file(&self.0)?).unwrap();
            text.parse()
                .map_err(|_| FileError::in_file(&self.0, "has no number"))
        }

        fn replaces(new: &u32, old: &u32) -> Result<bool, FileError> {
            Ok(new != old)
        }
    }

    #[test]
    fn a_file_is_used_once_it_has_stopped_changing_and_is_valid() {
        let file = tempfile::NamedTempFile::new().unwrap();
        fs::write(&file, "1").unwrap();
        let number = Renewed::read(Number(file.path().into())).unwrap();
        let mut now = Instant::now();
        let mut poll_after = |seconds| {
            now += Duration::from_secs(seconds);
            number.poll(now);
            (*number.get(), number.problem().is_some())
        };
        for part in ["12", "123", "1234"] {
            fs::write(&file, part).unwrap();
            assert_eq!([poll_after(1), poll_after(1)], [(1, false); 2]);
        }
        assert_eq!(poll_after(1), (1234, false));

        let version = number.version();
        fs::write(&file, "wrong").unwrap();
        assert_eq!(
            [poll_after(1), poll_after(2)],
            [(1234, false), (1234, true)]
        );
        fs::write(&file, "001234").unwrap();
        assert_eq!(
            [poll_after(1), poll_after(2)],
            [(1234, true), (1234, false)]
        );
        assert_eq!(number.version(), version);
    }
}
