//! Runs the programs that print the firewall's rules.

use std::io::{self, ErrorKind, Read as _};
use std::os::fd::OwnedFd;
use std::os::unix::net::UnixStream;
use std::process::{Command, ExitStatus, Stdio};
use std::thread;
use std::time::Duration;

use nix::sys::signal::{SigSet, Signal};

/// The first file descriptor after the standard streams.
const FIRST_FILE: libc::c_uint = 3;

/// Why a program has not printed the rules. The text follows the command.
#[derive(Debug, thiserror::Error)]
pub(super) enum Failure {
    #[error("is not installed")]
    Missing,
    #[error("does not answer")]
    Silent,
    #[error("has failed ({0})")]
    Exit(ExitStatus),
    #[error("cannot be run ({0})")]
    Io(io::Error),
    #[error("prints an unknown format")]
    Format,
}

impl From<io::Error> for Failure {
    fn from(error: io::Error) -> Self {
        match error.kind() {
            // A missing program is reported as denied if `PATH` has a directory of another user.
            ErrorKind::NotFound | ErrorKind::PermissionDenied => Self::Missing,
            ErrorKind::WouldBlock => Self::Silent,
            _ => Self::Io(error),
        }
    }
}

/// Returns the output of a command. Kills it if it prints nothing for the time of `timeout`.
pub(super) fn run(command: &str, timeout: Duration) -> Result<String, Failure> {
    let output = run_without_open_files(|| read_output(command, timeout));
    output.unwrap_or_else(|| Err(io::Error::other("no thread").into()))
}

fn read_output(command: &str, timeout: Duration) -> Result<String, Failure> {
    // Unlike a pipe, a socket has a timeout.
    let (mut reader, writer) = UnixStream::pair()?;
    reader.set_read_timeout(Some(timeout))?;
    let mut words = command.split(' ');
    let mut child = Command::new(words.next().unwrap_or_default())
        .args(words)
        .stdin(Stdio::null())
        .stdout(OwnedFd::from(writer))
        .stderr(Stdio::null())
        .spawn()?;
    let mut output = Vec::new();
    let read = reader.read_to_end(&mut output);
    if read.is_err() {
        child.kill()?;
    }
    let status = child.wait()?;
    read?;
    if !status.success() {
        return Err(Failure::Exit(status));
    }
    let text = String::from_utf8(output);
    Ok(text.unwrap_or_else(|error| String::from_utf8_lossy(error.as_bytes()).into_owned()))
}

/// Runs `task` in a thread in which only the standard streams are open, and none of the agent's
/// other files. Returns `None` if the thread cannot be started.
///
/// Until a child process has started its command, it has copies of its thread's open files. If the
/// agent was killed at that moment, the admin socket and the lock of the pins would stay in use.
fn run_without_open_files<T: Send>(task: impl FnOnce() -> T + Send) -> Option<T> {
    thread::scope(|scope| {
        let thread = thread::Builder::new().name("firewall".to_owned());
        let thread = thread.spawn_scoped(scope, move || {
            block_signals();
            // If this fails, the commands still work.
            // SAFETY: this thread gets its own table of open files, so the files stay open in all
            // other threads. It does not own any of them.
            unsafe {
                libc::syscall(
                    libc::SYS_close_range,
                    FIRST_FILE,
                    libc::c_uint::MAX,
                    libc::CLOSE_RANGE_UNSHARE,
                );
            }
            task()
        });
        thread.ok()?.join().ok()
    })
}

/// Keeps the agent's signals away from the calling thread. Their handler wakes the main loop through
/// a pipe, so a signal would be lost in a thread that has closed this pipe.
///
/// The commands inherit the blocked signals. They end by themselves, and SIGKILL still works.
fn block_signals() {
    let signals = SigSet::from_iter([Signal::SIGTERM, Signal::SIGINT, Signal::SIGHUP]);
    signals.thread_block().expect("these signals exist");
}

#[cfg(test)]
mod tests {
    use std::fs::{self, File};
    use std::os::fd::AsRawFd as _;

    use super::*;

    #[test]
    fn the_thread_without_open_files_handles_no_signal_of_the_agent() {
        let blocked = run_without_open_files(|| SigSet::thread_get_mask().unwrap()).unwrap();
        for signal in [Signal::SIGTERM, Signal::SIGINT, Signal::SIGHUP] {
            assert!(blocked.contains(signal), "{signal}");
            assert!(!SigSet::thread_get_mask().unwrap().contains(signal));
        }
    }

    #[test]
    fn commands_are_started_without_the_open_files_of_the_agent() {
        let file = File::open("/dev/null").unwrap();
        let path = format!("/proc/thread-self/fd/{}", file.as_raw_fd());
        let is_open = || fs::exists(&path).unwrap();
        assert!(is_open());
        assert_eq!(run_without_open_files(is_open), Some(false));
        assert!(is_open());
    }

    #[test]
    fn a_program_that_is_missing_fails_or_hangs_is_no_empty_firewall() {
        let long = Duration::from_secs(600);
        assert_eq!(run("echo a b", long).unwrap(), "a b\n");
        assert!(matches!(
            run("/no/such/program", long),
            Err(Failure::Missing)
        ));
        assert!(matches!(run("false", long), Err(Failure::Exit(_))));
        let short = Duration::from_millis(10);
        assert!(matches!(run("sleep 60", short), Err(Failure::Silent)));
    }
}
