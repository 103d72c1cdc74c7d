//! The tables that admit a connection and select its target. The proxy has only these tables.

use core::ops::Deref;

use crate::base::reason::Reason;
use crate::tables::flow::TargetVersion;
use crate::tables::limit::SourceState;
use crate::tables::queue::{ReservedIndex, WaitingUntil};
use crate::tables::service::{Listener, Rule, Service, ServiceId, SourceKey};
use crate::tables::siblings::{self, Siblings};
use crate::tables::socket::{SocketCookie, SteeredSocket};
use crate::tables::target::{Generation, Load, Target, TargetId};
use crate::tables::tried::TriedServers;
use crate::tables::{Affinity, Inserted};
use crate::wire::addr::Address;

/// An entry of SOURCES.
pub trait SourceEntry {
    /// Returns a copy of the state.
    fn get(&self) -> SourceState;
    /// Stores [`SourceState::next_due_us`], the state of the client's rate limit.
    fn set_next_due(&self, due: u64);
    /// Adds an open connection atomically. Returns the previous number.
    fn add_connection(&self) -> u32;
    /// Subtracts an open connection atomically.
    fn remove_connection(&self);
}

/// The tables for a selection that are the same for IPv4 and IPv6, and the clock and random numbers.
pub trait SharedSelection {
    /// Returns the target in a slot, from SLOTS.
    fn slot(&self, index: u32) -> TargetId;
    /// Returns a word of a [packed table](super::packed), from SLOTS.
    #[inline(always)]
    fn packed_word(&self, index: u32) -> u32 {
        self.slot(index).0
    }
    /// Returns the generation of a target, from GENERATIONS.
    fn generation(&self, id: TargetId) -> Generation;
    /// Returns the load of a target, from LOAD. The entry for [`TargetId::NONE`] holds the total of
    /// all targets.
    fn load(&self, id: TargetId) -> Load;
    /// Adds an open connection of a target to LOAD. Returns the previous number.
    fn add_connection(&self, id: TargetId) -> u32;
    /// Subtracts an open connection of a target from LOAD.
    fn remove_connection(&self, id: TargetId);
    /// Stores the average handshake time of a target in LOAD.
    fn set_handshake_time(&self, id: TargetId, latency: u32);
    /// Returns the number of open connections of a service.
    fn service_connections(&self, id: ServiceId) -> u32;
    /// Returns the number of connections that were admitted from the queue, but are not counted as
    /// open yet, because their handshake has not ended. Always 0 in the program that is attached to
    /// NICs: only a second copy, which the agent runs on queued SYNs, reads this number.
    fn reserved(&self, _: ReservedIndex) -> u32 {
        0
    }
    /// Returns an element of SIBLINGS.
    fn siblings(&self, _: ReservedIndex) -> Siblings {
        Siblings::default()
    }
    /// See [`siblings::addend`].
    fn addend(&self, own: ReservedIndex, index: ReservedIndex) -> siblings::Addend {
        siblings::addend(self, own, index)
    }
    /// See [`siblings::connections`].
    fn sibling_connections(&self, index: ReservedIndex) -> u32 {
        siblings::connections(self, index)
    }
    /// Returns the deadline for a service. Before this deadline, new connections must
    /// join the service's queue, so that they do not overtake the connections that are already
    /// waiting.
    fn waiting_until(&self, id: ServiceId) -> WaitingUntil;
    /// Returns true if a service needs the [lease](super::lease), and the lease has ended.
    #[inline(always)]
    fn lacks_agent(&self, _: ServiceId) -> bool {
        false
    }
    /// Adds an open connection of a service. Returns the previous number.
    fn add_service_connection(&self, id: ServiceId) -> u32;
    /// Subtracts an open connection of a service.
    fn remove_service_connection(&self, id: ServiceId);
    /// Returns the round-robin counter of a service, and increments it.
    fn take_turn(&self, id: ServiceId) -> u32;
    /// Returns the round-robin counter of a service without incrementing it.
    fn peek_turn(&self, id: ServiceId) -> u32;
    /// Returns a random number.
    fn random(&self) -> u32;
    /// Returns the exact time in microseconds since the host started.
    fn now_us(&self) -> u64;
    /// Returns the limit of open connections in total.
    fn connections_max(&self) -> u32;
    /// Returns the reason for a connection beyond [`Self::connections_max`]. If the limit is the size
    /// of the tables, the connection cannot wait.
    #[inline(always)]
    fn total_limit_reason(&self) -> Reason {
        Reason::TableFull
    }
}

/// The tables for a selection in one address family.
pub trait Selection<A: Address>: SharedSelection {
    /// Result of [`Self::service`].
    type ServiceEntry: Deref<Target = Service>;
    /// Result of [`Self::target`].
    type TargetEntry: Deref<Target = Target<A>>;
    /// Result of [`Self::source_or_insert`].
    type SourceEntry: SourceEntry;

    /// Looks up a service in SERVICES.
    fn service(&self, listener: &Listener<A>) -> Option<Self::ServiceEntry>;
    /// Looks up a target in TARGETS.
    fn target(&self, id: TargetId) -> Option<Self::TargetEntry>;
    /// Returns the target in the slot `index`, if it accepts another connection and is not in
    /// `tried`. This is a method for the same reason as
    /// [`Tables::mark_fin`](super::Tables::mark_fin).
    fn free_target(&self, index: u32, tried: &TriedServers) -> Option<TargetVersion>;

    /// Looks up the rule for a client address in PREFIXES. The longest prefix applies.
    fn rule(&self, service: ServiceId, address: A) -> Option<Rule>;
    /// Returns the state of a client address in SOURCES. Creates it if it does not exist. Returns
    /// `None` if there is no room.
    fn source_or_insert(&self, key: &SourceKey<A>) -> Option<Self::SourceEntry>;
    /// Returns the state of a client address in SOURCES, if it exists.
    fn find_source(&self, key: &SourceKey<A>) -> Option<Self::SourceEntry>;
    /// See [`siblings::source_addend`].
    fn source_addend(&self, client: A, own: ServiceId, index: ReservedIndex) -> siblings::Addend {
        siblings::source_addend(self, client, own, index)
    }
    /// See [`siblings::source_connections`].
    fn sibling_source_connections(&self, client: A, service: ServiceId) -> u32 {
        siblings::source_connections(self, client, service)
    }
    /// Looks up the last target of a client in AFFINITIES.
    fn affinity(&self, key: &SourceKey<A>) -> Option<Affinity>;
    /// Adds or changes an entry of AFFINITIES.
    fn set_affinity(&self, key: &SourceKey<A>, affinity: &Affinity);
}

/// The tables for sockets that are steered in `connect()`.
pub trait Sockets<A: Address>: Selection<A> {
    /// Returns the address of this host that leads to the servers, if it is known.
    #[inline(always)]
    fn host_address(&self) -> Option<A> {
        None
    }
    /// Looks up a steered socket.
    fn socket(&self, cookie: SocketCookie) -> Option<SteeredSocket<A>>;
    /// Adds or changes the entry of a steered socket.
    fn insert_socket(&self, cookie: SocketCookie, steered: &SteeredSocket<A>) -> Inserted;
    /// Removes the entry of a steered socket. Returns false if it does not exist, or if another CPU
    /// has removed it.
    fn remove_socket(&self, cookie: SocketCookie) -> bool;
}
