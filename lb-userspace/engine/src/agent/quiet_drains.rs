//! Selects the draining targets whose connections are closed at a quiet moment.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use lb_common::tables::target::TargetId;

use crate::action::Action;
use crate::agent::{Agent, COMMAND_WAIT};

/// The state of [`Agent::update_quiet_drains`].
#[derive(Clone, Debug, Default)]
pub(super) struct QuietDrains {
    /// The content of the last [`Action::CloseWhenQuiet`].
    targets: Arc<BTreeMap<TargetId, Duration>>,
    /// True if a drain waits for the commands of other balancers.
    pub(super) is_postponed: bool,
}

impl Agent {
    /// Adds an action if the targets or their times have changed.
    pub(super) fn update_quiet_drains(&mut self, now: Instant, actions: &mut Vec<Action>) {
        let targets = self.draining.deadlines().filter_map(|(id, _)| {
            let service = self.installed.targets.get(&id)?.service;
            let quiet_time = match self.service_by_id(service) {
                Some((service, _)) => service.quiet_time,
                None => self.service_records.get(&service)?.quiet_time,
            };
            Some((id, quiet_time?))
        });
        let mut targets: BTreeMap<_, _> = targets.collect();
        let drains = &mut self.quiet_drains;
        drains.is_postponed =
            !targets.is_empty() && self.config.peers.is_some() && now < self.started + COMMAND_WAIT;
        if drains.is_postponed {
            targets.clear();
        }
        if targets != *drains.targets {
            drains.targets = Arc::new(targets.clone());
            actions.push(Action::CloseWhenQuiet(targets));
        }
    }
}
