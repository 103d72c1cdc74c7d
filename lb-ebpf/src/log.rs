//! The connection log in the kernel program: which connections are logged, data about open ones,
//! and entries for the agent.

use core::ops::{Deref, DerefMut};

use aya_ebpf::bindings::{BPF_RB_AVAIL_DATA, BPF_RB_NO_WAKEUP};
use aya_ebpf::maps::ring_buf::RingBufEntry;
use lb_common::tables::RecordEntry;
use lb_common::tables::flow::Direction;
use lb_common::tables::log::{
    ConnectionRecord, ENDED_BYTES, EndKind, EndedConnection, LogSampling,
};
use lb_common::tables::variables;

use crate::features::{self, FeatureSet};
use crate::maps::{ENDED, LINES};
use crate::tables::read;

/// Returns true if data about open connections must be recorded.
#[inline(always)]
pub fn tracks_connections() -> bool {
    log_sampling().ended != 0
}

/// See [`lb_common::tables::SharedTables::log_sampling`].
#[inline(always)]
pub fn log_sampling() -> LogSampling {
    match features::has(FeatureSet::CONNECTION_LOG) {
        true => read(variables::LOGGED),
        false => LogSampling::OFF,
    }
}

/// An entry of RECORDS.
pub struct RecordRef(pub *mut ConnectionRecord);

impl RecordEntry for RecordRef {
    #[inline(always)]
    fn get(&self) -> ConnectionRecord {
        // SAFETY: the entry was found in this run of the program, so its memory is not freed (see
        // `tables`). Each field is changed by one store.
        unsafe { self.0.read() }
    }

    #[inline(always)]
    fn set_bytes(&self, direction: Direction, bytes: u64) {
        // If two CPUs do this at the same time, the smaller number may remain until the next
        // packet: the number is calculated from the packet's sequence number.
        // SAFETY: the entry was found in this run of the program, so its memory is not freed.
        unsafe {
            match direction {
                Direction::Forward => (&raw mut (*self.0).bytes_sent).write_volatile(bytes),
                Direction::Reply => (&raw mut (*self.0).bytes_received).write_volatile(bytes),
            }
        }
    }
}

/// An entry of ENDED that is being written.
pub struct LogEntry(RingBufEntry<EndedConnection>);

impl Deref for LogEntry {
    type Target = EndedConnection;

    #[inline(always)]
    fn deref(&self) -> &EndedConnection {
        // SAFETY: the whole entry was initialized when it was reserved.
        unsafe { self.0.assume_init_ref() }
    }
}

impl DerefMut for LogEntry {
    #[inline(always)]
    fn deref_mut(&mut self) -> &mut EndedConnection {
        // SAFETY: the whole entry was initialized when it was reserved.
        unsafe { self.0.assume_init_mut() }
    }
}

impl LogEntry {
    /// Submits the entry. The agent is not woken up, because it reads the buffer regularly.
    #[inline(always)]
    pub fn submit(self) {
        self.0.submit(BPF_RB_NO_WAKEUP as u64);
    }
}

/// See [`lb_common::tables::SharedTables::reserve_log_entry`].
#[inline(always)]
pub fn reserve_log_entry(end: EndKind) -> Option<LogEntry> {
    let counters = LINES
        .get_ptr_mut(0)
        // SAFETY: the element belongs to this CPU, and its programs do not interrupt each other.
        .map(|counters| unsafe { &mut *counters })?;
    // Rejected connections may only use half of the buffer, so that a flood of them leaves room for
    // other entries.
    let is_over_quota = matches!(end, EndKind::Failed)
        && ENDED.query(BPF_RB_AVAIL_DATA as u64) > ENDED_BYTES as u64 / 2;
    if !is_over_quota && let Some(mut entry) = ENDED.reserve::<EndedConnection>(0) {
        counters.submitted += 1;
        entry.write(EndedConnection::default());
        return Some(LogEntry(entry));
    }
    counters.lost += 1;
    None
}
