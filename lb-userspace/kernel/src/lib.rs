//! The kernel program and its maps.
//!
//! `load` loads and attaches the programs. `tables` writes the configuration into maps, and `slots`
//! writes the targets of each service. `flows` and `sockets` manage open connections. `counters`
//! and `events` read what the programs report. `queue` holds the connections that wait for a
//! server. `own_macs` stores the Ethernet addresses of this host, and `link_mtus` the MTUs of its
//! NICs. `firewall` serves the host's firewall, and `quiet` closes connections between two requests.
//! `denied` names the last client that the rules have refused. `worker` runs a thread that handles messages.

pub mod bpf_syscall;
pub mod clock;
pub mod counters;
pub mod denied;
pub mod events;
pub mod firewall;
pub mod flows;
mod lease;
pub mod link_mtus;
pub mod load;
mod mirror;
pub mod own_macs;
pub mod peer_tables;
pub mod queue;
pub mod quiet;
pub mod slots;
pub mod sockets;
pub mod tables;
mod worker;
