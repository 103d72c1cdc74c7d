//! Hashes that select the slot and the source port of a new connection.

use crate::base::hash::{below, finish, mix};
use crate::wire::addr::Address;
use crate::wire::key::FlowKey;

/// Returns the hash of a connection's addresses and ports. It is the same on every balancer, so
/// that all balancers select the same slot.
#[inline(always)]
pub fn hash<A: Address>(key: &FlowKey<A>) -> u32 {
    let ports = key.source_port.0 as u32 | (key.destination_port.0 as u32) << 16;
    let hash = key.destination.hash_into(key.source.hash_into(0));
    finish(mix(hash, ports))
}

/// Returns the hash of a client address, for services that send all connections of a client to the
/// same target.
#[inline(always)]
pub fn source_hash<A: Address>(source: A) -> u32 {
    finish(source.hash_into(0))
}

/// Returns the source port for this `attempt`, which counts from 0. The target has `count` ports
/// from `first` on. Returns `None` if `count` is 0.
///
/// The first attempt is the client's own port, mapped to this range. A client does not reuse a port
/// for some time. So the server does not get a SYN from a port that it still has in TIME_WAIT. The
/// server would ignore such a SYN (PAWS, RFC 7323).
#[inline(always)]
pub fn source_port(client: u16, hash: u32, attempt: u32, first: u16, count: u16) -> Option<u16> {
    let client_offset = client.wrapping_sub(first).checked_rem(count)?;
    let offset = if attempt == 0 {
        client_offset
    } else {
        below(finish(hash.wrapping_add(attempt)), count as u32) as u16
    };
    Some(first.wrapping_add(offset))
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    #[test]
    fn the_clients_port_is_kept_if_it_is_in_the_range() {
        assert_eq!(source_port(20_000, 1, 0, 1024, 31_744), Some(20_000));
    }

    #[test]
    fn ephemeral_ports_of_a_client_map_to_different_ports() {
        let ports: std::collections::BTreeSet<_> = (32_768..=60_999)
            .map(|port| source_port(port, 1, 0, 1024, 31_744))
            .collect();
        assert_eq!(ports.len(), 60_999 - 32_768 + 1);
    }

    #[test]
    fn an_empty_range_has_no_port() {
        for attempt in 0..3 {
            assert_eq!(source_port(20_000, 1, attempt, 1024, 0), None);
        }
    }

    proptest! {
        #[test]
        fn every_selected_port_is_in_the_range(
            client: u16, hash: u32, attempt in 0_u32..17, first in 1_u16..60_000, count in 1_u16..5_000,
        ) {
            let port = source_port(client, hash, attempt, first, count).expect("not empty");
            prop_assert!(port >= first && port - first < count);
        }
    }
}
