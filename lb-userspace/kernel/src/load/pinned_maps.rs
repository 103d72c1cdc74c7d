//! The names of the pinned maps, and what happens to each map when programs are loaded.

use std::path::{Path, PathBuf};
use std::{fs, io};

use aya::maps::{MapData, MapInfo};
use aya::{EbpfError, EbpfLoader};

use super::OpenError;

/// Maps that the next agent adopts.
const ADOPTED: &[&str] = &[
    "ADDRESSES",
    "FEATURES",
    "LINK_MTUS",
    "PEER_MACS",
    "DELIVERIES",
    "SLOTS",
    "GENERATIONS",
    "LOAD",
    "SERVICE_LOAD",
    "VERDICTS",
    "SERVICE_VERDICTS",
    "TARGET_TRAFFIC",
    "TARGET_COUNTERS",
    "TARGET_RESETS",
    "ENDED",
    "LINES",
    "JUDGED_SYNS",
    "LEASE",
];

/// Like [`ADOPTED`], for maps that exist once for each address family, as `_V4` and `_V6`.
const ADOPTED_BY_FAMILY: &[&str] = &[
    "FLOW_LINES",
    "FLOW_CONTROL",
    "PEND_LINES",
    "PEND_CONTROL",
    "SERVICES",
    "TARGETS",
    "SNATS",
    "PREFIXES",
    "SOURCES",
    "AFFINITIES",
    "SOCKETS",
    "SOCKET_CELLS",
    "RECORDS",
];

/// Maps that each agent creates anew. They are only pinned so that the programs that the same agent
/// loads later can use them.
const PER_AGENT: &[&str] = &[
    "MACS",
    "VARIABLES",
    "NEXT_PEERS",
    "NAT_ENDS",
    "CHANGES",
    "FRAGMENTS",
    "EVENTS",
    "QUEUED",
    "RECENT_SYNS",
    "CPU_STATE",
    "SELECTION",
    "FALLBACKS",
    "NIC_DETOURS",
    "NULL_ROUTES",
    "CLOSED",
    #[cfg(feature = "kernel-log")]
    "AYA_LOGS",
];

/// The maps that lead local clients to the proxy. The second list is by family. They are only adopted
/// if both agents steer a cgroup: the next one then accepts the clients in the listen queue.
const WAITING_CLIENTS: [&[&str]; 2] = [&["DIVERTED", "ORIGINS"], &["HOST"]];

/// Maps of earlier releases, on which no connection depends. The second list is by family.
const FORMER: [&[&str]; 2] = [
    &["MAC_CACHE", "SENDERS", "TIMEOUTS", "TURNS", "WAITING"],
    &["CHANGES", "FRAGMENTS", "NAT_ENDS"],
];

fn names(shared: &'static [&str], by_family: &'static [&str]) -> impl Iterator<Item = String> {
    let by_family = by_family.iter();
    let by_family =
        by_family.flat_map(|name| ["V4", "V6"].map(|family| format!("{name}_{family}")));
    shared.iter().map(|&name| name.to_owned()).chain(by_family)
}

/// Returns the names of the maps that the next agent adopts.
pub(super) fn adopted_names() -> impl Iterator<Item = String> {
    names(ADOPTED, ADOPTED_BY_FAMILY)
}

/// Returns the names of the maps that an agent may create anew.
pub(super) fn per_agent_names() -> impl Iterator<Item = String> {
    names(PER_AGENT, &[]).chain(waiting_client_names())
}

/// Returns the names of the maps that lead local clients to the proxy.
pub(super) fn waiting_client_names() -> impl Iterator<Item = String> {
    names(WAITING_CLIENTS[0], WAITING_CLIENTS[1])
}

/// Returns the names of the maps that a previous agent may have pinned, and that are not adopted.
pub(super) fn discarded_names() -> impl Iterator<Item = String> {
    names(PER_AGENT, &[]).chain(names(FORMER[0], FORMER[1]))
}

/// Removes a pin; no-op if it does not exist. Programs that use the map keep it.
pub(crate) fn remove_pin(pin: &Path) -> Result<(), OpenError> {
    match fs::remove_file(pin) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        result => result.map_err(OpenError::pin_directory(pin)),
    }
}

/// Opens the pinned map called `name`.
pub(crate) fn open_pinned_map(pins: &Path, name: &'static str) -> Result<MapData, OpenError> {
    MapData::from_pin(pins.join(name)).map_err(|source| OpenError::Map { name, source })
}

/// Returns the maximum number of entries of the map called `name`, if it is pinned.
pub(super) fn pinned_size(pins: &Path, name: &str) -> Result<Option<u32>, OpenError> {
    size_at(&pins.join(name))
}

fn size_at(pin: &Path) -> Result<Option<u32>, OpenError> {
    let info = pin.exists().then(|| MapInfo::from_pin(pin)).transpose();
    Ok(info.map_err(EbpfError::from)?.map(|map| map.max_entries()))
}

/// Makes `loader` use the map at `pin` as `name`, or create it there. An existing map keeps its size,
/// which aya only accepts if the definition has the same size.
pub(super) fn use_pin<'a>(
    loader: &mut EbpfLoader<'a>,
    name: &'a str,
    pin: PathBuf,
) -> Result<(), OpenError> {
    if let Some(entries) = size_at(&pin)? {
        loader.map_max_entries(name, entries);
    }
    loader.map_pin_path(name, pin);
    Ok(())
}
