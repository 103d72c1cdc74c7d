//! Reads the host's routes for what the kernel program must know about the ways to clients.

use std::collections::BTreeMap;
use std::io;
use std::net::IpAddr;
use std::time::Duration;

use futures_util::TryStreamExt as _;
use ipnet::IpNet;
use rtnetlink::MulticastGroup;
use rtnetlink::packet_route::AddressFamily;
use rtnetlink::packet_route::route::{
    RouteAddress, RouteAttribute, RouteFlags, RouteHeader, RouteMessage, RouteMetric, RouteType,
};
use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout};
use tracing::debug;

use super::dump;
use super::next_hops::NetlinkChanges;

/// Longest time for reading the routes. A full routing table of the Internet takes longer: then
/// only the MTUs of the NICs apply, and no null routes.
const READ_TIMEOUT: Duration = Duration::from_secs(2);

/// The pause after reading the routes is this many times as long as the reading took.
const PAUSE_FACTOR: u32 = 50;

/// The smallest MTU that is set on a route, by the index of the route's NIC.
type RouteMtus = BTreeMap<u32, u32>;

/// A summary of the routes.
#[derive(Debug, Default)]
pub struct Routes {
    pub(super) mtus: RouteMtus,
    /// True for the null routes, with which operators and fail2ban ban clients. False for the ordinary
    /// routes inside of them.
    pub null: BTreeMap<IpNet, bool>,
}

/// The current routes.
pub type RouteUpdates = watch::Receiver<Routes>;

impl Routes {
    /// Starts a task that reads the routes now and after each change, until all receivers are dropped.
    #[must_use]
    pub fn watch() -> RouteUpdates {
        let (sender, receiver) = watch::channel(Self::default());
        tokio::spawn(watch_routes(sender));
        receiver
    }
}

async fn watch_routes(sender: watch::Sender<Routes>) {
    // The kernel removes the IPv4 routes of a link or an address without a notification.
    use MulticastGroup::{Ipv4Ifaddr, Ipv4Route, Ipv6Route, Link};
    while !sender.is_closed() {
        // Subscribe before the reading, so that no change is missed. There is no subscription during
        // the pause, because a routing daemon may cause many notifications.
        let started = Instant::now();
        let changes = NetlinkChanges::subscribe(&[Ipv4Route, Ipv6Route, Ipv4Ifaddr, Link]);
        match timeout(READ_TIMEOUT, read_routes()).await {
            Ok(Ok(routes)) => drop(sender.send_replace(routes)),
            Ok(Err(error)) => debug!(%error, "cannot read the routes"),
            Err(_) => debug!("there are too many routes to read them"),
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

async fn read_routes() -> io::Result<Routes> {
    let (connection, handle, _) = rtnetlink::new_connection()?;
    // Dropping the set ends the connection, and with it a dump that takes too long.
    let mut task = tokio::task::JoinSet::new();
    task.spawn_on(connection, &super::netlink_thread::runtime()?);
    let (mut mtus, mut main) = (RouteMtus::new(), Vec::new());
    for family in [AddressFamily::Inet, AddressFamily::Inet6] {
        let routes = handle.route().dump().match_family(family).execute();
        let mut routes = std::pin::pin!(dump::readable(routes));
        while let Some(route) = routes.try_next().await.map_err(io::Error::other)? {
            add_mtu(&mut mtus, &route);
            main.extend(in_main_table(&route));
        }
    }
    let null = null_routes(main);
    Ok(Routes { mtus, null })
}

fn add_mtu(mtus: &mut RouteMtus, route: &RouteMessage) {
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

/// Returns the destination and the metric of a route, and whether it is a null route. A default route
/// is left out: it bans no client, and policy rules may lead around it.
fn in_main_table(route: &RouteMessage) -> Option<(IpNet, u32, bool)> {
    use RouteType::{BlackHole, Prohibit, Unreachable};
    let header = &route.header;
    if header.table != RouteHeader::RT_TABLE_MAIN || header.flags.contains(RouteFlags::Cloned) {
        return None;
    }
    let (mut address, mut metric) = (None::<IpAddr>, 0);
    for attribute in &route.attributes {
        match *attribute {
            RouteAttribute::Destination(RouteAddress::Inet(it)) => address = Some(it.into()),
            RouteAttribute::Destination(RouteAddress::Inet6(it)) => address = Some(it.into()),
            RouteAttribute::Priority(priority) => metric = priority,
            _ => {}
        }
    }
    let network = IpNet::new(address?, header.destination_prefix_length).ok()?;
    let is_null = matches!(header.kind, BlackHole | Unreachable | Prohibit);
    Some((network, metric, is_null))
}

fn null_routes(mut routes: Vec<(IpNet, u32, bool)>) -> BTreeMap<IpNet, bool> {
    // A network comes before those inside of it, and its best route first.
    routes.sort_unstable();
    routes.dedup_by_key(|&mut (network, ..)| network);
    let (mut found, mut outermost) = (BTreeMap::new(), None::<IpNet>);
    for (network, _, is_null) in routes {
        outermost = outermost.filter(|outer| outer.contains(&network));
        outermost = outermost.or(is_null.then_some(network));
        found.extend(outermost.map(|_| (network, is_null)));
    }
    found
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_best_route_of_the_longest_prefix_decides() {
        let routes = [
            ("10.1.0.0/16", 0, false),
            ("10.0.0.0/8", 0, true),
            ("10.1.0.7/32", 0, true),
            ("192.168.0.0/24", 200, true),
            ("192.168.0.0/24", 100, false),
            ("172.16.0.0/12", 0, false),
        ];
        let routes = routes.map(|(net, metric, is_null)| (net.parse().unwrap(), metric, is_null));
        assert_eq!(
            format!("{:?}", null_routes(routes.into())),
            "{10.0.0.0/8: true, 10.1.0.0/16: false, 10.1.0.7/32: true}"
        );
    }
}
