//! Tests of two balancers with keepalived, BIRD and PostgreSQL.

mod ecmp;
mod keepalived;
mod sessions;
