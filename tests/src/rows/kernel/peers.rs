//! Fills the maps about other balancers.

use anyhow::{Context as _, Result};
use aya::maps::{Array, HashMap};
use aya::{Ebpf, Pod};
use lb_common::fake::FakeTables;
use lb_common::packet::nat::PartialChecksum;
use lb_common::wire::addr::Address;

use super::{Kernel, TableSizes};

impl Kernel {
    /// Like [`Self::at_tc`], for the programs in `object` and a configuration with `[peers]`.
    ///
    /// # Errors
    /// Same as [`Self::load`].
    pub fn with_peers(object: &[u8]) -> Result<Self> {
        let keep = PartialChecksum::Keep;
        Ok(Self::load_with(object, keep, TableSizes::DEFAULT, &["HAS_PEER"])?.moved_to_tc())
    }

    /// Copies what `tables` say about other balancers. Earlier deliveries stay.
    ///
    /// # Errors
    /// A map rejects an entry.
    pub fn install_peers<A: Address>(&mut self, tables: &FakeTables<A>) -> Result<()> {
        let ebpf = &mut self.ebpf;
        replace(
            ebpf,
            "PEER_MACS",
            tables.peer_macs.iter().map(|mac| (mac.key(), 1_u8)),
        )?;
        replace(ebpf, "NEXT_PEERS", tables.next_peers.clone().into_iter())?;
        let ends = tables.nat_endpoints.iter();
        replace(ebpf, "NAT_ENDS", ends.map(|end| (end.mapped(), 1_u8)))?;
        let mut deliveries = Array::try_from(ebpf.map_mut("DELIVERIES").context("no DELIVERIES")?)?;
        for (id, &tag) in &tables.deliveries {
            deliveries.set(id.0, &tag, 0)?;
        }
        Ok(())
    }
}

fn replace<K: Pod, V: Pod>(
    ebpf: &mut Ebpf,
    name: &str,
    entries: impl Iterator<Item = (K, V)>,
) -> Result<()> {
    let mut map = HashMap::<_, K, V>::try_from(ebpf.map_mut(name).context("no such map")?)?;
    for key in map.keys().collect::<Result<Vec<_>, _>>()? {
        map.remove(&key)?;
    }
    for (key, value) in entries {
        map.insert(&key, &value, 0)?;
    }
    Ok(())
}
