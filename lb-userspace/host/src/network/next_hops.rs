//! Finds the route and the next hop's MAC address for each server with rtnetlink, and reports
//! changes to the engine.
//!
//! The kernel resolves and refreshes neighbours. We only ask it to do so (NTF_USE), so its ARP
//! timers, static entries and proxy settings apply.
//!
//! Each refresh reads the links and the neighbour table once for all servers. A route is read again
//! after a change notification, and otherwise from time to time, because the kernel sends no
//! notification for a new path MTU.

mod changes;
mod gateways;
mod host_only;
mod link;
mod marks;
mod moves;
mod neighbour_table;
mod own_macs;
mod route;

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::IpAddr;
use std::time::Duration;

use changes::Change;
pub use changes::NetlinkChanges;
pub use gateways::{Way, find_gateways, gateways_of};
use lb_common::tables::target::Hop;
use lb_common::wire::addr::Mac;
use lb_config::{Config, PoolName, Service};
use lb_engine::{Event, NextHop};
pub use link::{LinkState, explain_down, read_link, virtual_link_kinds};
use marks::RuleMarks;
pub use marks::routed_marks;
pub use moves::{Move, NeighbourMove};
use neighbour_table::{Neighbour, NeighbourKey, read_neighbours, request_resolution};
pub use own_macs::HostMacs;
use route::Route;
pub use route::{ClientRoute, is_routable, route_to_client};
use rtnetlink::{Handle, MulticastGroup};
use tokio::sync::{mpsc, watch};
use tokio::time::{Instant, sleep_until, timeout};
use tracing::warn;

use crate::network::interface::Interface;
pub use crate::network::netlink_thread::connect;

/// Time between two refreshes if no notification arrives.
const REFRESH_INTERVAL: Duration = Duration::from_secs(1);

/// If nothing changes, each route is read again once in this many refreshes, or less often if there
/// are many servers.
const ROUTE_REFRESH_CYCLES: usize = 10;

/// Maximum number of routes that a refresh reads again, if nothing changed. Each needs two or three
/// netlink requests.
const ROUTES_PER_REFRESH: usize = 50;

/// Time between refreshes while the next hop of a server is unknown.
const RETRY_INTERVAL: Duration = Duration::from_millis(100);

/// Timeout for netlink requests.
const NETLINK_TIMEOUT: Duration = Duration::from_secs(1);

/// Notifications about everything that affects the route to a server.
const NETLINK_GROUPS: [MulticastGroup; 8] = [
    MulticastGroup::Neigh,
    MulticastGroup::Ipv4Route,
    MulticastGroup::Ipv4Rule,
    MulticastGroup::Ipv4Ifaddr,
    MulticastGroup::Ipv6Route,
    MulticastGroup::Ipv6Rule,
    MulticastGroup::Ipv6Ifaddr,
    MulticastGroup::Link,
];

/// The addresses to watch. They may change.
#[derive(Clone, Debug, Default)]
pub struct WatchedAddresses {
    /// The addresses of the servers.
    pub servers: BTreeSet<IpAddr>,
    /// The VIPs. They are not used as source addresses.
    pub vips: BTreeSet<IpAddr>,
}

impl WatchedAddresses {
    /// Returns the addresses in `config`.
    pub fn of(config: &Config) -> Self {
        let services = config.services.values();
        let pools_with = |is_proxied: bool| -> BTreeSet<&PoolName> {
            let services = services.clone();
            let services = services.filter(|service| service.mode.is_proxy() == is_proxied);
            services.map(|service| &service.pool).collect()
        };
        // The proxy needs no next hops, and also reaches servers behind tunnels.
        let only_proxied = &pools_with(true) - &pools_with(false);
        let pools = config.pools.values();
        let pools = pools.filter(|pool| !only_proxied.contains(&pool.name));
        let servers = pools.flat_map(|pool| &pool.servers);
        Self {
            servers: servers.map(|server| server.address.ip()).collect(),
            vips: services.filter_map(Service::vip).collect(),
        }
    }
}

/// Receives the Ethernet addresses of this host when they change.
pub type OwnMacsHandler = Box<dyn FnMut(&HostMacs) + Send + Sync>;

/// The functions that are called when the network changes.
pub struct Callbacks {
    /// Called when the way to some clients has changed.
    pub on_move: Box<dyn Fn(Move) + Send + Sync>,
    /// Called with the Ethernet addresses of this host when they have changed.
    pub on_own_macs: OwnMacsHandler,
    /// Called if a route gives the host's own connections to a server a configured source address.
    pub on_shared_source: Box<dyn Fn() + Send + Sync>,
}

