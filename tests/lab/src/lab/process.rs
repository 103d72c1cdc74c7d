//! A child process that is killed when its handle is dropped.

use std::fs::{self, File};
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, ExitStatus, Stdio};
use std::time::Duration;

use anyhow::{Context as _, Result, bail};
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::fd::OwnedFd;
use rustix::process::{Pid, PidfdFlags, Signal, kill_process, pidfd_open, pidfd_send_signal};

use crate::wait::wait_uninterrupted;

/// Environment variable with the lab's name, set in all processes of a lab. The cleanup after a
/// killed lab uses it to find these processes.
pub const LAB_VARIABLE: &str = "LB_LAB";

/// Timeout for the exit of killed processes.
const EXIT_TIMEOUT: Duration = Duration::from_secs(30);

/// A running child process with a log. Dropping it kills the process.
#[derive(Debug)]
pub struct Process {
    name: String,
    child: Child,
    log: PathBuf,
}

impl Process {
    /// Starts `command` in the namespaces of the calling thread. Its output is appended to `log`.
    pub(super) fn spawn(mut command: Command, lab: &str, log: &Path) -> Result<Self> {
        let name = Path::new(command.get_program())
            .file_name()
            .map_or_else(String::new, |name| name.to_string_lossy().into_owned());
        let file = File::options()
            .create(true)
            .append(true)
            .open(log)
            .with_context(|| format!("cannot write {}", log.display()))?;
        let child = command
            .env(LAB_VARIABLE, lab)
            // Only the lab itself should get Ctrl-C. It then ends its child processes in order.
            .process_group(0)
            .stdin(Stdio::null())
            .stdout(file.try_clone()?)
            .stderr(file)
            .spawn()
            .with_context(|| format!("cannot start {}", command.get_program().display()))?;
        Ok(Self {
            name,
            child,
            log: log.to_owned(),
        })
    }

    /// Makes the waits of this thread panic if the process fails.
    pub(super) fn watch(&self, namespace: &str) -> Result<()> {
        let pid = Pid::from_child(&self.child);
        Ok(crate::server_exits::watch(pid, namespace, &self.log)?)
    }

    /// Returns the process ID.
    pub fn pid(&self) -> u32 {
        self.child.id()
    }

    /// Returns the path of the log.
    pub fn log(&self) -> &Path {
        &self.log
    }

    /// Returns the whole log, including output of previous processes with the same log.
    pub fn output(&self) -> String {
        String::from_utf8_lossy(&fs::read(&self.log).unwrap_or_default()).into_owned()
    }

    /// Returns the exit status if the process has exited.
    pub fn exit_status(&mut self) -> Option<ExitStatus> {
        self.child.try_wait().ok().flatten()
    }

    /// Sends a signal. No-op if the process has exited.
    pub fn signal(&mut self, signal: Signal) -> Result<()> {
        if self.exit_status().is_some() {
            return Ok(());
        }
        // The process ID is still valid, because only `exit_status` reaps the process.
        let pid = i32::try_from(self.pid()).ok().and_then(Pid::from_raw);
        let pid = pid.context("invalid process ID")?;
        kill_process(pid, signal).with_context(|| format!("cannot send a signal to {}", self.name))
    }

    /// Kills the process with SIGKILL and waits for it.
    pub fn kill(&mut self) -> Result<()> {
        self.signal(Signal::KILL)?;
        self.child
            .wait()
            .with_context(|| format!("cannot wait for {}", self.name))?;
        Ok(())
    }

    /// Sends SIGTERM and waits until the process has exited.
    ///
    /// # Errors
    /// The process is still running after `time_limit`. It is not killed.
    pub fn terminate(&mut self, time_limit: Duration) -> Result<ExitStatus> {
        self.signal(Signal::TERM)?;
        match wait_uninterrupted(time_limit, || self.exit_status()) {
            Some(status) => Ok(status),
            None => bail!(
                "{} (pid {}) did not exit within {time_limit:?} after SIGTERM; its log ends with:\n{}",
                self.name,
                self.pid(),
                self.last_lines(20)
            ),
        }
    }

