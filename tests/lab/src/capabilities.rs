//! What this process may do. The user ID does not show that: root in a container cannot load eBPF
//! programs. xtask includes this file, so it uses only the standard library.

use std::fs;

/// The capabilities that a lab needs, with their numbers: those of `lb.service`, and those that create
/// namespaces and run the agent as another user.
pub const FOR_LAB: &[(&str, u8)] = &[
    ("CAP_NET_ADMIN", 12),
    ("CAP_NET_RAW", 13),
    ("CAP_BPF", 39),
    ("CAP_PERFMON", 38),
    ("CAP_SYS_ADMIN", 21),
    ("CAP_NET_BIND_SERVICE", 10),
    ("CAP_CHOWN", 0),
    ("CAP_DAC_OVERRIDE", 1),
    ("CAP_KILL", 5),
    ("CAP_SETGID", 6),
    ("CAP_SETUID", 7),
    ("CAP_SETPCAP", 8),
];

/// A set of capabilities.
#[derive(Debug, Clone, Copy)]
pub struct Capabilities(pub u64);

impl Capabilities {
    /// Returns those that this process has.
    pub fn effective() -> Self {
        Self::read("CapEff:")
    }

    /// Returns the set with this name in `/proc/self/status`.
    pub fn read(name: &str) -> Self {
        let read = |file| fs::read_to_string(file).ok();
        let status = read("/proc/self/status").unwrap_or_default();
        Self::parse(name, &status, read("/proc/self/uid_map").as_deref())
    }

    fn parse(name: &str, status: &str, uid_map: Option<&str>) -> Self {
        // Capabilities in a user namespace, as in a rootless container, do not allow eBPF.
        let is_host = uid_map.is_none_or(|map| map.split_whitespace().eq(["0", "0", "4294967295"]));
        let bits = status.lines().find_map(|line| line.strip_prefix(name));
        let bits = bits.and_then(|bits| u64::from_str_radix(bits.trim(), 16).ok());
        Self(bits.filter(|_| is_host).unwrap_or(0))
    }

    /// Returns the name of the first capability of `needed` that this set lacks.
    pub fn lacks(self, needed: &[(&'static str, u8)]) -> Option<&'static str> {
        let missing = needed.iter().find(|(_, bit)| self.0 & (1 << bit) == 0);
        missing.map(|&(name, _)| name)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn root_in_a_container_cannot_create_a_lab() {
        let host = Some("         0          0 4294967295\n");
        for (bits, uid_map, missing) in [
            ("000001ffffffffff", host, None),
            ("000001ffffffffff", None, None),
            ("00000000a80425fb", host, Some("CAP_NET_ADMIN")),
            ("00000000a80435fb", host, Some("CAP_BPF")),
            ("000001ffffffffff", Some("0 1000 1"), Some("CAP_NET_ADMIN")),
        ] {
            let status = format!("Uid:\t0\t0\t0\t0\nCapEff:\t{bits}\n");
            let own = Capabilities::parse("CapEff:", &status, uid_map);
            assert_eq!(own.lacks(FOR_LAB), missing, "{bits} {uid_map:?}");
        }
    }
}
