//! HTTP/2 without TLS, on h2, which is hyper's implementation of it.
//!
//! `client` accepts the streams of a connection. Each `stream` has its own task and session, and is
//! forwarded like a request of HTTP/1. Its `attempt` takes a `channel` to the server, and a `pipe` moves
//! each body.

mod attempt;
mod channel;
mod client;
mod pipe;
mod stream;

pub(crate) use channel::{Channel, Channels};
pub(crate) use client::serve;
pub(crate) use pipe::Pipe;

/// The bytes of a stream that its sender may be ahead.
const STREAM_WINDOW: u32 = 256 << 10;

/// The same for a connection. It limits the memory, and only 128 stalled streams fill it.
const CONNECTION_WINDOW: u32 = 128 * STREAM_WINDOW;
