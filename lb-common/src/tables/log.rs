//! Entries of the connection log: what is recorded when a connection ends or is rejected.
//!
//! The code that records it is in [`connection_log`](crate::policy::connection_log).

use crate::tables::target::TargetId;
use crate::wire::addr::{Ipv6, Port};

/// Size of ENDED: room for about 15,000 entries.
pub const ENDED_BYTES: u32 = 1 << 21;

/// Which connections are logged. A value of N logs one in N connections, so 1 logs all of them. A
/// value of 0 logs none. Connections are selected by a hash of their addresses and ports, so that
/// several balancers select the same connections.
#[repr(C)]
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct LogSampling {
    /// For connections that end.
    pub ended: u32,
    /// For connections that are rejected.
    pub refused: u32,
}

impl LogSampling {
    /// Nothing is logged.
    pub const OFF: Self = Self {
        ended: 0,
        refused: 0,
    };

    /// Returns true if nothing is logged.
    #[inline(always)]
    pub const fn is_off(self) -> bool {
        self.ended | self.refused == 0
    }

    /// Returns true if data about open connections must be recorded.
    #[inline(always)]
    pub const fn tracks_connections(self) -> bool {
        self.ended != 0
    }
}

/// The value of RECORDS: data about an open connection for its log entry. The key is that of the
/// forward flow.
#[repr(C)]
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct ConnectionRecord {
    /// Arrival time of the client's SYN, in microseconds since the host started.
    pub opened_us: u64,
    /// Bytes from the client.
    pub bytes_sent: u64,
    /// Bytes from the server.
    pub bytes_received: u64,
    /// Sequence number of the client's first byte.
    pub client_first_sequence: u32,
    /// Sequence number of the server's first byte.
    pub server_first_sequence: u32,
    /// Time from the SYN to the ACK that finished the handshake, in microseconds.
    pub handshake_us: u32,
    /// Always 0.
    pub reserved: u32,
}

impl ConnectionRecord {
    /// Returns the number of bytes up to sequence number `end`. `bytes` is the previous byte count,
    /// and `first` is the sequence number of the first byte. The byte count never decreases.
    ///
    /// Sequence numbers wrap after 4 GiB. This is no problem, because a packet is always less than
    /// 2 GiB ahead of the previous one.
    #[inline(always)]
    pub const fn bytes_until(bytes: u64, first: u32, end: u32) -> u64 {
        let new_bytes = end.wrapping_sub(first).wrapping_sub(bytes as u32);
        if new_bytes <= u32::MAX / 2 {
            bytes + new_bytes as u64
        } else {
            bytes
        }
    }
}

/// How a connection ended.
#[repr(u8)]
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub enum EndKind {
    /// Both ends closed it, the client first.
    ClientClosed = 0,
    /// Both ends closed it, the server first.
    ServerClosed = 1,
    /// The client sent a RST.
    ClientReset = 2,
    /// The server sent a RST.
    ServerReset = 3,
    /// `lb` reset it, for example after a leader change.
    ResetByBalancer = 4,
    /// Idle timeout.
    Idle = 5,
    /// It was never established. The field for the [`Reason`](crate::base::reason::Reason) says
    /// why.
    Failed = 6,
    /// A process on this host closed its socket. Its packets do not pass through the balancer, so
    /// it is not known how the connection ended.
    SocketClosed = 7,
    /// An operator reset this connection.
    OperatorReset = 8,
    /// `lb` closed it at a quiet moment.
    QuietClose = 9,
}

impl EndKind {
    /// All values, in the order of their numbers.
    pub const ALL: [Self; 10] = [
        Self::ClientClosed,
        Self::ServerClosed,
        Self::ClientReset,
        Self::ServerReset,
        Self::ResetByBalancer,
        Self::Idle,
        Self::Failed,
        Self::SocketClosed,
        Self::OperatorReset,
        Self::QuietClose,
    ];
}

/// An entry of ENDED: a connection that has ended or was rejected. Times are in microseconds since
/// the host started. IPv4 addresses are mapped into IPv6.
#[repr(C)]
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct EndedConnection {
    /// When the connection ended.
    pub ended_us: u64,
    /// When the client's SYN arrived, or 0 if this is not known.
    pub opened_us: u64,
    /// Bytes from the client, or [`Self::UNKNOWN`].
    pub bytes_sent: u64,
    /// Bytes from the server, or [`Self::UNKNOWN`].
    pub bytes_received: u64,
    /// The client's address.
    pub client: Ipv6,
    /// The VIP.
    pub vip: Ipv6,
    /// The client's address as the server saw it.
    pub source: Ipv6,
    /// The server's address. Only valid if there is a target.
    pub server: Ipv6,
    /// The client's port.
    pub client_port: Port,
    /// The port of the VIP.
    pub vip_port: Port,
    /// The client's port as the server saw it.
    pub source_port: Port,
    /// The server's port.
    pub server_port: Port,
    /// The target, or none.
    pub target: TargetId,
    /// Duration of the handshake in microseconds, or 0 if the handshake was not finished or its
    /// duration is not known.
    pub handshake_us: u32,
    /// Connections that are still open, in total.
    pub connections: u32,
    /// Connections of the service that are still open.
    pub service_connections: u32,
    /// Connections of the target that are still open.
    pub target_connections: u32,
    /// Always 0.
    pub reserved: u16,
    /// Number of the [`EndKind`].
    pub end: u8,
    /// Number of the last packet's [`Reason`](crate::base::reason::Reason), or 0 if the connection
    /// did not end with a packet.
    pub reason: u8,
}

impl EndedConnection {
    /// Value of a byte count that is not known.
    pub const UNKNOWN: u64 = u64::MAX;
}

/// Counters of the log entries.
#[repr(C)]
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct LogCounters {
    /// Entries that were sent to the agent.
    pub submitted: u64,
    /// Entries that were lost because there was no room for them.
    pub lost: u64,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn byte_counts_continue_after_sequence_numbers_wrap() {
        let first = u32::MAX - 9;
        let mut bytes = 0;
        for (end, expected) in [
            (first, 0),
            (first.wrapping_add(10), 10),
            (first.wrapping_add(5), 10),
            (first.wrapping_add(1010), 1010),
            (first.wrapping_sub(1), 1010),
        ] {
            bytes = ConnectionRecord::bytes_until(bytes, first, end);
            assert_eq!(bytes, expected, "{end}");
        }
        for _ in 0..8 {
            bytes = ConnectionRecord::bytes_until(
                bytes,
                first,
                first.wrapping_add((bytes + (1 << 30)) as u32),
            );
        }
        assert_eq!(bytes, 1010 + (8 << 30));
    }
}
