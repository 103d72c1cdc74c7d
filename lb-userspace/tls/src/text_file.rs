//! Reads a file with a certificate, a key, a password, a token or the value of a header.

use std::fs::{self, File};
use std::io::{self, Read};

use lb_config::FileReference;

/// Maximum file size in bytes. The list of all CAs that a host trusts is about a quarter of this
/// size.
const LENGTH_MAX: u64 = 1 << 20;

/// Editors on Windows write this at the start of a file in UTF-8.
const BYTE_ORDER_MARK: &[u8] = "\u{feff}".as_bytes();

/// An error in a file, with the position at which the configuration names the file.
#[derive(Debug, thiserror::Error)]
#[error("{message}")]
pub struct FileError {
    /// Position in the text of the configuration.
    pub position: usize,
    /// True if the file is missing or not readable. Another host or user may still have it.
    pub is_unavailable: bool,
    message: String,
}

impl FileError {
    /// Creates an error for this `position`.
    pub fn new(position: usize, message: String) -> Self {
        Self {
            position,
            is_unavailable: false,
            message,
        }
    }

    /// Creates an error about something that this host or user lacks.
    pub(crate) fn unavailable(position: usize, message: String) -> Self {
        Self {
            is_unavailable: true,
            ..Self::new(position, message)
        }
    }

    /// Creates an error with the message "FILE `why`".
    pub fn in_file(file: &FileReference, why: &str) -> Self {
        Self::new(file.offset, format!("{} {why}", file.path.display()))
    }
}

/// Returns the content of a file, without byte order marks.
///
/// # Errors
/// The file cannot be used.
pub fn read_file(file: &FileReference) -> Result<Vec<u8>, FileError> {
    let read = || {
        // Opening a named pipe would block until it has a writer.
        if !fs::metadata(&file.path)?.is_file() {
            return Err(io::Error::other("is not a regular file"));
        }
        let mut bytes = Vec::new();
        let length = File::open(&file.path)?
            .take(LENGTH_MAX)
            .read_to_end(&mut bytes)?;
        match length as u64 {
            LENGTH_MAX => Err(io::Error::other("is longer than 1 MiB")),
            _ => Ok(bytes),
        }
    };
    let unavailable =
        |why| FileError::unavailable(file.offset, FileError::in_file(file, why).message);
    let bytes = read().map_err(|error| match error.kind() {
        io::ErrorKind::NotFound => unavailable("does not exist; create it, or set another path"),
        io::ErrorKind::PermissionDenied => unavailable(
            "cannot be read by this user; lb.service runs as the user lb: set the file's group to \
             lb and its mode to 0640, and let that group enter its directories",
        ),
        io::ErrorKind::Other => FileError::in_file(file, &error.to_string()),
        _ => FileError::in_file(file, &format!("cannot be read: {error}")),
    })?;
    if let [0xff, 0xfe, ..] | [0xfe, 0xff, ..] = bytes[..] {
        let why = "starts with the byte order mark of UTF-16; save it as UTF-8";
        return Err(FileError::in_file(file, why));
    }
    // After `cat certificate key`, the mark of the second file is at the start of a later line.
    let lines = bytes.split_inclusive(|&byte| byte == b'\n');
    let lines = lines.flat_map(|line| line.strip_prefix(BYTE_ORDER_MARK).unwrap_or(line));
    Ok(lines.copied().collect())
}
