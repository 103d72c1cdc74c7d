//! Lets the host accept IPv4 packets that arrive with one of its own addresses as their source.
//!
//! With `[peers]`, servers see the VIP as the source address. If the VIP moves to the host of a
//! server, Linux would drop the packets of that server's connections (docs/design/0048).

use std::os::unix::fs::symlink;
use std::path::Path;
use std::{fs, io};

use lb_host::network::next_hops::connect;
use lb_host::network::nics::{Coverage, Nics};
use rtnetlink::LinkUnspec;
use rtnetlink::packet_core::{DefaultNla, NLA_F_NESTED};
use rtnetlink::packet_route::link::{AfSpecInet, AfSpecUnspec, LinkAttribute};
use tracing::{info, warn};

use super::Datapath;

/// For each changed NIC, the directory of pins has a symbolic link with this prefix and the NIC's
/// index. So the setting lasts as long as the data path, whichever process detaches it.
const MARKER: &str = "accept-local-";

impl Datapath {
    /// Sets `accept_local` on the NICs with an IPv4 address that get their packets through the
    /// attached NICs. No-op without `[peers]`, or without a server on this host. An error is only
    /// logged.
    pub async fn accept_local(&mut self, nics: &Nics) {
        if !self.has_peers || !self.has_local_servers() {
            return;
        }
        let names: Vec<String> = self.interfaces.iter().map(|nic| nic.name.clone()).collect();
        for (&index, nic) in &nics.0 {
            let interface = &nic.name;
            let sysctl = || format!("/proc/sys/net/ipv4/conf/{interface}/accept_local");
            if !nic.addresses.iter().any(|network| network.addr().is_ipv4())
                || nics.coverage(index, &names) == Coverage::None
                || self.without_accept_local.contains(&index)
                || fs::read_to_string(sysctl()).is_ok_and(|value| value.trim() != "0")
            {
                continue;
            }
            if let Err(error) = set(index, true).await {
                self.without_accept_local.push(index);
                warn!(
                    interface, %error,
                    "cannot set accept_local: connections to servers on this host end if it gets the \
                     VIPs"
                );
                continue;
            }
            // The marker may exist already.
            drop(symlink("0", self.pins.join(format!("{MARKER}{index}"))));
            info!(
                interface,
                "set accept_local, so that connections to servers on this host continue if it gets \
                 the VIPs"
            );
        }
    }
}

/// Undoes [`Datapath::accept_local`] for the data path in `pins`.
pub(super) async fn restore(pins: &Path) {
    let entries = fs::read_dir(pins).into_iter().flatten().flatten();
    let index = |entry: fs::DirEntry| {
        entry
            .file_name()
            .to_str()?
            .strip_prefix(MARKER)?
            .parse()
            .ok()
    };
    for index in entries.filter_map(index).collect::<Vec<u32>>() {
        // The NIC may be gone.
        drop(set(index, false).await);
    }
}

/// Uses netlink, because `/proc/sys` is read-only in `lb.service` and in containers.
async fn set(index: u32, is_enabled: bool) -> io::Result<()> {
    const IFLA_INET_CONF: u16 = 1;
    const IPV4_DEVCONF_ACCEPT_LOCAL: u16 = 23;
    // The crate's own type for this request cannot set a value to 0.
    let header = [8, IPV4_DEVCONF_ACCEPT_LOCAL].map(u16::to_ne_bytes);
    let setting = [header.as_flattened(), &u32::from(is_enabled).to_ne_bytes()].concat();
    let setting = AfSpecInet::Other(DefaultNla::new(IFLA_INET_CONF | NLA_F_NESTED, setting));
    let mut message = LinkUnspec::new_with_ifindex(index).build();
    let family = AfSpecUnspec::Inet(vec![setting]);
    message
        .attributes
        .push(LinkAttribute::AfSpecUnspec(vec![family]));
    let request = connect()?.link().set(message);
    request.execute().await.map_err(io::Error::other)
}
