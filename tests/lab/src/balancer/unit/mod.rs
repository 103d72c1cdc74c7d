//! Starts the agent with the restrictions of `lb.service`, without systemd.
//!
//! The user, the capabilities, the limit of open files, the umask and the seccomp filters are read
//! from the unit. The settings that create a mount namespace, such as `ProtectSystem`, are not
//! applied.

mod descriptor_store;
mod seccomp;

use std::io;
use std::os::fd::{AsRawFd as _, BorrowedFd, OwnedFd, RawFd};
use std::os::unix::fs::chown;
use std::os::unix::process::CommandExt as _;
use std::path::Path;
use std::process::Command;

use anyhow::{Context as _, Result, ensure};
use rustix::fs::Mode;
use rustix::io::{Errno, fcntl_dupfd_cloexec};
use rustix::process::{Gid, Pid, Resource, Rlimit, Uid, getrlimit, prlimit, setrlimit, umask};
use rustix::thread::{self, CapabilitySet, CapabilitySets};
use seccompiler::BpfProgram;

pub(super) use self::descriptor_store::DescriptorStore;
use crate::lab::join_result;

const UNIT: &str = include_str!("../../../../../lb-userspace/package/lb.service");

/// The UID and GID that replace the unit's user `lb`, which may not exist on this machine.
pub const USER: u32 = 61_987;

/// Returns the values of `key` in the unit, in their order.
pub fn settings(key: &str) -> impl Iterator<Item = &'static str> {
    let values = UNIT.lines().filter_map(move |line| line.strip_prefix(key));
    values.filter_map(|value| value.strip_prefix('='))
}

/// Returns the value of a key that the unit must have.
fn setting(key: &str) -> Result<&'static str> {
    let value = settings(key).last();
    value.with_context(|| format!("lb.service has no {key}"))
}

/// Makes the agent's user the owner of a file or directory.
pub fn give_to_user(path: &Path) -> Result<()> {
    chown(path, Some(USER), Some(USER))
        .with_context(|| format!("cannot change the owner of {}", path.display()))
}

/// Sets the soft limit of open files of a process of `user`. `None` restores the unit's limit.
pub(super) fn limit_open_files(pid: Pid, user: u32, files: Option<u64>) -> Result<()> {
    let maximum = Some(open_files_max()?);
    let current = files.or(maximum);
    // Root needs CAP_SYS_RESOURCE to change a limit of another user, and containers lack it. So a
    // thread takes the IDs of that user.
    let thread = std::thread::spawn(move || {
        thread::set_thread_res_gid(Gid::from_raw(user), None, None)?;
        thread::set_thread_res_uid(Uid::from_raw(user), None, None)?;
        prlimit(Some(pid), Resource::Nofile, Rlimit { current, maximum })
    });
    join_result(thread.join()).context("cannot change the limit of open files")?;
    Ok(())
}

/// Returns `LimitNOFILE`, or the hard limit of this process if that is lower: without
/// CAP_SYS_RESOURCE, root cannot exceed its hard limit.
fn open_files_max() -> Result<u64> {
    let hard_limit = getrlimit(Resource::Nofile).maximum.unwrap_or(u64::MAX);
    Ok(hard_limit.min(setting("LimitNOFILE")?.parse()?))
}

/// Makes `command` run with the restrictions of the unit. The program may be in a directory that
/// only root can enter.
pub fn restrict(command: &mut Command) -> Result<()> {
    let restrictions = Restrictions::read()?;
    // SAFETY: `apply` only makes system calls. It neither allocates nor locks.
    unsafe { command.pre_exec(move || restrictions.apply()) };
    Ok(())
}

/// The number of the first descriptor that a service gets from its service manager.
const FIRST_PASSED: RawFd = 3;

