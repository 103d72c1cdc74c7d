//! The log on disk: numbered segments with frames of records. Frames are appended to the newest
//! segment.
//!
//! ```text
//! raft-node log 2\n
//! frame with the node id, the vote, and the committed and purged log ids at the segment's start
//! frames of changes
//! zeros
//! ```
//!
//! A segment is deleted when all its entries are purged. Its other records are not lost, because
//! the next segment starts with their current values. Zeros are written in advance: an fsync takes
//! about half as long if the file does not grow.
//!
//! A truncated log can look like a complete one. So the position at which the log ends is also
//! stored in a separate file, after each fsync of the log and before anything is acknowledged. That
//! file is not synced. It survives a crash of the process; after a power cut, it may contain an
//! earlier position, but never one beyond the end of the log. The file also contains a copy of the
//! last frame, which is used to restore the log if only that frame is damaged.

use std::io;
use std::ops::Range;
use std::sync::Arc;

use anyhow::bail;
use crc32fast::Hasher;
use serde::{Deserialize, Serialize};

use super::disk::Disk;
use super::entries::{DiskLocation, Entries};
use super::{damaged, frame, other_format};
use crate::cluster::{Entry, LogId, NodeId, Vote};

/// Version of the stored format. Increase it if the meaning of the data changes. Format 1 was a
/// database file.
pub(super) const FORMAT: u64 = 2;
const MAGIC: &[u8] = b"raft-node log 2\n";
const MAGIC_OF_ANY_FORMAT: &[u8] = b"raft-node log ";

/// If the next frame would make the segment longer than this, a new segment is started. Frames are
/// never split.
const SEGMENT_BYTES: u64 = 16 << 20;
/// Zeros are written in advance up to the next multiple of this length.
const PREALLOCATED_BYTES: u64 = 256 << 10;
/// Length of [`LogEnd`] in its file, as JSON padded with spaces. The copy of the last frame
/// follows.
const LOG_END_BYTES: usize = 120;

/// The data of a log besides its entries.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) struct Meta {
    pub vote: Option<Vote>,
    pub committed: Option<LogId>,
    pub purged: Option<LogId>,
}

/// A change to the log.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(super) enum Record {
    /// The id of the node that owns the log.
    Owner(NodeId),
    /// Replaces the vote.
    Vote(Vote),
    /// Sets the last log id that is known to be committed.
    Committed(LogId),
    /// All entries up to this one were purged.
    Purged(LogId),
    /// All entries from this index on were removed.
    Truncated(u64),
    /// Appends an entry.
    Entry(Entry),
}

/// The end of the log at the last fsync.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
struct LogEnd {
    segment: u64,
    /// Position of the last frame. 0 if the file was written by an older release, which stored no
    /// copy of the frame.
    #[serde(default)]
    last_frame: u64,
    offset: u64,
    /// CRC-32 of the segment up to `offset`.
    checksum: u32,
}

impl LogEnd {
    /// Returns true if `segment` is complete and undamaged up to this end.
    fn is_in(&self, segment: &[u8]) -> bool {
        let content = segment.get(..self.offset as usize);
        content.is_some_and(|content| crc32fast::hash(content) == self.checksum)
    }
}

/// Writes the log.
pub(super) struct Journal {
    disk: Arc<dyn Disk>,
    node: NodeId,
    meta: Meta,
    /// All segments. Frames are appended to the last one.
    segments: Vec<Segment>,
    /// Position of the next frame.
    end: u64,
    /// Checksum of the newest segment up to `end`.
    checksum: Hasher,
    /// Length of the file, including the zeros.
    file_length: u64,
    /// Number of the last frame.
    last_frame_number: u64,
}

#[derive(Debug, Clone, Copy)]
struct Segment {
    number: u64,
    /// Highest index of the entries in this segment.
    index_max: Option<u64>,
}

