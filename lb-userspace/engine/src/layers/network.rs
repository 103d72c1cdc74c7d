//! The layer of the configuration that comes from the host: its NICs if the configuration file
//! names none, and its addresses for services that listen on all of them.

use std::net::IpAddr;

use lb_config::Config;

/// The NICs that the agent uses, and the addresses of the host.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct HostNetwork {
    /// The names of the NICs.
    pub interfaces: Vec<String>,
    /// The addresses of `interfaces` come first.
    pub addresses: Vec<IpAddr>,
}

impl HostNetwork {
    /// Returns `config` with its NICs, and with specific addresses in place of wildcards.
    pub(crate) fn apply_to(&self, mut config: Config) -> Config {
        if config.needs_default_interfaces() {
            config.interfaces.clone_from(&self.interfaces);
            config.has_default_interfaces = true;
        }
        config.expand_wildcards(&self.addresses)
    }

    /// Returns true if a wildcard of `config` cannot have all addresses.
    pub(crate) fn omits_addresses(&self, config: &Config) -> bool {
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
        let room = config.wildcard_room();
        wildcards.any(|service| count(service.listen.is_ipv4()) > room)
    }
}
