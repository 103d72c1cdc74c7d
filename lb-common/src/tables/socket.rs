//! Sockets on this host that were steered to a server in `connect()`.

use crate::tables::flow::Tick;
use crate::tables::target::{Generation, TargetId};

/// The kernel's ID of a socket (`SO_COOKIE`), which is unique until the host restarts: the key of
/// SOCKETS.
#[repr(transparent)]
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Default)]
pub struct SocketCookie(pub u64);

impl SocketCookie {
    /// The kernel counts its cookies from 0, so they never have this bit.
    const PROXY: u64 = 1 << 63;

    /// Returns the ID of a connection of the proxy. No socket has it, so only the proxy removes its
    /// entry.
    #[must_use]
    pub const fn of_proxy(number: u64) -> Self {
        Self(Self::PROXY | number)
    }

    /// Returns true for the ID of a connection of the proxy.
    #[inline(always)]
    pub const fn is_of_proxy(self) -> bool {
        self.0 & Self::PROXY != 0
    }
}

/// A steered socket: its entry in SOCKET_CELLS or in SOCKETS. It exists from `connect()` until the
/// connection ends or the process closes the socket.
#[repr(C)]
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct SteeredSocket<A> {
    /// The client address under which the connection is counted.
    pub client: A,
    /// The target.
    pub target: TargetId,
    /// The target's generation when the connection was opened.
    pub generation: Generation,
    /// Time of the call of `connect()`.
    pub opened: Tick,
}
