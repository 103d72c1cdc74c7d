//! Tests two balancers: the failover between them, and their identical selection of servers.

mod chaos;
mod ecmp;
mod keepalived;
mod replication;
mod same_selection;
mod sessions;
mod setup;
