//! A network namespace in `/run/netns`, in the format of `ip netns add`, so that `ip netns exec`
//! and `nsenter` can use it.
//!
//! Only the network is separate. Threads and processes in the namespace keep the mounts of this
//! process, so they can use the lab's bpffs. With `ip netns exec`, the bpffs would not be visible.

use std::fs::{self, File};
use std::io;
use std::os::fd::{AsFd as _, AsRawFd as _};
use std::os::unix::fs::MetadataExt as _;
use std::os::unix::net::UnixDatagram;
use std::panic::resume_unwind;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Output};
use std::thread;
use std::time::Duration;

use anyhow::{Context as _, Result};
use rustix::mount::{MountPropagationFlags, UnmountFlags, mount_bind, mount_change, unmount};
use rustix::process::Pid;
use rustix::thread::{LinkNameSpaceType, UnshareFlags, move_into_link_name_space, unshare_unsafe};

use super::environment;
use super::process::{self, Process};
use super::sysctls::{self, ReversePathFilter};

/// Directory of named network namespaces, as in iproute2.
pub const DIRECTORY: &str = "/run/netns";

/// How long killed processes may take to exit.
const KILL_TIMEOUT: Duration = Duration::from_secs(5);

/// A handle for a namespace of a lab. The lab removes the namespace.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Namespace {
    name: String,
    /// Name of the lab. It is set in the environment of all processes.
    lab: String,
    /// True for the namespace of this process, which needs no root and has no file.
    is_own: bool,
}

impl Namespace {
    /// Creates the namespace and enables its loopback interface.
    pub(super) fn create(name: String, lab: &str) -> Result<Self> {
        let namespace = Self {
            name,
            lab: lab.to_owned(),
            is_own: false,
        };
        let path = namespace.path();
        make_file(&path).with_context(|| format!("cannot create {}", path.display()))?;
        in_new_namespace(|| {
            mount_bind("/proc/thread-self/ns/net", &path)?;
            Ok(enable_loopback()?)
        })
        .with_context(|| format!("cannot create the network namespace {}", namespace.name))?;
        Ok(namespace)
    }

    /// Returns the namespace of this process, for the processes of the lab with this name.
    pub(super) fn of_this_process(lab: String) -> Self {
        Self {
            name: lab.clone(),
            lab,
            is_own: true,
        }
    }

    /// Returns the name, as in `ip netns list`.
    pub fn name(&self) -> &str {
        &self.name
    }

    /// Returns the path in `/run/netns`.
    pub fn path(&self) -> PathBuf {
        path_of(&self.name)
    }

    /// Runs `work` on a new thread in the namespace. Sockets that it opens stay in the namespace,
    /// even if another thread uses them.
    ///
    /// # Panics
    /// `work` panics, or the namespace does not exist any more.
    pub fn enter<T: Send>(&self, work: impl FnOnce() -> T + Send) -> T {
        thread::scope(|scope| {
            let thread = scope.spawn(|| {
                self.move_thread_in();
                work()
            });
            join_result(thread.join())
        })
    }

    /// Same as [`enter`](Self::enter), but does not wait until `work` has finished.
    pub fn background<T: Send + 'static>(
        &self,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> thread::JoinHandle<T> {
        let namespace = self.clone();
        thread::spawn(move || {
            namespace.move_thread_in();
            work()
        })
    }

    /// Starts a process in the namespace, with its output in `log`.
    pub fn spawn(&self, mut command: Command, log: &Path) -> Result<Process> {
        environment::isolate(&mut command);
        // The child process inherits the namespace of this thread.
        self.enter(|| Process::spawn(command, &self.lab, log))
            .with_context(|| format!("in the namespace {}", self.name))
    }

    /// Same as [`spawn`](Self::spawn), for a process that must keep running. If it fails, each wait of
    /// this thread panics with its log.
    pub fn spawn_server(&self, command: Command, log: &Path) -> Result<Process> {
        let process = self.spawn(command, log)?;
        process.watch(&self.name)?;
        Ok(process)
    }

    /// Same as [`spawn`](Self::spawn), but keeps the pipes of `command`: only standard error goes
    /// to `log`. The caller must end the process.
    pub fn spawn_piped(&self, mut command: Command, log: &Path) -> Result<Child> {
        let log = File::create(log).with_context(|| format!("cannot write {}", log.display()))?;
        environment::isolate(&mut command);
        command.stderr(log).env(process::LAB_VARIABLE, &self.lab);
        let child = self.enter(|| command.spawn());
        child.with_context(|| format!("cannot start a process in {}", self.name))
    }

    /// Runs `command` in the namespace until it ends.
    pub fn output(&self, command: &mut Command) -> io::Result<Output> {
        self.enter(|| environment::isolate(command).output())
    }

    /// Sets the filter of all present and future interfaces.
    pub fn set_reverse_path_filter(&self, filter: ReversePathFilter) -> Result<()> {
        self.enter(|| filter.apply())
            .with_context(|| format!("in the namespace {}", self.name))
    }

    /// Sets `/proc/sys/net/KEY` in this namespace.
    pub fn set_sysctl(&self, key: &str, value: &str) -> Result<()> {
        self.enter(|| fs::write(format!("/proc/sys/net/{key}"), value))
            .with_context(|| format!("cannot set net/{key} in {}", self.name))
    }

