//! Connections that were steered in `connect()`. Their packets do not pass the data path, so they
//! work until the agent has closed their sockets, and that can fail.

use std::collections::{BTreeMap, BTreeSet};

use lb_api::{DrainingTarget, ServerState};
use lb_common::tables::target::TargetId;

use crate::agent::Agent;

/// The state of a reset that may have left sockets of local clients open.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum ResetProgress {
    /// The sockets are being closed.
    #[default]
    Running,
    /// A socket cannot be found or closed.
    Failed,
}

impl Agent {
    /// Returns the targets whose servers are DOWN, and whose connections have not been reset. A
    /// `connect()` must not wait for them.
    pub fn down_targets(&self) -> BTreeSet<TargetId> {
        let state = |id: &TargetId| {
            let target = self.installed.targets.get(id)?;
            let (service, pool) = self.service_of_target(target)?;
            Some(pool.member_of_target(service, target.server)?.state())
        };
        let mut targets = self.draining.undecided(&self.services.all_serving());
        targets.retain(|id| state(id) == Some(ServerState::Down));
        targets
    }

    /// Names the targets of unfinished resets. Their drains have not ended.
    pub fn describe_resets(
        &self,
        resets: &BTreeMap<TargetId, ResetProgress>,
    ) -> Vec<DrainingTarget> {
        let targets = resets.iter().filter_map(|(&id, &progress)| {
            let target = self.installed.targets.get(&id)?;
            let service = self.service_of_target(target).map(|(service, _)| service);
            let server = self.target_names(id).map(|(_, server)| server.clone());
            let label = self.label_at(target.listen);
            Some(DrainingTarget {
                service: label.name,
                is_for_reads: label.is_for_reads,
                pool: service.map(|service| service.pool.clone()),
                server: server.unwrap_or_else(|| target.server.to_string().into()),
                reset_failed: progress == ResetProgress::Failed,
            })
        });
        targets.collect()
    }
}
