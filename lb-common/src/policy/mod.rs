//! The decision about a packet or a `connect()`.
//!
//! [`steer`] runs the steps for a packet: `handshake` and `retry` for unfinished handshakes,
//! `admit` and `choose` for new connections, `reclaim` if no source port or no room is left.
//! `closing` checks the numbers of each RST and FIN.
//! [`connect`] runs them for processes on this host. `connection_count` counts open connections,
//! and `connection_log` reports them to the agent. `replicate` adds the connections that other
//! balancers forward. `delivery` and `relay` pass packets between balancers. `quiet` is for
//! connections that are closed between two requests. `firewall` comes before all of them, and lets
//! the host judge a SYN. `probe` serves the path check.

pub mod admit;
pub mod choose;
pub mod closing;
pub mod connect;
pub mod connection_count;
pub mod connection_log;
pub mod context;
pub mod delivery;
pub mod firewall;
pub mod fragment;
pub mod handshake;
mod header_guard;
pub mod icmp;
pub mod mtu;
pub mod multipath;
pub mod probe;
pub mod quiet;
pub mod reclaim;
pub mod relay;
pub mod replicate;
pub mod retry;
pub mod select;
pub mod send_proxy;
pub mod short_path;
pub mod steer;
