//! Lets the replies of open connections follow the host's routes to their clients.

use std::collections::BTreeMap;
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use lb_host::network::next_hops::{Move, find_gateways};
use lb_host::network::nics::NicUpdates;
use lb_kernel::flows::{FlowSweeper, KnownPeers};

use lb_proxy::ProxyReader;

/// The time between two searches. A shorter connection is unlikely to meet a router's failover.
const INTERVAL: Duration = Duration::from_secs(3);
/// The pause after a search is at least this many times as long as the search took.
const PAUSE_FACTOR: u32 = 100;

/// Runs until the `sweeper` is gone, and then returns `None`.
pub(super) async fn follow_gateways(
    sweeper: Weak<FlowSweeper>,
    nics: NicUpdates,
    peers: Arc<KnownPeers>,
    proxy: ProxyReader,
) -> Option<()> {
    let mut start = Instant::now();
    loop {
        tokio::time::sleep(INTERVAL.max(start.elapsed().min(INTERVAL) * PAUSE_FACTOR)).await;
        start = Instant::now();
        let nics = Arc::clone(&nics.borrow());
        let networks = nics
            .0
            .values()
            .flat_map(|nic| nic.addresses.iter().copied());
        let answer = sweeper.upgrade()?.routed_clients(networks.collect());
        let mut ways = answer.await.ok()?.unwrap_or_default();
        // Another balancer must see the replies to the packets that it has delivered.
        ways.retain(|(_, mac), _| !peers.macs().contains(mac));
        if ways.is_empty() {
            continue;
        }
        let ways = proxy.policy().with_installed(|tables| {
            let ends = |(client, id)| Some((client, tables.targets.get(&id)?.listen.ip()));
            let ways = ways.into_iter();
            BTreeMap::from_iter(
                ways.map(|(way, it)| (way, it.into_iter().filter_map(ends).collect())),
            )
        });
        let gateways = find_gateways(ways).await;
        if !gateways.is_empty() {
            sweeper.upgrade()?.redirect(Move::Gateways(gateways));
        }
    }
}
