//! Removes closed connections from the host's connection tracking. It has only seen their SYN, so it
//! would count them for two more minutes, and `connlimit` would reject their clients.

use std::io;
use std::net::SocketAddr;
use std::os::fd::AsFd as _;
use std::os::unix::net::UnixStream;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::Duration;

use aya::maps::{MapData, RingBuf};
use lb_common::tables::flow::FlowKey;
use lb_common::tables::layout::read_from;
use lb_common::wire::addr::Ipv6;
use lb_host::network::conntrack::{self, Conntrack};
use nix::errno::Errno;
use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use tracing::warn;

use crate::tables::canonical_socket_address;

/// Pause after each batch. A wakeup takes as much CPU time as dozens of removals.
const PAUSE: Duration = Duration::from_millis(50);

/// The same if the firewall counts connections: a client at its limit may close one, and open the next.
const URGENT_PAUSE: Duration = Duration::from_millis(1);

/// The thread ends when this value is dropped.
#[derive(Debug)]
pub struct ConntrackCleaner {
    is_urgent: Arc<AtomicBool>,
    _stop: UnixStream,
}

impl ConntrackCleaner {
    /// Starts the thread that reads the ring buffer CLOSED.
    ///
    /// # Errors
    /// The thread cannot be started.
    pub fn start(closed: RingBuf<MapData>) -> io::Result<Self> {
        let (stop, stopped) = UnixStream::pair()?;
        let thread = thread::Builder::new().name("conntrack".to_owned());
        let is_urgent = Arc::new(AtomicBool::new(true));
        let cleaner = Self {
            is_urgent: Arc::clone(&is_urgent),
            _stop: stop,
        };
        thread.spawn(move || {
            if let Err(error) = run(closed, &is_urgent, &stopped) {
                warn!(%error, "cannot remove closed connections from connection tracking");
            }
        })?;
        Ok(cleaner)
    }

    /// Sets whether a closed connection could make the firewall reject its client. At first, it could.
    pub fn set_urgent(&self, is_urgent: bool) {
        self.is_urgent.store(is_urgent, Ordering::Relaxed);
    }
}

fn run(
    mut closed: RingBuf<MapData>,
    is_urgent: &AtomicBool,
    stopped: &UnixStream,
) -> io::Result<()> {
    let (mut conntrack, mut has_failed) = (None, false);
    loop {
        let files = [stopped.as_fd(), closed.as_fd()];
        let mut files = files.map(|file| PollFd::new(file, PollFlags::POLLIN));
        match poll(&mut files, PollTimeout::NONE) {
            Ok(_) if files[0].any() == Some(true) => return Ok(()),
            Ok(_) | Err(Errno::EINTR) => {}
            Err(error) => return Err(error.into()),
        }
        let mut connections = Vec::new();
        while let Some(record) = closed.next() {
            connections.extend(read_from(&record).map(addresses));
        }
        // A request would load the kernel's modules for connection tracking.
        if conntrack::is_in_use() {
            // After an error, the next batch gets a new socket.
            let socket = conntrack.take().map_or_else(Conntrack::open, Ok);
            match socket.and_then(|it| it.remove(&connections).map(|()| it)) {
                Ok(socket) => conntrack = Some(socket),
                Err(_) if has_failed => {}
                Err(error) => {
                    warn!(%error, "closed connections stay in connection tracking until they expire")
                }
            }
            has_failed = conntrack.is_none();
            thread::sleep(match is_urgent.load(Ordering::Relaxed) {
                true => URGENT_PAUSE,
                false => PAUSE,
            });
        } else {
            thread::sleep(PAUSE);
        }
    }
}

fn addresses(key: FlowKey<Ipv6>) -> (SocketAddr, SocketAddr) {
    (
        canonical_socket_address(key.source, key.source_port),
        canonical_socket_address(key.destination, key.destination_port),
    )
}
