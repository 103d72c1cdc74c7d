//! Reports the data paths that have no agent, and that the start has not recognized as those of its
//! predecessor. They send writes to the leader that they last knew, whatever `lb pause` says.
//!
//! They may belong to another agent. So only one kind is removed: a hook in `connect()` for the servers
//! of this agent, as release 0.6.0 has left it after a change of `cgroup`.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::path::Path;
use std::time::Duration;

use lb_api::{Concern, Urgency};
use lb_config::Config;
use lb_host::process::host_events::HostEvents;
use lb_kernel::load::leftovers::Leftover;
use tokio::sync::watch;
use tokio::time::sleep;
use tracing::warn;

/// Time for another agent that is being restarted to lock its data path again.
const RESTART_TIME: Duration = Duration::from_secs(5);

/// Time between two checks whether the data paths are still abandoned.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// The messages about the abandoned data paths.
#[derive(Default)]
pub(super) struct AbandonedPaths(Option<watch::Receiver<Vec<Concern>>>);

impl AbandonedPaths {
    /// Finds the abandoned data paths in `bpffs`, and watches them until none is left. The own data
    /// path must be locked already.
    pub(super) async fn watch(bpffs: &Path, config: &Config, events: HostEvents) -> Self {
        let mut abandoned = Vec::new();
        // An agent without privileges cannot list the pins.
        for leftover in Leftover::find_all(bpffs).unwrap_or_default() {
            if leftover.is_abandoned() && !leftover.is_in_other_namespace().await {
                let Concern { what, mend, .. } = describe(&leftover);
                warn!("{what} {mend}");
                abandoned.push(leftover);
            }
        }
        if abandoned.is_empty() {
            return Self::default();
        }
        let (sender, receiver) = watch::channel(abandoned.iter().map(describe).collect());
        let servers = servers_of(config);
        tokio::spawn(async move {
            sleep(RESTART_TIME).await;
            for leftover in &abandoned {
                remove_if_former_hook(leftover, &servers, &events).await;
            }
            while !abandoned.is_empty() && !sender.is_closed() {
                abandoned.retain(Leftover::is_abandoned);
                sender.send_replace(abandoned.iter().map(describe).collect());
                sleep(CHECK_INTERVAL).await;
            }
        });
        Self(Some(receiver))
    }

    /// Returns the current messages for the operator.
    pub(super) fn concerns(&self) -> Vec<Concern> {
        let concerns = self.0.as_ref().map(|receiver| receiver.borrow().clone());
        concerns.unwrap_or_default()
    }
}

fn servers_of(config: &Config) -> BTreeSet<SocketAddr> {
    let mut addresses = BTreeSet::new();
    for service in config.services.values() {
        let pool = config.pools.get(&service.pool);
        for server in pool.into_iter().flat_map(|pool| &pool.servers) {
            addresses.insert(service.server_address(server.address));
        }
    }
    addresses
}

async fn remove_if_former_hook(
    leftover: &Leftover,
    servers: &BTreeSet<SocketAddr>,
    events: &HostEvents,
) {
    // Each NIC can have an agent of its own, also for the same cluster.
    if leftover.is_on_nic() || !leftover.is_abandoned() || leftover.servers().is_disjoint(servers) {
        return;
    }
    let pins = leftover.directory().display();
    if let Err(error) = leftover.detach().await {
        warn!(%pins, %error, "cannot remove the hook of an earlier agent");
        return;
    }
    let text = "removed the hook in connect() of an earlier agent, which has not followed changes \
                of the leader; restart the containers that have used it, and look for missing writes";
    warn!(%pins, "{text}");
    events.report_problem(text);
}

fn describe(leftover: &Leftover) -> Concern {
    let pins = leftover.directory().display();
    Concern {
        // It may belong to another agent, whose failure must not move the VIPs of this one.
        urgency: Urgency::Soon,
        what: format!(
            "The data path in {pins} has no agent, so its clients can write to a former leader."
        ),
        mend: "Start its agent, or remove it with `lb detach`.".to_owned(),
        manual: "reference/cli.md#lb-detach".to_owned(),
    }
}
