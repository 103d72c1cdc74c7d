//! Services that listen on all addresses of the host, such as `*:5000`. The kernel's tables only
//! have specific addresses, so such a service gets a listener for each address.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};

use lb_common::tables::service::ServiceId;
use lb_common::tables::target::TargetId;

use crate::base::name::ServiceName;
use crate::model::{Config, LocalClients, Service, ServiceKind};

/// Maximum number of addresses of each family. A node of Kubernetes can have thousands.
const WILDCARD_ADDRESSES_MAX: usize = lb_common::tables::siblings::SIBLINGS_MAX as usize - 1;

/// The room in the tables for further listeners.
struct FreeEntries {
    services: usize,
    targets: usize,
}

impl FreeEntries {
    /// Reserves the entries of a listener with so many `servers`. Returns false if they do not fit.
    fn reserve(&mut self, servers: usize) -> bool {
        let fits = self.services > 0 && self.targets >= servers;
        if fits {
            self.services -= 1;
            self.targets -= servers;
        }
        fits
    }
}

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
        self.services.values().filter(|it| it.is_configured())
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
    fn wildcard_room(&self) -> usize {
        let services = self.configured_services();
        let reads = services.clone().filter_map(Service::separate_reads).count();
        let room = |capacity: usize, size: &dyn Fn(&Service) -> usize| {
            let sum = |is_wildcard| -> usize {
                services
                    .clone()
                    .filter(|it| it.vip().is_none() == is_wildcard)
                    .map(size)
                    .sum()
            };
            capacity.saturating_sub(sum(false)) / sum(true).max(1)
        };
        let for_services = room((ServiceId::CAPACITY as usize).saturating_sub(reads), &|_| 1);
        let for_targets = room(TargetId::CAPACITY as usize / 2, &|it| {
            self.count_servers(it)
        });
        let room = for_services.min(for_targets);
        room.saturating_sub(1).clamp(1, WILDCARD_ADDRESSES_MAX)
    }

    fn count_servers(&self, service: &Service) -> usize {
        self.pools
            .get(&service.pool)
            .map_or(0, |it| it.servers.len())
    }

    /// Returns the room that is left if each service has one listener, and its entry for reads.
    fn free_entries(&self) -> FreeEntries {
        let mut free = FreeEntries {
            services: ServiceId::CAPACITY as usize,
            // Target ID 0 is reserved.
            targets: TargetId::CAPACITY as usize - 1,
        };
        for service in self.configured_services() {
            let entries = 1 + usize::from(service.separate_reads().is_some());
            free.services = free.services.saturating_sub(entries);
            free.targets = (free.targets).saturating_sub(entries * self.count_servers(service));
        }
        free
    }

    /// Returns the configuration with a listener for each of the host's `addresses`, in place of
    /// each wildcard. The first listener keeps the name of the service. The others are named like
    /// `write@10.0.0.5`, so that their names do not change if addresses come and go.
    ///
    /// A service with a specific address has priority. Further listeners for which the tables have no room
    /// are left out, even that of the loopback address, and set [`Config::omits_addresses`].
    #[must_use]
    pub fn expand_wildcards(mut self, addresses: &[IpAddr]) -> Self {
        let (room, mut free) = (self.wildcard_room(), self.free_entries());
        let is_wildcard = |_: &_, service: &mut Service| service.listen.ip().is_unspecified();
        let wildcards: Vec<_> = self.services.extract_if(.., is_wildcard).collect();
        if wildcards.is_empty() {
            return self;
        }
        let services = self.services.values();
        let taken: BTreeSet<SocketAddr> = services.map(|service| service.listen).collect();
        for (name, service) in wildcards {
            let mut addresses = addresses_of_family(addresses, service.listen.ip());
            self.omits_addresses |= addresses.len() > room;
            addresses.truncate(room);
            if addresses.is_empty() || self.serves_loopback(&service) {
                addresses.push(match service.listen {
                    SocketAddr::V4(_) => Ipv4Addr::LOCALHOST.into(),
                    SocketAddr::V6(_) => Ipv6Addr::LOCALHOST.into(),
                });
            }
            let addresses = addresses.into_iter();
            let listeners = addresses.map(|ip| SocketAddr::new(ip, service.listen.port()));
            for (index, listen) in listeners.filter(|it| !taken.contains(it)).enumerate() {
                let (name, kind) = match index {
                    0 => (name.clone(), ServiceKind::Configured),
                    _ if free.reserve(self.count_servers(&service)) => {
                        (name.at_address(listen.ip()), ServiceKind::FurtherListener)
                    }
                    _ => {
                        self.omits_addresses = true;
                        break;
                    }
                };
                let listener = Service {
                    name: name.clone(),
                    kind,
                    listen,
                    is_wildcard: true,
                    ..service.clone()
                };
                self.services.insert(name, listener);
            }
        }
        self
    }

    /// Returns true if a program can reach the service at the loopback address.
    fn serves_loopback(&self, service: &Service) -> bool {
        self.cgroup != LocalClients::None || service.mode.is_proxy()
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

/// Returns the addresses with the family of `wildcard`, in their order, without loopback addresses and duplicates.
fn addresses_of_family(addresses: &[IpAddr], wildcard: IpAddr) -> Vec<IpAddr> {
    let mut seen = BTreeSet::new();
    let addresses = addresses.iter().copied().filter(|address| {
        address.is_ipv4() == wildcard.is_ipv4() && !address.is_loopback() && seen.insert(*address)
    });
    addresses.collect()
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
    fn further_listeners_only_take_the_room_that_is_left() {
        let reads = "mode = 'http'\nreads = 'replicas-first'";
        for (ports, servers, keys, addresses, entries, omits) in [
            (2048, 1, "", 1, 4096, false),
            (2049, 1, "", 1, 4096, true),
            (4096, 1, "", 1, 4096, true),
            (4096, 1, "", 0, 4096, false),
            (2048, 1, reads, 1, 4096, true),
            // Each port has two addresses, the loopback address and its reads.
            (1000, 1, reads, 3, 4000, true),
            (1000, 16, "", 1, 2000, false),
            (1000, 20, "", 1, 32_767 / 20, true),
        ] {
            let servers = Vec::from_iter((1..=servers).map(|it| format!("10.0.0.{it}")));
            let text = format!(
                "pool.p = {{ system = 'raft', server = {servers:?} }}
                [service.s]\nlisten = '*:1-{ports}'\npool = 'p'\nroute = 'leader'\n{keys}"
            );
            let addresses = Vec::from_iter((0..addresses).map(|it| IpAddr::from([10, 0, 1, it])));
            let config = Config::parse(&text).unwrap().expand_wildcards(&addresses);
            let config = config.expand_reads();
            assert_eq!(config.configured_services().count(), ports, "{text}");
            let found = (config.services.len(), config.omits_addresses);
            assert_eq!(found, (entries, omits), "{text}");
        }
    }

    #[test]
    fn a_server_on_this_host_needs_another_port() {
        let on_own_host = |listen| expand("", &service("s", listen), &["10.0.0.9", "10.0.0.1"]);
        assert_eq!(on_own_host("*:81").check_wildcard_loops(), Ok(()));
        let error = on_own_host("*:80").check_wildcard_loops().unwrap_err();
        assert!(error.starts_with("service s listens on all addresses, but 10.0.0.1:80"));
    }
}
