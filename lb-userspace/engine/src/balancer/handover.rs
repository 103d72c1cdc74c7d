//! Ends the proxy's connections and the pauses of `lb handover` when the VIPs have left this host.

use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};
use std::time::{Duration, Instant};

use lb_api::{AgentEvent, EventKind};
use lb_config::{Clock, ServiceName};

use super::transaction::Transaction;
use super::{Balancer, BalancerAction, Report};

/// Clients send to this host until another balancer has announced the VIP. If no balancer reports
/// that it has the VIP, the pause ends this long after the VIP has left.
const MOVE_TIME: Duration = Duration::from_secs(1);

/// The listeners of a handover whose addresses have left this host, and when the first one left.
pub(crate) type Departure = Option<(BTreeSet<ServiceName>, Instant)>;

impl Balancer {
    /// Returns the addresses and ports of a listener. A wildcard has several.
    fn listen_addresses(&self, listener: &ServiceName) -> Vec<SocketAddr> {
        let services = self.config().services_with_prefix(listener);
        let services = services.filter(|service| service.name.without_address() == *listener);
        services.map(|service| service.listen).collect()
    }

    /// Returns the addresses of a listener that this host has.
    pub(super) fn own_addresses_of(&self, listener: &ServiceName) -> Vec<IpAddr> {
        let addresses = self.listen_addresses(listener).into_iter();
        let addresses = addresses.map(|listen| listen.ip());
        addresses
            .filter(|ip| self.network.addresses.contains(ip))
            .collect()
    }

    /// Resets the proxy's connections at the VIPs that have moved to a peer, also before this agent
    /// started. Until a peer has a VIP, it may come back, as in a restart of keepalived.
    fn release_moved_vips(&mut self, now: Instant) {
        let peer_vips = self
            .coordination
            .iter()
            .flat_map(|peers| peers.peer_vips(now));
        let moved: BTreeSet<IpAddr> = peer_vips
            .filter(|vip| !self.network.addresses.contains(vip))
            .collect();
        let newly_moved = moved.difference(&self.moved_vips).copied();
        self.actions
            .extend(newly_moved.map(BalancerAction::ResetProxied));
        self.moved_vips = moved;
    }

    /// Ends the handover of the listeners whose addresses have moved.
    pub(super) fn end_handover(&mut self, clock: Clock) {
        let now = clock.now;
        let has_moved = self
            .coordination
            .iter()
            .any(|peers| peers.has_peer_vip(now));
        self.release_moved_vips(now);
        let (mut departed, since) = self.departure.take().unwrap_or((BTreeSet::new(), now));
        let own_addresses = &self.network.addresses;
        let (mut paused, mut is_gone) = (BTreeSet::new(), false);
        for (listener, addresses) in self.layers.pauses.handovers() {
            paused.insert(listener.clone());
            if !addresses
                .iter()
                .all(|address| own_addresses.contains(address))
            {
                departed.insert(listener.clone());
                is_gone = true;
            }
        }
        departed.retain(|listener| paused.contains(listener));
        if departed.is_empty() {
            return;
        }
        if is_gone && !has_moved && now < since + MOVE_TIME {
            self.departure = Some((departed, since));
            return;
        }
        let (mut layers, mut on_commit) = (self.layers.clone(), Vec::new());
        for listener in &departed {
            layers.pauses.delete(listener);
            for listen in self.listen_addresses(listener) {
                if !own_addresses.contains(&listen.ip()) {
                    on_commit.push(BalancerAction::AbandonWaiting(listen));
                    // Otherwise, the end of the pause would run requests whose answers reach no client.
                    self.actions
                        .push_back(BalancerAction::ResetProxied(listen.ip()));
                }
            }
        }
        let text = "the VIPs have left this host, so the pause of the handover has ended";
        let event = AgentEvent::new(EventKind::Operator, text.to_owned());
        on_commit.push(Report::Event(event).into());
        self.begin(Transaction::new(layers, on_commit));
    }
}
