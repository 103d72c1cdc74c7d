//! Tests several balancers: the failover between them, and their identical selection of servers.

mod commands;
mod database_hosts;
mod ecmp;
mod endurance;
pub mod hosts;
mod keepalived;
mod partial_failures;
pub mod replication;
mod same_selection;
mod sessions;
mod setup;
