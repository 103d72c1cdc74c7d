//! Prevents the host's own connections from using the source ports that lb uses for clients'
//! connections. Otherwise, two connections to a server could have the same source address and port,
//! and one of them would hang.

use std::ops::RangeInclusive;
use std::{fs, io};

use lb_api::{Concern, Urgency};
use tracing::info;

/// The ports that Linux selects for connections of this host.
const LOCAL_PORTS: &str = "/proc/sys/net/ipv4/ip_local_port_range";
/// Ports that Linux does not select.
const RESERVED_PORTS: &str = "/proc/sys/net/ipv4/ip_local_reserved_ports";
/// Ports are only reserved if at least this many ports remain for the host.
const HOST_PORTS_MIN: usize = 8192;
/// With fewer source ports, more clients would be rejected than would collide with the host.
const SPARE_PORTS_MIN: u16 = 4096;

/// The ports that this agent has reserved.
#[derive(Debug, Default)]
pub(super) struct ReservedPorts {
    /// The original value of the sysctl, and the value that the agent has set.
    change: Option<[String; 2]>,
}

impl ReservedPorts {
    /// Reserves the ports that are in `snat_ports` and also in the host's local port range. Returns
    /// a message if this is not possible.
    pub(super) fn check(&mut self, snat_ports: &RangeInclusive<u16>) -> Option<Concern> {
        let read = |path| fs::read_to_string(path).map(|text| text.trim().to_owned());
        let (local, reserved) = (read(LOCAL_PORTS).ok()?, read(RESERVED_PORTS).ok()?);
        let overlap = Overlap::find(&local, &reserved, snat_ports)?;
        let common = format!("{}-{}", overlap.ports.start(), overlap.ports.end());
        let new = match &reserved[..] {
            "" => common,
            reserved => format!("{reserved},{common}"),
        };
        if overlap.remaining_ports >= HOST_PORTS_MIN && self.reserve(&reserved, &new).is_ok() {
            return None;
        }
        let fix = match overlap.remaining_ports >= HOST_PORTS_MIN {
            true => format!("Run `sysctl -w net.ipv4.ip_local_reserved_ports={new}`."),
            false => "Set one of them to another range.".to_owned(),
        };
        Some(Concern {
            urgency: Urgency::Soon,
            what: "Connections of this host may collide with those of clients, and hang."
                .to_owned(),
            mend: format!(
                "The source ports `snat.ports` overlap with `net.ipv4.ip_local_port_range`. {fix}"
            ),
            manual: "reference/new-connections.md#source-ports-and-the-hosts-own-ports".to_owned(),
        })
    }

    fn reserve(&mut self, original_value: &str, new: &str) -> io::Result<()> {
        fs::write(RESERVED_PORTS, new)?;
        info!(
            ports = new,
            "reserved the source ports of clients (net.ipv4.ip_local_reserved_ports), because \
             net.ipv4.ip_local_port_range includes them"
        );
        let written_value = fs::read_to_string(RESERVED_PORTS)?.trim().to_owned();
        let first = self.change.take().map(|[first, _]| first);
        self.change = Some([
            first.unwrap_or_else(|| original_value.to_owned()),
            written_value,
        ]);
        Ok(())
    }

    /// Restores the previous value, unless another program has changed it.
    pub(super) fn release(&mut self) {
        if let Some([original_value, written_value]) = self.change.take()
            && fs::read_to_string(RESERVED_PORTS)
                .is_ok_and(|current| current.trim() == written_value)
        {
            // Linux ignores an empty write, but an empty line removes all ports.
            let _ = fs::write(RESERVED_PORTS, format!("{original_value}\n"));
        }
    }
}

/// The part of `snat.ports` that the host does not use for its own connections.
#[derive(Debug, PartialEq, Eq)]
pub enum SparePorts {
    /// The host uses none of the ports.
    All,
    /// The larger one of the ranges below and above the ports of the host.
    Range(RangeInclusive<u16>),
    /// No range is large enough.
    TooFew,
}

