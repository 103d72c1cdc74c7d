//! HTTP/2, on h2.
//!
//! A `connection` accepts the streams, each of which has its own task. A `stream` makes its `call` over a
//! `channel` to a server, and a `pipe` sends each body that is `received`. `windows` limits what they hold.

mod call;
mod channel;
mod connection;
mod pipe;
mod received;
mod stream;
mod upload;
mod windows;

pub(crate) use connection::serve;
use http::HeaderMap;

/// Returns about the size that these fields would have in HTTP/1.
fn size_of_fields(fields: &HeaderMap) -> usize {
    fields
        .iter()
        .map(|(name, value)| name.as_str().len() + value.len() + 4)
        .sum()
}
