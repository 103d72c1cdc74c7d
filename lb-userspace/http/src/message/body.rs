//! Finds the end of a body in HTTP/1, and writes its framing anew.

use std::io::Write as _;

use httparse::{EMPTY_HEADER, Status};

use super::fields::{Name, USUAL_FIELDS_MAX, write_field};
use super::{HEAD_MAX, Invalid, Reserved, head_length, truncate};

/// The longest line with the size of a chunk and its extensions.
const SIZE_LINE_MAX: usize = 16 << 10;

/// The part of a body that is still to come.
#[derive(Clone, Copy, Debug)]
pub struct Body {
    state: State,
    writes_chunks: bool,
    /// The fields that are removed from its trailers.
    reserved: Option<Reserved>,
    /// The bytes so far, without the framing.
    data_length: u64,
}

/// What comes next.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum State {
    /// This many bytes, after which the body ends.
    Length(u64),
    UntilClose,
    ChunkSize,
    ChunkData(u64),
    ChunkEnd,
    Trailers,
}

const COMPLETE: State = State::Length(0);

impl Body {
    const fn new(state: State, writes_chunks: bool) -> Self {
        Self {
            state,
            writes_chunks,
            reserved: None,
            data_length: 0,
        }
    }

    pub(super) const fn with_length(length: u64) -> Self {
        Self::new(State::Length(length), false)
    }

    pub(super) const fn until_close(writes_chunks: bool) -> Self {
        Self::new(State::UntilClose, writes_chunks)
    }

    pub(super) const fn chunks_of_answer(writes_chunks: bool) -> Self {
        Self::new(State::ChunkSize, writes_chunks)
    }

    pub(super) const fn chunks_of_request(reserved: Reserved) -> Self {
        Self {
            reserved: Some(reserved),
            ..Self::new(State::ChunkSize, true)
        }
    }

    /// Returns the same body, of which only the data is written.
    pub(crate) const fn without_framing(self) -> Self {
        Self {
            writes_chunks: false,
            ..self
        }
    }

    /// Returns true if nothing is left.
    pub fn is_complete(&self) -> bool {
        self.state == COMPLETE
    }

    /// Returns the least length that the data of the whole body has.
    pub(crate) const fn least_length(&self) -> u64 {
        match self.state {
            State::Length(left) | State::ChunkData(left) => self.data_length.saturating_add(left),
            _ => self.data_length,
        }
    }

    /// Returns true if the next `length` bytes pass as they are. The caller must then send them itself.
    pub fn skip(&mut self, length: usize) -> bool {
        let length = length as u64;
        self.state = match self.state {
            State::Length(left) if length <= left => State::Length(left - length),
            State::ChunkData(left) if length < left => State::ChunkData(left - length),
            State::UntilClose if !self.writes_chunks => State::UntilClose,
            _ => return false,
        };
        self.data_length += length;
        true
    }

    /// Appends to `output` what `input` has of the body, and returns how many bytes that has used. The rest is
    /// an incomplete line, which the caller must pass again, or it follows the body.
    ///
    /// # Errors
    /// The chunks are broken, and the connection must end.
    pub fn pass(&mut self, input: &[u8], output: &mut Vec<u8>) -> Result<usize, Invalid> {
        let mut used = 0;
        while used < input.len()
            && !self.is_complete()
            && let Some(length) = self.pass_part(&input[used..], output)?
        {
            used += length;
        }
        Ok(used)
    }

    /// Ends the body, because its connection has ended in order.
    ///
    /// # Errors
    /// The body was cut.
    pub fn pass_end(&mut self, output: &mut Vec<u8>) -> Result<(), Invalid> {
        if self.state == State::UntilClose {
            self.write_framing(output, b"0\r\n\r\n");
            self.state = COMPLETE;
        }
        self.is_complete().ok_or(Invalid::Malformed)
    }

    /// Returns the length of the part, or `None` if it is incomplete.
    fn pass_part(&mut self, input: &[u8], output: &mut Vec<u8>) -> Result<Option<usize>, Invalid> {
        let (length, next) = match self.state {
            State::Length(left) => {
                let length = self.copy_data(input, left, output);
                (length, State::Length(left - length as u64))
            }
            State::UntilClose => {
                self.write_size(output, input.len() as u64);
                self.copy_data(input, u64::MAX, output);
                self.write_framing(output, b"\r\n");
                (input.len(), State::UntilClose)
            }
            State::ChunkSize => match parse_size(input)? {
                None => return Ok(None),
                // The receiver must not see the last chunk before the trailers are known to be valid.
                Some((length, 0)) => (length, State::Trailers),
                Some((length, size)) => {
                    self.write_size(output, size);
                    (length, State::ChunkData(size))
                }
            },
            State::ChunkData(left) => match self.copy_data(input, left, output) {
                length if length as u64 == left => (length, State::ChunkEnd),
                length => (length, State::ChunkData(left - length as u64)),
            },
            State::ChunkEnd => match input {
                [b'\r'] => return Ok(None),
                [b'\r', b'\n', ..] => {
                    self.write_framing(output, b"\r\n");
                    (2, State::ChunkSize)
                }
                _ => return Err(Invalid::Malformed),
            },
            State::Trailers => match self.pass_trailers(input, output)? {
                None => return Ok(None),
                Some(length) => (length, COMPLETE),
            },
        };
        self.state = next;
        Ok(Some(length))
    }

