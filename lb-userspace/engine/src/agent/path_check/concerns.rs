//! What `lb status` says about broken paths, and about services that wait for a probe.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use lb_api::{Concern, Urgency};
use lb_config::{Mode, PoolName, Service};

use crate::agent::Agent;
use crate::host_rules::{NOT_REPLICATED, list};

/// The servers that one source address does not reach.
#[derive(Default)]
struct Unreached<'a> {
    servers: BTreeSet<String>,
    pools: BTreeSet<&'a PoolName>,
}

impl Agent {
    /// Returns a warning for each source address that has a broken path.
    pub(crate) fn broken_path_concerns(&self) -> Vec<Concern> {
        let mut by_source: BTreeMap<IpAddr, Unreached<'_>> = BTreeMap::new();
        for (path, entry) in self.path_check.broken() {
            let unreached = by_source.entry(path.source).or_default();
            for (pool, server) in &entry.servers {
                let name = format!("{pool}/{server} at {}", path.server);
                unreached.servers.insert(name);
                unreached.pools.insert(pool);
            }
        }
        let ports = &self.config.snat.ports;
        let concerns = by_source.into_iter().map(|(source, unreached)| Concern {
            // A service that has no other server gets an urgent message of its own.
            urgency: Urgency::Soon,
            what: format!(
                "The kernel path does not reach {} from the source address {source}, although this \
                 host does.",
                list(&unreached.servers)
            ),
            mend: format!(
                "The firewalls of the server and of the network must admit {source} with the source \
                 ports {}-{}, and the replies. The kernel path also bypasses the SNAT rules of this \
                 host; `snat.address` replaces them. {}",
                ports.start(),
                ports.end(),
                self.describe_effect(&unreached.pools)
            ),
            manual: "guides/path-check.md#repair-a-broken-path".to_owned(),
        });
        concerns.collect()
    }

    /// Returns a note about those of the `distrusted` services that no warning explains.
    pub(crate) fn untested_path_note(&self, distrusted: &[&Service]) -> Option<Concern> {
        let broken = self.path_check.broken();
        let servers = broken.flat_map(|(_, entry)| &entry.servers);
        let warned_pools: BTreeSet<&PoolName> = servers.map(|(pool, _)| pool).collect();
        let waiting = distrusted
            .iter()
            .filter(|service| !warned_pools.contains(&service.pool));
        let names = waiting.map(|service| service.name.without_address().to_string());
        let names: BTreeSet<String> = names.collect();
        (!names.is_empty()).then(|| Concern {
            urgency: Urgency::Note,
            what: format!(
                "The proxy serves {}, because not all servers have answered the path check yet.",
                list(&names)
            ),
            mend: "New connections take the kernel path as soon as they have.".to_owned(),
            manual: "reference/path-probes.md#the-probes".to_owned(),
        })
    }

    /// Says what happens to the clients of these pools.
    fn describe_effect(&self, pools: &BTreeSet<&PoolName>) -> String {
        let (mut proxied, mut has_exposed_service) = (BTreeSet::new(), false);
        for service in self.config.services.values() {
            if service.mode != Mode::Nat || !pools.contains(&service.pool) {
                continue;
            }
            has_exposed_service |= !self.config.may_take_proxy(service);
            if self.present_mode(service) == Mode::Proxy {
                proxied.insert(service.name.without_address().to_string());
            }
        }
        if has_exposed_service {
            return "Clients of such a server time out: the proxy does not step in with \
                    `interface`, `firewall = \"bypass\"` or `proxy_fallback = false`."
                .to_owned();
        }
        let effect = if proxied.is_empty() {
            "The proxy will serve a service while it uses such a server.".to_owned()
        } else {
            format!("Meanwhile, the proxy serves {}.", list(&proxied))
        };
        if self.config.peers.is_some() {
            return format!("{effect} {NOT_REPLICATED}");
        }
        effect
    }
}