    /// Returns the last lines of the log, for error messages.
    pub fn last_lines(&self, count: usize) -> String {
        let output = self.output();
        let lines: Vec<&str> = output.lines().collect();
        lines[lines.len().saturating_sub(count)..].join("\n")
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        // Ignore errors: the process may have exited already.
        let _ = self.kill();
    }
}

/// Returns all processes of the machine except this one.
pub(super) fn other_processes() -> Vec<Pid> {
    let Ok(entries) = fs::read_dir("/proc") else {
        return Vec::new();
    };
    entries
        .flatten()
        .filter_map(|entry| entry.file_name().to_str()?.parse().ok())
        .filter(|&pid: &i32| u32::try_from(pid).is_ok_and(|pid| pid != std::process::id()))
        .filter_map(Pid::from_raw)
        .collect()
}

/// Kills the process if `should_kill` returns true. Returns the result of `should_kill`.
pub(super) fn kill_if(pid: Pid, should_kill: impl FnOnce() -> bool) -> bool {
    // Open the pidfd first, so that the process ID cannot be reused between the check and the
    // signal.
    let Ok(process) = pidfd_open(pid, PidfdFlags::empty()) else {
        return false;
    };
    let killed = should_kill();
    if killed {
        let _ = pidfd_send_signal(process, Signal::KILL);
    }
    killed
}

/// Returns true if `variable` has this value in the environment of the process. Returns false if
/// the process has exited.
pub(super) fn has_variable(pid: Pid, variable: &str, value: &str) -> bool {
    let wanted_entry = format!("{variable}={value}");
    fs::read(format!("/proc/{}/environ", pid.as_raw_nonzero())).is_ok_and(|environment| {
        environment
            .split(|&byte| byte == 0)
            .any(|entry| entry == wanted_entry.as_bytes())
    })
}

/// Kills all processes with this value of `variable` in their environment, and waits until they
/// have exited.
///
/// # Errors
/// A process does not exit.
pub fn kill_all_with(variable: &str, value: &str) -> Result<()> {
    kill_matching(EXIT_TIMEOUT, |pid| has_variable(pid, variable, value))
        .with_context(|| format!("processes with {variable}={value} do not exit"))
}

/// Kills all processes for which `matches` is true, and waits until they have closed their files.
/// Returns `None` if that takes longer than `time_limit`.
pub(super) fn kill_matching(time_limit: Duration, matches: impl Fn(Pid) -> bool) -> Option<()> {
    let mut killed = Vec::new();
    wait_uninterrupted(time_limit, || {
        for pid in other_processes() {
            // Open the pidfd first: see `kill_if`.
            let process = pidfd_open(pid, PidfdFlags::empty()).ok();
            killed.extend(process.filter(|_| kill_if(pid, || matches(pid))));
        }
        // The environment and the namespaces of a process disappear before its files are closed. Until
        // then, the process still holds its ports, or the lock of its lab.
        killed.retain(|process| !has_exited(process));
        killed.is_empty().then_some(())
    })
}

/// Returns true if the process has exited and closed its files.
fn has_exited(process: &OwnedFd) -> bool {
    let mut process = [PollFd::new(process, PollFlags::IN)];
    poll(&mut process, Some(&Timespec::default())).is_ok_and(|ready| ready > 0)
}

/// Lets each thread process all its events before the next thread runs. Otherwise, the number of
/// context switches for a request would vary from turn to turn.
///
/// # Errors
/// The kernel refuses the policy.
pub fn disable_wakeup_preemption() -> std::io::Result<()> {
    // SAFETY: the structure has only integers, and the call only reads it.
    let result = unsafe { libc::sched_setscheduler(0, libc::SCHED_BATCH, &std::mem::zeroed()) };
    match result {
        0 => Ok(()),
        _ => Err(std::io::Error::last_os_error()),
    }
}
