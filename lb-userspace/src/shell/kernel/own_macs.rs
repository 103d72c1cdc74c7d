//! Writes the Ethernet addresses of this host into the map MACS, so that the kernel program ignores
//! frames for other machines.

use std::collections::BTreeSet;

use aya::maps::{Array, HashMap, MapData, MapError};
use lb_common::tables::layout::{MACS_CAPACITY, MACS_KNOWN, mac_cache_index};
use lb_common::wire::addr::Mac;
use tracing::warn;

use crate::shell::kernel::load::{Datapath, OpenError};

/// The maps MACS and MAC_CACHE, and the keys in MACS.
pub struct OwnMacs {
    map: HashMap<MapData, u64, u32>,
    cache: Array<MapData, u64>,
    keys: BTreeSet<u64>,
}

impl OwnMacs {
    /// Opens both maps, which are empty. Until the first [`update`](Self::update), the kernel
    /// program accepts all frames.
    ///
    /// # Errors
    /// A map does not exist.
    pub fn open(datapath: &mut Datapath) -> Result<Self, OpenError> {
        Ok(Self {
            map: datapath.take_typed_map("MACS")?,
            cache: datapath.take_typed_map("MAC_CACHE")?,
            keys: BTreeSet::new(),
        })
    }

    /// Replaces the addresses. An error is only logged.
    pub fn update(&mut self, macs: &BTreeSet<Mac>) {
        let mut keys: BTreeSet<u64> = macs.iter().map(|mac| mac.key()).collect();
        // If the addresses do not fit into MACS, leave it empty. Without the key `MACS_KNOWN`, the
        // kernel program accepts all frames.
        match keys.len() < MACS_CAPACITY as usize {
            true => drop(keys.insert(MACS_KNOWN)),
            false => keys.clear(),
        }
        if let Err(error) = self.replace(keys) {
            warn!(%error, "cannot store the Ethernet addresses of this host");
        }
    }

    fn replace(&mut self, keys: BTreeSet<u64>) -> Result<(), MapError> {
        if keys == self.keys {
            return Ok(());
        }
        for key in keys.difference(&self.keys) {
            self.map.insert(key, 1, 0)?;
        }
        // `MACS_KNOWN` tells the kernel program that MACS is complete, so it must be added last and
        // removed first. It is the largest key, so the sort order ensures this.
        let removed: Vec<u64> = self.keys.difference(&keys).copied().collect();
        for key in removed.iter().rev() {
            self.map.remove(key)?;
            self.cache.set(mac_cache_index(*key), 0, 0)?;
        }
        // If several keys have the same index in MAC_CACHE, the last key is cached. The kernel
        // program finds the other keys in MACS.
        for key in keys.range(..MACS_KNOWN) {
            self.cache.set(mac_cache_index(*key), key, 0)?;
        }
        self.keys = keys;
        Ok(())
    }
}
