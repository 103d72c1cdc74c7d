//! Gives a new network namespace the settings of a stock distribution.
//!
//! The kernel copies some settings from the machine: those of IPv4's `all` and `default`, TCP's
//! buffers and congestion control, and with `devconf_inherit_init_net` also those of IPv6.

use std::fs;
use std::io::ErrorKind;

use anyhow::{Context as _, Result};

/// The settings of an IPv4 interface, as with systemd on Debian 13.
const IPV4: [(&str, &str); 21] = [
    // This comes first, because a change also sets `accept_redirects`.
    ("forwarding", "0"),
    ("accept_local", "0"),
    ("accept_redirects", "1"),
    ("accept_source_route", "0"),
    ("arp_accept", "0"),
    ("arp_announce", "0"),
    ("arp_evict_nocarrier", "1"),
    ("arp_filter", "0"),
    ("arp_ignore", "0"),
    ("arp_notify", "0"),
    ("drop_gratuitous_arp", "0"),
    ("drop_unicast_in_l2_multicast", "0"),
    ("ignore_routes_with_linkdown", "0"),
    ("log_martians", "0"),
    ("promote_secondaries", "1"),
    ("proxy_arp", "0"),
    ("route_localnet", "0"),
    ("secure_redirects", "1"),
    ("send_redirects", "1"),
    ("shared_media", "1"),
    ("src_valid_mark", "0"),
];

/// The settings of an IPv6 interface.
const IPV6: [(&str, &str); 9] = [
    ("disable_ipv6", "0"),
    ("forwarding", "0"),
    ("accept_redirects", "1"),
    ("drop_unsolicited_na", "0"),
    ("ignore_routes_with_linkdown", "0"),
    ("keep_addr_on_down", "0"),
    ("ndisc_notify", "0"),
    ("proxy_ndp", "0"),
    ("use_tempaddr", "0"),
];

const OTHERS: [(&str, &str); 9] = [
    // The kernel uses the larger value of `all` and of the interface.
    ("ipv4/conf/all/rp_filter", "0"),
    ("ipv4/conf/default/rp_filter", "2"),
    ("ipv4/conf/lo/rp_filter", "2"),
    // With `accept_dad` of `all`, the value of an interface could not turn it off.
    ("ipv6/conf/all/accept_dad", "0"),
    ("ipv4/ip_local_port_range", "32768\t60999"),
    ("ipv4/tcp_rmem", "4096\t131072\t6291456"),
    ("ipv4/tcp_wmem", "4096\t16384\t4194304"),
    // Distributions have cubic, but a namespace can only select reno on every machine.
    ("ipv4/tcp_congestion_control", "reno"),
    // Some kernels start each namespace without it.
    ("mptcp/enabled", "1"),
];

/// How a host checks the source address of a received IPv4 packet.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ReversePathFilter {
    /// Accepts all sources.
    Off = 0,
    /// The route to the source must use the receiving interface, as in the RHEL family.
    Strict = 1,
    /// There must be a route to the source. The hosts of a lab start with this filter.
    Loose = 2,
}

impl ReversePathFilter {
    /// Sets the filter of all present and future interfaces in the namespace of this thread.
    pub(super) fn apply(self) -> Result<()> {
        let value = (self as u8).to_string();
        for entry in fs::read_dir("/proc/sys/net/ipv4/conf")? {
            let interface = entry?.file_name();
            let key = format!("ipv4/conf/{}/rp_filter", interface.display());
            set_if_present(&key, &value)?;
        }
        Ok(())
    }
}

/// Sets the stock values in the namespace of this thread, which must not have a NIC yet.
pub(super) fn set_stock_values() -> Result<()> {
    for (family, settings) in [("ipv4", &IPV4[..]), ("ipv6", &IPV6[..])] {
        for (key, value) in settings {
            for interface in ["all", "default", "lo"] {
                set_if_present(&format!("{family}/conf/{interface}/{key}"), value)?;
            }
        }
    }
    for (key, value) in OTHERS {
        set_if_present(key, value)?;
    }
    Ok(())
}

/// Sets `/proc/sys/net/KEY` in the namespace of this thread; no-op if the kernel has no such key.
pub(super) fn set_if_present(key: &str, value: &str) -> Result<()> {
    let path = format!("/proc/sys/net/{key}");
    match fs::read_to_string(&path) {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(()),
        // Some writes take a lock that all namespaces share.
        Ok(current) if current.trim_end() == value => Ok(()),
        _ => fs::write(&path, value).with_context(|| format!("cannot set net/{key}")),
    }
}
