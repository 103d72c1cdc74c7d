//! Finds containers that the hook has sent to the proxy, and that have not arrived there. The proxy
//! removes the entry in ORIGINS when it accepts a connection, so the entry of such a client remains.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::time::Duration;

use aya::maps::{HashMap, MapData};
use lb_api::{Concern, Urgency};
use lb_common::tables::flow::FlowKey;
use lb_common::tables::proxy::Origin;
use lb_common::wire::addr::Ipv6;
use tokio::sync::watch;
use tokio::time::sleep;
use tracing::warn;

use crate::load::{Datapath, OpenError};
use crate::tables::canonical_socket_address;

/// The pause between two searches.
const INTERVAL: Duration = Duration::from_secs(1);
/// A client is blocked if this many searches in a row find its entry.
const BLOCKED_SEARCHES: u32 = 3;
/// An entry is removed after this many searches, when its client has given up.
const LAST_SEARCH: u32 = 140;

type Origins = HashMap<MapData, FlowKey<Ipv6>, Origin>;

/// Has a message while a container has recently failed to reach the proxy.
#[derive(Debug)]
pub struct BlockedContainers(watch::Receiver<Option<Concern>>);

impl BlockedContainers {
    /// Starts a task, which ends after this is dropped. Returns `None` if no container is steered.
    ///
    /// # Errors
    /// The map cannot be opened.
    pub fn watch(datapath: &Datapath) -> Result<Option<Self>, OpenError> {
        if datapath
            .cgroup
            .as_ref()
            .is_none_or(|it| it.host_network_only)
        {
            return Ok(None);
        }
        let (sender, receiver) = watch::channel(None);
        tokio::spawn(search(datapath.reopen_typed_map("ORIGINS")?, sender));
        Ok(Some(Self(receiver)))
    }

    /// Returns the message.
    #[must_use]
    pub fn concern(&self) -> Option<Concern> {
        self.0.borrow().clone()
    }
}

/// What the searches know about the entry of a client.
#[derive(Clone, Copy, Default)]
struct Sighting {
    searches: u32,
    /// True if the entry is older than this agent, so its client may have found no proxy at all.
    is_inherited: bool,
}

async fn search(mut origins: Origins, message: watch::Sender<Option<Concern>>) {
    let inherited = Sighting {
        searches: 0,
        is_inherited: true,
    };
    let keys = keys_of(&origins).into_iter();
    let mut sightings: BTreeMap<_, _> = keys.map(|key| (client_of(&key), inherited)).collect();
    while !message.is_closed() {
        sleep(INTERVAL).await;
        let keys = keys_of(&origins);
        let (mut previous, mut blocked) = (std::mem::take(&mut sightings), None);
        for key in keys {
            let client = client_of(&key);
            let mut sighting = previous.remove(&client).unwrap_or_default();
            sighting.searches += 1;
            if sighting.searches >= LAST_SEARCH {
                // This only fails if the entry is already gone.
                let _ = origins.remove(&key);
                continue;
            }
            sightings.insert(client, sighting);
            let is_container = !client.ip().is_loopback();
            if is_container && !sighting.is_inherited && sighting.searches >= BLOCKED_SEARCHES {
                blocked = Some(key);
            }
        }
        let concern = blocked.and_then(|key| {
            let service = origins.get(&key, 0).ok()?.key;
            let listen = canonical_socket_address(service.destination, service.destination_port);
            Some(describe(client_of(&key), listen))
        });
        if let Some(Concern { what, mend, .. }) = &concern
            && message.borrow().is_none()
        {
            warn!("{what} {mend}");
        }
        message.send_replace(concern);
    }
}

/// Returns the keys, each once. The kernel starts over if the present key is removed meanwhile.
fn keys_of(origins: &Origins) -> Vec<FlowKey<Ipv6>> {
    let keys = origins.keys().take(Origin::CAPACITY as usize).flatten();
    let by_client: BTreeMap<_, _> = keys.map(|key| (client_of(&key), key)).collect();
    by_client.into_values().collect()
}

fn client_of(key: &FlowKey<Ipv6>) -> SocketAddr {
    canonical_socket_address(key.source, key.source_port)
}

fn describe(client: SocketAddr, listen: SocketAddr) -> Concern {
    Concern {
        urgency: Urgency::Soon,
        what: format!(
            "A connection of the container at {} to {listen} has not reached the proxy of lb.",
            client.ip()
        ),
        mend: "In the host's firewall, allow the containers to connect to all TCP ports of this \
               host, as with `ufw allow in on docker0`."
            .to_owned(),
        manual: "reference/local-clients.md#containers".to_owned(),
    }
}