/// Watches the routes to the servers.
pub struct NextHopWatcher {
    handle: Handle,
    interfaces: Vec<Interface>,
    watched: WatchedAddresses,
    /// The configured source addresses towards servers.
    snats: Vec<IpAddr>,
    /// The next hop of each server, or why it cannot be reached.
    next_hops: BTreeMap<IpAddr, Result<NextHop, String>>,
    links: BTreeMap<u32, LinkState>,
    /// Interfaces that cannot send packets, and why, as last reported to the engine.
    down_links: BTreeMap<u32, String>,
    neighbours: BTreeMap<NeighbourKey, Neighbour>,
    /// The last known MAC address of each neighbour.
    last_macs: BTreeMap<NeighbourKey, Mac>,
    /// Neighbours with a new MAC address since the last refresh: the old and the new one.
    moved: Vec<(NeighbourKey, Mac, Mac)>,
    /// The Ethernet addresses at which this host receives frames.
    own_macs: HostMacs,
    /// True if routes, addresses or links have changed since the last refresh.
    has_routing_changed: bool,
    callbacks: Callbacks,
    routes: BTreeMap<IpAddr, Route>,
    rule_marks: RuleMarks,
    /// The marks for which a server has another route. Most servers have no entry.
    routed_marks: BTreeMap<IpAddr, BTreeSet<u32>>,
    /// Servers whose `routed_marks` the engine may lack.
    unreported_marks: BTreeSet<IpAddr>,
    /// Number of refreshes so far.
    refresh_count: usize,
    /// True if the last refresh found all routes, without asking the kernel to resolve a neighbour.
    is_complete: bool,
    /// Servers that were reported to the engine since `watched` changed.
    reported: BTreeSet<IpAddr>,
    last_warnings: BTreeMap<IpAddr, String>,
    /// True if an error of netlink was logged since the last refresh that found all routes.
    has_reported_netlink: bool,
}

/// Returns the Ethernet addresses at which this host receives frames.
pub async fn current_own_macs(interfaces: &[Interface]) -> Result<HostMacs, String> {
    let handle = connect().map_err(|error| format!("netlink: {error}"))?;
    with_timeout(own_macs::read_own_macs(&handle, interfaces)).await
}

/// The route to a server.
enum RouteState {
    Known(NextHop),
    /// The MAC address of the next hop is not known yet. The text is the explanation for the
    /// operator.
    Resolving(String),
    /// The next hop did not answer, and the kernel has stopped asking for now.
    Unanswered(String),
    /// It uses an interface without the kernel program.
    Detoured(String),
    Unusable(String),
}

impl NextHopWatcher {
    /// Starts a task that watches the routes from `interfaces` to the servers in `address_updates`.
    /// It sends each change to `events`, and all routes after an update of the addresses. It ends
    /// when the receiver of `events` is dropped.
    ///
    /// `snats` are the source addresses that servers see. If none is configured for an address
    /// family, the host selects the source address.
    ///
    /// # Errors
    /// Netlink is not available.
    pub fn spawn(
        interfaces: Vec<Interface>,
        mut address_updates: watch::Receiver<WatchedAddresses>,
        snats: Vec<IpAddr>,
        events: mpsc::Sender<Event>,
        callbacks: Callbacks,
    ) -> io::Result<()> {
        if interfaces.is_empty() {
            host_only::spawn(address_updates, events);
            return Ok(());
        }
        let mut changes = NetlinkChanges::subscribe(&NETLINK_GROUPS)?;
        let mut watcher = Self {
            handle: connect()?,
            interfaces,
            watched: address_updates.borrow_and_update().clone(),
            snats,
            next_hops: BTreeMap::new(),
            links: BTreeMap::new(),
            down_links: BTreeMap::new(),
            neighbours: BTreeMap::new(),
            last_macs: BTreeMap::new(),
            moved: Vec::new(),
            own_macs: HostMacs::default(),
            has_routing_changed: true,
            callbacks,
            routes: BTreeMap::new(),
            rule_marks: RuleMarks::default(),
            routed_marks: BTreeMap::new(),
            unreported_marks: BTreeSet::new(),
            refresh_count: 0,
            is_complete: false,
            reported: BTreeSet::new(),
            last_warnings: BTreeMap::new(),
            has_reported_netlink: false,
        };
        tokio::spawn(async move {
            watcher.check_snats().await;
            while !events.is_closed() {
                let wait = watcher.refresh(&events).await;
                watcher
                    .wait(Instant::now() + wait, &mut changes, &mut address_updates)
                    .await;
            }
        });
        Ok(())
    }

