//! Finds settings of this host that affect clients, although lb and the servers work.

mod firewall;
mod ipsec;
mod missed_clients;
mod netlink;
mod other_nics;
mod rules;
mod shadowed_ports;
mod source_ports;

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::ops::RangeInclusive;
use std::sync::Arc;
use std::time::Duration;

use lb_api::{Concern, Urgency};
use lb_config::{Config, Firewall, Hook, Mode};
pub use missed_clients::{MissedClients, describe_fix};
use parking_lot::Mutex;
pub use rules::{ConnectHook, predict_rule_concerns, watch_rules};
use source_ports::ReservedPorts;
pub use source_ports::SparePorts;
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::sleep;
use tracing::{info, warn};

use super::hook::{HookAdvice, LINK_WARNING};
use super::nics::{NicUpdates, Nics};
use super::{default_interfaces, lro};

/// Time between two checks.
const CHECK_INTERVAL: Duration = Duration::from_secs(10);

/// The part of the configuration that the checks need.
#[derive(Clone, Debug, PartialEq, Eq)]
struct Settings {
    /// Empty if only processes of this host are load-balanced.
    interfaces: Vec<String>,
    /// VIPs and ports of the services.
    listeners: BTreeSet<SocketAddr>,
    /// Those of `listeners` that refuse the clients behind other NICs.
    exclusive_listeners: BTreeSet<SocketAddr>,
    /// The addresses and ports of the proxied services.
    proxied: BTreeSet<SocketAddr>,
    /// The servers that have the port of a service.
    servers: BTreeSet<SocketAddr>,
    firewall: Firewall,
    /// The source ports for connections to servers. `None` if they need not be reserved, because
    /// all source addresses are VIPs, or only the proxy is used.
    snat_ports: Option<RangeInclusive<u16>>,
}

impl Settings {
    fn of(config: &Config) -> Self {
        // The proxy's connections pass the host's firewall, and arrive through any interface.
        let services = || (config.services.values()).filter(|service| !service.mode.is_proxy());
        let may_collide = services().next().is_some() && !config.sends_only_from_vips();
        let ports: BTreeSet<u16> = services().map(|service| service.listen.port()).collect();
        let servers = services().flat_map(|service| {
            let pool = config.pools.get(&service.pool).into_iter();
            let servers = pool.flat_map(|pool| &pool.servers);
            servers.map(|server| service.server_address(server.address))
        });
        Self {
            interfaces: config.interfaces.clone(),
            listeners: services().map(|service| service.listen).collect(),
            exclusive_listeners: services()
                .filter(|service| !config.serves_other_interfaces(service))
                .map(|service| service.listen)
                .collect(),
            proxied: config
                .listening_services()
                .filter(|service| service.mode.is_proxy())
                .map(|service| service.listen)
                .collect(),
            servers: servers
                .filter(|server| ports.contains(&server.port()))
                .collect(),
            firewall: config.firewall,
            snat_ports: may_collide.then(|| config.snat.ports.clone()),
        }
    }
}

/// Returns the warnings about other programs that an agent with `config` would have. An agent that runs
/// now has the listeners at `own`.
#[must_use]
pub fn predict_concerns(config: &Config, nics: &Nics, own: &[SocketAddr]) -> Vec<Concern> {
    let settings = Settings::of(config);
    let mut concerns = Vec::from_iter(shadowed_ports::check(nics, &settings));
    concerns.extend(shadowed_ports::predict_conflict(config, own));
    concerns
}

/// Returns `config` with the interfaces and the hook that an agent would try first, and whether these
/// interfaces are cards.
async fn predict_hook(config: &Config, nics: &Nics) -> (Config, Hook, bool) {
    let mut config = config.clone();
    if config.needs_default_interfaces() {
        config.interfaces = default_interfaces::select(&config, nics).await;
        config.has_default_interfaces = true;
    }
    let advice = HookAdvice::read(&config, nics, false).await;
    let hook = Some(config.hook).filter(|&hook| hook != Hook::Auto);
    (config, hook.unwrap_or(advice.hook), advice.has_card)
}

/// Returns a warning if LRO would hinder an agent with `config`.
pub async fn predict_lro_concern(config: &Config, nics: &Nics) -> Option<Concern> {
    let (config, hook, _) = predict_hook(config, nics).await;
    let merging = lro::predict(&config, nics);
    let concern = merging.concern(&config)?;
    match hook {
        Hook::Tc => Some(concern),
        Hook::XdpNative => Some(Concern {
            urgency: Urgency::Note,
            what: format!("{merging}, which TC cannot forward, and some drivers refuse XDP then."),
            ..concern
        }),
        // The kernel switches LRO off for generic XDP.
        _ => None,
    }
}

/// Returns a warning if an agent with `config` would attach native XDP to a card.
pub async fn predict_hook_concern(config: &Config, nics: &Nics) -> Option<Concern> {
    let (config, hook, has_card) = predict_hook(config, nics).await;
    (hook == Hook::XdpNative && has_card).then(|| Concern {
        urgency: Urgency::Note,
        what: format!(
            "lb will attach native XDP to {}:",
            config.interfaces.join(", ")
        ),
        mend: format!("{LINK_WARNING}."),
        manual: "guides/network.md#hooks".to_owned(),
    })
}

