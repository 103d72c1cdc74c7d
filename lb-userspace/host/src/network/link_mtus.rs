//! Watches the MTUs of the NICs that lb is attached to, and of the host's routes through them.
//!
//! The route to each client is not known in advance, so the narrowest route of a NIC stands for all
//! clients behind that NIC.

use std::collections::BTreeMap;
use std::io;
use std::net::{Ipv4Addr, Ipv6Addr};
use std::time::Duration;

use futures_util::TryStreamExt as _;
use lb_common::tables::link::LinkMtu;
use rtnetlink::packet_route::route::{RouteAttribute, RouteFlags, RouteMessage, RouteMetric};
use rtnetlink::{MulticastGroup, RouteMessageBuilder};
use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout};
use tracing::debug;

use super::next_hops::NetlinkChanges;
use super::nics::NicUpdates;

/// Longest time for reading the routes. A full routing table of the Internet takes longer: then
/// only the MTUs of the NICs apply.
const READ_TIMEOUT: Duration = Duration::from_secs(2);

/// The pause after reading the routes is this many times as long as the reading took.
const PAUSE_FACTOR: u32 = 50;

/// The smallest MTU that is set on a route, by the index of the route's NIC.
type RouteMtus = BTreeMap<u32, u32>;

/// Calls `on_change` with the MTUs of `interfaces` by index: once before this function returns, and
/// then after each change.
pub fn watch_link_mtus(
    interfaces: Vec<String>,
    mut nics: NicUpdates,
    mut on_change: impl FnMut(&BTreeMap<u32, LinkMtu>) + Send + 'static,
) {
    if interfaces.is_empty() {
        return;
    }
    let (sender, mut routes) = watch::channel(RouteMtus::new());
    let mut report = move |nics: &mut NicUpdates, routes: &mut watch::Receiver<RouteMtus>| {
        let (nics, routes) = (nics.borrow_and_update(), routes.borrow_and_update());
        let narrow = |mtu: u32| u16::try_from(mtu).unwrap_or(u16::MAX);
        let mtus = nics.named(&interfaces).map(|(index, nic)| {
            let route = routes.get(&index).copied().unwrap_or(nic.mtu);
            let (link, narrowest_route) = (narrow(nic.mtu), narrow(route.min(nic.mtu)));
            (
                index,
                LinkMtu {
                    link,
                    narrowest_route,
                },
            )
        });
        on_change(&mtus.collect());
    };
    report(&mut nics, &mut routes);
    tokio::spawn(watch_routes(sender));
    tokio::spawn(async move {
        loop {
            tokio::select! {
                Ok(()) = nics.changed() => {}
                Ok(()) = routes.changed() => {}
                else => return,
            }
            report(&mut nics, &mut routes);
        }
    });
}

async fn watch_routes(sender: watch::Sender<RouteMtus>) {
    // The kernel removes the IPv4 routes of a link or an address without a notification.
    use MulticastGroup::{Ipv4Ifaddr, Ipv4Route, Ipv6Route, Link};
    while !sender.is_closed() {
        // Subscribe before the reading, so that no change is missed. There is no subscription during
        // the pause, because a routing daemon may cause many notifications.
        let started = Instant::now();
        let changes = NetlinkChanges::subscribe(&[Ipv4Route, Ipv6Route, Ipv4Ifaddr, Link]);
        match timeout(READ_TIMEOUT, read_route_mtus()).await {
            Ok(Ok(mtus)) => drop(sender.send_replace(mtus)),
            Ok(Err(error)) => debug!(%error, "cannot read the MTUs of the routes"),
            Err(_) => debug!("there are too many routes to read their MTUs"),
        }
        let pause = started.elapsed() * PAUSE_FACTOR;
        let resume = Instant::now() + pause;
        match changes {
            Ok(mut changes) => changes.wait().await,
            Err(_) => sleep(READ_TIMEOUT).await,
        }
        tokio::time::sleep_until(resume).await;
    }
}

async fn read_route_mtus() -> io::Result<RouteMtus> {
    let (connection, handle, _) = rtnetlink::new_connection()?;
    // Dropping the set ends the connection, and with it a dump that takes too long.
    let mut task = tokio::task::JoinSet::new();
    task.spawn(connection);
    let mut mtus = RouteMtus::new();
    for request in [
        RouteMessageBuilder::<Ipv4Addr>::new().build(),
        RouteMessageBuilder::<Ipv6Addr>::new().build(),
    ] {
        let mut routes = std::pin::pin!(handle.route().get(request).execute());
        while let Some(route) = routes.try_next().await.map_err(io::Error::other)? {
            add_route(&mut mtus, &route);
        }
    }
    Ok(mtus)
}

fn add_route(mtus: &mut RouteMtus, route: &RouteMessage) {
    // A path MTU that the host has learned for one destination says nothing about other clients.
    if route.header.flags.contains(RouteFlags::Cloned) {
        return;
    }
    let (mut mtu, mut outputs) = (None, Vec::new());
    for attribute in &route.attributes {
        match attribute {
            RouteAttribute::Oif(index) => outputs.push(*index),
            RouteAttribute::MultiPath(hops) => {
                outputs.extend(hops.iter().map(|hop| hop.interface_index));
            }
            RouteAttribute::Metrics(metrics) => {
                mtu = metrics.iter().find_map(|metric| match metric {
                    RouteMetric::Mtu(mtu) if *mtu != 0 => Some(*mtu),
                    _ => None,
                });
            }
            _ => {}
        }
    }
    let Some(mtu) = mtu else { return };
    for output in outputs {
        let smallest = mtus.entry(output).or_insert(mtu);
        *smallest = mtu.min(*smallest);
    }
}
