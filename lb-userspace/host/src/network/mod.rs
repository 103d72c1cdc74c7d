//! The network around the balancer: interfaces, VIPs, next hops, DNS, and settings of the
//! host.

pub mod conntrack;
pub mod default_interfaces;
mod driver;
pub mod dump;
pub mod frame_socket;
pub mod hook;
pub mod host_checks;
pub mod interface;
pub mod link_mtus;
pub mod lro;
mod netlink_thread;
pub mod next_hops;
pub mod nics;
pub mod resolver;
pub mod routed_socket;
pub mod routes;
pub mod send_queue;
pub mod sock_diag;
mod syn_socket;
pub mod vips;
