//! How far the senders of a client's streams may be ahead.
//!
//! A large window makes one stream fast. But stalled streams keep theirs full, and would take the window of
//! their connection from the others. So once they hold much, all streams of that client get a smaller one.

use std::cell::Cell;

use crate::service::Budget;

/// The most open streams of a connection.
pub(super) const STREAMS_MAX: u32 = 1000;

/// The window while the streams hold less than [`WIDE_BELOW`].
const WIDE: u32 = 256 << 10;
const WIDE_BELOW: usize = 2 << 20;

/// The streams divide this size among them while they hold more than [`SHARED_FROM`].
const SHARED: u32 = 32 << 20;
const SHARED_FROM: usize = 8 << 20;
const SHARED_BELOW: usize = 28 << 20;

/// Streams that have stalled with larger windows can hold all of that size. The others then get this window.
const NARROW: u32 = 8 << 10;
const NARROW_FROM: usize = 33 << 20;

/// It is larger than [`HELD_MAX`], so stalled streams cannot use it up.
pub(super) const CONNECTION_WINDOW: u32 = 44 << 20;

/// What the streams of a client may hold in both directions, and in the copies of their bodies. With their
/// fixed cost and the gaps between the allocator's blocks, that is below 64 MiB.
const HELD_MAX: usize = 42 << 20;
const COPIES_MAX: usize = 8 << 20;

pub(super) struct Windows {
    /// The bytes that wait for a slower end.
    pub(super) held: Budget,
    pub(super) copies: Budget,
    /// The number of open streams.
    pub(super) streams: Cell<u32>,
    size: Cell<u32>,
}

impl Windows {
    pub(super) fn new() -> Self {
        Self {
            held: Budget::new(HELD_MAX),
            copies: Budget::new(COPIES_MAX),
            streams: Cell::new(0),
            size: Cell::new(WIDE),
        }
    }

    /// Returns the window that each stream should have.
    pub(super) fn size(&self) -> u32 {
        // Powers of two, and the gaps between the ranges, keep the changes rare.
        let share = (SHARED / self.streams.get().next_power_of_two()).min(WIDE);
        match self.held.used() {
            ..WIDE_BELOW => self.size.set(WIDE),
            WIDE_BELOW..SHARED_FROM => self.size.update(|it| it.max(share)),
            SHARED_FROM..SHARED_BELOW => self.size.set(share),
            SHARED_BELOW..NARROW_FROM => self.size.update(|it| it.min(share)),
            NARROW_FROM.. => self.size.set(NARROW),
        }
        self.size.get()
    }

    /// Calls `announce` if a connection has `announced` another size. That fails until the peer has confirmed
    /// the last change, so this must be called each time the connection is polled.
    pub(super) fn update(
        &self,
        announced: &mut u32,
        announce: impl FnOnce(u32) -> Result<(), h2::Error>,
    ) {
        let size = self.size();
        if size != *announced && announce(size).is_ok() {
            *announced = size;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::service::Reservation;

    /// Returns the window of the last stream, and the bytes of all, after each has filled its window.
    fn stall(count: u32, are_open_together: bool) -> (u32, usize) {
        let windows = Windows::new();
        let mut held = Reservation::new(&windows.held);
        for stream in 1..=count {
            let open = if are_open_together { count } else { stream };
            windows.streams.set(open);
            assert!(held.grow_to(held.bytes() + windows.size() as usize));
        }
        (windows.size.get(), held.bytes())
    }

    #[test]
    fn the_windows_are_as_large_as_the_stalled_streams_allow() {
        assert_eq!(stall(100, false).0, WIDE);
        assert_eq!(stall(200, true).0, 128 << 10);
        for are_open_together in [false, true] {
            let (window, held) = stall(STREAMS_MAX, are_open_together);
            assert!(window == NARROW && held < CONNECTION_WINDOW as usize);
        }
    }
}
