//! The content of the connection-related tables, in a form that test cases can compare.

use std::collections::BTreeMap;

use lb_common::tables::Affinity;
use lb_common::tables::flow::{Direction, Flow, FlowKey, HalfOpenFlow, Progress, Tick};
use lb_common::tables::limit::SourceState;
use lb_common::tables::service::{ServiceId, SourceKey};
use lb_common::tables::target::{Target, TargetId};
use lb_common::wire::addr::{Address, Ipv4};

/// A flow with its key.
pub type Entry<A = Ipv4> = (FlowKey<A>, Flow<A>);

/// A time in the far future. In comparisons, it replaces each `next_due_us` that is not 0.
pub const FAR_FUTURE: u64 = 1 << 62;

/// Content of FLOWS, PENDING, SOURCES and AFFINITIES, and the numbers of open connections. For
/// comparisons, times are replaced with 0 or [`FAR_FUTURE`].
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Connections<A: Address = Ipv4> {
    /// FLOWS.
    pub flows: BTreeMap<FlowKey<A>, Flow<A>>,
    /// PENDING.
    pub pending: BTreeMap<FlowKey<A>, HalfOpenFlow<A>>,
    /// SOURCES.
    pub sources: BTreeMap<SourceKey<A>, SourceState>,
    /// AFFINITIES.
    pub affinities: BTreeMap<SourceKey<A>, Affinity>,
    /// Open connections in LOAD, without zeros.
    pub open: BTreeMap<TargetId, u32>,
    /// SERVICE_LOAD, without zeros.
    pub open_by_service: BTreeMap<ServiceId, u32>,
}

impl<A: Address> Default for Connections<A> {
    fn default() -> Self {
        Self {
            flows: BTreeMap::new(),
            pending: BTreeMap::new(),
            sources: BTreeMap::new(),
            affinities: BTreeMap::new(),
            open: BTreeMap::new(),
            open_by_service: BTreeMap::new(),
        }
    }
}

impl<A: Address> Connections<A> {
    /// Replaces all times, and removes counts that are 0.
    #[must_use]
    pub fn without_times(mut self) -> Self {
        for flow in self.flows.values_mut() {
            flow.last_seen = Tick(0);
        }
        for pending in self.pending.values_mut() {
            pending.flow.last_seen = Tick(0);
            pending.syn_time_us = 0;
        }
        for source in self.sources.values_mut() {
            source.next_due_us = if source.next_due_us == 0 {
                0
            } else {
                FAR_FUTURE
            };
        }
        for affinity in self.affinities.values_mut() {
            affinity.last_used = Tick(0);
        }
        self.open.retain(|_, open| *open != 0);
        self.open_by_service.retain(|_, open| *open != 0);
        self
    }

    /// Adds the counts of all open flows. `targets` must contain the target of each flow.
    #[must_use]
    pub fn with_counts(mut self, targets: &BTreeMap<TargetId, Target<A>>) -> Self {
        for flow in self.flows.values() {
            if flow.direction() == Direction::Forward && !flow.progress().is_closed() {
                *self.open.entry(flow.target()).or_default() += 1;
                *self.open.entry(TargetId::NONE).or_default() += 1;
                let service = targets[&flow.target()].service;
                *self.open_by_service.entry(service).or_default() += 1;
            }
        }
        self
    }
}

/// Returns the entry in PENDING for a SYN without a response.
#[must_use]
pub fn new_handshake<A: Address>((key, flow): Entry<A>) -> (FlowKey<A>, HalfOpenFlow<A>) {
    let pending = HalfOpenFlow {
        flow,
        server_sequence: 0,
        syn_time_us: 0,
        progress: Progress(0),
    };
    (key, pending)
}
