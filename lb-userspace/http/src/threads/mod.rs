//! The threads for HTTP, and how a connection enters and leaves them.

mod accept;
mod connection;
mod handshake;
mod proxy;
mod worker;

pub use accept::Listener;
pub use proxy::HttpProxy;
