//! The agent's part if the host's firewall judges new connections (docs/design/0055): the filter for
//! the listeners of the services, and the message about blocked clients.

use std::io;
use std::net::SocketAddr;
use std::os::fd::{AsFd, AsRawFd as _};
use std::time::Duration;

use aya::maps::{Array, MapData};
use aya::programs::{ProgramFd, SocketFilter};
use lb_api::{Concern, Urgency};
use lb_common::tables::firewall::BlockedSyn;
use lb_host::network::nics::Nics;
use lb_host::process::clock::kernel_time;
use nix::time::ClockId;

use crate::load::{Datapath, LISTENER_FILTER, OpenError};
use crate::tables::canonical_socket_address;

/// How long the message stays after the last blocked SYN.
const MESSAGE_TIME: Duration = Duration::from_secs(600);

/// Makes a listener report each SYN to the kernel program, instead of answering it.
#[derive(Debug)]
pub struct ListenerFilter(ProgramFd);

impl ListenerFilter {
    /// Returns the filter of `datapath`, or `None` if it bypasses the firewall.
    ///
    /// # Errors
    /// No file descriptor is free.
    pub fn open(datapath: &Datapath) -> Result<Option<Self>, OpenError> {
        let program = datapath.obeys_firewall().then_some(LISTENER_FILTER);
        let filter = program.map(|name| datapath.program_fd(name).map(Self));
        filter.transpose()
    }

    /// Attaches the filter to `socket`, in place of any other filter.
    ///
    /// # Errors
    /// The system call fails.
    pub fn attach(&self, socket: impl AsFd) -> io::Result<()> {
        let (socket, program) = (socket.as_fd().as_raw_fd(), self.0.as_fd().as_raw_fd());
        let (level, name) = (libc::SOL_SOCKET, libc::SO_ATTACH_BPF);
        let length = size_of_val(&program) as libc::socklen_t;
        // SAFETY: the pointer and the length are those of `program`.
        match unsafe { libc::setsockopt(socket, level, name, (&raw const program).cast(), length) }
        {
            0 => Ok(()),
            _ => Err(io::Error::last_os_error()),
        }
    }

    /// Removes the filter of any agent from `socket`; no-op if it has none.
    pub fn detach(socket: impl AsFd) {
        let _ = SocketFilter::detach(socket);
    }
}

/// Reads the last connection that the host has blocked.
pub struct BlockedClients(Array<MapData, BlockedSyn>);

impl BlockedClients {
    /// Opens the map LAST_BLOCKED of `datapath`.
    ///
    /// # Errors
    /// The map does not exist, or no file descriptor is free.
    pub fn open(datapath: &Datapath) -> Result<Self, OpenError> {
        datapath.reopen_typed_map("LAST_BLOCKED").map(Self)
    }

    /// Returns a message if a client was blocked recently.
    pub fn concern(&self, nics: &Nics) -> Option<Concern> {
        let BlockedSyn { time_us, key, .. } = self.0.get(&0, 0).ok()?;
        let now = kernel_time(ClockId::CLOCK_MONOTONIC);
        if time_us == 0 || Duration::from_micros(time_us) + MESSAGE_TIME < now {
            return None;
        }
        let client = canonical_socket_address(key.source, key.source_port).ip();
        let listen: SocketAddr = canonical_socket_address(key.destination, key.destination_port);
        let (address, port) = (listen.ip(), listen.port());
        let (what, mend) = match nics.has_address(address) {
            true => (
                format!(
                    "The host's firewall or rp_filter has blocked a connection from {client} to \
                     {listen}."
                ),
                format!(
                    "If this is one of your clients, allow TCP port {port} for its address. `lb \
                     stats` counts such packets as `firewall`."
                ),
            ),
            false => (
                format!(
                    "The host has not accepted a connection from {client} to {listen}, which is no \
                     address of its interfaces."
                ),
                format!(
                    "If this balancer should serve {address}, add the address or a local route, and allow TCP port {port} in the firewall."
                ),
            ),
        };
        // Blocking strangers is the firewall's job, so this is no warning.
        let urgency = Urgency::Note;
        Some(Concern {
            urgency,
            what,
            mend,
        })
    }
}
