//! Keeps clients away from the host's source ports if the host sends from a VIP that is the source
//! address of `lb`, too. A client with the port of one of the host's connections would end it.
//!
//! For other source addresses, the host checks reserve the ports instead. That would leave the host no
//! ports here, because the default of a pair covers all of them.

use std::net::IpAddr;
use std::ops::RangeInclusive;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use lb_api::{Concern, Urgency};
use lb_config::Config;
use lb_engine::Agent;
use lb_host::network::host_checks::SparePorts;
use lb_host::network::next_hops::is_routable;
use lb_host::network::nics::Nics;
use lb_kernel::tables::Tables;
use tracing::{info, warn};

/// Whether the host sends from the source address.
#[derive(Default)]
pub(super) struct SharedSource {
    /// Set by the task that watches the routes.
    has_route: Arc<AtomicBool>,
    /// `None` until the host is seen to send from the address. The route comes and goes with the VIP,
    /// so the result stays until the agent ends.
    spare_ports: Option<SparePorts>,
}

impl SharedSource {
    /// Returns the function to call if a route prefers the source address.
    pub(super) fn route_callback(&self) -> Box<dyn Fn() + Send + Sync> {
        let has_route = Arc::clone(&self.has_route);
        Box::new(move || has_route.store(true, Ordering::Relaxed))
    }

    /// Restricts the source ports in `tables` when the host begins to send from the address.
    pub(super) fn update(&mut self, agent: &Agent, nics: &Nics, tables: &mut Tables) {
        let config = agent.config();
        if self.spare_ports.is_some() || !config.sends_only_from_vips() {
            return;
        }
        let own_address = |nic, server| find_own_address(config, nics, nic, server);
        if !self.has_route.load(Ordering::Relaxed) && !agent.has_snat_to_source(own_address) {
            return;
        }
        let spare_ports = SparePorts::read(&config.snat.ports);
        if let SparePorts::Range(ports) = &spare_ports
            && let Err(error) = tables.restrict_source_ports(ports)
        {
            warn!(%error, "cannot keep clients away from the source ports of this host");
            return;
        }
        self.spare_ports = Some(spare_ports);
        if let Some(Concern { what, mend, .. }) = self.concern() {
            info!("{what} {mend}");
        }
    }

    /// Returns the source ports of new connections.
    pub(super) fn source_ports(&self, config: &Config) -> RangeInclusive<u16> {
        match &self.spare_ports {
            Some(SparePorts::Range(ports)) => ports.clone(),
            Some(SparePorts::All | SparePorts::TooFew) | None => config.snat.ports.clone(),
        }
    }

    /// Returns a message if clients have fewer ports than configured, or share them with the host.
    pub(super) fn concern(&self) -> Option<Concern> {
        let (urgency, effect) = match self.spare_ports.as_ref()? {
            SparePorts::All => return None,
            SparePorts::Range(ports) => {
                let (first, last) = (ports.start(), ports.end());
                let effect = format!("clients only get the source ports {first}-{last}");
                (Urgency::Note, effect)
            }
            SparePorts::TooFew => {
                let effect = "clients can end its own connections to the servers";
                (Urgency::Soon, effect.to_owned())
            }
        };
        Some(Concern {
            urgency,
            what: format!("This host sends from the VIP, so {effect}."),
            mend: "To change that, set `snat.ports` on all balancers to a range outside of \
                   `net.ipv4.ip_local_port_range`, and restart lb."
                .to_owned(),
            manual: "reference/peers.md#source-address".to_owned(),
        })
    }
}

/// Returns the address from which the host would reach `server` through a NIC, apart from the VIPs.
fn find_own_address(config: &Config, nics: &Nics, nic: u32, server: IpAddr) -> Option<IpAddr> {
    let networks = nics.0.get(&nic)?.addresses.iter();
    networks.map(ipnet::IpNet::addr).find(|&address| {
        address.is_ipv4() == server.is_ipv4()
            && is_routable(address)
            && !config.snat.addresses.contains(&address)
    })
}
