//! Reads the NICs and the addresses of the host, for the engine.

use lb_config::{Config, Hook};
use lb_engine::layers::HostNetwork;
use lb_host::network::default_interfaces;
use lb_host::network::next_hops::is_routable;
use lb_host::network::nics::Nics;
use lb_host::network::vips::may_add_vips;
use std::net::IpAddr;
use tracing::info;

use crate::agent::run::{RunError, io_error};

/// Reads the host's network, and selects the NICs if `config` has none.
///
/// # Errors
/// Netlink is not available.
pub async fn read(config: &Config) -> Result<HostNetwork, RunError> {
    let nics = Nics::read().await;
    let nics = nics.map_err(io_error("read the interfaces from netlink"))?;
    let mut interfaces = config.interfaces.clone();
    // Without a kernel program, the NICs are only needed for the VIPs.
    if config.needs_default_interfaces() && (config.hook != Hook::None || may_add_vips()) {
        interfaces = default_interfaces::select(config, &nics).await;
        if !interfaces.is_empty() {
            info!(
                interface = interfaces.join(", "),
                "selected the interfaces that have the services' addresses or lead to the servers"
            );
        }
    }
    let addresses = addresses(&nics, &interfaces);
    Ok(HostNetwork {
        interfaces,
        addresses,
    })
}

/// Returns the addresses of the host. Those of `interfaces` come first.
pub fn addresses(nics: &Nics, interfaces: &[String]) -> Vec<IpAddr> {
    let rank = |name: &String| interfaces.iter().position(|used| used == name);
    let mut sorted: Vec<_> = nics.0.values().collect();
    sorted.sort_by_key(|nic| rank(&nic.name).unwrap_or(usize::MAX));
    let addresses = sorted
        .into_iter()
        .flat_map(|nic| &nic.addresses)
        .map(ipnet::IpNet::addr);
    addresses.filter(|&address| is_routable(address)).collect()
}
