//! The map VARIABLES. A program can only refer to 64 maps, so the small arrays that no agent adopts
//! share this one.
//!
//! A new key of a service needs neither a map nor another layout of `Service`: it gets a range here,
//! with an element for each service ID.

use core::marker::PhantomData;

use crate::tables::layout::Pod;
use crate::tables::lease;
use crate::tables::log::LogSampling;
use crate::tables::peers::SENDERS_CAPACITY;
use crate::tables::queue::{AdmissionTarget, ReservedIndex, WaitingUntil};
use crate::tables::service::ServiceId;
use crate::tables::target::{Hop, TargetId};
use crate::tables::timeouts::Timeouts;

/// An element of VARIABLES. A shorter value is at its start.
pub type Element = [u64; 2];

/// The index of an element that holds a `T`. It begins as zeros.
pub struct Variable<T>(u32, PhantomData<T>);

const MAC_CACHE_CAPACITY: u32 = 256;
const WATCHES_CAPACITY: u32 = 256;

const MAC_CACHE: u32 = 3;
const WAITING: u32 = MAC_CACHE + MAC_CACHE_CAPACITY;
const SENDERS: u32 = WAITING + ServiceId::CAPACITY;
const WATCHES: u32 = SENDERS + SENDERS_CAPACITY;
const LEASE: u32 = WATCHES + WATCHES_CAPACITY;
const RESERVED: u32 = LEASE + lease::CAPACITY;

/// The size of the map.
pub const CAPACITY: u32 = RESERVED;
/// Its size for the copy of the program that admits connections from the queue.
pub const ADMISSION_CAPACITY: u32 = RESERVED + ReservedIndex::CAPACITY;

/// The timeouts of closed connections.
pub const TIMEOUTS: Variable<Timeouts> = Variable::at(0);
/// Which connections are logged.
pub const LOGGED: Variable<LogSampling> = Variable::at(1);
/// The server and the service in the verdict on the last packet from the queue.
pub const ADMISSION: Variable<AdmissionTarget> = Variable::at(2);

/// Returns where a `key` of MACS is cached, so that most packets need no lookup in that hash map:
/// by the last byte of the Ethernet address.
#[inline(always)]
pub const fn cached_mac(key: u64) -> Variable<u64> {
    Variable::at(MAC_CACHE + (key >> 40) as u32 % MAC_CACHE_CAPACITY)
}

/// Returns the deadline before which new connections join the queue of a service.
#[inline(always)]
pub const fn waiting(id: ServiceId) -> Variable<WaitingUntil> {
    Variable::at(WAITING + id.0 as u32 % ServiceId::CAPACITY)
}

/// Returns the way back to a client whose packets were relayed, by its
/// [`sender_index`](super::peers::sender_index).
#[inline(always)]
pub const fn sender(index: u32) -> Variable<Hop> {
    Variable::at(SENDERS + index % SENDERS_CAPACITY)
}

/// Returns where the path check [waits for a handshake](super::probe::awaits_handshake) with a target.
/// Few targets are watched at a time, so they share the elements.
#[inline(always)]
pub const fn handshake_watch(id: TargetId) -> Variable<u32> {
    Variable::at(WATCHES + id.0 % WATCHES_CAPACITY)
}

/// Returns a word of the [lease].
#[inline(always)]
pub const fn lease_word(index: u32) -> Variable<u64> {
    Variable::at(LEASE + index)
}

/// Returns a number of admitted connections that are not counted yet.
#[inline(always)]
pub const fn reserved(index: ReservedIndex) -> Variable<u32> {
    Variable::at(RESERVED + index.0)
}

impl<T: Pod> Variable<T> {
    #[inline(always)]
    const fn at(index: u32) -> Self {
        const { assert!(size_of::<T>() <= size_of::<Element>()) };
        Self(index, PhantomData)
    }

    /// Returns the index in the map.
    #[inline(always)]
    pub const fn index(&self) -> u32 {
        self.0
    }
}

#[cfg(feature = "user")]
pub use user::Variables;

#[cfg(feature = "user")]
mod user {
    use aya::maps::{Array, Map, MapData, MapError};

    use super::{Element, Pod, Variable};
    use crate::base::pod::{bytes_of, bytes_of_mut};

    /// The agent's handle of VARIABLES.
    pub struct Variables(Array<MapData, Element>);

    impl TryFrom<Map> for Variables {
        type Error = MapError;

        fn try_from(map: Map) -> Result<Self, MapError> {
            map.try_into().map(Self)
        }
    }

    impl Variables {
        /// Writes a variable.
        ///
        /// # Errors
        /// The map is too small for it.
        pub fn set<T: Pod>(&mut self, variable: Variable<T>, value: T) -> Result<(), MapError> {
            let mut element = Element::default();
            bytes_of_mut(&mut element)[..size_of::<T>()].copy_from_slice(bytes_of(&value));
            self.0.set(variable.0, &element, 0)
        }

        /// Reads a variable.
        ///
        /// # Errors
        /// The map is too small for it.
        pub fn get<T: Pod + Default>(&self, variable: Variable<T>) -> Result<T, MapError> {
            let (element, mut value) = (self.0.get(&variable.0, 0)?, T::default());
            bytes_of_mut(&mut value).copy_from_slice(&bytes_of(&element)[..size_of::<T>()]);
            Ok(value)
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_element_has_one_variable() {
        let indexes = [TIMEOUTS.0, LOGGED.0, ADMISSION.0]
            .into_iter()
            .chain((0..256).map(|byte| cached_mac(byte << 40).0))
            .chain((0..ServiceId::CAPACITY).map(|id| waiting(ServiceId(id as u16)).0))
            .chain((0..SENDERS_CAPACITY).map(|index| sender(index).0))
            .chain((0..WATCHES_CAPACITY).map(|id| handshake_watch(TargetId(id)).0))
            .chain((0..lease::CAPACITY).map(|index| lease_word(index).0))
            .chain((0..ReservedIndex::CAPACITY).map(|index| reserved(ReservedIndex(index)).0));
        assert!(indexes.eq(0..ADMISSION_CAPACITY));
    }
}
