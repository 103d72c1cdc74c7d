//! Receives the connections that need the queue.

use std::io;

use aya::maps::{MapData, RingBuf};
use tokio::io::Interest;
use tokio::io::unix::AsyncFd;

use super::frames::waiting_packet;
use crate::engine::queue::WaitingPacket;

/// Maximum number of arrivals that are read at once, so that a flood does not delay the rounds.
const BATCH_MAX: usize = 256;

pub(super) struct Inbox(AsyncFd<RingBuf<MapData>>);

impl Inbox {
    /// Registers the ring buffer with the current runtime.
    pub(super) fn open(ring: RingBuf<MapData>) -> io::Result<Self> {
        // SAFETY: the ring buffer owns its file descriptor, always returns the same one, and lives
        // as long as the `AsyncFd`.
        let ring = unsafe { AsyncFd::register_with_interest(ring, Interest::READABLE) };
        Ok(Self(ring.map_err(|error| error.into_parts().1)?))
    }

    /// Waits for packets, and returns them.
    pub(super) async fn read(&mut self) -> Vec<WaitingPacket> {
        // Waiting only fails when the runtime ends.
        let Ok(mut ready) = self.0.readable_mut().await else {
            return std::future::pending().await;
        };
        let mut packets = Vec::new();
        for _ in 0..BATCH_MAX {
            let entry = ready.get_inner_mut().next();
            let Some(packet) = entry.map(|entry| waiting_packet(&entry)) else {
                ready.clear_ready();
                break;
            };
            packets.extend(packet);
        }
        packets
    }
}
