//! The limit on open files, how it is divided among the kinds of connections, and explanations for
//! errors that an exhausted resource causes.
//!
//! The number of connections of each kind is limited, so that file descriptors are always available
//! for health checks and the leader decision.

use std::{fs, io};

use nix::sys::resource::{Resource, getrlimit, setrlimit};
use tracing::debug;

/// File descriptors for BPF maps and programs, files and internal sockets. The connection queue and
/// `lb trace` each load a BPF program, which opens all maps again. With both programs, about 310
/// files stay open, and about 100 more are open while a program is being loaded. The rest is a
/// reserve for more interfaces, the cgroup and the other balancer.
const INTERNAL_FILES: usize = 480;

/// Maximum numbers of connections.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ConnectionBudget {
    /// Connections of clients to the web port.
    pub web_clients: usize,
    /// Connections of clients to the admin socket.
    pub admin_clients: usize,
    /// Connections to servers, for health checks and everything else.
    pub servers: usize,
    /// Connections in the proxy, with two descriptors each. They are part of `servers`, but leave a
    /// quarter of it to the checks.
    pub proxied: usize,
    /// Pipes of the proxy, with two descriptors each. They are also part of `servers`.
    pub pipes: usize,
}

impl ConnectionBudget {
    /// Returns the budget for this process.
    pub fn get() -> Self {
        let limit = usize::try_from(limit()).unwrap_or(usize::MAX);
        Self::for_limit(limit)
    }

    /// Returns the budget for a process that can have `limit` open files.
    fn for_limit(limit: usize) -> Self {
        let (web_clients, admin_clients) = ((limit / 16).min(256), (limit / 32).min(64));
        let servers = limit.saturating_sub(INTERNAL_FILES + web_clients + admin_clients);
        // Without BPF maps, most of the internal files are not needed, so a few pairs always fit.
        let pairs = (servers / 8 * 3).clamp(16, 1 << 24);
        let pipes = (pairs / 16).min(128);
        Self {
            web_clients,
            admin_clients,
            servers,
            proxied: pairs - pipes,
            pipes,
        }
    }
}

/// Raises the limit on open files to the maximum that this process may have. Shells and systemd
/// start programs with a limit of 1024, because of old programs that use select(2).
pub fn raise_limit() {
    let result = getrlimit(Resource::RLIMIT_NOFILE)
        .and_then(|(_, hard_limit)| setrlimit(Resource::RLIMIT_NOFILE, hard_limit, hard_limit));
    if let Err(error) = result {
        debug!(%error, "cannot raise the limit on open files");
    }
}

/// Returns how many files and sockets this process may have open.
pub fn limit() -> u64 {
    getrlimit(Resource::RLIMIT_NOFILE).map_or(u64::MAX, |(limit, _)| limit)
}

/// Returns the limit on open files of process `pid` if the process has reached it. Returns `None`
/// if the limit is not reached, or if the permission to list the files of the process is missing.
pub fn reached_limit(pid: i32) -> Option<usize> {
    let limits = fs::read_to_string(format!("/proc/{pid}/limits")).ok()?;
    let (_, values) = limits.split_once("Max open files")?;
    let limit = values.split_whitespace().next()?.parse().ok()?;
    let open = fs::read_dir(format!("/proc/{pid}/fd")).ok()?.count();
    (open >= limit).then_some(limit)
}

/// Explains what this host has run out of and how to fix it, if that is the reason for `error`.
pub fn explain_exhaustion(error: &io::Error) -> Option<String> {
    let explanation = match error.raw_os_error()? {
        libc::EMFILE => format!(
            "lb has reached its limit of {} open files; raise it (LimitNOFILE=)",
            limit()
        ),
        libc::ENFILE => {
            "this host has reached its limit of open files; raise fs.file-max".to_owned()
        }
        libc::ENOMEM | libc::ENOBUFS => {
            "this host is out of memory; stop other programs, or add memory".to_owned()
        }
        libc::EADDRNOTAVAIL => {
            "this host has no free source port; widen net.ipv4.ip_local_port_range".to_owned()
        }
        _ => return None,
    };
    Some(explanation)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn clients_cannot_use_the_file_descriptors_for_servers() {
        // Columns: limit on open files, and the expected budget (web clients, admin clients,
        // connections to servers).
        let table = [
            (256, (16, 8, 0)),
            (1024, (64, 32, 448)),
            (65_536, (256, 64, 64_736)),
        ];
        for (limit, (web_clients, admin_clients, servers)) in table {
            let budget = ConnectionBudget::for_limit(limit);
            let expected = ConnectionBudget {
                web_clients,
                admin_clients,
                servers,
                ..budget
            };
            assert_eq!(budget, expected, "{limit}");
            let proxy_files = 2 * (budget.proxied + budget.pipes);
            assert!(
                budget.proxied > 0 && proxy_files <= (servers / 4 * 3).max(32),
                "{limit}"
            );
        }
    }
}
