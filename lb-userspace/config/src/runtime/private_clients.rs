//! The parts of `allow = "private"` that depend on the addresses of the host and of the servers' names.

use std::collections::BTreeSet;
use std::net::IpAddr;

use ipnet::IpNet;

use crate::model::access::PRIVATE_NETWORKS;
use crate::model::service::RULES_MAX;
use crate::model::{Access, AccessRules, Config, Host, Pool, ResolvedHosts, Service};

/// So many of the host's public addresses are admitted even if the file uses all rules. The kernel's
/// table has room for twice [`RULES_MAX`].
const OWN_ADDRESSES_MIN: usize = 32;

impl Config {
    /// Removes the default of `allow` from the services whose pool is public with these addresses of its
    /// names, and restores it for the other pools.
    pub fn open_public_pools(&mut self, hosts: &ResolvedHosts) {
        for service in self.services.values_mut().filter(|it| it.rules.is_default) {
            let pool = self.pools.get(&service.pool);
            service.rules.allows_private = !pool.is_some_and(|pool| pool.is_public(hosts));
        }
    }

    /// Restores the default of `allow` for the services of the pools for which `is_private` is true.
    pub fn close_private_pools(&mut self, is_private: impl Fn(&Pool) -> bool) {
        let services = self.services.values_mut();
        for service in services.filter(|it| it.rules.is_default && !it.rules.allows_private) {
            service.rules.allows_private = self.pools.get(&service.pool).is_some_and(&is_private);
        }
    }

    /// Returns a warning and its fix if the default of `allow` applies although no server is known to be
    /// private: a name has no address, or only public ones by now.
    pub fn describe_assumed_private(&self) -> Option<(String, &'static str)> {
        let services = self.services.values();
        let defaults = services.filter(|it| it.rules.is_default && it.rules.allows_private);
        let pools = BTreeSet::from_iter(defaults.map(|it| &it.pool));
        let pools = pools.into_iter().filter_map(|pool| self.pools.get(pool));
        let pools = pools.filter(|pool| !has_private_server(pool));
        let names = pools.flat_map(|pool| &pool.host_servers);
        let names = BTreeSet::<&Host>::from_iter(names.map(|it| &it.host));
        let names = Vec::from_iter(names.iter().map(ToString::to_string)).join(", ");
        let warning = format!(
            "Services without `allow` only admit private clients, because these servers were not \
             all known to be public when the file was loaded: {names}."
        );
        let fix = "Add `allow = \"private\"` or `allow = \"all\"` to their services.";
        (!names.is_empty()).then_some((warning, fix))
    }

    /// Returns the configuration with [`Config::private_clients`]. Programs on this host can have one
    /// of its `addresses` as their source, or the address of a service. The wildcards must be expanded.
    #[must_use]
    pub fn expand_private(mut self, addresses: &[IpAddr]) -> Self {
        // A member list, DNS or an operator can add a private server to a public pool.
        self.close_private_pools(has_private_server);
        let services = self.services.values();
        let private = services.clone().filter(|it| it.rules.allows_private);
        if private.clone().next().is_none() {
            return self;
        }
        let used: usize = services.clone().map(|it| it.rules.prefixes.len()).sum();
        let room = RULES_MAX.saturating_sub(used).max(OWN_ADDRESSES_MIN);
        // A local client usually has the address to which it connects, so those come first.
        let own = private
            .map(|it| it.listen.ip())
            .chain(addresses.iter().copied());
        let own = own.chain(services.map(|it| it.listen.ip()));
        let mut clients = BTreeSet::from(*PRIVATE_NETWORKS);
        for address in own.filter(|&it| !AccessRules::is_private(it)) {
            if clients.len() < room {
                clients.insert(address.into());
            }
        }
        for Service { rules, .. } in self.services.values_mut() {
            // A denial always beats the default.
            if rules.allows_private && !rules.is_default {
                remove_wider_denials(rules, &clients);
            }
        }
        self.private_clients = clients;
        self
    }
}

fn has_private_server(pool: &Pool) -> bool {
    let named = pool.host_servers.iter().flat_map(|it| it.addresses.iter());
    let addresses = pool.servers.iter().map(|it| it.address);
    let mut addresses = addresses.chain(named.map(|(_, address)| address));
    addresses.any(|it| AccessRules::is_private(it.ip()))
}

/// The longest prefix must decide, but the data path tries the rules of a service before the `private`
/// clients. So this removes a denial such as 0.0.0.0/0, whose other clients are denied by default.
fn remove_wider_denials(rules: &mut AccessRules, private: &BTreeSet<IpNet>) {
    let allowed = rules
        .prefixes
        .iter()
        .filter(|(_, it)| **it == Access::Allow);
    let allowed = Vec::from_iter(allowed.map(|(&prefix, _)| prefix));
    rules.prefixes.retain(|prefix, _| {
        allowed.iter().any(|it| it.contains(prefix))
            || !private.iter().any(|it| it != prefix && prefix.contains(it))
    });
}

#[cfg(test)]
mod tests {
    use super::*;

    fn expand(services: &str, addresses: &[IpAddr]) -> Config {
        let config = Config::parse(&format!("pool.p.server = '10.0.0.1:80'\n{services}")).unwrap();
        assert_eq!(
            Config::parse(&config.to_string()).unwrap().services,
            config.services
        );
        config.expand_wildcards(addresses).expand_private(addresses)
    }

    fn allows(config: &Config, service: &str, client: &str) -> bool {
        let client: IpAddr = client.parse().unwrap();
        let rules = &config.services[service].rules;
        let mut matching = rules.prefixes.iter().filter(|it| it.0.contains(&client));
        let is_private = config.private_clients.iter().any(|it| it.contains(&client));
        match matching.next_back() {
            Some((_, &access)) => access == Access::Allow,
            None if rules.allows_private => is_private,
            None => rules.default_access() != Some(Access::Deny),
        }
    }

