//! FLOWS and PENDING, mapped into memory. All threads share one mapping, because each further
//! mapping would add the tables to the agent's resident memory again. They also share one file
//! descriptor to read the targets that the entries refer to.

use std::fmt;
use std::sync::Arc;

use aya::Ebpf;
use aya::maps::{Array, MapData};
use lb_common::tables::flow::HalfOpenFlow;
use lb_common::tables::flow_buckets::TableValue;
use lb_common::tables::flow_table::FlowTable;
use lb_common::tables::target::Target;

use super::OpenError;
use super::object::{map_data, reopen_typed_map};
use crate::tables::Family;

/// The tables of one address family.
#[derive(Clone)]
pub struct ConnectionTables<A: Family> {
    /// FLOWS.
    pub flows: Arc<FlowTable<A>>,
    /// PENDING.
    pub half_open: Arc<FlowTable<A, HalfOpenFlow<A>>>,
    /// TARGETS.
    pub targets: Arc<Array<MapData, Target<A>>>,
}

impl<A: Family> fmt::Debug for ConnectionTables<A> {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter
            .debug_struct("ConnectionTables")
            .finish_non_exhaustive()
    }
}

impl<A: Family> ConnectionTables<A> {
    /// Maps the tables of `ebpf`, and initializes them if they are new.
    pub(super) fn open(ebpf: &Ebpf) -> Result<Self, OpenError> {
        Ok(Self {
            targets: Arc::new(reopen_typed_map(ebpf, A::TARGETS)?),
            flows: open_table(ebpf, [A::FLOW_LINES, A::FLOW_CONTROL])?,
            half_open: open_table(ebpf, [A::PEND_LINES, A::PEND_CONTROL])?,
        })
    }
}

fn open_table<A: Family, V: TableValue>(
    ebpf: &Ebpf,
    maps: [&'static str; 2],
) -> Result<Arc<FlowTable<A, V>>, OpenError> {
    let [buckets, control] = maps.map(|name| map_data(ebpf, name).ok_or(OpenError::Missing(name)));
    let table = FlowTable::open(buckets?, control?).map_err(OpenError::Flows)?;
    Ok(Arc::new(table))
}
