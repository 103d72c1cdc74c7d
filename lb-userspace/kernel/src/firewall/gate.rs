//! Tells the filter of the listeners where the proxy steps in, and which clients have a null route.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use aya::maps::lpm_trie::{Key, LpmTrie};
use aya::maps::{MapData, MapError};
use ipnet::IpNet;
use lb_common::tables::firewall::{Detour, OTHER_NICS};
use lb_common::tables::peers::LOOPBACK;
use lb_common::tables::service::Listener;
use lb_common::wire::addr::{Ipv6, Port};
use lb_config::{Config, LocalClients};
use lb_host::network::nics::{Coverage, NicUpdates, Nics};
use lb_host::network::routes::RouteUpdates;
use parking_lot::Mutex;
use tokio::task::JoinSet;
use tracing::warn;

use crate::load::{Datapath, OpenError};
use crate::mirror::Mirror;
use crate::tables::mapped_address;

/// Keeps FALLBACKS, NIC_DETOURS and NULL_ROUTES up to date, until it is dropped.
pub struct Gate {
    fallbacks: Mutex<Mirror<Listener<Ipv6>, u8>>,
    nic_detours: Arc<Mutex<NicDetours>>,
    null_routes: Arc<Mutex<NullRoutes>>,
    nics: NicUpdates,
    _task: JoinSet<()>,
}

impl Gate {
    /// Writes the maps. Returns `None` if `datapath` bypasses the firewall.
    ///
    /// # Errors
    /// No file descriptor is free.
    pub fn start(
        datapath: &Datapath,
        config: &Config,
        mut nics: NicUpdates,
        mut routes: RouteUpdates,
    ) -> Result<Option<Self>, OpenError> {
        if !datapath.obeys_firewall() {
            return Ok(None);
        }
        let null_routes = Arc::new(Mutex::new(NullRoutes {
            map: datapath.reopen_typed_map("NULL_ROUTES")?,
            content: BTreeMap::new(),
            routes: routes.clone(),
            proxied: BTreeSet::new(),
        }));
        let nic_detours = Arc::new(Mutex::new(NicDetours {
            map: Mirror::open(datapath, "NIC_DETOURS")?,
            interfaces: config.interfaces.clone(),
            serves_others: false,
            serves_host: config.cgroup == LocalClients::SameNetwork,
        }));
        let mut gate = Self {
            fallbacks: Mutex::new(Mirror::open(datapath, "FALLBACKS")?),
            nic_detours: Arc::clone(&nic_detours),
            null_routes: Arc::clone(&null_routes),
            nics: nics.clone(),
            _task: JoinSet::new(),
        };
        gate.configure(config);
        gate._task.spawn(async move {
            loop {
                tokio::select! {
                    Ok(()) = nics.changed() => nic_detours.lock().update(&nics.borrow()),
                    Ok(()) = routes.changed() => {
                        log_failure("NULL_ROUTES", null_routes.lock().update());
                    }
                    else => return,
                }
            }
        });
        Ok(Some(gate))
    }

    /// Leaves the clients in these networks to the host's TCP, like those with a null route.
    pub fn set_proxied_networks(&self, networks: BTreeSet<IpNet>) {
        let mut null_routes = self.null_routes.lock();
        if null_routes.proxied != networks {
            null_routes.proxied = networks;
            log_failure("NULL_ROUTES", null_routes.update());
        }
    }

    /// Applies a configuration.
    pub fn configure(&self, config: &Config) {
        let services = config.listening_services();
        let services = services.filter(|service| config.has_fallback(service));
        let listeners = services
            .map(|it| it.listen)
            .chain(config.wildcard_sockets())
            .map(|listen| {
                (
                    Listener::new(mapped_address(listen.ip()), Port::new(listen.port())),
                    1,
                )
            });
        log_failure(
            "FALLBACKS",
            self.fallbacks.lock().replace(listeners.collect()),
        );
        let mut nic_detours = self.nic_detours.lock();
        nic_detours.serves_others = config.has_default_interfaces;
        nic_detours.update(&self.nics.borrow());
    }
}

struct NicDetours {
    map: Mirror<u32, u8>,
    interfaces: Vec<String>,
    /// False if the file has a list of interfaces.
    serves_others: bool,
    /// False if the file limits the programs on this host that may connect.
    serves_host: bool,
}

impl NicDetours {
    fn update(&mut self, nics: &Nics) {
        let has_hook = |&&index: &&u32| nics.coverage(index, &self.interfaces) == Coverage::Full;
        let with_hook = nics.0.keys().filter(has_hook);
        let with_hook = with_hook.map(|&index| (index, Detour::REDIRECTED.0));
        let allow = |is_served, detour: Detour| if is_served { detour } else { Detour::NONE }.0;
        let others = [
            (LOOPBACK, allow(self.serves_host, Detour::LOCAL)),
            (OTHER_NICS, allow(self.serves_others, Detour::OTHER_NIC)),
        ];
        log_failure(
            "NIC_DETOURS",
            self.map.replace(with_hook.chain(others).collect()),
        );
    }
}

/// NULL_ROUTES, and a copy of its content.
struct NullRoutes {
    map: LpmTrie<MapData, [u32; 4], u8>,
    content: BTreeMap<IpNet, bool>,
    routes: RouteUpdates,
    proxied: BTreeSet<IpNet>,
}

impl NullRoutes {
    fn update(&mut self) -> Result<(), MapError> {
        let mut wanted = self.routes.borrow().null.clone();
        wanted.retain(|route, _| !self.proxied.iter().any(|it| it.contains(route)));
        wanted.extend(self.proxied.iter().map(|it| (it.trunc(), true)));
        let key = |network: IpNet| {
            let bits = 128 - network.max_prefix_len() + network.prefix_len();
            Key::new(bits.into(), mapped_address(network.addr()).0)
        };
        for (network, _) in (self.content).extract_if(.., |it, _| !wanted.contains_key(it)) {
            self.map.remove(&key(network))?;
        }
        // Backwards, so that a null route comes after its exceptions.
        for (&network, &is_null) in wanted.iter().rev() {
            if self.content.get(&network) != Some(&is_null) {
                self.map.insert(&key(network), &u8::from(is_null), 0)?;
                self.content.insert(network, is_null);
            }
        }
        Ok(())
    }
}

fn log_failure(map: &str, result: Result<(), MapError>) {
    if let Err(error) = result {
        warn!(map, %error, "cannot write all entries of a map");
    }
}
