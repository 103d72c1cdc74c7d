//! FLOWS and PENDING, mapped into memory. All threads share one mapping, because each further
//! mapping would add the tables to the agent's resident memory again.

use std::sync::Arc;

use aya::Ebpf;
use aya::maps::Map;
use lb_common::tables::flow::HalfOpenFlow;
use lb_common::tables::flow_buckets::TableValue;
use lb_common::tables::flow_table::FlowTable;

use super::OpenError;
use crate::shell::kernel::tables::Family;

/// The tables of one address family.
#[derive(Clone, Debug)]
pub struct ConnectionTables<A> {
    /// FLOWS.
    pub flows: Arc<FlowTable<A>>,
    /// PENDING.
    pub half_open: Arc<FlowTable<A, HalfOpenFlow<A>>>,
}

impl<A: Family> ConnectionTables<A> {
    /// Maps the tables of `ebpf`, and initializes them if they are new.
    pub(super) fn open(ebpf: &Ebpf) -> Result<Self, OpenError> {
        Ok(Self {
            flows: open_table(ebpf, [A::FLOW_LINES, A::FLOW_CONTROL])?,
            half_open: open_table(ebpf, [A::PEND_LINES, A::PEND_CONTROL])?,
        })
    }
}

fn open_table<A: Family, V: TableValue>(
    ebpf: &Ebpf,
    maps: [&'static str; 2],
) -> Result<Arc<FlowTable<A, V>>, OpenError> {
    let array = |name| match ebpf.map(name) {
        Some(Map::Array(data)) => Ok(data),
        _ => Err(OpenError::Missing(name)),
    };
    let [buckets, control] = maps.map(array);
    let table = FlowTable::open(buckets?, control?).map_err(OpenError::Flows)?;
    Ok(Arc::new(table))
}
