//! How far the senders of a client's streams may be ahead.
//!
//! A large window makes one stream fast. But stalled streams keep theirs full, and would take the window of
//! their connection from the others. So once they hold much, all streams of that client get a small one.

use std::cell::Cell;

use crate::service::Budget;

/// The most open streams of a connection.
pub(super) const STREAMS_MAX: u32 = 1000;

const WIDE: u32 = 256 << 10;
const NARROW: u32 = 24 << 10;

/// The windows are narrow from when the streams hold the first size, until they hold less than the second.
const NARROW_FROM: usize = 8 << 20;
const WIDE_BELOW: usize = 2 << 20;

/// It has room for all narrow windows, and for what was sent before they became narrow.
pub(super) const CONNECTION_WINDOW: u32 = 40 << 20;

/// What the streams of a client may hold in both directions, and in the copies of their bodies. With their
/// fixed cost and the gaps between the allocator's blocks, that is below 64 MiB.
const HELD_MAX: usize = 42 << 20;
const COPIES_MAX: usize = 8 << 20;

pub(super) struct Windows {
    /// The bytes that wait for a slower end.
    pub(super) held: Budget,
    pub(super) copies: Budget,
    size: Cell<u32>,
}

impl Windows {
    pub(super) fn new() -> Self {
        Self {
            held: Budget::new(HELD_MAX),
            copies: Budget::new(COPIES_MAX),
            size: Cell::new(WIDE),
        }
    }

    /// Returns the window that each stream should have.
    pub(super) fn size(&self) -> u32 {
        match self.held.used() {
            ..WIDE_BELOW => self.size.set(WIDE),
            NARROW_FROM.. => self.size.set(NARROW),
            _ => {}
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