/// Returns a warning if the servers would have to answer to a VIP in another network.
pub async fn predict_source_concern(config: &Config, nics: &Nics) -> Option<Concern> {
    let balancers = config
        .peers
        .as_ref()
        .map_or(&[][..], |peers| &peers.balancers);
    let services = config.services.values().filter(|it| it.mode == Mode::Nat);
    for (service, vip) in services.filter_map(|it| Some((it, it.vip()?))) {
        let servers = config.pools.get(&service.pool)?.servers.iter();
        let servers = Vec::from_iter(servers.map(|server| server.address.ip()));
        if config.snat.addresses.contains(&vip)
            && default_interfaces::are_apart(vip, &servers, balancers, nics).await
        {
            return Some(Concern {
                urgency: Urgency::Soon,
                what: format!("The servers of {} must answer to {vip}, but are in another network.", service.name),
                mend: "Unless they have a route to it, set `snat.address` to a free address in their network, \
                       and run `lb init --keepalived` again; or set `mode = \"proxy\"`.".to_owned(),
                manual: "reference/peers.md#source-address".to_owned(),
            });
        }
    }
    None
}

/// The results of the checks.
#[derive(Debug)]
pub struct HostChecks {
    settings: watch::Sender<Settings>,
    concerns: watch::Receiver<Vec<Concern>>,
    reserved_ports: Arc<Mutex<ReservedPorts>>,
    missed_clients: MissedClients,
    /// The tasks that run the checks. They are aborted when the set is dropped.
    task: JoinSet<()>,
}

impl HostChecks {
    /// Starts the tasks that check the host. The clients that lb misses are added to
    /// `missed_clients`.
    #[must_use]
    pub fn start(config: &Config, nics: NicUpdates, missed_clients: MissedClients) -> Self {
        let (settings, receiver) = watch::channel(Settings::of(config));
        let (sender, concerns) = watch::channel(Vec::new());
        let reserved_ports = Arc::new(Mutex::new(ReservedPorts::default()));
        let checker = Checker {
            nics: nics.clone(),
            reserved_ports: Arc::clone(&reserved_ports),
        };
        let mut task = JoinSet::new();
        task.spawn(missed_clients.clone().watch(receiver.clone(), nics));
        task.spawn(checker.run(receiver, sender));
        Self {
            settings,
            concerns,
            reserved_ports,
            missed_clients,
            task,
        }
    }

    /// Checks the host again if the relevant part of the configuration has changed.
    pub fn configure(&self, config: &Config) {
        let new = Settings::of(config);
        self.settings.send_if_modified(|settings| {
            let has_changed = *settings != new;
            *settings = new;
            has_changed
        });
    }

    /// Returns the current messages for the operator.
    #[must_use]
    pub fn concerns(&self) -> Vec<Concern> {
        let mut concerns = self.missed_clients.concerns();
        concerns.extend_from_slice(&self.concerns.borrow());
        concerns
    }

    /// Ends the checks, and releases the source ports that they have reserved on the host.
    pub async fn stop(mut self) {
        // Wait for the end of the task, because it could reserve the ports again.
        self.task.shutdown().await;
        self.reserved_ports.lock().release();
    }
}

struct Checker {
    nics: NicUpdates,
    reserved_ports: Arc<Mutex<ReservedPorts>>,
}

impl Checker {
    /// Runs the checks until the receiver of the results is dropped.
    async fn run(
        self,
        mut settings: watch::Receiver<Settings>,
        results: watch::Sender<Vec<Concern>>,
    ) {
        let mut proxied = BTreeSet::new();
        while !results.is_closed() {
            let mut current = settings.borrow_and_update().clone();
            // The proxy may not have closed the listener of a service that has just left it.
            current.listeners.retain(|listen| !proxied.contains(listen));
            proxied.clone_from(&current.proxied);
            let concerns = self.check(&current);
            let previous_concerns = results.send_replace(concerns.clone());
            for concern in concerns
                .iter()
                .filter(|concern| !previous_concerns.contains(concern))
            {
                warn!("{} {}", concern.what, concern.mend);
            }
            for concern in previous_concerns
                .iter()
                .filter(|concern| !concerns.contains(concern))
            {
                info!("no longer a problem: {}", concern.what);
            }
            tokio::select! {
                () = sleep(CHECK_INTERVAL) => {}
                Ok(()) = settings.changed() => {}
            }
        }
    }

    fn check(&self, settings: &Settings) -> Vec<Concern> {
        let nics = Arc::clone(&self.nics.borrow());
        let mut concerns = Vec::from_iter(shadowed_ports::check(&nics, settings));
        if settings.interfaces.is_empty() {
            return concerns;
        }
        concerns.extend(other_nics::check(&nics, settings));
        let ports = settings.snat_ports.as_ref();
        let ports = ports.and_then(|ports| self.reserved_ports.lock().check(ports));
        concerns.extend(ports);
        concerns
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn source_ports_only_matter_for_the_kernel_path() {
        for (mode, is_checked) in [("nat", true), ("proxy", false)] {
            let file = format!(
                "pool.db.server = ['10.0.0.11:5432']
                service.s = {{ listen = '10.0.0.9:5000', pool = 'db', route = 'any', mode = '{mode}' }}"
            );
            let settings = Settings::of(&Config::parse(&file).unwrap());
            assert_eq!(settings.snat_ports.is_some(), is_checked, "{mode}");
        }
    }
}
