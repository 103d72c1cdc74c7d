//! Finds packets of clients for a service that arrive on a NIC that lb is not attached to, such as the
//! bridge of containers. The host's network stack refuses these clients.
//!
//! Most hosts have such NICs, so only a SYN that really arrives there is a reason for a warning.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use lb_api::{Concern, Urgency};
use lb_common::wire::addr::{Ipv4, Ipv6};
use lb_config::Firewall;
use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::time::{Instant, sleep};
use tracing::warn;

use super::Settings;
use crate::network::nics::{Coverage, Nic, NicUpdates, Nics};
use crate::network::syn_socket::{Syn, SynSocket};

/// How long the warning stays after the last SYN.
const WARNING_TIME: Duration = Duration::from_secs(600);

/// Pause after each SYN, which limits the CPU time during a flood.
const PAUSE: Duration = Duration::from_millis(10);

/// The time and the warning for the last SYN on each NIC, by the NIC's name.
#[derive(Clone, Debug, Default)]
pub struct MissedClients(Arc<Mutex<BTreeMap<String, (Instant, Concern)>>>);

impl MissedClients {
    /// Returns a message for each NIC on which clients were missed recently.
    pub(super) fn concerns(&self) -> Vec<Concern> {
        let nics = self.recent();
        nics.values().map(|(_, concern)| concern.clone()).collect()
    }

    /// Returns true if clients were missed on this NIC recently.
    #[must_use]
    pub fn includes(&self, nic: &str) -> bool {
        self.recent().contains_key(nic)
    }

    fn recent(&self) -> parking_lot::MutexGuard<'_, BTreeMap<String, (Instant, Concern)>> {
        let mut nics = self.0.lock();
        nics.retain(|_, (time, _)| time.elapsed() < WARNING_TIME);
        nics
    }

    /// Watches the NICs without the hook, until the sender of `settings` is dropped.
    pub(super) async fn watch(self, settings: watch::Receiver<Settings>, nics: NicUpdates) {
        if let Err(error) = self.receive_syns(settings, nics).await {
            warn!(%error, "cannot watch for clients on interfaces that lb is not attached to");
        }
    }

    async fn receive_syns(
        &self,
        mut settings: watch::Receiver<Settings>,
        mut nics: NicUpdates,
    ) -> io::Result<()> {
        // The sockets cost a little time for each packet of the host, so they are only opened if
        // they can find something.
        let interfaces = settings.borrow().interfaces.clone();
        let has_other_nic = |nics: &Arc<Nics>| ignored_nics(nics, &interfaces).len() < nics.0.len();
        if interfaces.is_empty() || nics.wait_for(has_other_nic).await.is_err() {
            return Ok(());
        }
        let (v4, v6) = (SynSocket::<Ipv4>::open()?, SynSocket::<Ipv6>::open()?);
        loop {
            let listeners = settings.borrow_and_update().exclusive_listeners.clone();
            let host = Arc::clone(&nics.borrow_and_update());
            let ports = listeners.iter().map(SocketAddr::port).collect();
            let ignored = ignored_nics(&host, &interfaces);
            v4.select(&ports, &ignored)?;
            v6.select(&ports, &ignored)?;
            loop {
                let syn = tokio::select! {
                    biased;
                    Ok(()) = nics.changed() => break,
                    changed = settings.changed() => match changed {
                        Ok(()) => break,
                        Err(_) => return Ok(()),
                    },
                    syn = async { tokio::select! {
                        syn = v4.receive() => syn,
                        syn = v6.receive() => syn,
                    } } => syn,
                };
                // If this host does not have the VIP, it may route the SYN to another balancer.
                if let Some(syn) = syn
                    && listeners.contains(&syn.listen)
                    && host.has_address(syn.listen.ip())
                    && let Some(nic) = host.0.get(&syn.nic).filter(|_| !ignored.contains(&syn.nic))
                {
                    self.add(syn, nic, &settings.borrow());
                }
                sleep(PAUSE).await;
            }
        }
    }

    fn add(&self, Syn { client, listen, .. }: Syn, nic: &Nic, settings: &Settings) {
        let mut nics = self.recent();
        let (time, _) = nics.entry(nic.name.clone()).or_insert_with(|| {
            let concern = Concern {
                urgency: match is_public(nic) {
                    true => Urgency::Note,
                    false => Urgency::Soon,
                },
                what: format!(
                    "Clients such as {client} cannot reach {listen}: their packets arrive at {}, \
                     where lb does not run.",
                    nic.name
                ),
                mend: describe_fix(
                    nic,
                    &settings.interfaces,
                    settings.firewall == Firewall::Obey,
                ),
                manual: "guides/network.md#interfaces".to_owned(),
            };
            warn!("{} {}", concern.what, concern.mend);
            (Instant::now(), concern)
        });
        *time = Instant::now();
    }
}

/// Returns the NICs on which no client can be missed.
fn ignored_nics(nics: &Nics, interfaces: &[String]) -> BTreeSet<u32> {
    let ignored = nics.0.iter().filter(|&(&index, nic)| {
        nic.is_loopback || nics.coverage(index, interfaces) == Coverage::Full
    });
    ignored.map(|(&index, _)| index).collect()
}

/// Returns true if `nic` has an address that may be reachable from the internet.
fn is_public(nic: &Nic) -> bool {
    nic.addresses.iter().any(|network| match network.addr() {
        IpAddr::V4(ip) => {
            let is_shared = matches!(ip.octets(), [100, 64..128, ..]);
            !(ip.is_private() || ip.is_link_local() || is_shared)
        }
        IpAddr::V6(ip) => !(ip.is_unique_local() || ip.is_unicast_link_local()),
    })
}

/// Returns how lb can serve the clients behind `nic`, which is not in `interfaces`. Any stranger can
/// cause this advice, so it must not open the services to strangers.
#[must_use]
pub fn describe_fix(nic: &Nic, interfaces: &[String], obeys_firewall: bool) -> String {
    let name = &nic.name;
    if is_public(nic) {
        return format!(
            "{name} has a public address, so these may be strangers. Let your own clients connect \
             through {}.",
            interfaces.join(" or ")
        );
    }
    if !nic.is_ethernet {
        return format!(
            "The kernel program cannot run on {name}, which has no Ethernet frames: set `mode = \
             \"proxy\"` in the service."
        );
    }
    let interfaces = [interfaces, std::slice::from_ref(name)].concat();
    let firewall = match obeys_firewall {
        true => "",
        false => ", remove `firewall = \"bypass\"`",
    };
    format!("Set `interface = {interfaces:?}`{firewall}, and restart lb.")
}
