//! Services that listen on all addresses of the host, such as `*:5000`. The kernel's tables only
//! have specific addresses, so such a service gets a listener for each address.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};

use lb_common::tables::service::ServiceId;
use lb_common::tables::target::TargetId;

use crate::base::name::ServiceName;
use crate::model::{Config, LocalClients, Service};

/// Maximum number of addresses of each family. A node of Kubernetes can have thousands.
const WILDCARD_ADDRESSES_MAX: usize = lb_common::tables::siblings::SIBLINGS_MAX as usize - 1;

/// Returns the same port at all addresses of the same family.
pub const fn wildcard_of(listen: SocketAddr) -> SocketAddr {
    let any = match listen {
        SocketAddr::V4(_) => IpAddr::V4(Ipv4Addr::UNSPECIFIED),
        SocketAddr::V6(_) => IpAddr::V6(Ipv6Addr::UNSPECIFIED),
    };
    SocketAddr::new(any, listen.port())
}

impl Config {
    /// Returns the services without the further listeners of wildcards.
    pub fn configured_services(&self) -> impl Iterator<Item = &Service> + Clone {
        self.services.values().filter(|it| !it.name.has_address())
    }

    /// Returns the services whose names start with `name`. These include all its listeners.
    pub fn services_with_prefix(&self, name: &ServiceName) -> impl Iterator<Item = &Service> {
        let from_name = self.services.range::<ServiceName, _>(name..);
        from_name
            .map(|(_, service)| service)
            .take_while(|service| service.name.as_str().starts_with(name.as_str()))
    }

    /// Returns the listeners of each expanded wildcard. The one with the name of the service comes first.
    pub fn wildcard_listeners(&self) -> BTreeMap<SocketAddr, Vec<SocketAddr>> {
        let mut wildcards = BTreeMap::<_, Vec<_>>::new();
        for service in self.services.values().filter(|it| it.is_wildcard) {
            wildcards
                .entry(wildcard_of(service.listen))
                .or_default()
                .push(service.listen);
        }
        wildcards
    }

    /// Returns the wildcards for which one socket can listen, so that the proxy serves the addresses
    /// that the tables lack. No other service, and no server on this host, may need their port.
    pub fn wildcard_sockets(&self) -> BTreeSet<SocketAddr> {
        let (mut wanted, mut taken) = (BTreeSet::new(), BTreeSet::new());
        for service in self.listening_services() {
            // Local programs that the file excludes must be refused, and not time out.
            let has_proxy = service.mode.is_proxy()
                || self.has_fallback(service) && self.cgroup == LocalClients::SameNetwork;
            match service.is_wildcard && has_proxy {
                true => wanted.insert(wildcard_of(service.listen)),
                false => taken.insert(wildcard_of(service.listen)),
            };
            let servers = self
                .pools
                .get(&service.pool)
                .into_iter()
                .flat_map(|it| &it.servers);
            let servers =
                servers.flat_map(|it| [service.server_address(it.address), it.check_address]);
            taken.extend(servers.filter(|it| it.ip().is_loopback()).map(wildcard_of));
        }
        &wanted - &taken
    }

    /// Returns how many addresses each wildcard can have in the tables, beside the loopback address.
    /// Half of the targets stay free for changes.
    pub fn wildcard_room(&self) -> usize {
        let services = self.configured_services();
        let servers = |it: &Service| self.pools.get(&it.pool).map_or(0, |it| it.servers.len());
        let room = |capacity: u32, size: &dyn Fn(&Service) -> usize| {
            let sum = |is_wildcard| -> usize {
                services
                    .clone()
                    .filter(|it| it.vip().is_none() == is_wildcard)
                    .map(size)
                    .sum()
            };
            (capacity as usize).saturating_sub(sum(false)) / sum(true).max(1)
        };
        let room = room(ServiceId::CAPACITY, &|_| 1).min(room(TargetId::CAPACITY / 2, &servers));
        room.saturating_sub(1).clamp(1, WILDCARD_ADDRESSES_MAX)
    }

    /// Returns the configuration with a listener for each of the host's `addresses`, in place of
    /// each wildcard. The first listener keeps the name of the service. The others are named like
    /// `write@10.0.0.5`, so that their names do not change if addresses come and go.
    ///
    /// A service with a specific address has priority.
    #[must_use]
    pub fn expand_wildcards(mut self, addresses: &[IpAddr]) -> Self {
        let room = self.wildcard_room();
        let is_wildcard = |_: &_, service: &mut Service| service.listen.ip().is_unspecified();
        let wildcards: Vec<_> = self.services.extract_if(.., is_wildcard).collect();
        if wildcards.is_empty() {
            return self;
        }
        let services = self.services.values();
        let taken: BTreeSet<SocketAddr> = services.map(|service| service.listen).collect();
        for (name, service) in wildcards {
            let addresses = self.addresses_for(&service, addresses, room).into_iter();
            let listeners = addresses.map(|ip| SocketAddr::new(ip, service.listen.port()));
            for (index, listen) in listeners.filter(|free| !taken.contains(free)).enumerate() {
                let name = match index {
                    0 => name.clone(),
                    _ => name.at_address(listen.ip()),
                };
                let listener = Service {
                    name: name.clone(),
                    listen,
                    is_wildcard: true,
                    ..service.clone()
                };
                self.services.insert(name, listener);
            }
        }
        self
    }

