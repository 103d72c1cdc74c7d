//! The mode `http`: reads the requests of a connection, and selects a server for each one.
//!
//! The proxy opens the listeners, and lends its selection, queue and limits through [`Balancer`]. It
//! takes a connection back after an upgrade, and for the next agent.
//!
//! Each folder only imports from those before it:
//!
//! | folder | owns |
//! |---|---|
//! | `message` | heads and the framing of bodies, without IO |
//! | `decision` | read or write, the repeats, and the search for a server, without IO |
//! | `service` | what all threads share: settings, counters, memory and descriptors |
//! | `transport` | sockets, with or without TLS |
//! | `request` | one request in either version, and its place in a thread |
//! | `http1`, `http2` | a client's connection, and an attempt at a server |
//! | `threads` | workers, accepting, and the interface for the proxy |

mod decision;
mod http1;
mod http2;
pub mod message;
mod request;
mod service;
mod threads;
mod transport;

pub use decision::NoServer;
pub use service::{
    Addresses, Balancer, Caller, Choice, Client, Lease, OpenRequest, Record, RequestCounters,
    Tunnel,
};
pub use threads::{Flow, FlowState, HttpProxy, Listener};
