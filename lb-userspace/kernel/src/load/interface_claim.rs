//! Detects other agents that serve the same NIC. They may have their pins on another bpffs, so the
//! lock on our directory of pins does not exclude them.
//!
//! Each agent binds an abstract Unix socket that is named after its NIC. Such a name belongs to the
//! network namespace, as the NIC does, and is free again when the process ends.

use std::io;
use std::os::linux::net::SocketAddrExt as _;
use std::os::unix::net::{SocketAddr, UnixDatagram};

use super::Interface;

/// The sockets of this agent, one for each NIC, or an error if another agent has already bound one
/// of the socket names.
#[derive(Debug)]
pub(super) struct InterfaceClaim(io::Result<Vec<UnixDatagram>>);

impl InterfaceClaim {
    /// Binds the sockets for `interfaces`.
    pub(super) fn acquire(interfaces: &[Interface]) -> Self {
        let bind_socket = |interface: &Interface| {
            let name = format!("lb/{}", interface.name);
            UnixDatagram::bind_addr(&SocketAddr::from_abstract_name(name)?)
        };
        Self(interfaces.iter().map(bind_socket).collect())
    }

    /// Returns true if no other agent serves any of the interfaces.
    pub(super) const fn is_exclusive(&self) -> bool {
        self.0.is_ok()
    }
}
