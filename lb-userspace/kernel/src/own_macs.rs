//! Writes the Ethernet addresses of this host into the map MACS, so that the kernel program ignores
//! frames for other machines.

use std::collections::BTreeMap;

use aya::Ebpf;
use aya::maps::{HashMap, MapData, MapError};
use lb_common::tables::layout::{MACS_CAPACITY, MACS_KNOWN, MACS_VIRTUAL};
use lb_common::tables::variables::{Variables, cached_mac};
use lb_host::network::interface::Interface;
use lb_host::network::next_hops::{HostMacs, current_own_macs};
use tracing::warn;

use crate::load::{Datapath, OpenError};

/// Fills MACS before the program is attached. Otherwise the program would answer frames for another
/// balancer with a RST until the first [`OwnMacs::update`]. An error is only logged.
pub async fn store_before_attach(ebpf: &mut Ebpf, interfaces: &[Interface]) {
    let stored = current_own_macs(interfaces).await.and_then(|macs| {
        let map = ebpf.map_mut("MACS").ok_or("there is no map MACS")?;
        let insert_all = || -> Result<(), MapError> {
            let mut map = HashMap::<_, u64, u64>::try_from(map)?;
            entries_of(&macs)
                .iter()
                .try_for_each(|(key, own)| map.insert(key, own, 0))
        };
        insert_all().map_err(|error| error.to_string())
    });
    if let Err(error) = stored {
        warn!(%error, "cannot store the Ethernet addresses of this host");
    }
}

/// Returns the entries of MACS for these addresses.
fn entries_of(macs: &HostMacs) -> BTreeMap<u64, u64> {
    let mut entries = BTreeMap::new();
    for (port, bond) in &macs.bond_ports {
        entries.insert(port.key(), bond.key());
    }
    // An interface that has the address of a port still answers from that address.
    entries.extend(macs.own.iter().map(|mac| (mac.key(), mac.key())));
    entries.extend(
        macs.macvlans
            .iter()
            .map(|mac| (mac.key() | MACS_VIRTUAL, 0)),
    );
    // If the addresses do not fit into MACS, leave it empty. Without the key `MACS_KNOWN`, the
    // kernel program accepts all frames.
    if entries.len() >= MACS_CAPACITY as usize {
        return BTreeMap::new();
    }
    entries.insert(MACS_KNOWN, 0);
    entries
}

/// The map MACS, its cache, and its entries.
pub struct OwnMacs {
    map: HashMap<MapData, u64, u64>,
    cache: Variables,
    entries: BTreeMap<u64, u64>,
}

impl OwnMacs {
    /// Opens both maps. The cache is empty until the first [`update`](Self::update).
    ///
    /// # Errors
    /// A map does not exist.
    pub fn open(datapath: &Datapath) -> Result<Self, OpenError> {
        let map: HashMap<MapData, u64, u64> = datapath.reopen_typed_map("MACS")?;
        Ok(Self {
            entries: map.iter().flatten().collect(),
            map,
            cache: datapath.reopen_typed_map("VARIABLES")?,
        })
    }

    /// Replaces the addresses. An error is only logged.
    pub fn update(&mut self, macs: &HostMacs) {
        if let Err(error) = self.replace(entries_of(macs)) {
            warn!(%error, "cannot store the Ethernet addresses of this host");
        }
    }

    fn replace(&mut self, entries: BTreeMap<u64, u64>) -> Result<(), MapError> {
        // `MACS_KNOWN` tells the kernel program that MACS is complete, so it must be added last and
        // removed first. It is the largest key, so the sort order ensures this.
        for (key, own) in &entries {
            if self.entries.get(key) != Some(own) {
                self.map.insert(key, own, 0)?;
            }
        }
        for (key, own) in self.entries.iter().rev() {
            if !entries.contains_key(key) {
                self.map.remove(key)?;
            }
            if entries.get(key) != Some(own) {
                self.cache.set(cached_mac(*key), 0)?;
            }
        }
        // The cache has no room for a bond's address beside that of its port. If several keys have the
        // same index in the cache, the last key is cached. The kernel program finds the others in MACS.
        for (key, _) in entries.iter().filter(|(key, own)| key == own) {
            self.cache.set(cached_mac(*key), *key)?;
        }
        self.entries = entries;
        Ok(())
    }
}
