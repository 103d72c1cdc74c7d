//! Probes for the parts of Linux that some kernels lack, such as that of WSL2. The probes do not use
//! `lb`, so a fault of `lb` cannot make a test skip.

use std::fs;
use std::io::ErrorKind;
use std::net::TcpListener;
use std::process::Command;

use anyhow::{Result, ensure};

use crate::fake::multipath_socket;
use crate::lab::in_new_namespace;

/// An optional part of the kernel.
#[derive(Debug, Clone, Copy)]
pub enum Feature {
    /// IPv4 packets of more than 64 KiB.
    BigTcpV4,
    /// IPv6 packets of more than 64 KiB.
    BigTcpV6,
    /// Redirecting received packets to an `ifb` interface.
    Ifb,
    /// Steering the `connect()` of a cgroup, and closing the sockets of other processes.
    LocalClients,
    /// Interfaces with further MAC addresses.
    Macvlan,
    /// Multipath TCP.
    Mptcp,
    /// The token bucket filter.
    Tbf,
    /// TUN interfaces.
    Tun,
    /// IPsec policies.
    Xfrm,
}

impl Feature {
    /// Returns what the kernel must have.
    pub fn requirement(self) -> &'static str {
        match self {
            Self::BigTcpV4 => "BIG TCP for IPv4",
            Self::BigTcpV6 => "BIG TCP for IPv6",
            Self::Ifb => "CONFIG_IFB, CONFIG_NET_CLS_U32 and CONFIG_NET_ACT_MIRRED",
            Self::Macvlan => "CONFIG_MACVLAN",
            Self::Mptcp => "CONFIG_MPTCP",
            Self::LocalClients => "CONFIG_INET_DIAG_DESTROY, cgroup v2 and bpf_set_retval",
            Self::Tbf => "CONFIG_NET_SCH_TBF",
            Self::Tun => "CONFIG_TUN",
            Self::Xfrm => "CONFIG_XFRM_USER",
        }
    }

    /// Uses the feature in a new network namespace.
    pub fn probe(self) -> Result<()> {
        in_new_namespace(|| match self {
            Self::BigTcpV4 => require_version(6, 3),
            Self::BigTcpV6 => require_version(5, 19),
            Self::Ifb => {
                run("ip link add probe type ifb")?;
                run("tc qdisc add dev lo clsact")?;
                run(
                    "tc filter add dev lo ingress u32 match u32 0 0 action mirred egress redirect dev probe",
                )
            }
            Self::Macvlan => {
                run("ip link add probe type veth")?;
                run("ip link add link probe type macvlan")
            }
            Self::Mptcp => Ok(multipath_socket().map(drop)?),
            Self::LocalClients => destroy_listener().and_then(|()| find_cgroup_hooks()),
            Self::Tbf => run("tc qdisc add dev lo root tbf rate 1mbit burst 100k limit 100k"),
            Self::Tun => run("ip tuntap add probe mode tun"),
            Self::Xfrm => run("ip xfrm policy list"),
        })
    }
}

fn find_cgroup_hooks() -> Result<()> {
    let mounts = fs::read_to_string("/proc/self/mountinfo")?;
    ensure!(mounts.contains(" - cgroup2 "), "no cgroup2 is mounted");
    require_version(5, 18)
}

fn require_version(major: u32, minor: u32) -> Result<()> {
    let release = fs::read_to_string("/proc/sys/kernel/osrelease")?;
    let version = release
        .split('.')
        .map_while(|number| number.parse::<u32>().ok());
    ensure!(
        version.ge([major, minor]),
        "it is older than {major}.{minor}"
    );
    Ok(())
}

fn destroy_listener() -> Result<()> {
    let listener = TcpListener::bind("0.0.0.0:0")?;
    listener.set_nonblocking(true)?;
    let port = listener.local_addr()?.port();
    // `ss` also succeeds if the kernel refuses.
    run(&format!(
        "ss --kill --tcp --listening --numeric sport = :{port}"
    ))?;
    let is_closed = listener
        .accept()
        .is_err_and(|error| error.kind() != ErrorKind::WouldBlock);
    ensure!(is_closed, "`ss --kill` has no effect");
    Ok(())
}

fn run(line: &str) -> Result<()> {
    let output = Command::new("sh").args(["-c", line]).output()?;
    let error = String::from_utf8_lossy(&output.stderr);
    ensure!(
        output.status.success(),
        "`{line}`: {}",
        error.lines().next().unwrap_or_default()
    );
    Ok(())
}
