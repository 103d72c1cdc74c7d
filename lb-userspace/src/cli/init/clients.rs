//! Selects the clients that the services allow, so that they do not open private servers to the internet.

use std::collections::BTreeSet;
use std::fmt;
use std::net::IpAddr;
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
            ("all", _) => Ok(Self::All),
            (AccessRules::PRIVATE, _) => Ok(Self::Private),
            (_, Ok(network)) => Ok(Self::Network(network.trunc())),
            _ => Err("write a network such as 203.0.113.0/24, `private` or `all`".to_owned()),
        }
    }
}

impl fmt::Display for Clients {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::All => out.write_str("all"),
            Self::Private => out.write_str(AccessRules::PRIVATE),
            Self::Network(network) => network.fmt(out),
        }
    }
}

impl Plan {
    /// Returns the values of `allow`. Without any, all clients can connect.
    pub fn allowed_clients(&self) -> BTreeSet<Clients> {
        let given = &self.pool.access.allow;
        let mut vips = self.peers.iter().map(|peers| peers.vip);
        let is_private = self.network.has_private_servers && vips.all(AccessRules::is_private);
        match given[..] {
            [] => BTreeSet::from_iter(is_private.then_some(Clients::Private)),
            _ if given.contains(&Clients::All) => BTreeSet::new(),
            _ => given.iter().copied().collect(),
        }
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
        let is_default = self.pool.access.allow.is_empty() && !self.allowed_clients().is_empty();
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
                "The servers are private, so clients with public addresses are refused, also in the \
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
        assert_eq!(rules(&plan(false, &[])), (false, 0));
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
