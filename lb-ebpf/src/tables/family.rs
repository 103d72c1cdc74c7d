//! The global functions that exist once for each address family.

use lb_common::policy::{self, choose, connection_count, connection_log};
use lb_common::tables::flow::{Flow, FlowKey, HalfOpenFlow};
use lb_common::tables::queue::ReservedIndex;
use lb_common::tables::replication::ReplicationResult;
use lb_common::tables::service::ServiceId;
use lb_common::tables::siblings;
use lb_common::tables::target::TargetId;
use lb_common::tables::tried::{PackedServers, TriedServers};
use lb_common::wire::addr::{Address, Ipv4, Ipv6};

use super::Maps;
use crate::features::{self, FeatureSet};
use crate::flows::{Flows, HalfOpenFlows, Table};
use crate::global::{from_words, global, global_with_key};
use crate::maps::{FamilyMaps, IPV4, IPV6};
use crate::{probe, reap, replicate, report};

/// An address family, with its maps and those global functions that are not in [`Table`].
pub trait AddressFamily: Address {
    /// FLOWS.
    type Flows: Table<Address = Self, Entry = Flow<Self>>;
    /// PENDING.
    type HalfOpenFlows: Table<Address = Self, Entry = HalfOpenFlow<Self>>;

    const MAPS: FamilyMaps<Self>;

    /// Returns false if no service has ever used this family.
    fn is_used() -> bool;
    /// See [`choose::free_target`]. Returns the target's ID in the lower 32 bits and its generation
    /// in the upper 32 bits. Returns 0 if the target is not available.
    fn free_target(slot: u32, last_tried: u32, tried_earlier: u32) -> u64;
    /// Calls [`report::send_event`] with this CPU's packet context.
    fn send_event() -> bool;
    /// Returns the words of `key`, with `number` in the free upper half of the last word. With IPv6,
    /// there is no register for another argument.
    fn key_with_number(key: &FlowKey<Self>, number: u32) -> Self::KeyWords;
    /// See [`siblings::source_connections`]. The key only has the client, and the service as its port.
    fn sibling_sources(key: Self::KeyWords) -> u32;
    /// See [`siblings::source_addend`]. The key also has the index, as its destination port.
    fn sibling_source_addend(key: Self::KeyWords) -> u64;
    /// See [`siblings::exceeded_limit`]. Returns the number of a reason, or `u32::MAX`.
    fn exceeded_shared_limit(key_with_target: Self::KeyWords) -> u32;
    /// See [`connection_count::mark_fin`].
    fn mark_fin(key_with_number: Self::KeyWords) -> bool;
    /// See [`connection_log::log_removed_connection`].
    fn log_removed_connection(key: Self::KeyWords) -> bool;
    /// Removes a [`Candidate`](lb_common::tables::reap_list::Candidate), which has as many words as
    /// a key. Returns 1, or 0 if the connection stays.
    fn reap_one(candidate: Self::KeyWords) -> u32;
    /// See [`probe::reserve_one`].
    fn reserve_one(reservation: Self::KeyWords) -> u32;
    /// See [`replicate::replicate_one`].
    fn replicate_one() -> u32;
    /// See [`policy::replicate::update_replicated`].
    fn update_replicated() -> ReplicationResult;
    /// See [`policy::replicate::make_room`].
    fn make_room() -> bool;
    /// See [`policy::replicate::add_replicated`].
    fn add_replicated() -> bool;
}

macro_rules! address_family {
    ($address:ty, $name:ident, $suffix:literal, $key:tt, $candidate:tt) => {
        impl AddressFamily for $address {
            type Flows = Flows<Self>;
            type HalfOpenFlows = HalfOpenFlows<Self>;

            const MAPS: FamilyMaps<Self> = $name;

            #[inline(always)]
            fn is_used() -> bool {
                features::has(FeatureSet::$name)
            }
            global!($suffix; fn free_target(slot: u32, last_tried: u32, tried_earlier: u32) -> u64 {
                let tried = TriedServers {
                    last: TargetId(last_tried),
                    earlier: PackedServers(tried_earlier),
                    unanswered: 0,
                };
                choose::free_target::<$address, _>(&Maps, slot, &tried)
                    .map_or(0, |found| found.target.0 as u64 | (found.generation.0 as u64) << 32)
            });
            global!($suffix; fn send_event() -> bool {
                Maps::context::<$address>().and_then(|context| report::send_event(context)).is_some()
            });
            #[inline(always)]
            fn key_with_number(key: &FlowKey<Self>, number: u32) -> Self::KeyWords {
                let mut words = Self::key_words(key);
                let [.., last] = &mut words;
                *last |= u64::from(number) << 32;
                words
            }
            global_with_key!($suffix, $address, $key; fn sibling_sources -> u32 = |key| {
                let key = from_words::<$address, FlowKey<$address>>(key);
                // The compiler would not set the registers of unused words, which the verifier demands.
                if key.destination != <$address>::default() {
                    return 0;
                }
                siblings::source_connections(&Maps, key.source, ServiceId(key.source_port.0))
            });
            global_with_key!($suffix, $address, $key; fn sibling_source_addend -> u64 = |key| {
                let key = from_words::<$address, FlowKey<$address>>(key);
                if key.destination != <$address>::default() {
                    return 0;
                }
                let index = ReservedIndex(key.destination_port.0.into());
                siblings::source_addend(&Maps, key.source, ServiceId(key.source_port.0), index).0
            });
            global_with_key!($suffix, $address, $candidate; fn exceeded_shared_limit -> u32 = |words| {
                let key = from_words::<$address, _>(words);
                let [.., last]: <$address as Address>::KeyWords = words;
                siblings::exceeded_limit_of_flow::<$address, _>(&Maps, &key, TargetId((last >> 32) as u32))
                    .map_or(u32::MAX, |reason| reason as u32)
            });
            global_with_key!($suffix, $address, $candidate; fn mark_fin -> bool = |words| {
                let key = from_words::<$address, _>(words);
                let [.., last]: <$address as Address>::KeyWords = words;
                connection_count::mark_fin::<$address, _>(&Maps, &key, (last >> 32) as u32)
            });
            global_with_key!($suffix, $address, $key; fn log_removed_connection -> bool = |key| {
                let key = from_words::<$address, _>(key);
                connection_log::log_removed_connection::<$address, _>(&Maps, &key).is_some()
            });
            global_with_key!($suffix, $address, $candidate;
                fn reap_one -> u32 = reap::reap_one::<$address>);
            global_with_key!($suffix, $address, $candidate;
                fn reserve_one -> u32 = probe::reserve_one::<$address>);
            global!($suffix; fn update_replicated() -> ReplicationResult {
                replicate::context::<$address>().map_or(ReplicationResult::Ended, |context| {
                    policy::replicate::update_replicated(&Maps, context)
                })
            });
            global!($suffix; fn make_room() -> bool {
                replicate::context::<$address>()
                    .is_some_and(|context| policy::replicate::make_room(&Maps, context))
            });
            global!($suffix; fn add_replicated() -> bool {
                replicate::context::<$address>()
                    .is_some_and(|context| policy::replicate::add_replicated(&Maps, context))
            });
            global!($suffix; fn replicate_one() -> u32 {
                replicate::replicate_one::<$address>()
            });
        }
    };
}

address_family!(Ipv4, IPV4, "_v4", [a: u64, b: u32], [a: u64, b: u64]);
address_family!(Ipv6, IPV6, "_v6", [a: u64, b: u64, c: u64, d: u64, e: u32],
    [a: u64, b: u64, c: u64, d: u64, e: u64]);
