//! Tests two balancers: the failover between them, and their identical selection of servers.

mod ecmp;
mod endurance;
mod keepalived;
pub mod replication;
mod same_selection;
mod sessions;
mod setup;