impl Journal {
    /// Opens the log of `node`, or creates it if there are no segments.
    pub(super) fn open(disk: Arc<dyn Disk>, node: NodeId) -> anyhow::Result<(Self, Entries)> {
        let mut journal = Self {
            disk,
            node,
            meta: Meta::default(),
            segments: Vec::new(),
            end: 0,
            checksum: Hasher::new(),
            file_length: 0,
            last_frame_number: 0,
        };
        let mut replay = Replay::default();
        let numbers = journal.disk.segments()?;
        let log_end = journal.load_end()?;
        if let Some((LogEnd { segment, .. }, _)) = log_end
            && numbers.last().is_none_or(|&newest| newest < segment)
        {
            return Err(damaged(format!("segment {segment} of the log is missing")));
        }
        for &number in &numbers {
            let newest = numbers.last() == Some(&number);
            let log_end = log_end.as_ref().filter(|(end, _)| end.segment == number);
            journal.load_segment(number, newest, log_end, &mut replay)?;
        }
        match numbers.last() {
            // If the process was killed before an fsync, the last frame is only in the page cache.
            Some(&newest) => journal.disk.sync(newest)?,
            None => journal.begin_segment()?,
        }
        let entries = replay.finish(&journal.meta).map_err(damaged)?;
        Ok((journal, entries))
    }

    /// Returns the data of the log besides its entries.
    pub(super) fn meta(&self) -> Meta {
        self.meta
    }

    /// Writes `records` in one frame with one fsync. Returns the positions of the entries.
    pub(super) fn write(&mut self, records: &[Record]) -> io::Result<Vec<(LogId, DiskLocation)>> {
        let EncodedFrame { mut frame, entries } = encode_frame(records)?;
        if self.end + frame.len() as u64 > SEGMENT_BYTES {
            self.begin_segment()?;
            self.remove_purged();
        }
        frame::write_header(&mut frame, self.last_frame_number + 1);
        let segment = self.newest_segment();
        let end = self.end + frame.len() as u64;
        if end > self.file_length {
            let length = end.next_multiple_of(PREALLOCATED_BYTES);
            let zeros = vec![0; (length - self.file_length) as usize];
            self.disk.write(segment, self.file_length, &zeros)?;
            self.file_length = length;
        }
        self.disk.write(segment, self.end, &frame)?;
        self.disk.sync(segment)?;
        let locations = entries.into_iter().map(|(id, range)| {
            let location = DiskLocation {
                segment,
                offset: self.end + range.start as u64,
                length: range.len(),
            };
            (id, location)
        });
        let locations = locations.collect();
        self.last_frame_number += 1;
        self.checksum.update(&frame);
        self.save_end(&frame)?;
        self.end = end;
        for record in records {
            self.update_meta(record);
        }
        Ok(locations)
    }

    /// Stores the end of the log after `frame`, which was written at [`Self::end`].
    fn save_end(&self, frame: &[u8]) -> io::Result<()> {
        let mut content = serde_json::to_vec(&LogEnd {
            segment: self.newest_segment(),
            last_frame: self.end,
            offset: self.end + frame.len() as u64,
            checksum: self.checksum.clone().finalize(),
        })?;
        content.resize(LOG_END_BYTES, b' ');
        content.extend_from_slice(frame);
        self.disk.save_end(&content)
    }

    /// Returns the stored end of the log and the copy of the last frame, which may be followed by
    /// leftover bytes. Returns `None` if the log is new, or was written by an older release that
    /// did not store the end.
    fn load_end(&self) -> anyhow::Result<Option<(LogEnd, Vec<u8>)>> {
        let Some(mut content) = self.disk.load_end()? else {
            return Ok(None);
        };
        let last_frame = content.split_off(LOG_END_BYTES.min(content.len()));
        let end = serde_json::from_slice(&content)
            .map_err(|error| damaged(format!("stored end of the log: {error}")))?;
        Ok(Some((end, last_frame)))
    }

    /// Replaces the last frame of a segment with its copy. Returns the new content of the segment,
    /// or `None` if more than the last frame is damaged.
    fn restore_last_frame(
        &self,
        segment: &[u8],
        end: &LogEnd,
        last_frame: &[u8],
    ) -> io::Result<Option<Vec<u8>>> {
        let length = end.offset.saturating_sub(end.last_frame) as usize;
        let earlier_frames = segment.get(..end.last_frame as usize);
        let Some((earlier_frames, last_frame)) = earlier_frames.zip(last_frame.get(..length))
        else {
            return Ok(None);
        };
        let restored = [earlier_frames, last_frame].concat();
        if !end.is_in(&restored) {
            return Ok(None);
        }
        tracing::warn!(
            segment = end.segment,
            "the last write in the log was damaged; restoring it"
        );
        self.disk.truncate(end.segment, end.last_frame)?;
        self.disk.write(end.segment, end.last_frame, last_frame)?;
        self.disk.sync(end.segment)?;
        Ok(Some(restored))
    }

