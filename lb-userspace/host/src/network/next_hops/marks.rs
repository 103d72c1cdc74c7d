//! Finds the marks for which routing rules select another route to a server, as into a VPN. The kernel
//! path sets no mark, so it would send the packets on the ordinary route.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::pin::pin;

use futures_util::TryStreamExt as _;
use rtnetlink::Handle;
use rtnetlink::packet_route::AddressFamily;
use rtnetlink::packet_route::route::RouteAttribute;
use rtnetlink::packet_route::rule::RuleAttribute;

use super::route::{Route, query_route, route_request, send_route_request};
use super::{connect, with_timeout};
use crate::network::dump;

/// The marks that routing rules test, by whether the rules are for IPv4. A family is read on its first
/// use.
#[derive(Debug, Default)]
pub(super) struct RuleMarks(BTreeMap<bool, BTreeSet<u32>>);

impl RuleMarks {
    /// Returns the marks with which packets to `server` would not take its `ordinary` route.
    pub(super) async fn find_routed(
        &mut self,
        handle: &Handle,
        server: IpAddr,
        ordinary: &Route,
        vrf: Option<u32>,
    ) -> BTreeSet<u32> {
        let family = server.is_ipv4();
        let marks = match self.0.get(&family) {
            Some(marks) => marks.clone(),
            None => read_marks(handle, server).await,
        };
        let mut routed = BTreeSet::new();
        for &mark in &marks {
            let mut request = route_request(server, ordinary.source, vrf);
            request.attributes.push(RouteAttribute::Mark(mark));
            let mut marked = send_route_request(handle, request).await;
            // The lookup also fails if the source is a VIP that another balancer has now.
            if marked.is_err() {
                let mut request = route_request(server, None, vrf);
                request.attributes.push(RouteAttribute::Mark(mark));
                marked = send_route_request(handle, request).await;
            }
            // An error is a route that blocks, as while a VPN is down. A local route belongs to a
            // transparent proxy, which marks incoming packets.
            let is_ordinary = marked.is_ok_and(|it| {
                it.local || (it.output, it.gateway) == (ordinary.output, ordinary.gateway)
            });
            if !is_ordinary {
                routed.insert(mark);
            }
        }
        self.0.insert(family, marks);
        routed
    }
}

/// Returns the marks in the rules for the family of `server`. A kernel without policy routing has none.
async fn read_marks(handle: &Handle, server: IpAddr) -> BTreeSet<u32> {
    let family = match server {
        IpAddr::V4(_) => AddressFamily::Inet,
        IpAddr::V6(_) => AddressFamily::Inet6,
    };
    let mut rules = pin!(dump::readable(
        handle.rule().dump().match_family(family).execute()
    ));
    let mut marks = BTreeSet::new();
    while let Ok(Some(rule)) = rules.try_next().await {
        marks.extend(rule.attributes.iter().filter_map(|it| match it {
            RuleAttribute::FwMark(mark) => Some(*mark),
            _ => None,
        }));
    }
    marks
}

/// Returns the marks for which the host has another route to `server`, or none if the lookup fails.
pub async fn routed_marks(server: IpAddr) -> BTreeSet<u32> {
    let Ok(handle) = connect() else {
        return BTreeSet::new();
    };
    let search = async {
        let ordinary = query_route(&handle, server, None, None).await?;
        let mut marks = RuleMarks::default();
        Ok(marks.find_routed(&handle, server, &ordinary, None).await)
    };
    with_timeout(search).await.unwrap_or_default()
}
