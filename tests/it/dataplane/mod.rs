//! Tests data path features: both address families, and all algorithms, modes and limits.

mod algorithms;
mod dsr;
mod flood;
mod fragments;
mod hooks;
pub mod idle_ends;
mod ipip;
mod ipv6;
mod limits;
mod local;
mod mtu;
mod narrow_links;
mod ping;
mod resets;
mod shares;
mod snat;
mod traces;
mod two_arms;
