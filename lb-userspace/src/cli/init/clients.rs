//! Selects the clients that the services allow, so that they do not open private servers to the internet.

use std::collections::BTreeSet;
use std::fmt;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::str::FromStr;

use ipnet::IpNet;
use lb_config::AccessRules;
use lb_host::network::nics::Nics;

use super::ask::Reach;
use super::plan::Plan;

/// A value of `--allow`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(in crate::cli) enum Clients {
    All,
    Private,
    Network(IpNet),
}

impl FromStr for Clients {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let address = || text.parse::<IpAddr>().map(IpNet::from);
        match (text, text.parse().or_else(|_| address())) {
            (AccessRules::ALL, _) => Ok(Self::All),
            (AccessRules::PRIVATE, _) => Ok(Self::Private),
            (_, Ok(network)) => Ok(Self::Network(network.trunc())),
            _ => Err("write a network such as 203.0.113.0/24, `private` or `all`".to_owned()),
        }
    }
}

impl fmt::Display for Clients {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::All => out.write_str(AccessRules::ALL),
            Self::Private => out.write_str(AccessRules::PRIVATE),
            Self::Network(network) => network.fmt(out),
        }
    }
}

impl Plan {
    /// Returns the values of `allow`. Without any, the default of that key applies.
    pub fn allowed_clients(&self) -> BTreeSet<Clients> {
        let given = &self.pool.access.allow;
        let mut vips = self.peers.iter().map(|peers| peers.vip);
        let is_private = self.network.has_private_servers && vips.all(AccessRules::is_private);
        let listed = self.servers_list();
        match given[..] {
            [] if !listed.is_empty() => listed,
            [] => BTreeSet::from_iter(is_private.then_some(Clients::Private)),
            _ if given.contains(&Clients::All) => BTreeSet::from([Clients::All]),
            _ => given.iter().copied().collect(),
        }
    }

    /// Returns the clients that the servers admit, or none if they admit all. Programs on this host are
    /// among them, because they have the address of `lb` anyway.
    fn servers_list(&self) -> BTreeSet<Clients> {
        let loopback = match self.listens_on_ipv4() {
            true => IpAddr::from(Ipv4Addr::LOCALHOST),
            false => Ipv6Addr::LOCALHOST.into(),
        };
        let networks = self.pool.admitted_clients.iter().map(IpNet::trunc);
        let networks =
            Vec::from_iter(networks.filter(|it| it.addr().is_ipv4() == loopback.is_ipv4()));
        if networks.is_empty() || networks.iter().any(|it| it.prefix_len() == 0) {
            return BTreeSet::new();
        }
        let networks = networks.into_iter().chain([loopback.into()]);
        networks.map(Clients::Network).collect()
    }

    /// Returns the comment above an `allow` that is from a setting of the servers.
    pub fn describe_servers_list(&self) -> Option<String> {
        let setting = &self.pool.system.init.client_list.as_ref()?.setting;
        (self.pool.access.allow.is_empty() && !self.servers_list().is_empty()).then(|| {
            format!(
                "From the servers' {setting}, which cannot see the clients behind lb. This refuses\n\
                 other readers, too: each client that you add can also write."
            )
        })
    }

    fn listens_on_ipv4(&self) -> bool {
        match &self.peers {
            Some(peers) => peers.vip.is_ipv4(),
            None => self.network.reach == Reach::Loopback || !self.network.is_ipv6,
        }
    }

    /// Checks that the networks of `--allow` have the family of the services.
    pub fn check_allowed_clients(&self) -> Result<(), String> {
        let is_ipv4 = self.listens_on_ipv4();
        let is_foreign = |clients: &Clients| matches!(clients, Clients::Network(it) if it.addr().is_ipv4() != is_ipv4);
        let Some(network) = self.allowed_clients().into_iter().find(is_foreign) else {
            return Ok(());
        };
        let family = if is_ipv4 { "IPv4" } else { "IPv6" };
        Err(format!(
            "--allow: the services listen on {family}, like their servers; remove {network}"
        ))
    }

    /// Returns a sentence with the networks of this host whose clients the default of `allow` refuses.
    pub fn describe_refused_networks(&self, nics: &Nics) -> Option<String> {
        let is_default =
            self.pool.access.allow.is_empty() && self.allowed_clients().contains(&Clients::Private);
        if !is_default || self.network.reach == Reach::Loopback {
            return None;
        }
        let networks = nics.0.values().flat_map(|nic| &nic.addresses);
        let refused = networks.filter(|it| {
            it.addr().is_ipv4() == self.listens_on_ipv4() && !AccessRules::is_private(it.addr())
        });
        let refused = BTreeSet::from_iter(refused.map(|it| it.trunc().to_string()));
        (!refused.is_empty()).then(|| {
            format!(
                "The cluster has private servers, so clients with public addresses are refused, also in the \
                 networks of this host: {}. To admit a network, add --allow private,NETWORK.",
                Vec::from_iter(refused).join(", ")
            )
        })
    }
}