/// Gives `descriptors` to the process of `command`, with the numbers from [`FIRST_PASSED`].
fn pass_descriptors(command: &mut Command, descriptors: &[BorrowedFd<'_>]) -> Result<()> {
    // The copies have higher numbers, so that no `dup2` closes the source of a later one.
    let end = FIRST_PASSED + RawFd::try_from(descriptors.len())?;
    let copies = descriptors.iter().map(|fd| fcntl_dupfd_cloexec(fd, end));
    let copies: Vec<OwnedFd> = copies.collect::<Result<_, _>>()?;
    let renumber = move || {
        for (copy, number) in copies.iter().zip(FIRST_PASSED..) {
            // SAFETY: the child process calls `exec` next, and needs none of the replaced
            // descriptors for it.
            if unsafe { libc::dup2(copy.as_raw_fd(), number) } < 0 {
                return Err(io::Error::last_os_error());
            }
        }
        Ok(())
    };
    // SAFETY: `renumber` only makes system calls. It neither allocates nor locks.
    unsafe { command.pre_exec(renumber) };
    Ok(())
}

struct Restrictions {
    ambient: CapabilitySet,
    bounding: CapabilitySet,
    open_files: u64,
    umask: Mode,
    filters: Vec<BpfProgram>,
}

impl Restrictions {
    fn read() -> Result<Self> {
        ensure!(setting("User")? != "root", "lb.service runs as root");
        Ok(Self {
            ambient: capabilities("AmbientCapabilities")?,
            bounding: capabilities("CapabilityBoundingSet")?,
            open_files: open_files_max()?,
            umask: Mode::from_raw_mode(u32::from_str_radix(setting("UMask")?, 8)?),
            filters: seccomp::compile_filters()?,
        })
    }

    /// Restricts the calling process, which must have a single thread and must call `exec` next.
    fn apply(&self) -> io::Result<()> {
        let limit = Rlimit {
            current: Some(self.open_files),
            maximum: Some(self.open_files),
        };
        setrlimit(Resource::Nofile, limit)?;
        umask(self.umask);
        self.drop_privileges()?;
        for filter in &self.filters {
            // This also sets `NoNewPrivileges`, which systemd implies for a user with a filter.
            seccompiler::apply_filter(filter).map_err(|_| io::Error::last_os_error())?;
        }
        Ok(())
    }

    fn drop_privileges(&self) -> io::Result<()> {
        for capability in each(!self.bounding) {
            match thread::remove_capability_from_bounding_set(capability) {
                // The kernel does not have this capability.
                Err(Errno::INVAL) => {}
                result => result?,
            }
        }
        let (uid, gid) = (Uid::from_raw(USER), Gid::from_raw(USER));
        thread::set_keep_capabilities(true)?;
        thread::set_thread_groups(&[])?;
        thread::set_thread_res_gid(gid, gid, gid)?;
        thread::set_thread_res_uid(uid, uid, uid)?;
        // With CAP_DAC_OVERRIDE, `exec` finds a program below `/root`. The program itself only gets
        // the ambient capabilities.
        let until_exec = self.ambient | CapabilitySet::DAC_OVERRIDE;
        let sets = CapabilitySets {
            effective: until_exec,
            permitted: until_exec,
            inheritable: self.ambient,
        };
        thread::set_capabilities(None, sets)?;
        for capability in each(self.ambient) {
            thread::configure_capability_in_ambient_set(capability, true)?;
        }
        Ok(())
    }
}

/// Returns the capabilities that the unit lists in `key`.
fn capabilities(key: &str) -> Result<CapabilitySet> {
    let parse = |name: &str| {
        let capability = name.strip_prefix("CAP_").and_then(CapabilitySet::from_name);
        capability.with_context(|| format!("unknown capability {name} in lb.service"))
    };
    setting(key)?.split_whitespace().map(parse).collect()
}

/// Returns each capability of `set`, including those that have no name in rustix yet.
fn each(set: CapabilitySet) -> impl Iterator<Item = CapabilitySet> {
    let all = (0..u64::BITS).map(|bit| CapabilitySet::from_bits_retain(1 << bit));
    all.filter(move |&capability| set.contains(capability))
}