    /// Waits until `due`, or until a change needs a refresh.
    async fn wait(
        &mut self,
        due: Instant,
        changes: &mut NetlinkChanges,
        address_updates: &mut watch::Receiver<WatchedAddresses>,
    ) {
        loop {
            tokio::select! {
                () = sleep_until(due) => {
                    if changes.is_disconnected() {
                        self.clear_routes();
                    }
                    return;
                }
                changes = changes.next() => {
                    if changes.contains(&Change::Routing) {
                        self.clear_routes();
                    }
                    for change in &changes {
                        // Process every notification, because if a neighbour moves twice, the
                        // neighbour table only shows the last MAC address.
                        if let Change::Neighbour(key, neighbour) = change {
                            self.record_neighbour(*key, *neighbour);
                        }
                    }
                    if changes.iter().any(|change| self.needs_refresh(change)) {
                        return;
                    }
                }
                Ok(()) = address_updates.changed() => {
                    return self.set_watched(address_updates.borrow_and_update().clone());
                }
            }
        }
    }

    fn clear_routes(&mut self) {
        self.has_routing_changed = true;
        self.routes.clear();
        self.rule_marks = RuleMarks::default();
        self.is_complete = false;
    }

    /// Returns true if the change needs a refresh. The kernel confirms neighbours all the time,
    /// usually without a new MAC address.
    fn needs_refresh(&self, change: &Change) -> bool {
        match change {
            Change::Routing => true,
            Change::Neighbour(key, neighbour) => {
                let known = self.neighbours.get(key);
                known.and_then(|known| known.mac) != neighbour.mac
            }
        }
    }

    fn set_watched(&mut self, watched: WatchedAddresses) {
        let WatchedAddresses { servers, .. } = &watched;
        self.next_hops.retain(|server, _| servers.contains(server));
        self.routes.retain(|server, _| servers.contains(server));
        self.last_warnings
            .retain(|server, _| servers.contains(server));
        self.routed_marks
            .retain(|server, _| servers.contains(server));
        self.unreported_marks = self.routed_marks.keys().copied().collect();
        self.reported.clear();
        self.is_complete = false;
        self.watched = watched;
    }

    /// Updates the routes and reports changes. If links and neighbours have not changed, only
    /// updates the routes that are due. Returns the time until the next refresh.
    async fn refresh(&mut self, events: &mpsc::Sender<Event>) -> Duration {
        let mut wait = REFRESH_INTERVAL;
        let was_complete = std::mem::take(&mut self.is_complete);
        let unchanged = match with_timeout(self.read_links_and_neighbours()).await {
            Ok(unchanged) => unchanged,
            Err(why) => {
                self.reconnect(&why);
                return wait;
            }
        };
        self.report_down_links(events).await;
        if std::mem::take(&mut self.has_routing_changed)
            || self.refresh_count.is_multiple_of(ROUTE_REFRESH_CYCLES)
        {
            self.update_own_macs().await;
        }
        let mut all_known = true;
        self.refresh_count += 1;
        let mut requested_neighbours = BTreeSet::new();
        let cycles = ROUTE_REFRESH_CYCLES.max(self.watched.servers.len() / ROUTES_PER_REFRESH);
        for (index, server) in self.watched.servers.clone().into_iter().enumerate() {
            if (self.refresh_count + index).is_multiple_of(cycles) {
                self.routes.remove(&server);
            } else if was_complete && unchanged {
                continue;
            }
            let previous = self.next_hops.get(&server).cloned();
            // Keep a known next hop if the current one cannot be determined.
            let known_hop_or_error = |why| match previous {
                Some(Ok(hop)) => Ok(hop),
                _ => Err(why),
            };
            let route_state =
                with_timeout(self.find_route(server, &mut requested_neighbours)).await;
            if self.unreported_marks.remove(&server) {
                let marks = self.routed_marks[&server].clone();
                // This fails only if the main loop has ended.
                let _ = events.send(Event::MarksRouted { server, marks }).await;
            }
            all_known &= matches!(route_state, Ok(RouteState::Known(_)));
            // A notification reports a new MAC address, so a dead server needs no polling.
            let is_pending = matches!(
                route_state,
                Ok(RouteState::Resolving(_) | RouteState::Unanswered(_))
            );
            if is_pending && !matches!(previous, Some(Ok(_))) {
                wait = RETRY_INTERVAL;
            }
            let is_detoured = matches!(route_state, Ok(RouteState::Detoured(_)));
            let route = match route_state {
                Ok(RouteState::Known(hop)) => {
                    self.last_warnings.remove(&server);
                    Ok(hop)
                }
                Ok(RouteState::Resolving(why)) => {
                    // While the kernel confirms a neighbour again, its last MAC address stays
                    // valid.
                    known_hop_or_error(why)
                }
                Ok(RouteState::Unanswered(why)) => {
                    self.warn_once(server, &why);
                    known_hop_or_error(why)
                }
                Ok(RouteState::Detoured(why) | RouteState::Unusable(why)) => {
                    self.warn_once(server, &why);
                    Err(why)
                }
                Err(why) => {
                    self.reconnect(&why);
                    known_hop_or_error(why)
                }
            };
            if previous.as_ref() == Some(&route) && self.reported.contains(&server) {
                continue;
            }
            self.next_hops.insert(server, route.clone());
            self.reported.insert(server);
            let event = match route {
                Err(why) if is_detoured => Event::Detoured { server, why },
                route => Event::RouteChanged { server, route },
            };
            if events.send(event).await.is_err() {
                break;
            }
        }
        self.is_complete = all_known && requested_neighbours.is_empty();
        self.has_reported_netlink &= !all_known;
        wait
    }

