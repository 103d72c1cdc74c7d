//! The network around the balancer: interfaces, VIPs, next hops, DNS, and settings of the
//! host.

pub mod default_interfaces;
pub mod frame_socket;
pub mod host_checks;
pub mod interface;
pub mod link_mtus;
pub mod next_hops;
pub mod nics;
pub mod resolver;
pub mod routed_socket;
pub mod sock_diag;
mod syn_socket;
pub mod vips;
