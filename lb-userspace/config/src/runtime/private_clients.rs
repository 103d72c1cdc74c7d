//! Replaces `allow = "private"` by prefixes, which depend on the addresses of the host.

use std::collections::BTreeSet;
use std::net::IpAddr;

use crate::model::service::RULES_MAX;
use crate::model::{AccessRules, Config, Service};

impl Config {
    /// Returns the configuration with the prefixes for each `allow = "private"`. Programs on this host
    /// can have one of its `addresses` as their source, or the address of a service. The wildcards must
    /// be expanded.
    #[must_use]
    pub fn expand_private(mut self, addresses: &[IpAddr]) -> Self {
        let services = self.services.values();
        let count = services
            .clone()
            .filter(|it| it.rules.allows_private)
            .count();
        if count == 0 {
            return self;
        }
        let used: usize = services.clone().map(|it| it.rules.prefixes.len()).sum();
        let room =
            (RULES_MAX.saturating_sub(used) / count).saturating_sub(AccessRules::PRIVATE_COUNT);
        let own = addresses
            .iter()
            .copied()
            .chain(services.map(|it| it.listen.ip()));
        let public = BTreeSet::from_iter(own.filter(|&it| !AccessRules::is_private(it)));
        for Service { listen, rules, .. } in self.services.values_mut() {
            if rules.allows_private {
                let others = public.iter().filter(|it| it.is_ipv4() == listen.is_ipv4());
                // A local client usually has the address to which it connects, so that one always fits.
                rules.add_private(listen.ip(), others.copied().take(room).chain([listen.ip()]));
            }
        }
        self
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Access;

    fn expand(services: &str, addresses: &[IpAddr]) -> Config {
        let config = Config::parse(&format!("pool.p.server = '10.0.0.1:80'\n{services}")).unwrap();
        assert_eq!(
            Config::parse(&config.to_string()).unwrap().services,
            config.services
        );
        config.expand_wildcards(addresses).expand_private(addresses)
    }

    #[test]
    fn private_clients_and_this_host_are_allowed() {
        let config = expand(
            "service.s = { listen = '10.0.0.9:1', pool = 'p', allow = ['private', '192.0.2.0/24'], deny = '100.64.0.0/10' }
             service.t = { listen = '198.51.100.9:1', pool = 'p' }",
            &["203.0.113.1", "2001:db8::1"].map(|it| it.parse().unwrap()),
        );
        let rules = &config.services["s"].rules;
        assert!(rules.prefixes.keys().all(|it| it.addr().is_ipv4()));
        let allows = |client: &str| {
            let client: IpAddr = client.parse().unwrap();
            let mut matching = rules.prefixes.iter().filter(|it| it.0.contains(&client));
            matching
                .next_back()
                .map(|it| *it.1)
                .or(rules.default_access())
                == Some(Access::Allow)
        };
        for client in [
            "10.1.2.3",
            "172.17.0.2",
            "127.0.0.1",
            "192.0.2.7",
            "203.0.113.1",
            "198.51.100.9",
        ] {
            assert!(allows(client), "{client}");
        }
        for client in ["203.0.113.2", "172.32.0.1", "100.64.0.1"] {
            assert!(!allows(client), "{client}");
        }
        assert_eq!(config.services["t"].rules, AccessRules::default());
    }

    #[test]
    fn the_rules_for_many_addresses_fit_the_table() {
        let addresses = Vec::from_iter((1..=200).map(|last| IpAddr::from([203, 0, 113, last])));
        let services = (1..=5).map(|port| {
            format!("service.s{port} = {{ listen = '*:{port}', pool = 'p', allow = 'private' }}\n")
        });
        let config = expand(&String::from_iter(services), &addresses);
        let services = config.services.values();
        assert!(services.map(|it| it.rules.prefixes.len()).sum::<usize>() <= RULES_MAX);
    }
}
