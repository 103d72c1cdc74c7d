//! Counts the ends of connections that `lb` has removed without a confirmation of their reset.

use std::sync::atomic::{AtomicU64, Ordering};

use lb_api::UnconfirmedResets;
use lb_common::tables::flow::{Flow, Progress};
use lb_common::tables::replication::ReplicaMark;
use lb_common::tables::target::Target;
use lb_common::wire::addr::Address;

/// The counts since the start of the agent.
#[derive(Debug, Default)]
pub(super) struct UnconfirmedCounter {
    clients: AtomicU64,
    servers: AtomicU64,
}

impl UnconfirmedCounter {
    /// Counts the ends of a stale connection that is about to be removed. `flow` is its forward flow.
    pub(super) fn count<A: Address>(&self, flow: &Flow<A>, target: &Target<A>) {
        let progress = flow.progress();
        // The ends of a replicated connection answer the other balancer.
        if progress.is_closed() || ReplicaMark::of(flow).is_some() {
            return;
        }
        let client = !progress.contains(Progress::CLIENT_GONE);
        let server = flow.sees_all_replies(target) && !progress.contains(Progress::SERVER_GONE);
        self.clients.fetch_add(client.into(), Ordering::Relaxed);
        self.servers.fetch_add(server.into(), Ordering::Relaxed);
    }

    pub(super) fn get(&self) -> UnconfirmedResets {
        UnconfirmedResets {
            clients: self.clients.load(Ordering::Relaxed),
            servers: self.servers.load(Ordering::Relaxed),
        }
    }
}
