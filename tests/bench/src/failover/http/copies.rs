//! Counts how often each write was applied. The value of a key would hide a second copy.

use super::client::MARK;
use crate::failover::harness::{Copies, count_each};

/// Reads the files of each node's Raft log. A file also keeps the entries that a later leader has
/// replaced, but no such entry is on all nodes.
pub(super) fn from_logs(logs: &[Vec<u8>]) -> Copies {
    let counts = logs.iter().map(|log| {
        let text = String::from_utf8_lossy(log);
        let values = text.split(MARK).skip(1);
        count_each(values.filter_map(|rest| Some(rest.split_once(';')?.0.to_owned())))
    });
    let in_both = |first: Copies, second: Copies| {
        let minimum = |(id, count)| second.get(&id).map(|&other| (id, other.min(count)));
        first.into_iter().filter_map(minimum).collect()
    };
    counts.reduce(in_both).unwrap_or_default()
}

/// Reads the output of `etcdctl get --write-out=fields`. Each write has a key of its own, and the
/// version of a key counts its changes.
pub(super) fn from_versions(fields: &str) -> Copies {
    let version = |key: &str| {
        let (id, rest) = key.split_once(';')?;
        let (_, version) = rest.split_once("\"Version\" : ")?;
        Some((id.to_owned(), version.lines().next()?.parse().ok()?))
    };
    fields.split(MARK).filter_map(version).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn expected() -> Copies {
        [("a-1".to_owned(), 1), ("a-12".to_owned(), 2)].into()
    }

    #[test]
    fn only_the_copies_on_all_nodes_count() {
        let committed = b"\xffwrite:a-1;\0write:a-12;\xe2write:a-12;";
        let with_replaced = [committed, &b"write:a-1;write:a-2;"[..]].concat();
        assert_eq!(from_logs(&[with_replaced, committed.into()]), expected());
    }

    #[test]
    fn the_version_of_a_key_is_its_number_of_copies() {
        let key = |id, version| format!("\"Key\" : \"write:{id};\"\n\"Version\" : {version}\n");
        assert_eq!(
            from_versions(&(key("a-1", 1) + &key("a-12", 2))),
            expected()
        );
    }
}
