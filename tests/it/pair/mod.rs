//! Tests several balancers: the failover between them, and their identical selection of servers.

mod commands;
mod database_hosts;
mod endurance;
mod handover;
pub mod hosts;
mod partial_failures;
pub mod replication;
mod same_selection;
mod servers;
mod setup;
