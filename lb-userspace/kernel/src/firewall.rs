//! The agent's part if the host's firewall judges new connections (docs/design/0055): the filter for
//! the listeners of the services, and the message about blocked clients.

use std::io;
use std::net::{IpAddr, SocketAddr, UdpSocket};
use std::os::fd::{AsFd, AsRawFd as _};
use std::sync::Arc;
use std::time::{Duration, Instant};

use aya::programs::{ProgramFd, SocketFilter};
use lb_api::{Concern, Urgency};
use lb_host::network::nics::Nics;
use parking_lot::Mutex;

use crate::load::{Datapath, LISTENER_FILTER, OpenError};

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

/// The last connection that the host has blocked.
#[derive(Clone, Debug, Default)]
pub struct BlockedClients(Arc<Mutex<Option<Blocked>>>);

#[derive(Clone, Copy, Debug)]
struct Blocked {
    time: Instant,
    client: IpAddr,
    listen: SocketAddr,
    /// True if the host did not have the service's address at that time.
    lacked_address: bool,
}

impl BlockedClients {
    /// Stores a blocked connection.
    pub(crate) fn add(&self, client: IpAddr, listen: SocketAddr) {
        let bound = UdpSocket::bind((listen.ip(), 0));
        let error = bound.err().map(|error| error.kind());
        *self.0.lock() = Some(Blocked {
            time: Instant::now(),
            client,
            listen,
            lacked_address: error == Some(io::ErrorKind::AddrNotAvailable),
        });
    }

    /// Returns a message if a client was blocked recently.
    pub fn concern(&self, nics: &Nics) -> Option<Concern> {
        let last = *self.0.lock();
        let last = last.filter(|last| last.time.elapsed() < MESSAGE_TIME)?;
        let Blocked { client, listen, .. } = last;
        let (address, port) = (listen.ip(), listen.port());
        let (what, mend) = match nics.has_address(address) {
            // The SYN came just before its VIP, as in a takeover.
            true if last.lacked_address => return None,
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
                    "If this balancer should serve {address}, add the address or a local route, \
                     and allow TCP port {port} in the firewall."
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

#[cfg(test)]
mod tests {
    use lb_host::network::nics::Nic;

    use super::*;

    #[test]
    fn the_firewall_is_not_blamed_for_a_syn_that_came_before_its_vip() {
        let message = |address: [u8; 4]| {
            let address = IpAddr::from(address);
            let blocked = BlockedClients::default();
            blocked.add([192, 0, 2, 1].into(), (address, 5000).into());
            let nic = Nic {
                addresses: vec![address.into()],
                ..Nic::default()
            };
            blocked.concern(&Nics([(1, nic)].into()))
        };
        assert!(message([127, 0, 0, 1]).is_some());
        // With `ip_nonlocal_bind`, a host seems to have every address.
        let vip = [198, 51, 100, 77];
        let has_vip = UdpSocket::bind((IpAddr::from(vip), 0)).is_ok();
        assert_eq!(message(vip).is_some(), has_vip);
    }
}
