//! The filter for the listeners of the kernel's services.

use std::io;
use std::os::fd::{AsFd, AsRawFd as _};

use aya::programs::{ProgramFd, SocketFilter};

use crate::load::{Datapath, LISTENER_FILTER, OpenError};

/// Makes a listener answer only the SYNs that the kernel path cannot take.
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
