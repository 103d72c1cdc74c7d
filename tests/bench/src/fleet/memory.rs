//! The memory of a balancer, with each page counted once.

use std::collections::HashMap;
use std::fs;

use anyhow::{Context as _, Result};

/// Returns the resident pages of a process, without those of BPF maps. Pages of its program and of
/// libraries count in full, even if other processes share them.
pub(super) fn process_mebibytes(pid: u32) -> Result<f64> {
    let smaps = fs::read_to_string(format!("/proc/{pid}/smaps")).context("a balancer has ended")?;
    Ok(resident_kibibytes(&smaps)? as f64 / 1024.0)
}

fn resident_kibibytes(smaps: &str) -> Result<u64> {
    let (mut sum, mut is_map) = (0, false);
    for line in smaps.lines() {
        match line.split_whitespace().collect::<Vec<_>>()[..] {
            [
                _range,
                _mode,
                _offset,
                _device,
                _inode,
                "anon_inode:bpf-map",
            ] => is_map = true,
            ["Rss:", _, "kB"] if is_map => is_map = false,
            ["Rss:", size, "kB"] => sum += size.parse::<u64>()?,
            _ => {}
        }
    }
    Ok(sum)
}

/// Returns the memory of the BPF maps that a process has open.
pub(super) fn map_mebibytes(pid: u32) -> Result<f64> {
    let mut sizes = HashMap::new();
    for entry in fs::read_dir(format!("/proc/{pid}/fdinfo"))?.flatten() {
        // A socket may have been closed meanwhile.
        let text = fs::read_to_string(entry.path()).unwrap_or_default();
        let field = |name: &str| -> Option<u64> {
            let value = text.lines().find_map(|line| line.strip_prefix(name))?;
            value.trim().parse().ok()
        };
        sizes.extend(field("map_id:").zip(field("memlock:")));
    }
    Ok(sizes.values().sum::<u64>() as f64 / f64::from(1 << 20))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn mapped_tables_are_no_part_of_the_process() {
        let smaps = "1000-3000 r-xp 00000000 fe:00 12 /usr/bin/lb\nRss: 8 kB\nPss: 4 kB\n\
                     3000-7000 rw-s 00000000 00:10 34 anon_inode:bpf-map\nRss: 16 kB\n\
                     7000-8000 rw-p 00000000 00:00 0\nRss: 4 kB\n";
        assert_eq!(resident_kibibytes(smaps).unwrap(), 12);
    }
}
