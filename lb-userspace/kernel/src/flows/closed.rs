//! The connections that have got their FINs from `quiet`. The kernel program counts them as open until
//! a sweep removes them, for which the clients of a pause should not wait.

use lb_common::tables::flow::FlowKey;
use lb_common::tables::target::Generation;
use lb_common::wire::addr::{Ipv4, Ipv6};
use parking_lot::Mutex;

use super::table::{FamilyFlows, FlowMaps};
use crate::tables::Family;

/// The closed connections that the kernel program still counts.
pub struct ClosedFlows(Mutex<Keys>);

struct Keys {
    table: FlowMaps,
    v4: Vec<FlowKey<Ipv4>>,
    v6: Vec<FlowKey<Ipv6>>,
}

impl ClosedFlows {
    /// Returns an empty set.
    #[must_use]
    pub fn new(table: FlowMaps) -> Self {
        let (v4, v6) = (Vec::new(), Vec::new());
        Self(Mutex::new(Keys { table, v4, v6 }))
    }

    /// Adds connections by the keys of their forward flows.
    pub(super) fn add(&self, v4: Vec<FlowKey<Ipv4>>, v6: Vec<FlowKey<Ipv6>>) {
        let mut keys = self.0.lock();
        keys.v4.extend(v4);
        keys.v6.extend(v6);
    }

    /// Corrects the kernel program's counts, which are indexed by target ID. They must have been read
    /// before this call, so that a connection that is removed meanwhile is not subtracted twice.
    pub fn subtract_from(&self, open: &mut [u64]) {
        let Keys { table, v4, v6 } = &mut *self.0.lock();
        subtract(&table.v4, v4, open);
        subtract(&table.v6, v6, open);
    }
}

/// Subtracts the connections that are still counted, and removes the other `keys`.
fn subtract<A: Family>(flows: &FamilyFlows<A>, keys: &mut Vec<FlowKey<A>>, open: &mut [u64]) {
    keys.retain(|key| {
        let flow = flows.flow(key).ok().flatten().filter(|flow| {
            flow.generation == Generation::CLOSED_QUIETLY && !flow.progress().is_closed()
        });
        if let Some(count) = flow.and_then(|flow| open.get_mut(flow.target().0 as usize)) {
            *count = count.saturating_sub(1);
        }
        flow.is_some()
    });
}
