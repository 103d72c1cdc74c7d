//! Finds the gateways through which the host would answer clients.
//!
//! The kernel program answers to the MAC address that a packet came from. Routers that share a gateway
//! address send from their own MAC addresses, and only the shared one survives their failover.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::time::Duration;

use futures_util::TryStreamExt as _;
use lb_common::wire::addr::Mac;
use rtnetlink::Handle;
use rtnetlink::packet_route::AddressFamily;
use rtnetlink::packet_route::route::{
    RouteAddress, RouteAttribute, RouteNextHopAttribute, RouteVia,
};
use tokio::time::sleep;

use super::neighbour_table::{read_neighbours, request_resolution};
use super::route::query_route;
use super::{connect, with_timeout};
use crate::network::dump;

/// The time that a gateway gets to answer, if the neighbour table lacks it.
const RESOLUTION_TIME: Duration = Duration::from_millis(100);

/// The NIC and the MAC address to which replies are sent.
pub type Way = (u32, Mac);

/// Returns the MAC address of the gateway for each client whose replies go to another one on the same
/// NIC. `clients` has each client with the address that it has connected to.
pub async fn find_gateways(
    clients: BTreeMap<Way, BTreeSet<(IpAddr, IpAddr)>>,
) -> BTreeMap<(Way, IpAddr), Mac> {
    let mut gateways = BTreeMap::new();
    let Ok(handle) = connect() else {
        return gateways;
    };
    let neighbours = with_timeout(read_neighbours(&handle))
        .await
        .unwrap_or_default();
    for ((nic, mac), clients) in clients {
        // Usually the first client shows that this router is a gateway, which saves the other lookups.
        for (client, own) in clients {
            let route = with_timeout(query_route(&handle, client, Some(own), None)).await;
            let route = route.ok().filter(|route| route.output == Some(nic));
            let Some(gateway) = route.and_then(|route| route.gateway) else {
                break;
            };
            let neighbour = neighbours.get(&(nic, gateway)).copied().unwrap_or_default();
            if !neighbour.is_confirmed {
                // The host itself may never use this gateway. After an error, the next search asks again.
                let _ = with_timeout(request_resolution(&handle, (nic, gateway))).await;
            }
            match neighbour
                .mac
                .filter(|&new| new != mac && neighbour.is_confirmed)
            {
                Some(new) => gateways.insert(((nic, mac), client), new),
                None => break,
            };
        }
    }
    gateways
}

/// Returns the gateways of the routes through a NIC, with their MAC addresses. Leaves out what cannot be
/// found.
pub async fn gateways_of(handle: &Handle, nic: u32) -> BTreeMap<IpAddr, Mac> {
    let gateways = with_timeout(read_gateways(nic)).await.unwrap_or_default();
    let resolve = async || {
        let neighbours = with_timeout(read_neighbours(handle)).await;
        let neighbours = neighbours.unwrap_or_default();
        let with_mac = |&gateway| Some((gateway, neighbours.get(&(nic, gateway))?.mac?));
        BTreeMap::from_iter(gateways.iter().filter_map(with_mac))
    };
    let known = resolve().await;
    if known.len() == gateways.len() {
        return known;
    }
    for &gateway in gateways.iter().filter(|it| !known.contains_key(it)) {
        let _ = with_timeout(request_resolution(handle, (nic, gateway))).await;
    }
    sleep(RESOLUTION_TIME).await;
    resolve().await
}

async fn read_gateways(nic: u32) -> Result<BTreeSet<IpAddr>, rtnetlink::Error> {
    // A listing that takes too long would block the other requests of its connection.
    let handle = connect().map_err(|_| rtnetlink::Error::RequestFailed)?;
    let gateway = |attribute: &RouteAttribute| match *attribute {
        RouteAttribute::Gateway(RouteAddress::Inet(it)) => Some(IpAddr::V4(it)),
        RouteAttribute::Gateway(RouteAddress::Inet6(it))
        | RouteAttribute::Via(RouteVia::Inet6(it)) => Some(IpAddr::V6(it)),
        _ => None,
    };
    let hop_gateway = |attribute: &RouteNextHopAttribute| match *attribute {
        RouteNextHopAttribute::Gateway(RouteAddress::Inet(it)) => Some(IpAddr::V4(it)),
        RouteNextHopAttribute::Gateway(RouteAddress::Inet6(it))
        | RouteNextHopAttribute::Via(RouteVia::Inet6(it)) => Some(IpAddr::V6(it)),
        _ => None,
    };
    let mut gateways = BTreeSet::new();
    for family in [AddressFamily::Inet, AddressFamily::Inet6] {
        let routes = handle.route().dump().match_family(family).execute();
        let mut routes = std::pin::pin!(dump::readable(routes));
        while let Some(route) = routes.try_next().await? {
            if route.attributes.contains(&RouteAttribute::Oif(nic)) {
                gateways.extend(route.attributes.iter().filter_map(gateway));
            }
            for attribute in &route.attributes {
                if let RouteAttribute::MultiPath(hops) = attribute {
                    let hops = hops.iter().filter(|hop| hop.interface_index == nic);
                    gateways.extend(hops.flat_map(|hop| &hop.attributes).filter_map(hop_gateway));
                }
            }
        }
    }
    Ok(gateways)
}