    fn newest_segment(&self) -> u64 {
        self.segments.last().map_or(0, |segment| segment.number)
    }

    /// Updates the values that are copied to the start of the next segment, and the highest index
    /// of the current segment.
    fn update_meta(&mut self, record: &Record) {
        match record {
            Record::Owner(_) | Record::Truncated(_) => {}
            Record::Vote(vote) => self.meta.vote = Some(*vote),
            Record::Committed(id) => self.meta.committed = Some(*id),
            Record::Purged(id) => self.meta.purged = Some(*id),
            Record::Entry(entry) => {
                if let Some(segment) = self.segments.last_mut() {
                    segment.index_max = segment.index_max.max(Some(entry.log_id.index));
                }
            }
        }
    }

    fn begin_segment(&mut self) -> io::Result<()> {
        let mut records = vec![Record::Owner(self.node)];
        records.extend(self.meta.vote.map(Record::Vote));
        records.extend(self.meta.committed.map(Record::Committed));
        records.extend(self.meta.purged.map(Record::Purged));
        let EncodedFrame { mut frame, .. } = encode_frame(&records)?;
        self.last_frame_number += 1;
        frame::write_header(&mut frame, self.last_frame_number);
        let content = [MAGIC, &frame].concat();
        let number = self.newest_segment() + 1;
        self.disk.create(number, &content)?;
        self.segments.push(Segment {
            number,
            index_max: None,
        });
        self.end = content.len() as u64;
        self.checksum = checksum(&content);
        self.file_length = self.end;
        Ok(())
    }

    /// Deletes the oldest segments in which all entries are purged.
    fn remove_purged(&mut self) {
        let purged = self.meta.purged.map(|id| id.index);
        let is_needed = |segment: &Segment| segment.index_max > purged;
        let first_needed = self.segments.iter().position(is_needed);
        // Always keep the newest segment.
        let count = first_needed
            .unwrap_or(usize::MAX)
            .min(self.segments.len() - 1);
        for segment in self.segments.drain(..count) {
            if let Err(error) = self.disk.remove(segment.number) {
                tracing::warn!(segment = segment.number, %error, "cannot delete a log segment that is no longer needed");
            }
        }
    }

    fn load_segment(
        &mut self,
        number: u64,
        is_newest: bool,
        log_end: Option<&(LogEnd, Vec<u8>)>,
        replay: &mut Replay,
    ) -> anyhow::Result<()> {
        let mut content = self.disk.read_all(number)?;
        let damage_error = |at: usize, reason: &str| {
            damaged(format!(
                "segment {number} of the log, at byte {at}: {reason}"
            ))
        };
        match format_of(&content) {
            Some(FORMAT) => {}
            Some(other) => return Err(other_format(other)),
            None => return Err(damage_error(0, "not a log")),
        }
        // The first segment can begin with any frame number, because older segments were deleted.
        let previous_number = (!self.segments.is_empty()).then_some(self.last_frame_number);
        let find_frames = |content: &[u8]| {
            frame::scan(content, MAGIC.len(), previous_number)
                .map_err(|at| damage_error(at, "checksum mismatch"))
        };
        let mut scan = find_frames(&content)?;
        if let Some((end, last_frame)) = log_end
            && !end.is_in(&content)
        {
            let restored = self.restore_last_frame(&content, end, last_frame)?;
            content = restored.ok_or_else(|| {
                damaged(format!(
                    "segment {number} of the log ends at byte {}, but this node has acknowledged data up to byte {}",
                    scan.end, end.offset
                ))
            })?;
            scan = find_frames(&content)?;
        }
        self.segments.push(Segment {
            number,
            index_max: None,
        });
        if scan.bodies.is_empty() {
            return Err(damage_error(MAGIC.len(), "checksum mismatch"));
        }
        for body in &scan.bodies {
            let mut at = body.start;
            while at < body.end {
                let (record, rest) = postcard::take_from_bytes(&content[at..body.end])
                    .map_err(|error| damage_error(at, &error.to_string()))?;
                let next = body.end - rest.len();
                let location = DiskLocation {
                    segment: number,
                    offset: at as u64,
                    length: next - at,
                };
                self.update_meta(&record);
                match record {
                    Record::Owner(owner) if owner != self.node => {
                        bail!(
                            "it belongs to node {owner}, not to node {}; give each node a directory of its own",
                            self.node
                        );
                    }
                    record => replay
                        .apply(record, location)
                        .map_err(|reason| damage_error(at, &reason))?,
                }
                at = next;
            }
        }
        (self.last_frame_number, self.end) = (scan.last_number, scan.end as u64);
        self.checksum = checksum(&content[..scan.end]);
        self.file_length = content.len() as u64;
        // After the last frame there are zeros, or the rest of a frame that a power cut
        // interrupted. Nothing in that frame was reported as durable.
        if content[scan.end..].iter().any(|&byte| byte != 0) {
            if !is_newest {
                return Err(damage_error(scan.end, "checksum mismatch"));
            }
            self.disk.truncate(number, self.end)?;
            self.file_length = self.end;
        }
        Ok(())
    }
}

