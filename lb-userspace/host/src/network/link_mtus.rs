//! Watches the MTUs of the NICs that lb is attached to, and of the host's routes through them.
//!
//! The route to each client is not known in advance, so the narrowest route of a NIC stands for all
//! clients behind that NIC.

use std::collections::BTreeMap;

use lb_common::tables::link::LinkMtu;

use super::nics::NicUpdates;
use super::routes::RouteUpdates;

/// Calls `on_change` with the MTUs of `interfaces` by index: once before this function returns, and
/// then after each change.
pub fn watch_link_mtus(
    interfaces: Vec<String>,
    mut nics: NicUpdates,
    mut routes: RouteUpdates,
    mut on_change: impl FnMut(&BTreeMap<u32, LinkMtu>) + Send + 'static,
) {
    if interfaces.is_empty() {
        return;
    }
    let mut report = move |nics: &mut NicUpdates, routes: &mut RouteUpdates| {
        let (nics, routes) = (nics.borrow_and_update(), routes.borrow_and_update());
        let narrow = |mtu: u32| u16::try_from(mtu).unwrap_or(u16::MAX);
        let mtus = nics.named(&interfaces).map(|(index, nic)| {
            let route = routes.mtus.get(&index).copied().unwrap_or(nic.mtu);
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