    #[test]
    fn private_clients_and_this_host_are_allowed() {
        let config = expand(
            "service.s = { listen = '10.0.0.9:1', pool = 'p', allow = ['private', '192.0.2.0/24'], deny = ['100.64.0.0/10', '0.0.0.0/0'] }
             service.t = { listen = '198.51.100.9:1', pool = 'p' }",
            &["203.0.113.1", "2001:db8::1"].map(|it| it.parse().unwrap()),
        );
        for client in [
            "10.1.2.3",
            "172.17.0.2",
            "127.0.0.1",
            "192.0.2.7",
            "203.0.113.1",
            "198.51.100.9",
        ] {
            assert!(allows(&config, "s", client), "{client}");
        }
        for client in ["203.0.113.2", "172.32.0.1", "100.64.0.1"] {
            assert!(!allows(&config, "s", client), "{client}");
        }
        assert_eq!(config.services["t"].rules, AccessRules::default());
    }

    #[test]
    fn all_admits_each_client_that_is_not_denied() {
        let config = expand(
            "service.s = { listen = '*:1', pool = 'p', allow = ['private', 'all', '10.1.0.0/16'], deny = '10.0.0.0/8' }
             service.t = { listen = '*:2', pool = 'p', allow = 'all' }",
            &[],
        );
        let clients = ["203.0.113.2", "10.1.0.1", "10.2.0.1"];
        assert_eq!(
            clients.map(|it| allows(&config, "s", it)),
            [true, true, false]
        );
        assert_eq!(config.services["t"].rules, AccessRules::default());
    }

    #[test]
    fn a_denial_beats_the_default_also_in_the_printed_file() {
        for (deny, expected) in [
            ("10.9.0.14/32", [false, true, true, false]),
            ("10.0.0.0/7", [false, false, true, false]),
            ("0.0.0.0/0", [false; 4]),
        ] {
            let text = format!(
                "pool.c = {{ system = 'raft', server = '10.0.0.2:80' }}
                service.s = {{ listen = '*:1', pool = 'c', route = 'leader', deny = '{deny}' }}"
            );
            let file = Config::parse(&text).unwrap();
            for config in [Config::parse(&file.to_string()).unwrap(), file] {
                let config = config.expand_wildcards(&[]).expand_private(&[]);
                let clients = ["10.9.0.14", "10.9.0.15", "192.168.0.1", "203.0.113.9"];
                assert_eq!(
                    clients.map(|it| allows(&config, "s", it)),
                    expected,
                    "{deny}"
                );
            }
        }
    }

    #[test]
    fn the_rules_for_many_addresses_fit_the_table() {
        let addresses = Vec::from_iter((0..2000).map(|it| IpAddr::V4((0xc612_0000 + it).into())));
        let config = expand(
            "service.s = { listen = '203.0.113.1:1', pool = 'p', allow = 'private' }",
            &addresses,
        );
        assert_eq!(config.private_clients.len(), RULES_MAX);
        assert!(allows(&config, "s", "203.0.113.1"));
    }

    #[test]
    fn only_a_wildcard_before_a_private_cluster_is_private_by_default() {
        let cluster = "system = 'raft', server = '10.0.0.1:80'";
        let wildcard = "listen = '*:1', route = 'leader'";
        for (pool, service, expected) in [
            (cluster, wildcard, true),
            ("system = 'raft', server = '[fd00::1]:80'", wildcard, true),
            ("system = 'raft', server = 'db.example:80'", wildcard, true),
            (
                "system = 'raft', server = ['10.0.0.1:80', '203.0.113.1:80']",
                wildcard,
                true,
            ),
            (
                "system = 'raft', server = '203.0.113.1:80'",
                wildcard,
                false,
            ),
            (
                "system = 'galera', server = '10.0.0.1'",
                "listen = '*:1', route = 'any'",
                true,
            ),
            (
                "server = '10.0.0.1:80', check.type = 'http', role.leader = '/leader'",
                wildcard,
                true,
            ),
            (
                cluster,
                &format!("{wildcard}, allow = '203.0.113.0/24'"),
                false,
            ),
            (cluster, &format!("{wildcard}, deny = '0.0.0.0/0'"), true),
            (
                cluster,
                &format!("{wildcard}, allow = 'all', deny = '10.9.0.0/16'"),
                false,
            ),
            (
                "system = 'raft', kubernetes = { service = 'db' }",
                wildcard,
                false,
            ),
            ("server = '10.0.0.1:80'", "listen = '*:1'", false),
            (cluster, "listen = '203.0.113.9:1', route = 'leader'", false),
            (cluster, &format!("{wildcard}, allow = 'all'"), false),
            (cluster, &format!("{wildcard}, deny = '10.9.0.0/16'"), true),
            (
                cluster,
                &format!("{wildcard}, mode = 'proxy', accept_proxy = '10.9.0.0/16'"),
                false,
            ),
        ] {
            let text = format!("pool.p = {{ {pool} }}\nservice.s = {{ pool = 'p', {service} }}");
            let config = Config::parse(&text).unwrap();
            assert_eq!(
                config.services["s"].rules.allows_private, expected,
                "{text}"
            );
            let printed = Config::parse(&config.to_string()).unwrap();
            assert_eq!(printed.services["s"].rules, config.services["s"].rules);
            let warning = config.describe_assumed_private();
            assert_eq!(warning.is_some(), pool.contains("db.example"), "{text}");
        }
    }
}