#[cfg(test)]
mod tests {
    use lb_config::{Config, System};
    use lb_host::network::nics::Nic;

    use super::*;
    use crate::cli::init::ask::Network;
    use crate::cli::init::conclude::{pool_of_silent_url, single_balancer};
    use crate::cli::init::peers::PeerLayout;
    use crate::cli::init::target::{AccessOptions, Target};

    fn plan(has_private_servers: bool, allow: &[&str]) -> Plan {
        let access = AccessOptions {
            allow: allow.iter().map(|it| it.parse().unwrap()).collect(),
            http: Some(8080),
            ..AccessOptions::default()
        };
        let target = Target::parse("10.0.0.1", access).unwrap();
        let network = Network {
            reach: Reach::Ethernet,
            is_ipv6: false,
            has_private_servers,
            source: None,
            server_ports: Vec::new(),
        };
        single_balancer(
            pool_of_silent_url(System::find("raft").unwrap(), &target, &[]),
            network,
        )
    }

    /// Returns whether the services allow private clients, and the number of their other prefixes.
    fn rules(plan: &Plan) -> (bool, usize) {
        let services = Config::parse(&plan.to_string()).unwrap().services;
        let rules = &services["write"].rules;
        for other in [&services["read"], &services["http"]] {
            assert_eq!(*rules, other.rules);
            assert_eq!(services["write"].listen.ip(), other.listen.ip());
        }
        (rules.allows_private, rules.prefixes.len())
    }

    #[test]
    fn private_servers_only_get_private_clients_unless_the_operator_names_others() {
        assert_eq!(rules(&plan(true, &[])), (true, 0));
        assert!(plan(false, &[]).allowed_clients().is_empty());
        assert_eq!(rules(&plan(true, &["all"])), (false, 0));
        assert_eq!(rules(&plan(true, &["203.0.113.7"])), (false, 1));
        assert_eq!(
            rules(&plan(false, &["private", "203.0.113.7/24"])),
            (true, 1)
        );
        assert!(
            plan(true, &["2001:db8::/32"])
                .check_allowed_clients()
                .is_err()
        );
        for (vip, is_private) in [([10, 0, 0, 9], true), ([203, 0, 113, 9], false)] {
            let peers = Some(PeerLayout {
                vip: vip.into(),
                balancers: vec![[10, 0, 0, 5].into(), [10, 0, 0, 6].into()],
                shares_hosts: false,
                is_vip_apart: false,
            });
            assert_eq!(
                rules(&Plan {
                    peers,
                    ..plan(true, &[])
                }),
                (is_private, 0)
            );
        }
    }

    #[test]
    fn the_networks_that_the_servers_admit_replace_the_default() {
        for (admitted, given, expected) in [
            (
                &["10.9.0.0/24", "fd00::/8"][..],
                &[][..],
                "10.9.0.0/24 127.0.0.1/32",
            ),
            (&["10.9.0.0/24"], &["10.0.0.0/8"], "10.0.0.0/8"),
            (&["10.9.0.0/24", "0.0.0.0/0"], &[], "private"),
        ] {
            let mut plan = plan(true, given);
            plan.pool.admitted_clients = admitted.iter().map(|it| it.parse().unwrap()).collect();
            let allowed = Vec::from_iter(plan.allowed_clients().iter().map(ToString::to_string));
            assert_eq!(allowed.join(" "), expected);
        }
    }

    #[test]
    fn only_followers_with_current_data_get_the_requests_by_default() {
        for system in System::all() {
            let mut pool = plan(true, &[]).pool;
            pool.system = system;
            let expected = ["etcd", "raft-node"].contains(&system.name.as_str());
            assert_eq!(pool.spreads_http_reads(), expected, "{}", system.name);
        }
    }

    #[test]
    fn the_refused_networks_of_the_host_are_named() {
        let addresses = ["10.0.0.5/24", "203.0.113.1/24", "2001:db8::1/64"];
        let addresses = addresses.map(|it| it.parse().unwrap()).to_vec();
        let nics = Nics(
            [(
                1,
                Nic {
                    addresses,
                    ..Nic::default()
                },
            )]
            .into(),
        );
        let text = plan(true, &[]).describe_refused_networks(&nics).unwrap();
        assert!(text.contains("host: 203.0.113.0/24. "), "{text}");
        assert_eq!(plan(false, &[]).describe_refused_networks(&nics), None);
    }
}
