//! Finds the gateways through which the host would answer clients.
//!
//! The kernel program answers to the MAC address that a packet came from. Routers that share a gateway
//! address send from their own MAC addresses, and only the shared one survives their failover.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use lb_common::wire::addr::Mac;

use super::neighbour_table::{read_neighbours, request_resolution};
use super::route::query_route;
use super::{connect, with_timeout};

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