    fn pass_trailers(&self, input: &[u8], output: &mut Vec<u8>) -> Result<Option<usize>, Invalid> {
        if input.starts_with(b"\r\n") {
            self.write_framing(output, b"0\r\n\r\n");
            return Ok(Some(2));
        }
        let mut fields = [EMPTY_HEADER; USUAL_FIELDS_MAX];
        let (status, fields) =
            match httparse::parse_headers(truncate(input, HEAD_MAX), &mut fields)? {
                Status::Complete((length, fields)) => (Status::Complete(length), fields),
                Status::Partial => (Status::Partial, &[][..]),
            };
        let Some(length) = head_length(status, input.len(), HEAD_MAX)? else {
            return Ok(None);
        };
        // httparse ends a line at a bare line feed. For a program before `lb`, the trailers may go on.
        let mut lines = input[..length].split_inclusive(|&byte| byte == b'\n');
        if !lines.all(|line| line.ends_with(b"\r\n")) {
            return Err(Invalid::Malformed);
        }
        if self.writes_chunks {
            output.extend_from_slice(b"0\r\n");
            for field in fields {
                let name = Name::of(field);
                let is_forged = self.reserved.is_some_and(|it| it.has(field.name));
                if !name.is_hop() && !name.is_essential() && !is_forged {
                    write_field(output, field.name, field.value);
                }
            }
            output.extend_from_slice(b"\r\n");
        }
        Ok(Some(length))
    }

    fn copy_data(&mut self, input: &[u8], limit: u64, output: &mut Vec<u8>) -> usize {
        let length = limit.min(input.len() as u64);
        self.data_length += length;
        output.extend_from_slice(&input[..length as usize]);
        length as usize
    }

    fn write_size(&self, output: &mut Vec<u8>, size: u64) {
        if self.writes_chunks {
            // A vector takes all bytes.
            let _ = write!(output, "{size:x}\r\n");
        }
    }

    fn write_framing(&self, output: &mut Vec<u8>, bytes: &[u8]) {
        if self.writes_chunks {
            output.extend_from_slice(bytes);
        }
    }
}

/// Returns the length of the line at the start of `input` and the size in it, or `None` if it is incomplete.
fn parse_size(input: &[u8]) -> Result<Option<(usize, u64)>, Invalid> {
    let status = httparse::parse_chunk_size(input).or(Err(Invalid::Malformed))?;
    let (line, parsed) = match status {
        Status::Complete((length, size)) => (&input[..length - 1], Some((length, size))),
        Status::Partial => (input, None),
    };
    // httparse accepts a line without a digit, and a line feed in an extension.
    let is_valid = line.first().is_some_and(u8::is_ascii_hexdigit)
        && line.len() < SIZE_LINE_MAX
        && !line.contains(&b'\n')
        && parsed.is_none_or(|(_, size)| i64::try_from(size).is_ok());
    is_valid.then_some(parsed).ok_or(Invalid::Malformed)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Passes chunks byte by byte. `|` ends a line.
    fn forward(input: &str) -> Result<String, Invalid> {
        let (mut body, mut unused, mut output) = (
            Body::chunks_of_request(Reserved {
                forwarded_for: true,
                ..Reserved::default()
            }),
            Vec::new(),
            Vec::new(),
        );
        for byte in input.replace('|', "\r\n").bytes() {
            unused.push(byte);
            let used = body.pass(&unused, &mut output)?;
            unused.drain(..used);
        }
        body.pass_end(&mut output)?;
        Ok(String::from_utf8(output).unwrap().replace("\r\n", "|"))
    }

    #[test]
    fn chunks_keep_their_sizes_and_their_trailers() {
        let sent =
            "00A ;a=\"b\"|0123456789|1|\n|0|X-Sum:5|Content-Length: 9|X_Forwarded_For: a||next";
        assert_eq!(forward(sent).unwrap(), "a|0123456789|1|\n|0|X-Sum: 5||");
    }

    #[test]
    fn a_size_line_and_trailers_have_limits() {
        let pass = |start: &str, length: usize, end: &str| {
            let input = [start, &"a".repeat(length), end].concat();
            Body::chunks_of_answer(true)
                .pass(input.as_bytes(), &mut Vec::new())
                .err()
        };
        assert_eq!(pass("1;", SIZE_LINE_MAX - 4, "\r\n"), None);
        assert_eq!(pass("1;", SIZE_LINE_MAX, ""), Some(Invalid::Malformed));
        assert_eq!(pass("0\r\na:", HEAD_MAX - 6, "\r\n\r\n"), None);
        assert_eq!(pass("0\r\na:", HEAD_MAX, "\0"), Some(Invalid::TooLarge));
    }

    #[test]
    fn broken_chunks_are_refused() {
        for size in [
            "",
            ";a",
            " 1",
            "-1",
            "0x1",
            "1\n",
            "1;a\nb",
            "8000000000000000",
            "10000000000000001",
        ] {
            assert_eq!(
                forward(&format!("{size}|a|0||")),
                Err(Invalid::Malformed),
                "{size}"
            );
        }
        for chunks in [
            "1|ab|0||",
            "1|a\n0||",
            "0|a : b||",
            "0|\n",
            "0|a: b\n|",
            "0|a: b|\n",
        ] {
            assert_eq!(forward(chunks), Err(Invalid::Malformed), "{chunks}");
        }
    }
}