    /// Kills all processes in this namespace with SIGKILL, and waits until they have exited. This
    /// includes processes with a changed environment, and those that the lab has not started.
    pub fn kill_all(&self) -> Result<()> {
        crate::server_exits::ignore(&self.name);
        let namespaces = [identity(self.path())?];
        let result = process::kill_matching(KILL_TIMEOUT, |pid| is_inside(pid, &namespaces));
        result.with_context(|| format!("processes in {} could not be killed", self.name))
    }

    /// Moves the calling thread into the namespace permanently.
    fn move_thread_in(&self) {
        if self.is_own {
            return;
        }
        let result = File::open(self.path()).and_then(|file| {
            let network = Some(LinkNameSpaceType::Network);
            Ok(move_into_link_name_space(file.as_fd(), network)?)
        });
        result.unwrap_or_else(|error| panic!("cannot enter {}: {error}", self.name));
    }
}

/// Runs `work` on a thread with a new network namespace, which has the settings of a stock
/// distribution. The namespace is removed at the end, unless `work` has mounted it.
pub fn in_new_namespace<T: Send>(work: impl FnOnce() -> Result<T> + Send) -> Result<T> {
    thread::scope(|scope| {
        let thread = scope.spawn(|| {
            // SAFETY: NEWNET does not affect file descriptors (only FILES would), and only changes
            // this thread, which ends here.
            unsafe { unshare_unsafe(UnshareFlags::NEWNET) }?;
            sysctls::set_stock_values()?;
            work()
        });
        join_result(thread.join())
    })
}

/// Enables `lo` in the namespace of this thread. A process of `ip` for each namespace would be a
/// third of the processes that a lab starts.
fn enable_loopback() -> io::Result<()> {
    let socket = UnixDatagram::unbound()?;
    let mut request = libc::ifreq {
        ifr_name: [0; libc::IFNAMSIZ],
        ifr_ifru: libc::__c_anonymous_ifr_ifru {
            ifru_flags: libc::IFF_UP as i16,
        },
    };
    request.ifr_name[..2].copy_from_slice(&[b'l' as _, b'o' as _]);
    // SAFETY: the command reads the name and the flags of `request`.
    match unsafe { libc::ioctl(socket.as_raw_fd(), libc::SIOCSIFFLAGS, &raw const request) } {
        -1 => Err(io::Error::last_os_error()),
        _ => Ok(()),
    }
}

/// Identifies a namespace: device and inode of its file.
pub(super) type Identity = (u64, u64);

/// Returns the identity of the namespace with this name, if it exists.
pub(super) fn identity_of(name: &str) -> Option<Identity> {
    identity(path_of(name)).ok()
}

/// Returns true if the process is in one of the namespaces. A process that has exited is in none.
pub(super) fn is_inside(pid: Pid, namespaces: &[Identity]) -> bool {
    let network = format!("/proc/{}/ns/net", pid.as_raw_nonzero());
    identity(network).is_ok_and(|network| namespaces.contains(&network))
}

fn identity(path: impl AsRef<Path>) -> io::Result<Identity> {
    let file = fs::metadata(path)?;
    Ok((file.dev(), file.ino()))
}

/// Returns the result of a thread. If the thread has panicked, resumes the panic in the calling
/// thread.
pub fn join_result<T>(outcome: thread::Result<T>) -> T {
    outcome.unwrap_or_else(|panic| resume_unwind(panic))
}

/// Removes a namespace's name, if it exists. The namespace itself exists until the last process in
/// it ends.
pub(super) fn remove(name: &str) -> Result<()> {
    let path = path_of(name);
    if !path.exists() {
        return Ok(());
    }
    // Ignore errors: nothing is mounted if the lab's process died after it created the file, but
    // before it mounted the namespace.
    let _ = unmount(&path, UnmountFlags::DETACH);
    // The directory stays, as with `ip netns delete`. It may only look empty: removing it would also
    // remove what other mount namespaces have mounted on it.
    fs::remove_file(&path).with_context(|| format!("cannot remove {}", path.display()))
}

/// Creates the file that the namespace is mounted on, and its directory.
fn make_file(path: &Path) -> io::Result<()> {
    fs::create_dir_all(DIRECTORY)?;
    let _lock = lock_directory()?;
    make_directory_shared()?;
    File::create_new(path).map(drop)
}

/// Makes the directory a shared mount, as `ip netns add` does. Otherwise a later `ip netns add`
/// would mount over it and hide these namespaces, and they could not be removed.
fn make_directory_shared() -> io::Result<()> {
    let make_shared = || mount_change(DIRECTORY, MountPropagationFlags::SHARED);
    if make_shared().is_err() {
        mount_bind(DIRECTORY, DIRECTORY)?;
        make_shared()?;
    }
    Ok(())
}

/// Locks the directory. While the lock is held, no other lab changes its mount.
fn lock_directory() -> io::Result<File> {
    let directory = File::open(DIRECTORY)?;
    directory.lock()?;
    Ok(directory)
}

fn path_of(name: &str) -> PathBuf {
    Path::new(DIRECTORY).join(name)
}
