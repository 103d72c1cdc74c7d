//! Ends the pauses of `lb handover` when the VIPs have left this host.

use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};
use std::time::{Duration, Instant};

use lb_api::{AgentEvent, EventKind};
use lb_config::ServiceName;
use lb_host::process::clock::current_time;
use tracing::info;

use crate::shell::agent::run::{Balancer, RunError};

/// Clients send to this host until another balancer has announced the VIP. If no balancer reports
/// that it has the VIP, the pause ends this long after the VIP has left.
const MOVE_TIME: Duration = Duration::from_secs(1);

/// The listeners of a handover whose addresses have left this host, and when the first one left.
pub(crate) type Departure = Option<(BTreeSet<ServiceName>, Instant)>;

impl Balancer {
    /// Returns the addresses and ports of a listener. A wildcard has several.
    fn listen_addresses(&self, listener: &ServiceName) -> Vec<SocketAddr> {
        let services = self.config.services.values();
        let services = services.filter(|service| service.name.without_address() == *listener);
        services.map(|service| service.listen).collect()
    }

    /// Returns the addresses of a listener that this host has.
    pub(super) fn own_addresses_of(&self, listener: &ServiceName) -> Vec<IpAddr> {
        let nics = self.nics.borrow();
        let addresses = self.listen_addresses(listener).into_iter();
        let addresses = addresses.map(|listen| listen.ip());
        addresses.filter(|&ip| nics.has_address(ip)).collect()
    }

    /// Ends the handover of the listeners whose addresses have moved.
    ///
    /// # Errors
    /// A BPF map cannot be read or written.
    pub(super) async fn end_handover(&mut self) -> Result<(), RunError> {
        let now = Instant::now();
        let (mut departed, since) = self.departure.take().unwrap_or((BTreeSet::new(), now));
        let nics = self.nics.borrow().clone();
        let (mut paused, mut is_gone) = (BTreeSet::new(), false);
        for (listener, addresses) in self.layers.pauses.handovers() {
            paused.insert(listener.clone());
            if !addresses.iter().all(|&address| nics.has_address(address)) {
                departed.insert(listener.clone());
                is_gone = true;
            }
        }
        departed.retain(|listener| paused.contains(listener));
        if departed.is_empty() {
            return Ok(());
        }
        let has_moved = self
            .coordination
            .iter()
            .any(|peers| peers.has_peer_vip(now));
        if is_gone && !has_moved && now < since + MOVE_TIME {
            self.departure = Some((departed, since));
            return Ok(());
        }
        for listener in &departed {
            self.delete_pause(listener);
            for listen in self.listen_addresses(listener) {
                if !nics.has_address(listen.ip()) {
                    self.paths.abandon_waiting_packets(listen);
                }
            }
        }
        let text = "the VIPs have left this host, so the pause of the handover has ended";
        info!("{text}");
        let event = AgentEvent::new(EventKind::Operator, text.to_owned());
        self.history.add(event);
        self.apply_config(self.layers.effective(current_time()))
            .await
    }
}
