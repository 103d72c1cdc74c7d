//! Fails a test as soon as one of its servers has failed. Otherwise, the test would wait minutes for
//! that server, and then report only the consequence.

use std::cell::RefCell;
use std::fs;
use std::io;
use std::os::fd::{AsFd as _, OwnedFd};
use std::path::{Path, PathBuf};

use rustix::process::{Pid, PidfdFlags, Signal, WaitId, WaitIdOptions, pidfd_open, waitid};

/// A shell adds this to the signal that has ended its command.
const SIGNAL_OFFSET: i32 = 128;

struct Server {
    process: OwnedFd,
    namespace: String,
    log: PathBuf,
}

thread_local! {
    /// The servers that this thread has started. Each test has its own thread.
    static SERVERS: RefCell<Vec<Server>> = RefCell::default();
}

/// Watches a child process until it is reaped.
pub(crate) fn watch(pid: Pid, namespace: &str, log: &Path) -> io::Result<()> {
    let server = Server {
        process: pidfd_open(pid, PidfdFlags::empty())?,
        namespace: namespace.to_owned(),
        log: log.to_owned(),
    };
    SERVERS.with_borrow_mut(|servers| servers.push(server));
    Ok(())
}

/// Stops watching the servers in a namespace. If a test kills all its processes, a server can see its
/// child die first, and exit with an error.
pub(crate) fn ignore(namespace: &str) {
    SERVERS.with_borrow_mut(|servers| servers.retain(|server| server.namespace != namespace));
}

/// Panics if a server has failed. A clean exit and SIGKILL or SIGTERM are a part of the test.
pub(crate) fn expect_none() {
    let options = WaitIdOptions::EXITED | WaitIdOptions::NOHANG | WaitIdOptions::NOWAIT;
    let stops = [Signal::KILL, Signal::TERM].map(|signal| SIGNAL_OFFSET + signal.as_raw());
    let mut failures = Vec::new();
    SERVERS.with_borrow_mut(|servers| {
        servers.retain(|Server { process, log, .. }| {
            match waitid(WaitId::PidFd(process.as_fd()), options) {
                Ok(None) => true,
                Ok(Some(end)) => {
                    let signal = end
                        .terminating_signal()
                        .map(|signal| SIGNAL_OFFSET + signal);
                    let code = end.exit_status().or(signal).unwrap_or_default();
                    if code != 0 && !stops.contains(&code) {
                        failures.push(describe(code, log));
                    }
                    false
                }
                // Its owner has reaped it, and so knows that it has ended.
                Err(_) => false,
            }
        });
    });
    assert!(failures.is_empty(), "{}", failures.join("\n"));
}

fn describe(code: i32, log: &Path) -> String {
    let text = fs::read(log).unwrap_or_default();
    let (log, text) = (log.display(), String::from_utf8_lossy(&text));
    format!("a server has exited with the code {code}; its log {log} is:\n{text}")
}
