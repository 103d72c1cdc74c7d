//! Writes the Ethernet addresses of this host into the map MACS, so that the kernel program ignores
//! frames for other machines.

use std::collections::BTreeSet;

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
            let mut map = HashMap::<_, u64, u32>::try_from(map)?;
            keys_of(&macs)
                .iter()
                .try_for_each(|key| map.insert(key, 1, 0))
        };
        insert_all().map_err(|error| error.to_string())
    });
    if let Err(error) = stored {
        warn!(%error, "cannot store the Ethernet addresses of this host");
    }
}

/// Returns the keys of MACS for these addresses.
fn keys_of(macs: &HostMacs) -> BTreeSet<u64> {
    let mut keys: BTreeSet<u64> = macs.own.iter().map(|mac| mac.key()).collect();
    keys.extend(macs.macvlans.iter().map(|mac| mac.key() | MACS_VIRTUAL));
    // If the addresses do not fit into MACS, leave it empty. Without the key `MACS_KNOWN`, the
    // kernel program accepts all frames.
    match keys.len() < MACS_CAPACITY as usize {
        true => drop(keys.insert(MACS_KNOWN)),
        false => keys.clear(),
    }
    keys
}

/// The map MACS, its cache, and its keys.
pub struct OwnMacs {
    map: HashMap<MapData, u64, u32>,
    cache: Variables,
    keys: BTreeSet<u64>,
}

impl OwnMacs {
    /// Opens both maps. The cache is empty until the first [`update`](Self::update).
    ///
    /// # Errors
    /// A map does not exist.
    pub fn open(datapath: &Datapath) -> Result<Self, OpenError> {
        let map: HashMap<MapData, u64, u32> = datapath.reopen_typed_map("MACS")?;
        Ok(Self {
            keys: map.keys().flatten().collect(),
            map,
            cache: datapath.reopen_typed_map("VARIABLES")?,
        })
    }

    /// Replaces the addresses. An error is only logged.
    pub fn update(&mut self, macs: &HostMacs) {
        if let Err(error) = self.replace(keys_of(macs)) {
            warn!(%error, "cannot store the Ethernet addresses of this host");
        }
    }

    fn replace(&mut self, keys: BTreeSet<u64>) -> Result<(), MapError> {
        for key in keys.difference(&self.keys) {
            self.map.insert(key, 1, 0)?;
        }
        // `MACS_KNOWN` tells the kernel program that MACS is complete, so it must be added last and
        // removed first. It is the largest key, so the sort order ensures this.
        let removed: Vec<u64> = self.keys.difference(&keys).copied().collect();
        for key in removed.iter().rev() {
            self.map.remove(key)?;
            self.cache.set(cached_mac(*key), 0)?;
        }
        // If several keys have the same index in the cache, the last key is cached. The kernel
        // program finds the other keys in MACS.
        for key in keys.range(..MACS_VIRTUAL) {
            self.cache.set(cached_mac(*key), *key)?;
        }
        self.keys = keys;
        Ok(())
    }
}
