//! Leaders are killed, stopped or disconnected while clients write and read. At the end, the results
//! of all clients must be consistent.

mod bad_timing;
mod blocked;
mod endurance;
mod kills;
mod multipath;
mod no_server;
mod reads;
mod roles;
mod trial;
