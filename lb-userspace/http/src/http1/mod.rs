//! HTTP/1, which forwards what has arrived.
//!
//! A `connection` reads the heads from its `client`. For each request, an `exchange` sends the `upload` to a
//! server, and passes the `answer` back. One task does all of that, which saves two switches for each request.

mod answer;
mod client;
mod connection;
mod exchange;
mod tunnel;
mod upload;

pub(crate) use connection::serve;

use crate::message::{Body, Invalid};

/// An empty buffer of at most this size is kept for the next message.
const KEPT_BUFFER: usize = 512;

/// A head of at most this size is parsed after each line, so that an invalid one fails at once. A larger one is
/// only parsed at its end.
const USUAL_HEAD_MAX: usize = 4 << 10;

/// Passes `new` bytes of a body to `output`. `unused` has the bytes before them, and gets what is left.
fn pass(
    body: &mut Body,
    unused: &mut Vec<u8>,
    new: &[u8],
    output: &mut Vec<u8>,
) -> Result<(), Invalid> {
    if unused.is_empty() {
        unused.extend_from_slice(&new[body.pass(new, output)?..]);
    } else {
        unused.extend_from_slice(new);
        let used = body.pass(unused, output)?;
        consume(unused, used);
    }
    Ok(())
}

/// Removes the first bytes of a buffer, and frees a large one that is then empty.
fn consume(buffer: &mut Vec<u8>, length: usize) {
    if length == buffer.len() && buffer.capacity() > KEPT_BUFFER {
        *buffer = Vec::new();
    } else {
        buffer.drain(..length);
    }
}

/// Returns true if the `new` last bytes of a buffer may decide its head. Parsing it again for each byte
/// would take quadratic time.
fn is_worth_parsing(buffer: &[u8], new: usize, limit: usize) -> bool {
    let earlier = buffer.len() - new;
    if earlier == 0 || buffer.len() >= limit {
        return true;
    }
    if buffer.len() <= USUAL_HEAD_MAX {
        return buffer[earlier..].contains(&b'\n');
    }
    let end = &buffer[earlier.saturating_sub(2)..];
    end.array_windows().any(|it| it == b"\n\n") || end.array_windows().any(|it| it == b"\n\r\n")
}