impl SparePorts {
    /// Compares `snat_ports` with the present settings of the host.
    #[must_use]
    pub fn read(snat_ports: &RangeInclusive<u16>) -> Self {
        let read = |path| fs::read_to_string(path).unwrap_or_default();
        Self::find(&read(LOCAL_PORTS), read(RESERVED_PORTS).trim(), snat_ports)
    }

    fn find(local: &str, reserved: &str, snat_ports: &RangeInclusive<u16>) -> Self {
        let Some(Overlap { ports, .. }) = Overlap::find(local, reserved, snat_ports) else {
            return Self::All;
        };
        let below = ports.start() - snat_ports.start();
        let above = snat_ports.end() - ports.end();
        if below.max(above) < SPARE_PORTS_MIN {
            Self::TooFew
        } else if below > above {
            Self::Range(*snat_ports.start()..=ports.start() - 1)
        } else {
            Self::Range(ports.end() + 1..=*snat_ports.end())
        }
    }
}

/// Ports that the host and `snat.ports` have in common.
#[derive(Debug, PartialEq, Eq)]
struct Overlap {
    ports: RangeInclusive<u16>,
    /// Number of ports that would remain for the host.
    remaining_ports: usize,
}

impl Overlap {
    /// Returns the overlap, not counting ports that are already reserved. `local` has the format
    /// `32768 60999`, and `reserved` has the format `8080,9000-9100`.
    fn find(local: &str, reserved: &str, snat_ports: &RangeInclusive<u16>) -> Option<Self> {
        let mut bounds = local.split_whitespace().map(str::parse::<u16>);
        let local = bounds.next()?.ok()?..=bounds.next()?.ok()?;
        let reserved: Vec<RangeInclusive<u16>> = reserved
            .split(',')
            .filter_map(|range| {
                let (first, last) = range.split_once('-').unwrap_or((range, range));
                Some(first.parse().ok()?..=last.parse().ok()?)
            })
            .collect();
        let is_free = |port: &u16| !reserved.iter().any(|range| range.contains(port));
        let free: Vec<u16> = local.filter(is_free).collect();
        let mut common = free.iter().filter(|port| snat_ports.contains(port));
        let first = common.next()?;
        let last = common.next_back().unwrap_or(first);
        let remaining_ports = free
            .iter()
            .filter(|port| !snat_ports.contains(port))
            .count();
        Some(Self {
            ports: *first..=*last,
            remaining_ports,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_spare_ports_are_beside_those_of_the_host() {
        use SparePorts::{All, Range, TooFew};
        for (local, reserved, snat_ports, expected) in [
            ("32768 60999", "", 32_768..=65_535, Range(61_000..=65_535)),
            ("32768 60999", "", 10_000..=65_535, Range(10_000..=32_767)),
            ("32768 60999", "", 1024..=32_767, All),
            ("1024 65535", "32768-65535", 32_768..=65_535, All),
            ("1024 65000", "", 32_768..=65_535, TooFew),
            ("1024 65535", "", 1024..=65_535, TooFew),
        ] {
            assert_eq!(SparePorts::find(local, reserved, &snat_ports), expected);
        }
    }

    #[test]
    fn ports_of_both_ranges_are_found() {
        let find = |local, reserved| {
            Overlap::find(local, reserved, &(1024..=32_767))
                .map(|found| (found.ports, found.remaining_ports))
        };
        let found = |ports, remaining_ports| Some((ports, remaining_ports));
        assert_eq!(find("32768\t60999", ""), None);
        assert_eq!(find("1024\t65535", ""), found(1024..=32_767, 32_768));
        assert_eq!(
            find("10000 40000", "9000-12000,30000"),
            found(12_001..=32_767, 7233)
        );
        assert_eq!(find("1024 65535", "1024-32767"), None);
        assert_eq!(find("2000 20000", ""), found(2000..=20_000, 0));
        assert_eq!(find("32767 60999", "80"), found(32_767..=32_767, 28_232));
    }
}
