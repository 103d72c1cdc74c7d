//! A whole balancer: the [`Agent`], the layers of its configuration, and the other balancers.
//!
//! After each input, the caller must execute [`Balancer::next_action`] until there is none. The next
//! step of the work only runs when all earlier actions are done. So a leader change does not wait for
//! a new configuration, and a change is only applied after it was saved.
//!
//! - `start`: loads the `state_file`s
//! - `transaction`: the one way in which the configuration changes
//! - `commands`, `peer_commands`, `discovery`, `handover`: the causes of such changes
//! - `held_writes`: the HTTP writes that a pause holds
//! - `records`: the knowledge about the clusters
//! - `round`: the exchange with the other balancers
//! - `output`: the actions

mod commands;
mod discovery;
mod handover;
mod held_writes;
mod output;
mod peer_commands;
mod records;
mod round;
mod start;
mod state_file;
#[cfg(test)]
mod tests;
mod transaction;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::net::IpAddr;
use std::time::Instant;

pub use commands::{Request, RequestError, Response};
use handover::Departure;
use lb_api::{PeerStatus, Standing};
use lb_common::tables::target::TargetId;
use lb_config::{Clock, Config, Overrides, PoolName};
pub use output::{BalancerAction, Report};
pub use round::Round;
pub use start::Startup;
pub use state_file::StateFile;
use transaction::Transaction;

use crate::coordination::{Coordination, HostHealth, Outlook, RequestId};
use crate::layers::{Discovered, HostNetwork, Layers};
use crate::{Action, Agent, Event, Notice, Refusal, TargetDescription};

/// Makes all decisions of one balancer. [`Startup`] creates it.
#[derive(Debug)]
pub struct Balancer {
    agent: Agent,
    layers: Layers,
    /// Differs from the layer if the services cannot listen on the current addresses.
    network: HostNetwork,
    /// Why the pods of a pool are unknown or cannot be used.
    pod_problems: BTreeMap<PoolName, String>,
    /// `None` without `[peers]`.
    coordination: Option<Coordination>,
    saved_records: records::SavedRecords,
    departure: Departure,
    /// The VIPs that only other balancers had in the last round.
    moved_vips: BTreeSet<IpAddr>,
    last_request: RequestId,
    /// The answers that wait for the confirmations of the other balancers.
    unconfirmed: BTreeMap<RequestId, Response>,
    actions: VecDeque<BalancerAction>,
    /// Is committed when `actions` are done.
    transaction: Option<Transaction>,
    /// Runs after `transaction`.
    steps: VecDeque<Step>,
}

/// Work that has to wait for earlier actions.
#[derive(Debug)]
enum Step {
    Discover(Discovered),
    AgreeOnChoices,
    Rate(HostHealth, BTreeSet<TargetId>, Vec<lb_api::DrainingTarget>),
    Publish(Box<Outlook>),
    EndHandover,
}

impl Balancer {
    /// Handles events. If the tables change, there is one plan for all of them.
    pub fn handle_events(&mut self, now: Instant, events: impl IntoIterator<Item = Event>) {
        let actions = self.agent.handle_all(now, events);
        self.add_actions(actions);
        self.steps
            .extend(self.agent.take_discovered().map(Step::Discover));
    }

    /// Returns the next action, which the caller must finish before it calls this again.
    pub fn next_action(&mut self, clock: Clock) -> Option<BalancerAction> {
        while self.actions.is_empty() {
            if let Some(transaction) = self.transaction.take() {
                self.commit(transaction, clock);
                continue;
            }
            let Some(step) = self.steps.pop_front() else {
                // This comes last, so that no failover waits for it.
                return self.save_records(clock);
            };
            match step {
                Step::Discover(found) => self.discover(found, clock),
                Step::AgreeOnChoices => self.agree_on_choices(clock),
                Step::Rate(health, drained, resetting) => {
                    self.rate(health, &drained, resetting, clock)
                }
                Step::Publish(outlook) => self.publish(*outlook, clock),
                Step::EndHandover => self.end_handover(clock),
            }
        }
        self.actions.pop_front()
    }

    fn add_actions(&mut self, actions: Vec<Action>) {
        for action in actions {
            // If this cannot be saved, the next agent still finds the pause, and keeps the service
            // paused until its first checks have finished.
            if let Action::Notice(Notice::Service {
                service,
                after_pause: true,
                ..
            }) = &action
                && !service.is_for_reads
                && self.layers.pauses.delete(&service.name)
            {
                self.actions.extend(self.layers.save(StateFile::Pauses));
            }
            self.actions.push_back(BalancerAction::Agent(action));
        }
    }

    fn report(&mut self, report: Report) {
        self.actions.push_back(BalancerAction::Report(report));
    }

    /// See [`Agent::expect_connections`].
    pub fn expect_connections(
        &mut self,
        targets: &[TargetDescription],
    ) -> Vec<Result<TargetId, Refusal>> {
        self.agent.expect_connections(targets)
    }

    /// Returns the state of the servers and the tables.
    pub const fn agent(&self) -> &Agent {
        &self.agent
    }

    /// Returns the effective configuration.
    pub fn config(&self) -> &Config {
        self.agent.config()
    }

    /// Returns the NICs and the addresses of the host.
    pub const fn network(&self) -> &HostNetwork {
        &self.network
    }

    /// Returns the configuration as the file has it.
    pub fn file(&self) -> std::sync::Arc<Config> {
        self.layers.file.clone()
    }

    /// Returns the overrides of operators.
    pub const fn overrides(&self) -> &Overrides {
        &self.layers.overrides
    }

    /// Returns why the pods of a pool are unknown or cannot be used.
    pub const fn pod_problems(&self) -> &BTreeMap<PoolName, String> {
        &self.pod_problems
    }

    /// Returns this balancer's standing and the other balancers, or `None` without `[peers]`.
    pub fn peer_status(&self, now: Instant) -> Option<(Standing, Vec<PeerStatus>)> {
        Some(self.coordination.as_ref()?.status(now))
    }
}
