//! The files of the log: numbered segments. [`Disk`] is a trait so that tests can simulate a power
//! cut.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::sync::{Arc, OnceLock};

use parking_lot::Mutex;

const SEGMENT_PREFIX: &str = "log-";
const UNFINISHED_FILE: &str = "log.unfinished";
const END_FILE: &str = "log.end";

/// Storage for segments.
pub(super) trait Disk: Send + Sync + 'static {
    /// Returns the numbers of all segments in ascending order.
    fn segments(&self) -> io::Result<Vec<u64>>;
    /// Reads a whole segment.
    fn read_all(&self, segment: u64) -> io::Result<Vec<u8>>;
    /// Creates a segment atomically: after a power cut, it is complete or does not exist.
    fn create(&self, segment: u64, content: &[u8]) -> io::Result<()>;
    /// Writes to a segment. The data is durable only after [`Disk::sync`].
    fn write(&self, segment: u64, offset: u64, content: &[u8]) -> io::Result<()>;
    /// Makes all writes to a segment durable.
    fn sync(&self, segment: u64) -> io::Result<()>;
    /// Reads an existing part of a segment.
    fn read(&self, segment: u64, offset: u64, length: usize) -> io::Result<Vec<u8>>;
    /// Truncates a segment to `length`, durably.
    fn truncate(&self, segment: u64, length: u64) -> io::Result<()>;
    /// Deletes a segment. After a power cut, it may exist again.
    fn remove(&self, segment: u64) -> io::Result<()>;
    /// Returns what [`Disk::save_end`] stored last; `None` if it was never called. After a power
    /// cut, the result can be older.
    fn load_end(&self) -> io::Result<Option<Vec<u8>>>;
    /// Stores the record of where the log ends, in a separate file. The file is not truncated: if
    /// its previous content was longer, the excess bytes remain.
    fn save_end(&self, content: &[u8]) -> io::Result<()>;
}

/// Segments as files in the data directory.
pub(super) struct SegmentDirectory {
    path: PathBuf,
    open: Mutex<BTreeMap<u64, Arc<File>>>,
    /// The file that records where the log ends. Opened by the first [`Disk::save_end`].
    end: OnceLock<File>,
    /// Locks the data directory as long as this file is open.
    _lock: File,
}

impl SegmentDirectory {
    /// Uses the directory at `path`, which is locked by `lock`.
    pub(super) fn new(path: &Path, lock: File) -> Self {
        Self {
            path: path.to_owned(),
            open: Mutex::default(),
            end: OnceLock::new(),
            _lock: lock,
        }
    }

    fn segment_path(&self, segment: u64) -> PathBuf {
        self.path.join(format!("{SEGMENT_PREFIX}{segment:010}"))
    }

    fn open_segment(&self, segment: u64) -> io::Result<Arc<File>> {
        let mut open = self.open.lock();
        if let Some(file) = open.get(&segment) {
            return Ok(Arc::clone(file));
        }
        let path = self.segment_path(segment);
        let file = Arc::new(File::options().read(true).write(true).open(path)?);
        open.insert(segment, Arc::clone(&file));
        Ok(file)
    }
}

impl Disk for SegmentDirectory {
    fn segments(&self) -> io::Result<Vec<u64>> {
        let mut segments = Vec::new();
        for entry in fs::read_dir(&self.path)? {
            let name = entry?.file_name();
            let number = name
                .to_str()
                .and_then(|name| name.strip_prefix(SEGMENT_PREFIX));
            segments.extend(number.and_then(|number| number.parse::<u64>().ok()));
        }
        segments.sort_unstable();
        Ok(segments)
    }

    fn read_all(&self, segment: u64) -> io::Result<Vec<u8>> {
        fs::read(self.segment_path(segment))
    }

    fn create(&self, segment: u64, content: &[u8]) -> io::Result<()> {
        let temporary = self.path.join(UNFINISHED_FILE);
        super::replace_file(&self.segment_path(segment), &temporary, &[content])
    }

    fn write(&self, segment: u64, offset: u64, content: &[u8]) -> io::Result<()> {
        self.open_segment(segment)?.write_all_at(content, offset)
    }

    fn sync(&self, segment: u64) -> io::Result<()> {
        self.open_segment(segment)?.sync_data()
    }

    fn read(&self, segment: u64, offset: u64, length: usize) -> io::Result<Vec<u8>> {
        let mut content = vec![0; length];
        self.open_segment(segment)?
            .read_exact_at(&mut content, offset)?;
        Ok(content)
    }

    fn truncate(&self, segment: u64, length: u64) -> io::Result<()> {
        let file = self.open_segment(segment)?;
        file.set_len(length)?;
        file.sync_all()
    }

    fn remove(&self, segment: u64) -> io::Result<()> {
        self.open.lock().remove(&segment);
        fs::remove_file(self.segment_path(segment))
    }

    fn load_end(&self) -> io::Result<Option<Vec<u8>>> {
        match fs::read(self.path.join(END_FILE)) {
            Ok(content) => Ok(Some(content)),
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
            Err(error) => Err(error),
        }
    }

    fn save_end(&self, content: &[u8]) -> io::Result<()> {
        if let Some(file) = self.end.get() {
            return file.write_all_at(content, 0);
        }
        let path = self.path.join(END_FILE);
        if !path.exists() {
            super::replace_file(&path, &self.path.join(UNFINISHED_FILE), &[content])?;
        }
        let file = File::options().write(true).open(path)?;
        self.end.get_or_init(|| file).write_all_at(content, 0)
    }
}