/// Returns the format in the first line of a segment; `None` if the file is not a log.
fn format_of(content: &[u8]) -> Option<u64> {
    let line = content.split_inclusive(|&byte| byte == b'\n').next()?;
    let format = line
        .strip_prefix(MAGIC_OF_ANY_FORMAT)?
        .strip_suffix(b"\n")?;
    std::str::from_utf8(format).ok()?.parse().ok()
}

fn checksum(content: &[u8]) -> Hasher {
    let mut checksum = Hasher::new();
    checksum.update(content);
    checksum
}

/// A frame with space for its header, which is not filled in yet.
struct EncodedFrame {
    frame: Vec<u8>,
    /// Positions of the entries in the frame.
    entries: Vec<(LogId, Range<usize>)>,
}

fn encode_frame(records: &[Record]) -> io::Result<EncodedFrame> {
    let mut frame = vec![0; frame::HEADER_LENGTH];
    let mut entries = Vec::new();
    for record in records {
        let start = frame.len();
        postcard::to_extend(record, &mut frame).map_err(io::Error::other)?;
        if let Record::Entry(entry) = record {
            entries.push((entry.log_id, start..frame.len()));
        }
    }
    Ok(EncodedFrame { frame, entries })
}

/// Reads the entry at `location`.
pub(super) fn read_entry(disk: &dyn Disk, location: DiskLocation) -> io::Result<Entry> {
    let content = disk.read(location.segment, location.offset, location.length)?;
    match postcard::from_bytes(&content) {
        Ok(Record::Entry(entry)) => Ok(entry),
        Ok(_) => Err(io::Error::other("the log record is not an entry")),
        Err(error) => Err(io::Error::other(error)),
    }
}

/// Rebuilds the entries from the records in the log.
#[derive(Default)]
struct Replay {
    entries: Entries,
    /// Entries up to this index were in deleted segments. They must have been purged.
    removed_upto: Option<u64>,
}

impl Replay {
    /// Applies one record. Returns what is wrong if the log is damaged.
    fn apply(&mut self, record: Record, location: DiskLocation) -> Result<(), String> {
        match record {
            Record::Owner(_) | Record::Vote(_) | Record::Committed(_) => {}
            Record::Purged(upto) => self.entries.purge(upto),
            Record::Truncated(first_removed) => self.entries.truncate(first_removed),
            Record::Entry(entry) => self.append(entry, location)?,
        }
        Ok(())
    }

    fn append(&mut self, entry: Entry, location: DiskLocation) -> Result<(), String> {
        let index = entry.log_id.index;
        let next = self.entries.next_index();
        if index > next && self.entries.is_empty() && self.removed_upto.is_none() {
            self.removed_upto = Some(index - 1);
        } else if index != next {
            return Err(format!("entry {index} instead of {next}"));
        }
        self.entries.push(entry, Some(location));
        self.entries.evict();
        Ok(())
    }

    fn finish(self, meta: &Meta) -> Result<Entries, String> {
        match self.removed_upto {
            Some(removed_upto) if meta.purged.is_none_or(|purged| purged.index < removed_upto) => {
                Err(format!("the log entries up to {removed_upto} are missing"))
            }
            _ => Ok(self.entries),
        }
    }
}