    /// Reports the interfaces that cannot send packets, if they have changed.
    async fn report_down_links(&mut self, events: &mpsc::Sender<Event>) {
        let down = self.interfaces.iter().filter_map(|interface| {
            let why = explain_down(&interface.name, self.links.get(&interface.index))?;
            Some((interface.index, why))
        });
        let down: BTreeMap<u32, String> = down.collect();
        if down != self.down_links {
            self.down_links.clone_from(&down);
            // This fails only if the main loop has ended.
            let _ = events.send(Event::LinksChanged { down }).await;
        }
    }

    /// Reads the links and the neighbour table. Returns true if they have not changed.
    async fn read_links_and_neighbours(&mut self) -> Result<bool, rtnetlink::Error> {
        let mut links = BTreeMap::new();
        for interface in &mut self.interfaces {
            let from = interface.index;
            interface.follow();
            if from != interface.index {
                let to = interface.index;
                (self.callbacks.on_move)(Move::Nic { from, to });
            }
            if let Some(link) = read_link(&self.handle, interface.index).await? {
                links.insert(interface.index, link);
            }
        }
        if self.refresh_count == 0 {
            let nics = links
                .iter()
                .filter_map(|(&index, link)| Some((index, link.mac?)));
            (self.callbacks.on_move)(Move::Start(nics.collect()));
        }
        let neighbours = read_neighbours(&self.handle).await?;
        for (&key, &neighbour) in &neighbours {
            self.record_neighbour(key, neighbour);
        }
        let unchanged = links == self.links && neighbours == self.neighbours;
        (self.links, self.neighbours) = (links, neighbours);
        self.report_moves().await?;
        Ok(unchanged)
    }

    /// Reads the Ethernet addresses at which this host receives frames, and reports changes.
    async fn update_own_macs(&mut self) {
        match with_timeout(own_macs::read_own_macs(&self.handle, &self.interfaces)).await {
            Ok(macs) if macs != self.own_macs => {
                (self.callbacks.on_own_macs)(&macs);
                self.own_macs = macs;
            }
            Ok(_) => {}
            Err(error) => warn!(error, "cannot read the Ethernet addresses of this host"),
        }
    }

    /// Replaces the connection to netlink after `error`, which says nothing about the servers.
    fn reconnect(&mut self, error: &str) {
        if !std::mem::replace(&mut self.has_reported_netlink, true) {
            warn!(error, "cannot read the routes; the known ones stay in use");
        }
        match connect() {
            Ok(handle) => self.handle = handle,
            Err(error) => warn!(%error, "cannot reconnect to netlink"),
        }
    }

    /// Warns about configured source addresses that this host does not have. The host does not
    /// answer ARP requests for them, so replies only arrive if a router sends them here. VIPs are
    /// not checked, because the other balancer may have them at the moment.
    async fn check_snats(&self) {
        let Ok(assigned) = crate::network::vips::addresses(&self.handle, None).await else {
            return;
        };
        for snat in self
            .snats
            .iter()
            .filter(|&snat| !self.watched.vips.contains(snat))
        {
            if !assigned.iter().any(|assigned| assigned.address == *snat) {
                warn!(
                    address = %snat,
                    "this host does not have this source address, so replies only arrive if a \
                     router sends them here; add it to an interface, or set another one"
                );
            }
        }
    }

