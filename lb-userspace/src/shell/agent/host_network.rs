//! The layer of the configuration that comes from the host: its NICs if the configuration file
//! names none, and its addresses for services that listen on all of them.

use std::net::IpAddr;
use std::path::Path;

use lb_config::{Config, Hook, WILDCARD_ADDRESSES_MAX};
use lb_host::network::default_interfaces;
use lb_host::network::next_hops::is_routable;
use lb_host::network::nics::Nics;
use lb_host::network::vips::may_add_vips;
use lb_kernel::load::leftovers::Leftover;
use tracing::{info, warn};

use crate::shell::agent::run::{RunError, io_error};

/// The NICs that the agent uses, and the addresses of the host.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct HostNetwork {
    interfaces: Vec<String>,
    /// The addresses of `interfaces` come first.
    addresses: Vec<IpAddr>,
}

impl HostNetwork {
    /// Reads the host's network, and selects the NICs if `config` has none.
    ///
    /// # Errors
    /// Netlink is not available.
    pub async fn read(config: &Config, bpffs: &Path) -> Result<Self, RunError> {
        let nics = Nics::read().await;
        let nics = nics.map_err(io_error("read the interfaces from netlink"))?;
        let mut interfaces = config.interfaces.clone();
        // Without a kernel program, the NICs are only needed for the VIPs.
        if config.needs_default_interfaces() && (config.hook != Hook::None || may_add_vips()) {
            interfaces = default_interfaces::select(config, &nics).await;
            // The pinned maps are named after the first NIC, and must be found again even if the
            // routes have changed.
            let pinned = Leftover::find_all(bpffs).unwrap_or_default();
            interfaces.sort_by_key(|name| !pinned.iter().any(|found| found.interface == *name));
            if !interfaces.is_empty() {
                info!(
                    interface = interfaces.join(", "),
                    "selected the interfaces that have the services' addresses or lead to the servers"
                );
            }
        }
        let network = Self {
            interfaces,
            addresses: Vec::new(),
        };
        Ok(network.with_addresses_of(&nics))
    }

    /// Returns the same NICs with the current addresses of the host.
    #[must_use]
    pub fn with_addresses_of(&self, nics: &Nics) -> Self {
        let rank = |name: &String| self.interfaces.iter().position(|used| used == name);
        let mut sorted: Vec<_> = nics.0.values().collect();
        sorted.sort_by_key(|nic| rank(&nic.name).unwrap_or(usize::MAX));
        let addresses = sorted
            .into_iter()
            .flat_map(|nic| &nic.addresses)
            .map(ipnet::IpNet::addr);
        Self {
            interfaces: self.interfaces.clone(),
            addresses: addresses.filter(|&address| is_routable(address)).collect(),
        }
    }

    /// Returns `config` with its NICs, and with specific addresses in place of wildcards.
    #[must_use]
    pub fn apply_to(&self, mut config: Config) -> Config {
        if config.needs_default_interfaces() {
            config.interfaces.clone_from(&self.interfaces);
        }
        config.expand_wildcards(&self.addresses)
    }

    /// Logs a warning if a wildcard of `config` cannot have all addresses.
    pub fn warn_about_omitted_addresses(&self, config: &Config) {
        let addresses = self
            .addresses
            .iter()
            .filter(|address| !address.is_loopback());
        let count = |is_ipv4| {
            addresses
                .clone()
                .filter(|address| address.is_ipv4() == is_ipv4)
                .count()
        };
        let mut wildcards = config
            .services
            .values()
            .filter(|service| service.is_wildcard);
        if wildcards.any(|service| count(service.listen.is_ipv4()) > WILDCARD_ADDRESSES_MAX) {
            warn!(
                "a service on all addresses only listens on the first {WILDCARD_ADDRESSES_MAX} of \
                 this host; add the others that clients use to `listen`"
            );
        }
    }
}
