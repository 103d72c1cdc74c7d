//! Decides which VIPs must wait, because another host of the link has the address.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::IpAddr;
use std::time::Duration;

use lb_common::wire::addr::Mac;
use rtnetlink::Handle;
use tokio::task::spawn_blocking;
use tokio::time::Instant;

use super::probe::find_owners;
use crate::network::next_hops::gateways_of;
use crate::network::nics::Nics;

/// How long a host that has answered must be silent to lose its address, as with VRRP. The probes go on
/// for as long as the conflict lasts, so some of them will be lost.
const SILENCE: Duration = Duration::from_secs(3);

/// The VIPs that other hosts have, each with the Ethernet address and the time of the last answer.
#[derive(Debug, Default)]
pub(super) struct Conflicts(BTreeMap<IpAddr, (Mac, Instant)>);

impl Conflicts {
    /// Probes for `vips` on a NIC with the Ethernet address `own`.
    pub(super) async fn probe(
        &mut self,
        handle: &Handle,
        (nic, own): (u32, Mac),
        vips: BTreeSet<IpAddr>,
    ) -> io::Result<()> {
        let started = Instant::now();
        let mut owners = spawn_blocking(move || find_owners(nic, own, &vips)).await??;
        if !owners.is_empty() {
            // With proxy ARP, and in clouds, the network answers for addresses that no host has, or
            // that are meant for this host.
            let (nics, gateways) = (Nics::read().await?, gateways_of(handle, nic).await);
            owners.retain(|(vip, mac)| {
                let is_gateway = gateways.values().any(|gateway| gateway == mac);
                let is_own = nics.0.values().any(|nic| nic.mac == *mac);
                gateways.contains_key(vip) || !(is_gateway || is_own)
            });
        }
        self.0
            .retain(|_, (_, answered)| started < *answered + SILENCE);
        let answers = owners.into_iter().map(|(vip, mac)| (vip, (mac, started)));
        self.0.extend(answers);
        Ok(())
    }

    /// Returns the Ethernet address of the host that has `vip`, as of the last probe.
    pub(super) fn owner(&self, vip: IpAddr) -> Option<Mac> {
        self.0.get(&vip).map(|&(mac, _)| mac)
    }
}
