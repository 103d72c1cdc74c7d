//! The frames of the log. One fsync makes a frame durable. This module does no IO.
//!
//! ```text
//! magic (4 bytes) · frame number (u64) · length of the body (u32) · CRC-32 of the body ·
//! CRC-32 of the previous 20 bytes · body
//! ```
//!
//! Numbers are little-endian. A frame is written only after the previous one is durable, so a power
//! cut can damage only the last frame. A damaged frame is the last one if no header with a higher
//! number follows. The magic bytes are not valid UTF-8, so text from clients cannot contain a
//! header.

use std::ops::Range;

/// 0xFF does not occur in UTF-8 text.
const MAGIC: [u8; 4] = [0xff, b'r', b'n', 0xfe];
/// Length of a frame's header in bytes.
pub(super) const HEADER_LENGTH: usize = 24;

mod field {
    use std::ops::Range;

    pub const MAGIC: Range<usize> = 0..4;
    pub const NUMBER: Range<usize> = 4..12;
    pub const LENGTH: Range<usize> = 12..16;
    pub const BODY_CHECKSUM: Range<usize> = 16..20;
    pub const HEADER_CHECKSUM: Range<usize> = 20..24;
}

#[derive(Debug, Clone, Copy)]
struct Header {
    number: u64,
    length: usize,
    body_checksum: u32,
}

/// Writes the header of `frame`. The body must start after the first [`HEADER_LENGTH`] bytes.
pub(super) fn write_header(frame: &mut [u8], number: u64) {
    let (header, body) = frame.split_at_mut(HEADER_LENGTH);
    // Bodies are far smaller than 4 GiB, because the size of a batch of writes is limited.
    let length = body.len() as u32;
    header[field::MAGIC].copy_from_slice(&MAGIC);
    header[field::NUMBER].copy_from_slice(&number.to_le_bytes());
    header[field::LENGTH].copy_from_slice(&length.to_le_bytes());
    header[field::BODY_CHECKSUM].copy_from_slice(&crc32fast::hash(body).to_le_bytes());
    let checksum = crc32fast::hash(&header[..field::HEADER_CHECKSUM.start]);
    header[field::HEADER_CHECKSUM].copy_from_slice(&checksum.to_le_bytes());
}

/// The frames of a file.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Scan {
    /// Positions of the bodies of all complete frames.
    pub bodies: Vec<Range<usize>>,
    /// Number of the last complete frame. If there is none, the number before the first frame.
    pub last_number: u64,
    /// End of the last complete frame.
    pub end: usize,
}

/// Reads the frames of `file` from `start` on. The first frame must have the number after
/// `previous_number`; any number is valid if `previous_number` is `None`.
///
/// # Errors
/// Returns the offset of a damaged frame if a later frame follows. The later frame proves that the
/// damaged frame had been durable, so a power cut cannot have caused the damage.
pub(super) fn scan(file: &[u8], start: usize, previous_number: Option<u64>) -> Result<Scan, usize> {
    let mut bodies = Vec::new();
    let mut last = previous_number;
    let mut at = start;
    while let Some(header) = read_header(file, at) {
        let body = at + HEADER_LENGTH..at + HEADER_LENGTH + header.length;
        let is_next = last.is_none_or(|last| header.number == last + 1);
        let is_complete = file
            .get(body.clone())
            .is_some_and(|body| crc32fast::hash(body) == header.body_checksum);
        if !is_next || !is_complete {
            break;
        }
        last = Some(header.number);
        at = body.end;
        bodies.push(body);
    }
    let last_number = last.unwrap_or(0);
    let has_later_frame = (at..file.len())
        .filter_map(|offset| read_header(file, offset))
        .any(|header| header.number > last_number + 1);
    match has_later_frame {
        true => Err(at),
        false => Ok(Scan {
            bodies,
            last_number,
            end: at,
        }),
    }
}

/// Returns the header at `at`, if it is valid.
fn read_header(file: &[u8], at: usize) -> Option<Header> {
    let header = file.get(at..at.checked_add(HEADER_LENGTH)?)?;
    if header[field::MAGIC] != MAGIC
        || crc32fast::hash(&header[..field::HEADER_CHECKSUM.start])
            != read_u32(header, field::HEADER_CHECKSUM)
    {
        return None;
    }
    let mut number = [0; 8];
    number.copy_from_slice(&header[field::NUMBER]);
    Some(Header {
        number: u64::from_le_bytes(number),
        length: read_u32(header, field::LENGTH) as usize,
        body_checksum: read_u32(header, field::BODY_CHECKSUM),
    })
}

fn read_u32(header: &[u8], field: Range<usize>) -> u32 {
    let mut bytes = [0; 4];
    bytes.copy_from_slice(&header[field]);
    u32::from_le_bytes(bytes)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn frame(number: u64, body: &[u8]) -> Vec<u8> {
        let mut frame = vec![0; HEADER_LENGTH];
        frame.extend_from_slice(body);
        write_header(&mut frame, number);
        frame
    }

    fn three_frames() -> Vec<u8> {
        [frame(7, b"one"), frame(8, b""), frame(9, b"three")].concat()
    }

    #[test]
    fn written_frames_are_found() {
        let file = [&b"head"[..], &three_frames(), &[0; 100]].concat();
        let found = scan(&file, 4, Some(6)).unwrap();
        let bodies: Vec<_> = found.bodies.iter().map(|at| &file[at.clone()]).collect();
        assert_eq!(bodies, [&b"one"[..], b"", b"three"]);
        assert_eq!(
            (found.last_number, found.end),
            (9, 4 + three_frames().len())
        );
        assert_eq!(scan(&file, 4, None).unwrap(), found);
    }

    #[test]
    fn a_gap_in_the_frame_numbers_is_an_error() {
        assert_eq!(scan(&three_frames(), 0, Some(5)), Err(0));
        let gap = [frame(1, b"x"), frame(3, b"y")].concat();
        assert_eq!(scan(&gap, 0, Some(0)), Err(HEADER_LENGTH + 1));
    }

    proptest! {
        #[test]
        fn a_truncated_file_keeps_the_complete_frames(length in 0usize..80) {
            let file = three_frames();
            let length = length.min(file.len());
            let found = scan(&file[..length], 0, Some(6)).unwrap();
            let frame_ends = [0, 27, 51, 80];
            let complete_frames = frame_ends.iter().rposition(|&end| end <= length).unwrap();
            prop_assert_eq!((found.bodies.len(), found.end), (complete_frames, frame_ends[complete_frames]));
        }

        #[test]
        fn a_flipped_bit_before_the_last_frame_is_an_error(position in 0usize..80, bit in 0u8..8) {
            let mut file = three_frames();
            file[position] ^= 1 << bit;
            match scan(&file, 0, Some(6)) {
                // Damage in the last frame cannot be distinguished from a power cut.
                Ok(found) => prop_assert!(position >= 51 && found.bodies.len() == 2, "{:?}", found),
                Err(at) => prop_assert!(position < 51 && at <= position),
            }
        }
    }
}
