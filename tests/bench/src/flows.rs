//! Access to the connection table of a running `lb`. Also supports older releases, in which the
//! table is a BPF hash map.

use std::path::Path;

use anyhow::{Context as _, Result, ensure};
use aya::maps::{HashMap, Map, MapData, MapError};
use lb_common::tables::Inserted;
use lb_common::tables::flow::{Flow, FlowKey};
use lb_common::tables::flow_buckets::TableValue;
use lb_common::tables::flow_table::FlowTable;
use lb_common::wire::addr::{Address, Ipv4};

use crate::packets::connections::Entry;

/// Opens the pinned table with the maps `NAME_…_SUFFIX`. `name` is FLOW or PEND.
pub fn open_pinned_table<A: Address, V: TableValue>(
    pins: &Path,
    name: &str,
    suffix: &str,
) -> Result<FlowTable<A, V>> {
    let map = |part: &str| MapData::from_pin(pins.join(format!("{name}_{part}_{suffix}")));
    Ok(FlowTable::open(&map("LINES")?, &map("CONTROL")?)?)
}

/// The IPv4 flows in the connection table.
pub enum Flows {
    /// The hash table of the current release.
    Buckets(FlowTable<Ipv4>),
    /// The hash map of older releases.
    Hash(HashMap<MapData, FlowKey<Ipv4>, Flow<Ipv4>>),
}

impl Flows {
    /// Opens the table that is pinned in `pins`.
    pub fn open(pins: &Path) -> Result<Self> {
        if pins.join("FLOW_LINES_V4").exists() {
            return Ok(Self::Buckets(open_pinned_table(pins, "FLOW", "V4")?));
        }
        let map = MapData::from_pin(pins.join("FLOWS_V4"))?;
        Ok(Self::Hash(HashMap::try_from(Map::HashMap(map))?))
    }

    /// Returns all flows.
    pub fn all(&self) -> Result<Vec<Entry>> {
        match self {
            Self::Buckets(table) => Ok(table.iter().collect()),
            Self::Hash(map) => Ok(map.iter().collect::<Result<_, _>>()?),
        }
    }

    /// Returns true if there is a flow with this key.
    pub fn contains(&self, key: &FlowKey<Ipv4>) -> Result<bool> {
        match self {
            Self::Buckets(table) => Ok(table.get(key).is_some()),
            Self::Hash(map) => match map.get(key, 0) {
                Ok(_) => Ok(true),
                Err(MapError::KeyNotFound) => Ok(false),
                Err(error) => Err(error.into()),
            },
        }
    }

    /// Adds a flow.
    pub fn insert(&mut self, (key, flow): &Entry) -> Result<()> {
        match self {
            Self::Buckets(table) => {
                let inserted = table.insert(key, flow);
                ensure!(inserted == Inserted::Yes, "{key:?}: {inserted:?}");
            }
            Self::Hash(map) => map.insert(key, flow, 0)?,
        }
        Ok(())
    }

    /// Removes a flow.
    pub fn remove(&mut self, key: &FlowKey<Ipv4>) -> Result<()> {
        match self {
            Self::Buckets(table) => table
                .remove(key)
                .then_some(())
                .context("the flow does not exist"),
            Self::Hash(map) => Ok(map.remove(key)?),
        }
    }
}
