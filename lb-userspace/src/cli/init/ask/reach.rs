//! Finds out whether the kernel program can reach the servers of a cluster.

use std::net::IpAddr;

use lb_host::network::next_hops::route_to_client;
use lb_host::network::nics::Nics;

/// How connections get to the servers.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Reach {
    /// Over Ethernet, with one address family.
    #[default]
    Ethernet,
    /// Only the proxy reaches them: through a tunnel, or with both address families.
    Proxy,
    /// Only the proxy reaches them, and at least one server only accepts clients on this host.
    Loopback,
}

impl Reach {
    /// Returns how this host reaches the servers with these addresses.
    pub async fn of(servers: &[IpAddr]) -> Self {
        if servers.iter().any(IpAddr::is_loopback) {
            return Self::Loopback;
        }
        if servers.iter().any(IpAddr::is_ipv4) && servers.iter().any(IpAddr::is_ipv6) {
            return Self::Proxy;
        }
        let Ok(nics) = Nics::read().await else {
            return Self::Ethernet;
        };
        for &server in servers {
            let nic = route_to_client(server).await;
            let nic = nic.and_then(|route| nics.0.get(&route.nic));
            // The route to an address of this host uses the loopback interface.
            if nic.is_some_and(|nic| !nic.is_ethernet && !nic.is_loopback) {
                return Self::Proxy;
            }
        }
        Self::Ethernet
    }
}
