//! Which server gets the writes, and what happens when it is killed, stopped or disconnected.

mod absent_agent;
mod bad_timing;
mod blocked;
mod endurance;
mod kills;
mod multipath;
mod no_server;
mod reads;
mod roles;
mod trial;
