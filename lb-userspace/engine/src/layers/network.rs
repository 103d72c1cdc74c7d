//! The layer of the configuration that comes from the host: its NICs if the configuration file
//! names none, and its addresses for services that listen on all of them.

use std::net::IpAddr;

use lb_config::{Config, Hook};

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
            if self.interfaces.is_empty() && config.can_run_without_interface(&self.addresses) {
                config.hook = Hook::None;
            }
        }
        let config = config.expand_wildcards(&self.addresses);
        config.expand_private(&self.addresses).expand_reads()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn without_an_interface_the_proxy_runs_alone_if_nothing_needs_the_kernel() {
        let network = HostNetwork {
            interfaces: Vec::new(),
            addresses: vec![[10, 80, 0, 5].into()],
        };
        let peers = "vips = 'external'\npeers = { balancers = ['10.80.0.5', '10.80.0.6'], key_file = '/k' }";
        for (top, listen, mode, expected) in [
            ("", "127.0.0.1", "proxy", Hook::None),
            ("", "10.80.0.5", "proxy", Hook::None),
            ("vips = 'external'", "172.17.0.1", "proxy", Hook::None),
            // The interface for this VIP may still appear, so the start has to be repeated.
            ("", "172.17.0.1", "proxy", Hook::Auto),
            ("", "10.80.0.5", "nat", Hook::Auto),
            ("hook = 'tc'", "127.0.0.1", "proxy", Hook::Tc),
            (peers, "127.0.0.1", "proxy", Hook::Auto),
        ] {
            let file = format!(
                "{top}\npool.db.server = ['10.80.0.11:5432']
                service.s = {{ listen = '{listen}:5000', pool = 'db', route = 'any', mode = '{mode}' }}"
            );
            let config = network.apply_to(Config::parse(&file).unwrap());
            assert_eq!(config.hook, expected, "{file}");
        }
    }
}
