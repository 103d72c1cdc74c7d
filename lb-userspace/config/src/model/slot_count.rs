//! Calculates how many slots of the kernel's slot table a service needs.
//!
//! The size of the slot table depends on the configuration. Each service gets a range of slots. The
//! size of the range is a power of two, and its start is aligned to that size. With first-fit
//! allocation, this leaves no unusable gaps.

use std::collections::BTreeMap;
use std::net::SocketAddr;

use lb_common::tables::packed::{MAGLEV_ENTRIES, Packing};

use super::{Algorithm, Config, MEMBERS_MAX, Pool, Route, Server};

/// The maximum length of the weighted sequence for other algorithms.
pub const SEQUENCE_SLOTS_MAX: u32 = 16_384;

/// Returns the number of slots per unit of weight. With slow start or agent checks, a server can
/// have a fraction of its weight, in steps of 1 %.
pub fn weight_steps(pool: &Pool) -> u32 {
    let mut servers = pool.servers.iter();
    let mut host_servers = pool.host_servers.iter();
    let has_agent = servers.any(|server| server.agent_address.is_some())
        || host_servers.any(|host_servers| host_servers.agent_port.is_some())
        || pool.kubernetes.is_some() && pool.check.agent.port.is_some();
    if has_agent || pool.slow_start.is_some() {
        100
    } else {
        1
    }
}

/// Returns true if a service has a single slot, because it uses one server at a time.
pub fn has_single_slot(route: Route, algorithm: Algorithm) -> bool {
    route == Route::Leader || algorithm == Algorithm::First
}

/// Returns the number of slots for one of the two tables of a service. Each table is one half of
/// the service's range. A service with one server at a time has a single slot.
pub fn slots_per_table(route: Route, algorithm: Algorithm, pool: &Pool) -> u32 {
    if has_single_slot(route, algorithm) {
        return 1;
    }
    let (servers, steps) = (&pool.servers, weight_steps(pool));
    if algorithm.is_consistent_hash() {
        return slots_for_hashing(servers.len().max(1)).next_power_of_two();
    }
    // Leave room for servers that are added by member lists, DNS or Kubernetes.
    let may_grow = pool.discover.is_some() || pool.has_unknown_addresses();
    let reserved = if may_grow { MEMBERS_MAX } else { 0 };
    let host_weights = pool
        .host_servers
        .iter()
        .map(|host_servers| host_servers.template.weight);
    let max_weight = u64::from(host_weights.max().unwrap_or(Server::WEIGHT));
    let members = u32::try_from(servers.len().max(reserved)).unwrap_or(u32::MAX);
    let weighted_slots = servers
        .iter()
        .map(|server| u64::from(server.weight) * u64::from(steps));
    let reserved = reserved as u64 * max_weight * u64::from(steps);
    let weighted_slots = weighted_slots.sum::<u64>().max(reserved);
    // Even if the sequence is shortened, it needs at least one slot for every server.
    let longest = SEQUENCE_SLOTS_MAX.max(members);
    let table = u32::try_from(weighted_slots).map_or(longest, |slots| slots.min(longest));
    table.saturating_add(members).next_power_of_two()
}

/// Returns the number of slots for a Maglev table of this many `servers`, and for their list.
fn slots_for_hashing(servers: usize) -> u32 {
    let members = u32::try_from(servers).unwrap_or(u32::MAX);
    members.saturating_add(match Packing::for_targets(servers) {
        Packing::NONE => MAGLEV_ENTRIES,
        packing => members + packing.words(),
    })
}

/// For each service, by VIP and port, the length of one half of its slot range. The length is
/// `None` if the service has a single slot.
pub type HalfLengths = BTreeMap<SocketAddr, Option<u32>>;

/// Returns the length of the table halves of each service.
pub fn half_lengths(config: &Config) -> HalfLengths {
    let services = config.services.values();
    let half_lengths = services.filter_map(|service| {
        let (pool, algorithm) = (config.pools.get(&service.pool)?, service.algorithm);
        let is_single = has_single_slot(service.route, algorithm);
        let length = (!is_single).then(|| slots_per_table(service.route, algorithm, pool));
        Some((service.listen, length))
    });
    half_lengths.collect()
}

/// Returns the number of slots that all services need together.
pub fn used_slots(half_lengths: &HalfLengths) -> u64 {
    let slots = half_lengths.values();
    let slots = slots.map(|length| length.map_or(1, |length| 2 * u64::from(length)));
    slots.sum()
}
