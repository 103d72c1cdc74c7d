//! Attaches the egress program to NICs that are not in `interface`.
//!
//! The host routes the replies of its own servers, and may select such a NIC, for example by its
//! default route. Without the program, these replies would leave with the server's address instead
//! of the VIP. The program sends them to the NIC on which the client's packets arrive.

use std::path::PathBuf;

use lb_common::tables::peers::LOOPBACK;
use lb_host::network::next_hops::is_routable;
use lb_host::network::nics::{Coverage, Nic, Nics};
use tracing::{info, warn};

use super::attach::{AttachContext, AttachPoint, attach_at, pinned_links, remove_link};
use super::interface_claim::InterfaceClaim;
use super::{Datapath, Interface};

impl Datapath {
    /// Returns true if a server is on this host, or has been.
    pub(super) fn has_local_servers(&self) -> bool {
        self.attach_points.contains(&AttachPoint::Egress)
    }

    /// Attaches the egress program to the other NICs that the host can route replies to, and
    /// detaches it from all other NICs. No-op until there is a server on this host. An error is only
    /// logged, because most replies leave by the NICs in `interface`.
    pub async fn update_reply_hooks(&mut self, nics: &Nics) {
        // Without an interface, all clients are on this host, and no reply needs a translation.
        if self.interfaces.is_empty() || !self.has_local_servers() {
            return;
        }
        let names: Vec<String> = self.interfaces.iter().map(|nic| nic.name.clone()).collect();
        let mut wanted = other_exits(nics, &names);
        // A server that sees the VIP as the source address answers through this NIC as soon as its
        // host has the VIP.
        let loopback = nics.0.get(&LOOPBACK).filter(|_| self.has_peers);
        wanted.extend(loopback.map(|nic| Interface {
            name: nic.name.clone(),
            index: LOOPBACK,
        }));
        if self.reply_hooks.as_ref() == Some(&wanted) {
            return;
        }
        let previous = self.reply_hooks.take().unwrap_or_default();
        for interface in wanted.iter().filter(|nic| !previous.contains(nic)) {
            self.attach_reply_hook(interface).await;
        }
        let pin = |interface| AttachPoint::OtherEgress.pin(&self.pins, interface);
        let wanted_pins: Vec<PathBuf> = wanted.iter().map(pin).collect();
        for link in pinned_links(&self.pins) {
            if AttachPoint::OtherEgress.has_link(&link)
                && !wanted_pins.contains(&link)
                && let Err(error) = remove_link(&link).await
            {
                warn!(link = %link.display(), %error, "cannot remove the old link");
            }
        }
        self.reply_hooks = Some(wanted);
        self.open_pinned_objects();
    }

    /// Replaces the egress program on the other NICs by the one that was loaded last.
    pub(super) async fn replace_reply_hooks(&mut self) {
        for interface in self.reply_hooks.clone().unwrap_or_default() {
            self.attach_reply_hook(&interface).await;
        }
    }

    async fn attach_reply_hook(&mut self, interface: &Interface) {
        let interfaces = std::slice::from_ref(interface);
        // If another agent serves this NIC, its TC filter must not be replaced.
        let interface_claim = InterfaceClaim::acquire(interfaces);
        let context = AttachContext {
            interfaces,
            pins: &self.pins,
            interface_claim: &interface_claim,
            cgroup: None,
        };
        let interface = &interface.name;
        match attach_at(&mut self.ebpf, AttachPoint::OtherEgress, context).await {
            Ok(()) => info!(
                interface,
                "replies of servers on this host are translated on this interface, too"
            ),
            Err(error) => warn!(
                interface,
                error = format!("{:#}", anyhow::Error::from(error)),
                "servers on this host cannot reply to clients that the host routes to this \
                 interface"
            ),
        }
    }
}

/// Returns the Ethernet NICs that have an address and send through none of `interfaces`.
fn other_exits(nics: &Nics, interfaces: &[String]) -> Vec<Interface> {
    let exits = nics.0.iter().filter(|&(&index, nic)| {
        let mut addresses = nic.addresses.iter();
        nic.is_ethernet
            && addresses.any(|network| is_routable(network.addr()))
            && nics.coverage(index, interfaces) == Coverage::None
    });
    let interface = |(&index, nic): (&u32, &Nic)| Interface {
        name: nic.name.clone(),
        index,
    };
    exits.map(interface).collect()
}