    fn warn_once(&mut self, server: IpAddr, why: &str) {
        if self.last_warnings.get(&server).map(String::as_str) != Some(why) {
            warn!(%server, reason = why, "the server is unreachable");
            self.last_warnings.insert(server, why.to_owned());
        }
    }

    /// Finds the route to a server. Asks the kernel to resolve the next hop if its MAC address is
    /// not confirmed. `requested_neighbours` contains the neighbours that this refresh has already
    /// asked the kernel to resolve.
    async fn find_route(
        &mut self,
        server: IpAddr,
        requested_neighbours: &mut BTreeSet<NeighbourKey>,
    ) -> Result<RouteState, rtnetlink::Error> {
        let route = match self.lookup_route(server).await {
            Ok(route) => route,
            Err(rtnetlink::Error::NetlinkError(error)) => {
                return Ok(RouteState::Unusable(format!(
                    "the host has no route to it: {error}"
                )));
            }
            Err(error) => return Err(error),
        };
        if route.local {
            return Ok(self.local_route(server));
        }
        let is_output = |interface: &&Interface| route.output == Some(interface.index);
        let Some(interface) = self.interfaces.iter().find(is_output) else {
            return Ok(RouteState::Detoured(
                self.explain_other_interface(route.output).await,
            ));
        };
        let Some(snat) = route.source else {
            let name = &interface.name;
            let family = if server.is_ipv4() { "IPv4" } else { "IPv6" };
            return Ok(RouteState::Unusable(format!(
                "{name} has no {family} address to use as source address (VIPs are not used); add \
                 one, or set address in [snat]"
            )));
        };
        let neighbour_key = (interface.index, route.gateway.unwrap_or(server));
        let neighbour = self
            .neighbours
            .get(&neighbour_key)
            .copied()
            .unwrap_or_default();
        if !neighbour.is_confirmed && requested_neighbours.insert(neighbour_key) {
            request_resolution(&self.handle, neighbour_key).await?;
        }
        let (Some(destination), Some(link)) = (neighbour.mac, self.links.get(&interface.index))
        else {
            let why = format!("{} does not answer on {}", neighbour_key.1, interface.name);
            return Ok(match neighbour.has_failed {
                true => RouteState::Unanswered(why),
                false => RouteState::Resolving(why),
            });
        };
        let Some(source) = link.mac else {
            return Ok(RouteState::Unusable(
                "the interface has no Ethernet address".to_owned(),
            ));
        };
        let mtu = route.mtu.map_or(link.mtu, |mtu| mtu.min(link.mtu));
        Ok(RouteState::Known(NextHop {
            hop: Hop {
                destination,
                source,
                ifindex: interface.index,
            },
            mtu: u16::try_from(mtu).unwrap_or(u16::MAX),
            snat,
            local: false,
        }))
    }

    /// Returns the route to a server on this host.
    fn local_route(&self, server: IpAddr) -> RouteState {
        let mut interfaces = self.interfaces.iter();
        let present = interfaces.find_map(|i| Some((i, self.links.get(&i.index)?)));
        let Some((interface, link)) = present else {
            return RouteState::Resolving("the interface is gone".to_owned());
        };
        RouteState::Known(NextHop {
            hop: Hop {
                destination: link.mac.unwrap_or_default(),
                source: link.mac.unwrap_or_default(),
                ifindex: interface.index,
            },
            mtu: u16::try_from(link.mtu).unwrap_or(u16::MAX),
            snat: server,
            local: true,
        })
    }

    /// Explains why a server is not reachable if the host's route uses another interface, and how
    /// to fix it.
    async fn explain_other_interface(&self, output: Option<u32>) -> String {
        let names: Vec<&str> = self.interfaces.iter().map(|i| i.name.as_str()).collect();
        let names = names.join(" or ");
        if let Some(index) = output
            && let Ok(Some(link)) = read_link(&self.handle, index).await
            && link.mac.is_none()
        {
            return format!(
                "the host's route to it does not use {names}, but a tunnel without Ethernet \
                 frames; set mode = \"proxy\" in each service of its pool"
            );
        }
        format!(
            "the host's route to it does not use {names}; add the interface of this route to \
             interface = [\"…\", \"…\"]"
        )
    }
}

/// Sends a netlink request with a timeout. Returns errors as text.
async fn with_timeout<T>(
    request: impl Future<Output = Result<T, rtnetlink::Error>>,
) -> Result<T, String> {
    match timeout(NETLINK_TIMEOUT, request).await {
        Ok(answer) => answer.map_err(|error| format!("netlink: {error}")),
        Err(_) => Err("netlink does not answer".to_owned()),
    }
}
