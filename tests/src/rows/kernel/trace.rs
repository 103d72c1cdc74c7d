//! Runs the tracer in the kernel, with the tables of the other programs.

use anyhow::Result;
use aya::maps::Array;
use aya::programs::Xdp;
use lb_common::tables::trace::Trace;

use super::{Kernel, run::test_run};
use crate::rows::maps::HasMaps;

impl Kernel {
    /// Returns the kernel's trace for the connection of the SYN in `packet`.
    ///
    /// # Errors
    /// The kernel cannot load or run the program.
    pub fn trace<A: HasMaps>(&mut self, packet: &[u8]) -> Result<Trace<A>> {
        test_run(self.loaded::<Xdp>(A::TRACER)?, packet)?;
        let traces = self.ebpf.map(A::TRACES);
        let traces = traces.ok_or_else(|| anyhow::anyhow!("no map {}", A::TRACES))?;
        let traces: Array<_, Trace<A>> = traces.try_into()?;
        Ok(traces.get(&0, 0)?)
    }

    /// Formats all table entries that a [`TableState`](crate::rows::table_state::TableState) uses,
    /// and the packet counters, as text.
    ///
    /// # Errors
    /// A map cannot be read.
    pub fn dump<A: HasMaps>(&mut self) -> Result<String> {
        let verdicts = self.read_verdicts()?;
        let mut counters = Vec::new();
        for id in 0..Self::IDS {
            counters.push((
                self.target_counters.get(&id, 0)?.to_vec(),
                self.target_traffic.get(&(2 * id), 0)?.to_vec(),
                self.target_traffic.get(&(2 * id + 1), 0)?.to_vec(),
            ));
        }
        let maps = self.maps.dump::<A>(Self::IDS)?;
        Ok(format!("{verdicts:?}\n{counters:?}\n{maps}"))
    }

    /// Higher than all service and target IDs in the rows.
    const IDS: u32 = 8;
}
