//! Disconnects Multipath TCP sockets (RFC 8684).
//!
//! `SOCK_DESTROY` only closes one path of such a connection. Another path could still be opened, so
//! the process would wait for a minute (`net.mptcp.close_timeout`). sock_diag has no request that
//! closes the whole connection. So the agent copies the file descriptor from a process that has the
//! socket, and disconnects the socket with it.

use std::collections::BTreeSet;
use std::ffi::OsStr;
use std::fs::{self, File};
use std::io;
use std::os::fd::RawFd;
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;
use std::str::FromStr;

use rustix::net::connect_unspec;
use rustix::process::{Pid, PidfdFlags, PidfdGetfdFlags, pidfd_getfd, pidfd_open};

/// Disconnects the sockets with these inode numbers. Their processes get an error or the end of the
/// stream, and the servers a RST. Returns the number of disconnected sockets.
pub(super) fn disconnect(inodes: &BTreeSet<u64>) -> usize {
    let mut remaining = inodes.clone();
    for process in fs::read_dir("/proc").into_iter().flatten().flatten() {
        if remaining.is_empty() {
            break;
        }
        let Some(pid) = parse(&process.file_name()).and_then(Pid::from_raw) else {
            continue;
        };
        // Without CAP_SYS_PTRACE, this directory cannot be read.
        let descriptors = fs::read_dir(process.path().join("fd"));
        for descriptor in descriptors.into_iter().flatten().flatten() {
            if let Some(inode) = socket_inode(&descriptor.path())
                && remaining.contains(&inode)
                && let Some(number) = parse(&descriptor.file_name())
                && disconnect_socket(pid, number, inode).is_ok()
            {
                remaining.remove(&inode);
            }
        }
    }
    inodes.len() - remaining.len()
}

fn parse<T: FromStr>(name: &OsStr) -> Option<T> {
    name.to_str()?.parse().ok()
}

/// Returns the inode number of the socket that a link in `/proc/PID/fd` points to.
fn socket_inode(descriptor: &Path) -> Option<u64> {
    let target = fs::read_link(descriptor).ok()?;
    let inode = target.to_str()?.strip_prefix("socket:[")?;
    inode.strip_suffix(']')?.parse().ok()
}

/// Disconnects the socket that a process has with this file descriptor.
fn disconnect_socket(pid: Pid, descriptor: RawFd, inode: u64) -> io::Result<()> {
    let process = pidfd_open(pid, PidfdFlags::empty())?;
    let socket = File::from(pidfd_getfd(process, descriptor, PidfdGetfdFlags::empty())?);
    // The process may have closed the socket, and opened another one with this number.
    if socket.metadata()?.ino() != inode {
        return Err(io::ErrorKind::NotFound.into());
    }
    Ok(connect_unspec(socket)?)
}