    /// Returns the addresses with the family of the service's wildcard. The loopback address is only
    /// left out if no program can use it, and there is another address.
    fn addresses_for(&self, service: &Service, addresses: &[IpAddr], room: usize) -> Vec<IpAddr> {
        let wildcard = service.listen.ip();
        let mut seen = BTreeSet::new();
        let addresses = addresses.iter().copied().filter(|address| {
            address.is_ipv4() == wildcard.is_ipv4()
                && !address.is_loopback()
                && seen.insert(*address)
        });
        let mut addresses: Vec<IpAddr> = addresses.take(room).collect();
        if addresses.is_empty() || self.cgroup != LocalClients::None || service.mode.is_proxy() {
            addresses.push(match wildcard {
                IpAddr::V4(_) => Ipv4Addr::LOCALHOST.into(),
                IpAddr::V6(_) => Ipv6Addr::LOCALHOST.into(),
            });
        }
        addresses
    }

    /// Checks that no expanded wildcard has the address of a server on this host. The service would
    /// get the connections for that server, including its health checks.
    ///
    /// # Errors
    /// The description of the first such service, with the fix.
    pub fn check_wildcard_loops(&self) -> Result<(), String> {
        let mut wildcards = self.services.values().filter(|service| service.is_wildcard);
        if wildcards.clone().next().is_none() {
            return Ok(());
        }
        let servers = self.pools.values().flat_map(|pool| &pool.servers);
        let direct = servers.flat_map(|server| [server.address, server.check_address]);
        let services = self.services.values();
        let with_other_port = services.filter(|service| service.server_port.is_some());
        let with_other_port = with_other_port.flat_map(|service| {
            let pool = self.pools.get(&service.pool).into_iter();
            let servers = pool.flat_map(|pool| &pool.servers);
            servers.map(|server| service.server_address(server.address))
        });
        let used: BTreeSet<SocketAddr> = direct.chain(with_other_port).collect();
        match wildcards.find(|service| used.contains(&service.listen)) {
            None => Ok(()),
            Some(Service { name, listen, .. }) => Err(format!(
                "service {} listens on all addresses, but {listen} is a server on this host; \
                 choose another port, or a VIP",
                name.without_address()
            )),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn expand(top: &str, services: &str, addresses: &[&str]) -> Config {
        let text = format!("{top}\n[pool.p]\nserver = \"10.0.0.1:80\"\n{services}");
        let addresses: Vec<IpAddr> = addresses.iter().map(|ip| ip.parse().unwrap()).collect();
        Config::parse(&text).unwrap().expand_wildcards(&addresses)
    }

    fn service(name: &str, listen: &str) -> String {
        format!("[service.{name}]\nlisten = \"{listen}\"\npool = \"p\"\nroute = \"any\"\n")
    }

    fn listeners(config: &Config) -> Vec<String> {
        let services = config.services.values();
        let listeners = services.map(|service| format!("{} {}", service.name, service.listen));
        listeners.collect()
    }

    #[test]
    fn each_address_of_the_family_gets_a_listener() {
        let addresses = ["10.0.0.9", "fd00::9", "10.0.0.5", "10.0.0.9"];
        let config = expand("", &service("s", "*:81"), &addresses);
        let expected = [
            "s 10.0.0.9:81",
            "s@10.0.0.5 10.0.0.5:81",
            "s@127.0.0.1 127.0.0.1:81",
        ];
        assert_eq!(listeners(&config), expected);
        assert_eq!(config.check_wildcard_loops(), Ok(()));
    }

    #[test]
    fn a_specific_address_has_priority() {
        let services = service("s", ":81") + &service("t", "10.0.0.9:81");
        let config = expand("cgroup = \"none\"", &services, &["10.0.0.9", "10.0.0.5"]);
        assert_eq!(listeners(&config), ["s 10.0.0.5:81", "t 10.0.0.9:81"]);
    }

    #[test]
    fn the_service_exists_on_a_host_without_addresses() {
        let config = expand("cgroup = \"none\"", &service("s", "*:81"), &[]);
        assert_eq!(listeners(&config), ["s 127.0.0.1:81"]);
    }

    #[test]
    fn a_server_on_this_host_needs_another_port() {
        let on_own_host = |listen| expand("", &service("s", listen), &["10.0.0.9", "10.0.0.1"]);
        assert_eq!(on_own_host("*:81").check_wildcard_loops(), Ok(()));
        let error = on_own_host("*:80").check_wildcard_loops().unwrap_err();
        assert!(error.starts_with("service s listens on all addresses, but 10.0.0.1:80"));
    }
}
