//! The listeners of a wildcard share their limits. Each listener and each of its targets keeps its own
//! count, and a list links the counts that are added up. So a list can change while connections are open.

use crate::base::rounds::rounds;
use crate::tables::flow::FlowKey;
use crate::tables::queue::ReservedIndex;
use crate::tables::service::{Listener, Service, ServiceId, SourceKey};
use crate::tables::target::{Target, TargetId};
use crate::tables::verdict::Reason;
use crate::tables::{Selection, SharedSelection, SourceEntry};
use crate::wire::addr::Address;

/// The longest list: 64 addresses, and the loopback address.
pub const SIBLINGS_MAX: u32 = 65;

/// The value of SIBLINGS: the first and the next [`ReservedIndex`] of a list, or 0. The indices ascend, so
/// a list has no cycle while the agent changes it.
#[repr(transparent)]
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Siblings(pub u32);

impl Siblings {
    /// Creates the value for an element of a list.
    pub const fn new(first: u32, next: u32) -> Self {
        const { assert!(ReservedIndex::CAPACITY <= 1 << 16) };
        Self(first << 16 | next)
    }

    #[inline(always)]
    const fn first(self) -> u32 {
        self.0 >> 16
    }

    #[inline(always)]
    const fn next(self) -> u32 {
        self.0 & 0xffff
    }
}

#[inline(always)]
fn service_at(index: u32) -> Option<ServiceId> {
    Some(ServiceId(index.checked_sub(TargetId::CAPACITY)? as u16))
}

/// One round of a sum: the count of an element, and the next index. In the kernel program, a global
/// function computes it, because the verifier would otherwise check its branches in each round.
#[derive(Clone, Copy, Debug)]
pub struct Addend(pub u64);

impl Addend {
    /// The element `own` adds nothing.
    #[inline(always)]
    fn new<T: SharedSelection + ?Sized>(
        tables: &T,
        own: ReservedIndex,
        index: ReservedIndex,
        count: u32,
    ) -> Self {
        let count = if index.0 == own.0 { 0 } else { count };
        Self(u64::from(tables.siblings(index).next()) << 32 | u64::from(count))
    }
}

#[inline(always)]
fn sum(list: Siblings, addend: impl Fn(ReservedIndex) -> Addend) -> u32 {
    let (mut index, mut sum) = (list.first(), 0_u32);
    for _ in rounds(SIBLINGS_MAX) {
        if index == 0 {
            break;
        }
        let Addend(both) = addend(ReservedIndex(index));
        (index, sum) = ((both >> 32) as u32, sum.wrapping_add(both as u32));
    }
    sum
}

/// Returns the connections that the other listeners have to the same service or server.
#[inline(always)]
pub fn connections<T: SharedSelection + ?Sized>(tables: &T, own: ReservedIndex) -> u32 {
    sum(tables.siblings(own), |index| tables.addend(own, index))
}

/// One round of [`connections`].
#[inline(always)]
pub fn addend<T: SharedSelection + ?Sized>(
    tables: &T,
    own: ReservedIndex,
    index: ReservedIndex,
) -> Addend {
    let open = match service_at(index.0) {
        Some(service) => tables.service_connections(service),
        None => tables.load(TargetId(index.0)).connections,
    };
    Addend::new(tables, own, index, open + tables.reserved(index))
}

/// Returns the connections that a client has to the other listeners of a service.
#[inline(always)]
pub fn source_connections<A: Address, T: Selection<A> + ?Sized>(
    tables: &T,
    client: A,
    own: ServiceId,
) -> u32 {
    sum(tables.siblings(ReservedIndex::of_service(own)), |index| {
        tables.source_addend(client, own, index)
    })
}

/// One round of [`source_connections`].
#[inline(always)]
pub fn source_addend<A: Address, T: Selection<A> + ?Sized>(
    tables: &T,
    client: A,
    own: ServiceId,
    index: ReservedIndex,
) -> Addend {
    let service = ServiceId(index.0.wrapping_sub(TargetId::CAPACITY) as u16);
    let entry = tables.find_source(&SourceKey::new(client, service));
    let open = entry.map_or(0, |entry| entry.get().connections);
    Addend::new(tables, ReservedIndex::of_service(own), index, open)
}

/// Returns the listener that has the rates of a service's clients.
#[inline(always)]
pub fn first_listener<T: SharedSelection>(tables: &T, service: ServiceId) -> ServiceId {
    service_at(tables.siblings(ReservedIndex::of_service(service)).first()).unwrap_or(service)
}

/// Returns the shared limit that a connection exceeds. It must have been counted, so that of two CPUs
/// at least one sees the connection of the other.
#[inline(always)]
pub fn exceeded_limit<A: Address, T: Selection<A> + ?Sized>(
    tables: &T,
    service: &Service,
    (id, target): (TargetId, &Target<A>),
    client: A,
) -> Option<Reason> {
    let index = ReservedIndex::of_service(service.id);
    if tables.siblings(index) == Siblings::default() {
        return None;
    }
    let limit = service.connections_max;
    if limit != 0
        && tables.service_connections(service.id) + tables.sibling_connections(index) > limit
    {
        return Some(Reason::ServiceFull);
    }
    let limit = service.source_connections_max;
    if limit != 0
        && let Some(own) = tables.find_source(&SourceKey::new(client, service.id))
        && own.get().connections + tables.sibling_source_connections(client, service.id) > limit
    {
        return Some(Reason::SourceFull);
    }
    let (limit, index) = (target.connections_max, ReservedIndex::of_target(id));
    (limit != 0 && tables.load(id).connections + tables.sibling_connections(index) > limit)
        .then_some(Reason::ServersFull)
}

/// Like [`exceeded_limit`], for the key of a forward flow.
#[inline(always)]
pub fn exceeded_limit_of_flow<A: Address, T: Selection<A> + ?Sized>(
    tables: &T,
    key: &FlowKey<A>,
    id: TargetId,
) -> Option<Reason> {
    let service = tables.service(&Listener::new(key.destination, key.destination_port))?;
    exceeded_limit(tables, &service, (id, &*tables.target(id)?), key.source)
}
