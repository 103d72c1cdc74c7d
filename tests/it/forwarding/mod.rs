//! How packets are forwarded: hooks, modes, address families, MTUs, resets and expiry.

mod big_tcp;
mod changing_links;
mod dsr;
mod endurance;
mod expiry;
mod fragments;
mod hooks;
pub mod idle_ends;
mod invalid_frames;
mod ipip;
mod ipv6;
mod local_servers;
mod mtu;
mod narrow_links;
mod ping;
mod ports;
mod snat;
mod stale_segments;
mod two_arms;
