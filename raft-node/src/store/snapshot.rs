//! The file of the newest snapshot. It is replaced atomically: write a new file, fsync, rename,
//! fsync the directory.
//!
//! ```text
//! raft-node snapshot 1\n
//! CRC-32 of everything that follows, eight hexadecimal digits\n
//! metadata, JSON\n
//! the state machine, JSON
//! ```

use std::fs;
use std::io;
use std::path::Path;

use bytes::Bytes;
use serde::Serialize;
use serde::de::DeserializeOwned;

use super::damaged;
use crate::cluster::Snapshot;

const FILE: &str = "snapshot";
const UNFINISHED_FILE: &str = "snapshot.unfinished";
const MAGIC: &[u8] = b"raft-node snapshot 1\n";
/// Length of the checksum line.
const CHECKSUM_LENGTH: usize = 9;

/// Replaces the snapshot on disk. After a power cut, [`load`] returns the old or the new one.
pub(super) fn save(directory: &Path, snapshot: &Snapshot) -> io::Result<()> {
    let data = &snapshot.snapshot;
    let meta = encode_header(&snapshot.meta)?;
    let checksum = checksum(&[&meta, data]);
    super::replace_file(
        &directory.join(FILE),
        &directory.join(UNFINISHED_FILE),
        &[MAGIC, checksum.as_bytes(), &meta, data],
    )
}

/// Loads the snapshot, if there is one. Ignores an unfinished file that a crash has left behind.
pub(super) fn load(directory: &Path) -> anyhow::Result<Option<Snapshot>> {
    let file = match fs::read(directory.join(FILE)) {
        Ok(file) => Bytes::from(file),
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
        Err(error) => return Err(error.into()),
    };
    let damage_error = |reason: &str| damaged(format!("{FILE}: {reason}"));
    let rest = file
        .strip_prefix(MAGIC)
        .ok_or_else(|| damage_error("unknown format"))?;
    let (expected, checked_bytes) = rest
        .split_at_checked(CHECKSUM_LENGTH)
        .ok_or_else(|| damage_error("truncated"))?;
    if checksum(&[checked_bytes]).as_bytes() != expected {
        return Err(damage_error("checksum mismatch"));
    }
    let (meta, data) = split_header(&file.slice(MAGIC.len() + CHECKSUM_LENGTH..))
        .map_err(|error| damage_error(&error.to_string()))?;
    Ok(Some(Snapshot {
        meta,
        snapshot: data,
    }))
}

/// Returns `header` as a line of JSON.
pub(crate) fn encode_header(header: &impl Serialize) -> serde_json::Result<Vec<u8>> {
    let mut line = serde_json::to_vec(header)?;
    line.push(b'\n');
    Ok(line)
}

/// Splits `content` into the header in its first line, and the data after it.
///
/// # Errors
/// If the first line is not a valid header.
pub(crate) fn split_header<H: DeserializeOwned>(content: &Bytes) -> serde_json::Result<(H, Bytes)> {
    let line_end = content.iter().position(|&byte| byte == b'\n');
    let line_end = line_end.unwrap_or(content.len());
    let header = serde_json::from_slice(&content[..line_end])?;
    Ok((header, content.slice((line_end + 1).min(content.len())..)))
}

/// Returns the line with the checksum of `parts`.
fn checksum(parts: &[&[u8]]) -> String {
    let mut hasher = crc32fast::Hasher::new();
    for part in parts {
        hasher.update(part);
    }
    format!("{:08x}\n", hasher.finalize())
}
