//! End-to-end tests with real processes, sockets and signals. They need no root and use only
//! loopback.

mod api;
mod cluster;
mod crash;
mod formation;
mod membership;
mod messages;
mod position;
mod role;
mod shutdown;
mod startup_errors;
mod transfer;
mod writers;
