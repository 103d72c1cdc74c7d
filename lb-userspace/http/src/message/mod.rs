//! Heads and the framing of bodies, without IO.
//!
//! In HTTP/1, both ends must see the same borders of messages as `lb`. So the lines of a head and the
//! framing are written anew from their parsed parts. Targets, names, values and bodies are copied unchanged.

mod answer;
mod body;
mod fields;
pub(crate) mod grpc;
mod origin;
mod own_error;
mod request;
mod summary;
pub(crate) mod target;

pub use answer::AnswerHead;
pub use body::Body;
pub use origin::Origin;
pub(crate) use origin::{Reserved, encode_certificate};
pub(crate) use own_error::{Explained, OwnError};
pub use request::RequestHead;
pub(crate) use summary::Summary;

/// The first byte of a TLS handshake.
pub(crate) const TLS_HANDSHAKE: u8 = 0x16;

/// The largest head of a request, and the largest trailers.
pub(crate) const HEAD_MAX: usize = 64 << 10;

/// The largest head of an answer.
pub(crate) const ANSWER_HEAD_MAX: usize = 128 << 10;

/// Why a message is not forwarded.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Invalid {
    /// It is no message of HTTP/1, or its borders have two readings.
    Malformed,
    /// Its head is too long, or its trailers have too many fields.
    TooLarge,
}

impl From<httparse::Error> for Invalid {
    fn from(error: httparse::Error) -> Self {
        match error {
            httparse::Error::TooManyHeaders => Self::TooLarge,
            _ => Self::Malformed,
        }
    }
}

/// Returns the number of bytes in the empty lines before a head, which some programs send after a body.
pub(crate) fn count_empty_lines(input: &[u8]) -> usize {
    let mut rest = input;
    while let Some(next) = rest.strip_prefix(b"\r\n").or(rest.strip_prefix(b"\n")) {
        rest = next;
    }
    input.len() - rest.len()
}

/// Returns the part of `input` that a head may take. An invalid byte behind it must not change the error,
/// because that would depend on how many bytes have arrived.
fn truncate(input: &[u8], limit: usize) -> &[u8] {
    &input[..input.len().min(limit)]
}

/// Returns the length of a head, or `None` if more than the `arrived` bytes are needed.
fn head_length(
    status: httparse::Status<usize>,
    arrived: usize,
    limit: usize,
) -> Result<Option<usize>, Invalid> {
    match status {
        httparse::Status::Complete(length) if length <= limit => Ok(Some(length)),
        httparse::Status::Partial if arrived < limit => Ok(None),
        _ => Err(Invalid::TooLarge),
    }
}
