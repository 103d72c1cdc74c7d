//! The agent's side of the [lease].

use std::time::Duration;

use aya::maps::{Array, MapData, MapError};
use lb_common::tables::lease;
use lb_common::tables::service::ServiceId;
use lb_common::tables::variables::{Variables, lease_word};
use lb_host::process::clock::kernel_time;
use nix::time::ClockId;

/// The maps with the lease.
pub(crate) struct Lease {
    /// LEASE, which the next agent adopts.
    pub(crate) stored: Array<MapData, u64>,
    pub(crate) variables: Variables,
}

impl Lease {
    /// Gives the lease to programs that are about to be attached. It is only renewed if there is none,
    /// so an agent that keeps failing before its first checks prolongs nothing.
    pub(crate) fn restore(&mut self) -> Result<(), MapError> {
        if self.word(lease::END)? == 0 {
            self.renew()?;
        }
        (0..lease::CAPACITY)
            .try_for_each(|index| self.variables.set(lease_word(index), self.word(index)?))
    }

    /// Renews the lease. If it had ended, returns how long ago.
    pub(crate) fn renew(&mut self) -> Result<Option<Duration>, MapError> {
        let end = self.word(lease::END)?;
        let now = kernel_time(ClockId::CLOCK_MONOTONIC);
        self.set_word(lease::END, (now + lease::DURATION).as_nanos() as u64)?;
        let has_ended = lease::has_ended(end, now.as_nanos() as u64);
        Ok(has_ended.then(|| now - Duration::from_nanos(end)))
    }

    /// Removes the end of the lease. After an end, each packet would have to look up its service.
    pub(crate) fn remove(&mut self) -> Result<(), MapError> {
        self.set_word(lease::END, 0)
    }

    pub(crate) fn is_needed_by(&self, id: ServiceId) -> Result<bool, MapError> {
        let (index, bit) = lease::service_bit(id);
        Ok(self.word(index)? & bit != 0)
    }

    pub(crate) fn set_needed(&mut self, id: ServiceId, is_needed: bool) -> Result<(), MapError> {
        let (index, bit) = lease::service_bit(id);
        let others = self.word(index)? & !bit;
        self.set_word(index, if is_needed { others | bit } else { others })
    }

    fn word(&self, index: u32) -> Result<u64, MapError> {
        self.stored.get(&index, 0)
    }

    fn set_word(&mut self, index: u32, word: u64) -> Result<(), MapError> {
        self.stored.set(index, &word, 0)?;
        self.variables.set(lease_word(index), word)
    }
}
