//! Looks up the host's route to a server or a client.

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use futures_util::TryStreamExt as _;
use rtnetlink::packet_route::route::{
    RouteAddress, RouteAttribute, RouteMessage, RouteMetric, RouteType, RouteVia,
};
use rtnetlink::{Handle, RouteMessageBuilder};

use super::{NextHopWatcher, connect, with_timeout};
use crate::network::vips::addresses;

/// The relevant properties of a route.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Route {
    /// True if the destination is this host.
    pub(super) local: bool,
    /// Index of the interface that packets leave through.
    pub(super) output: Option<u32>,
    /// The gateway, if any. Its address family may differ from that of the server.
    pub(super) gateway: Option<IpAddr>,
    pub(super) source: Option<IpAddr>,
    pub(super) mtu: Option<u32>,
}

impl NextHopWatcher {
    /// Returns the route to a server, with the source address that the server sees. The result is
    /// cached.
    ///
    /// This works as for a socket of the host: the source address is selected first, and then
    /// policy routing may select another route for packets from this address.
    pub(super) async fn lookup_route(&mut self, server: IpAddr) -> Result<Route, rtnetlink::Error> {
        if let Some(route) = self.routes.get(&server) {
            return Ok(*route);
        }
        let vrf = self.links.values().find_map(|link| link.vrf);
        let query = |source| query_route(&self.handle, server, source, vrf);
        let default_route = query(None).await;
        if let Ok(route) = &default_route
            && !route.local
            && route.source.is_some_and(|own| self.snats.contains(&own))
        {
            (self.callbacks.on_shared_source)();
        }
        let source = self
            .select_source(server, default_route.as_ref().ok())
            .await?;
        let route = match (default_route, source) {
            (Ok(default_route), _) if default_route.local => default_route,
            (default_route, None) => Route {
                source: None,
                ..default_route?
            },
            (default_route, Some(source)) => {
                let route = match query(Some(source)).await {
                    // The host does not have this address now, for example because the other
                    // balancer of a pair has it. Linux 6.18 returns ENETUNREACH.
                    Err(rtnetlink::Error::NetlinkError(error))
                        if matches!(-error.code, libc::EINVAL | libc::ENETUNREACH) =>
                    {
                        default_route?
                    }
                    other => other?,
                };
                Route {
                    source: Some(source),
                    ..route
                }
            }
        };
        let marks = self
            .rule_marks
            .find_routed(&self.handle, server, &route, vrf);
        let marks = marks.await;
        if self.routed_marks.get(&server).unwrap_or(&BTreeSet::new()) != &marks {
            self.routed_marks.insert(server, marks);
            self.unreported_marks.insert(server);
        }
        self.routes.insert(server, route);
        Ok(route)
    }

    /// Selects the source address towards a server, in this order: the configured address, the
    /// host's own choice for `route`, and the first address of the NIC. A VIP that is not
    /// configured as a source address is only used if the NIC has no other address and lb did not
    /// add this VIP.
    async fn select_source(
        &self,
        server: IpAddr,
        route: Option<&Route>,
    ) -> Result<Option<IpAddr>, rtnetlink::Error> {
        let is_same_family = |address: &IpAddr| address.is_ipv4() == server.is_ipv4();
        if let Some(configured) = self
            .snats
            .iter()
            .copied()
            .find(|address| is_same_family(address))
        {
            return Ok(Some(configured));
        }
        let is_vip = |address: &IpAddr| self.watched.vips.contains(address);
        let preferred = route.and_then(|route| route.source);
        if let Some(preferred) = preferred.filter(|source| !is_vip(source)) {
            return Ok(Some(preferred));
        }
        let Some(output) = route.and_then(|route| route.output) else {
            return Ok(None);
        };
        let mut assigned = addresses(&self.handle, Some(output)).await?;
        assigned
            .retain(|assigned| is_same_family(&assigned.address) && is_routable(assigned.address));
        let non_vip = assigned.iter().find(|assigned| !is_vip(&assigned.address));
        let vip_of_host = || assigned.iter().find(|assigned| !assigned.is_added_by_lb);
        Ok(non_vip
            .or_else(vip_of_host)
            .map(|assigned| assigned.address))
    }
}

