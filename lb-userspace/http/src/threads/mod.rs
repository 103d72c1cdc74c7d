//! The threads for HTTP, and how a connection enters and leaves them.

mod accept;
mod connection;
mod flows;
mod handshake;
mod proxy;
mod worker;

pub use accept::Listener;
pub use flows::{Flow, FlowState};
pub use proxy::HttpProxy;
