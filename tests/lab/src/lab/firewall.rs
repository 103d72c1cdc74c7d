//! The nftables rules of the hosts in a lab.

use std::io::Write as _;
use std::process::{Command, Stdio};

use anyhow::{Context as _, Result, ensure};
use rustix::net::{self, AddressFamily, SendFlags, SocketType, netlink};

use super::{NIC, Namespace};

/// Makes `host` drop the packets that connection tracking finds invalid, as firewalld and ufw do:
/// for example a RST with a sequence number outside of the window.
pub(super) fn protect(host: &Namespace) -> Result<()> {
    let rules = "table inet lab {
        chain input {
            type filter hook input priority filter
            ct state invalid counter drop
        }
    }";
    load(host, rules)
}

/// Makes `host` deny all connections except those from the networks of the lab and of its floods, as
/// after `ufw allow from NETWORK` and `ufw enable`.
pub fn deny_by_default(host: &Namespace) -> Result<()> {
    let rules = "table inet lab {
        chain input {
            type filter hook input priority filter; policy drop
            iif lo accept
            ct state established,related accept
            icmpv6 type 0-255 accept
            ct state invalid counter drop
            ip saddr { 10.86.0.0-10.89.255.255, 172.16.0.0/12, 198.18.0.0/15 } accept
            ip6 saddr { fd00::/8, fe80::/10, 2001:2::/48 } accept
        }
    }";
    load(host, rules)
}

/// Removes all entries from the connection tracking of `host`, as `conntrack -F` does.
pub fn forget_connections(host: &Namespace) -> Result<()> {
    /// IPCTNL_MSG_CT_DELETE in NFNL_SUBSYS_CTNETLINK. Without attributes, it selects all entries.
    const DELETE: u16 = 1 << 8 | 2;
    const NLM_F_REQUEST: u16 = 1;
    let (kind, flags) = (DELETE.to_ne_bytes(), NLM_F_REQUEST.to_ne_bytes());
    let request = [&20_u32.to_ne_bytes()[..], &kind, &flags, &[0; 12]].concat();
    let protocol = Some(netlink::NETFILTER);
    let socket = host.enter(|| net::socket(AddressFamily::NETLINK, SocketType::RAW, protocol))?;
    net::send(socket, &request, SendFlags::empty())?;
    Ok(())
}

/// Makes `gateway` translate forwarded connections like a Kubernetes node: each connection gets a
/// random port, and invalid packets are not forwarded. Invalid packets from outside are not
/// translated, so the gateway's own TCP stack answers them with a RST.
pub(super) fn masquerade(gateway: &Namespace) -> Result<()> {
    let rules = format!(
        "table inet lab {{
            chain forward {{
                type filter hook forward priority filter
                ct state invalid counter drop
            }}
            chain postrouting {{
                type nat hook postrouting priority srcnat
                oifname {NIC} masquerade fully-random
            }}
        }}"
    );
    load(gateway, &rules)
}

/// Makes `host` send each SYN only once. If a connection then succeeds, it has not waited for a
/// retransmission, and a test needs no time limit to show this.
pub fn drop_retransmitted_syns(host: &Namespace) -> Result<()> {
    let rules = "table inet one_syn {
        set seen {
            typeof tcp sequence
            flags dynamic
        }
        chain output {
            type filter hook output priority filter
            tcp flags syn / syn,ack tcp sequence @seen drop
            tcp flags syn / syn,ack add @seen { tcp sequence }
        }
    }";
    load(host, rules)
}

/// Returns the number of invalid packets that the firewall of `host` has dropped.
pub fn dropped_packets(host: &Namespace) -> Result<u64> {
    let rules = nft(host, &["list", "table", "inet", "lab"], "")?;
    let (_, counter) = rules.split_once("packets ").context("no counter")?;
    Ok(counter.split(' ').next().unwrap_or_default().parse()?)
}

/// Adds `rules`, in the syntax of `nft --file`, to the rules of `host`.
pub fn load(host: &Namespace, rules: &str) -> Result<()> {
    nft(host, &["--file", "-"], rules).map(drop)
}

/// Runs `nft` in `host` with `input` as its standard input, and returns its output.
fn nft(host: &Namespace, arguments: &[&str], input: &str) -> Result<String> {
    let mut command = Command::new("nft");
    command.args(arguments).stdin(Stdio::piped());
    command.stdout(Stdio::piped()).stderr(Stdio::piped());
    let child = host.enter(|| command.spawn());
    let mut child = child.context("cannot start `nft` (package nftables)")?;
    let mut stdin = child.stdin.take().context("`nft` has no stdin")?;
    // If `nft` exits early, its exit status reports the error.
    let _ = writeln!(stdin, "{input}");
    drop(stdin);
    let output = child.wait_with_output()?;
    ensure!(
        output.status.success(),
        "`nft` failed in {}: {}",
        host.name(),
        String::from_utf8_lossy(&output.stderr).trim()
    );
    Ok(String::from_utf8(output.stdout)?)
}
