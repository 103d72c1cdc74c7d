//! Counts how often each write was applied. The value of a key would hide a second copy.

use std::collections::BTreeMap;
use std::fs;

use anyhow::{Result, ensure};
use lb_lab::cluster::api_address;
use lb_lab::http;
use lb_lab::lab::Lab;

use super::client::MARK;
use super::{NODES, TIMEOUT};

/// For each node, the number of copies of each write in the files of its log.
#[derive(Debug)]
pub(super) struct Copies(Vec<BTreeMap<String, usize>>);

impl Copies {
    /// Reads the logs of `raft-node`. A run does not fill their first segment, so no node has deleted entries.
    pub(super) fn read(lab: &Lab) -> Result<Self> {
        let mut logs = Vec::new();
        for id in NODES {
            // A linearizable read waits until the node has all committed entries.
            let read = || http::get(api_address(id), "/kv/bench", TIMEOUT);
            let status = lab.client().enter(read)?.status;
            ensure!(status == 200, "n{id} answers a read with {status}");
            let mut log = Vec::new();
            for file in fs::read_dir(lab.data_directory().join(format!("n{id}")))? {
                let file = file?;
                if file.file_name().to_string_lossy().starts_with("log-") {
                    log.extend(fs::read(file.path())?);
                }
            }
            logs.push(count_writes(&log));
        }
        Ok(Self(logs))
    }

    /// Reads the output of `etcdctl get --write-out=fields`. Each write has a key of its own, and the
    /// version of a key counts its changes.
    pub(super) fn from_versions(fields: &str) -> Self {
        let version = |key: &str| {
            let (id, rest) = key.split_once(';')?;
            let (_, version) = rest.split_once("\"Version\" : ")?;
            Some((id.to_owned(), version.lines().next()?.parse().ok()?))
        };
        Self(vec![fields.split(MARK).filter_map(version).collect()])
    }

    /// Returns how often the write `id` was applied. A file also keeps the entries that a later
    /// leader has replaced, but no such entry is on all nodes.
    pub(super) fn of(&self, id: &str) -> usize {
        let counts = self.0.iter().map(|log| log.get(id).copied().unwrap_or(0));
        counts.min().unwrap_or(0)
    }
}

fn count_writes(log: &[u8]) -> BTreeMap<String, usize> {
    let mut counts = BTreeMap::new();
    let text = String::from_utf8_lossy(log);
    let values = text.split(MARK).skip(1);
    for (id, _) in values.filter_map(|rest| rest.split_once(';')) {
        *counts.entry(id.to_owned()).or_default() += 1;
    }
    counts
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_copies_on_all_nodes_count() {
        let committed = b"\xffwrite:a-1;\0write:a-12;\xe2write:a-12;";
        let with_replaced = [committed, &b"write:a-1;write:a-2;"[..]].concat();
        let copies = Copies(vec![count_writes(&with_replaced), count_writes(committed)]);
        assert_eq!(["a-1", "a-12", "a-2"].map(|id| copies.of(id)), [1, 2, 0]);
    }

    #[test]
    fn the_version_of_a_key_is_its_number_of_copies() {
        let key = |id, version| format!("\"Key\" : \"write:{id};\"\n\"Version\" : {version}\n");
        let copies = Copies::from_versions(&(key("a-1", 1) + &key("a-12", 2)));
        assert_eq!(["a-1", "a-12", "a-2"].map(|id| copies.of(id)), [1, 2, 0]);
    }
}
