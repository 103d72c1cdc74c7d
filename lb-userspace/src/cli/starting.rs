//! Lets `lb status` wait for an agent that has no admin socket yet.

use std::fs::{self, File, TryLockError};
use std::path::{Path, PathBuf};
use std::thread::sleep;
use std::time::{Duration, Instant};

use rustix::io::Errno;
use rustix::net::{self, AddressFamily, SocketAddrUnix, SocketFlags, SocketType};

use super::run_dir::{default_socket, private_directories};

/// Time that a process needs to bind its socket, or to call [`announce`].
const GRACE: Duration = Duration::from_secs(1);
const WAIT_MAX: Duration = Duration::from_secs(60);
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// Shows that an agent is starting, until the result is dropped. Errors are left to the start, which
/// needs the same directory.
pub(super) fn announce(run_dir: &Path) -> Option<File> {
    fs::create_dir_all(run_dir).ok()?;
    File::open(run_dir)
        .ok()
        .filter(|file| file.try_lock_shared().is_ok())
}

fn is_announced(run_dir: &Path) -> bool {
    File::open(run_dir).is_ok_and(|file| matches!(file.try_lock(), Err(TryLockError::WouldBlock)))
}

/// Connects with the wrong type of socket. If there is a listener, that fails with another error, and
/// never blocks.
fn probe(socket: &Path) -> Result<(), Errno> {
    let client = net::socket_with(
        AddressFamily::UNIX,
        SocketType::DGRAM,
        SocketFlags::CLOEXEC,
        None,
    )?;
    net::connect(client, &SocketAddrUnix::new(socket)?)
}

/// Waits while an agent may be starting, and returns its socket. The default socket depends on the
/// directory that the agent selects.
pub(super) fn wait_for_socket(mut socket: PathBuf) -> PathBuf {
    let is_default = socket == default_socket();
    let mut directories = Vec::from_iter(socket.parent().map(Path::to_owned));
    directories.extend(private_directories().into_iter().filter(|_| is_default));
    let (started, mut last_sign) = (Instant::now(), Instant::now());
    while let Err(Errno::NOENT | Errno::CONNREFUSED) = probe(&socket)
        && last_sign.elapsed() < GRACE
        && started.elapsed() < WAIT_MAX
    {
        sleep(POLL_INTERVAL);
        if directories.iter().any(|directory| is_announced(directory)) {
            last_sign = Instant::now();
        }
        if is_default {
            socket = default_socket();
        }
    }
    socket
}

#[test]
fn the_wait_outlasts_the_grace_while_a_start_is_announced() {
    let directory = tempfile::tempdir().unwrap();
    let (socket, _lock) = (directory.path().join("s"), announce(directory.path()));
    std::thread::scope(|scope| {
        let client = scope.spawn(|| wait_for_socket(socket.clone()).exists());
        sleep(GRACE + 10 * POLL_INTERVAL);
        let _listener = std::os::unix::net::UnixListener::bind(&socket).unwrap();
        assert!(client.join().unwrap());
    });
}
