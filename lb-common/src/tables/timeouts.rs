//! Timeouts of closed connections. A closed connection stays in the table for two reasons: late
//! packets may still arrive, and its source port must not be reused while the server is in
//! TIME_WAIT, because the server would ignore the new SYN.

use crate::tables::flow::Progress;

/// How long a connection must be idle before it expires, in ticks. A timeout
/// of 0 means that the agent has not set it yet. Then the kernel program reclaims no entries.
#[repr(C)]
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Timeouts {
    /// For a connection that both ends have closed, the client first.
    pub fin: u32,
    /// For a connection that both ends have closed, the server first or both at the same time. The
    /// server then stays in TIME_WAIT, and ignores a SYN of another client from the same source
    /// port. So the source port must "rest" for this time before it is reused. The name is that of
    /// the configuration key `timeouts.rest`.
    pub rest: u32,
    /// For a connection that the client, the server or `lb` has reset.
    pub reset: u32,
    /// For a connection with an unfinished handshake.
    pub half_open: u32,
}

/// How a connection ended.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum CloseKind {
    /// By a RST of the client or the server.
    Reset,
    /// Closed by both ends, the server first or both at the same time. The server keeps TIME_WAIT.
    ServerFirst,
    /// Closed by both ends, the client first.
    ClientFirst,
}

impl CloseKind {
    /// Returns how a connection with these marks ended, or `None` if it is open.
    #[inline(always)]
    pub const fn of(progress: Progress) -> Option<Self> {
        if progress.contains(Progress::RESET) {
            Some(Self::Reset)
        } else if !progress.is_closed() {
            None
        } else if progress.contains(Progress::SERVER_CLOSED_FIRST) {
            Some(Self::ServerFirst)
        } else {
            Some(Self::ClientFirst)
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_connection_ends_with_a_fin_from_both_ends_or_with_a_reset() {
        let client_fin = Progress::CLIENT_FIN;
        let server_first = Progress::SERVER_FIN.with(Progress::SERVER_CLOSED_FIRST);
        for (progress, ending) in [
            (Progress(0), None),
            (client_fin, None),
            (server_first, None),
            (
                client_fin.with(Progress::SERVER_FIN),
                Some(CloseKind::ClientFirst),
            ),
            (client_fin.with(server_first), Some(CloseKind::ServerFirst)),
            (Progress::RESET, Some(CloseKind::Reset)),
            (
                client_fin.with(server_first).with(Progress::RESET),
                Some(CloseKind::Reset),
            ),
        ] {
            assert_eq!(CloseKind::of(progress), ending, "{progress:?}");
        }
    }
}
