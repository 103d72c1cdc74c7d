//! Routes to servers if lb only serves processes on this host. Their connections use the host's own
//! routes, so lb needs none.

use std::net::IpAddr;

use lb_common::tables::target::Hop;
use lb_engine::{Event, NextHop};
use tokio::sync::{mpsc, watch};

use super::WatchedAddresses;

/// Reports a route for each server in `address_updates` to `events`, until the receiver is dropped.
pub(super) fn spawn(
    mut address_updates: watch::Receiver<WatchedAddresses>,
    events: mpsc::Sender<Event>,
) {
    tokio::spawn(async move {
        loop {
            let servers = address_updates.borrow_and_update().servers.clone();
            for server in servers {
                let route = Ok(next_hop(server));
                if events
                    .send(Event::RouteChanged { server, route })
                    .await
                    .is_err()
                {
                    return;
                }
            }
            if address_updates.changed().await.is_err() {
                return;
            }
        }
    });
}

/// Returns a placeholder next hop, like that of a server on this host. Only its address is used.
fn next_hop(server: IpAddr) -> NextHop {
    NextHop {
        hop: Hop::default(),
        mtu: u16::MAX,
        snat: server,
        local: true,
    }
}