/// The host's route to a client.
#[derive(Clone, Copy, Debug)]
pub struct ClientRoute {
    /// Index of the interface that packets leave through.
    pub nic: u32,
    /// True if the client is behind a router.
    pub has_gateway: bool,
    /// The source address that the host prefers.
    pub source: Option<IpAddr>,
}

/// Returns the host's route to `client`, or `None` if there is none or the lookup fails.
pub async fn route_to_client(client: IpAddr) -> Option<ClientRoute> {
    let handle = connect().ok()?;
    let route = with_timeout(query_route(&handle, client, None, None)).await;
    let route = route.ok()?;
    Some(ClientRoute {
        nic: route.output?,
        has_gateway: route.gateway.is_some(),
        source: route.source,
    })
}

/// Returns true if an address can be used beyond the local link.
#[must_use]
pub const fn is_routable(address: IpAddr) -> bool {
    match address {
        IpAddr::V4(_) => true,
        IpAddr::V6(address) => !address.is_unicast_link_local(),
    }
}

/// Asks the kernel for the route to `server`: for packets from `source`, and with the routing table
/// of the VRF with this index.
pub(super) async fn query_route(
    handle: &Handle,
    server: IpAddr,
    source: Option<IpAddr>,
    vrf: Option<u32>,
) -> Result<Route, rtnetlink::Error> {
    send_route_request(handle, route_request(server, source, vrf)).await
}

pub(super) fn route_request(
    server: IpAddr,
    source: Option<IpAddr>,
    vrf: Option<u32>,
) -> RouteMessage {
    let mut message = match server {
        IpAddr::V4(server) => {
            let mut route = RouteMessageBuilder::<Ipv4Addr>::new().destination_prefix(server, 32);
            if let Some(IpAddr::V4(source)) = source {
                route = route.source_prefix(source, 32);
            }
            route.build()
        }
        IpAddr::V6(server) => {
            let mut route = RouteMessageBuilder::<Ipv6Addr>::new().destination_prefix(server, 128);
            if let Some(IpAddr::V6(source)) = source {
                route = route.source_prefix(source, 128);
            }
            route.build()
        }
    };
    message.attributes.extend(vrf.map(RouteAttribute::Oif));
    message
}

pub(super) async fn send_route_request(
    handle: &Handle,
    message: RouteMessage,
) -> Result<Route, rtnetlink::Error> {
    let mut answers = std::pin::pin!(handle.route().lookup(message)?.execute());
    let mut route = Route::default();
    if let Some(answer) = answers.try_next().await? {
        route.local = answer.header.kind == RouteType::Local;
        for attribute in answer.attributes {
            match attribute {
                RouteAttribute::Oif(index) => route.output = Some(index),
                RouteAttribute::Gateway(gateway) => route.gateway = route_address(&gateway),
                RouteAttribute::Via(RouteVia::Inet(gateway)) => {
                    route.gateway = Some(gateway.into())
                }
                RouteAttribute::Via(RouteVia::Inet6(gateway)) => {
                    route.gateway = Some(gateway.into());
                }
                RouteAttribute::PrefSource(source) => route.source = route_address(&source),
                RouteAttribute::Metrics(metrics) => {
                    route.mtu = metrics.iter().find_map(|metric| match metric {
                        RouteMetric::Mtu(mtu) if *mtu != 0 => Some(*mtu),
                        _ => None,
                    });
                }
                _ => {}
            }
        }
    }
    Ok(route)
}

fn route_address(address: &RouteAddress) -> Option<IpAddr> {
    match address {
        RouteAddress::Inet(address) => Some(IpAddr::V4(*address)),
        RouteAddress::Inet6(address) => Some(IpAddr::V6(*address)),
        _ => None,
    }
}
