//! Failover tests: leaders are killed, stopped or disconnected while clients write and read. At the
//! end, the results of all clients must be consistent.

mod attacks;
mod blocked;
mod kills;
mod multipath;
mod no_server;
mod reads;
pub mod trial;
