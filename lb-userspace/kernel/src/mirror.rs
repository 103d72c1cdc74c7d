//! Hash maps whose content the agent replaces as a whole.

use std::collections::BTreeMap;

use aya::Pod;
use aya::maps::{HashMap, MapData, MapError};

use crate::load::{Datapath, OpenError};

/// A hash map, and a copy of its content.
pub(crate) struct Mirror<K, V> {
    map: HashMap<MapData, K, V>,
    pub(crate) content: BTreeMap<K, V>,
}

impl<K: Pod + Ord, V: Pod + PartialEq> Mirror<K, V> {
    pub(crate) fn open(datapath: &Datapath, name: &'static str) -> Result<Self, OpenError> {
        let map: HashMap<MapData, K, V> = datapath.reopen_typed_map(name)?;
        let content = map.iter().flatten().collect();
        Ok(Self { map, content })
    }

    /// Writes the differences, in the order of their keys.
    pub(crate) fn replace(&mut self, wanted: BTreeMap<K, V>) -> Result<(), MapError> {
        let unwanted = self
            .content
            .extract_if(.., |key, _| !wanted.contains_key(key));
        for (key, _) in unwanted {
            self.map.remove(&key)?;
        }
        for (key, value) in wanted {
            if self.content.get(&key) != Some(&value) {
                self.map.insert(&key, &value, 0)?;
                self.content.insert(key, value);
            }
        }
        Ok(())
    }
}
