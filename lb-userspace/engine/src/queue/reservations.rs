//! Connections that were admitted from the queue, but are not counted yet, because their handshake
//! has not ended. The kernel program adds the number of these reservations to the number of open
//! connections, so that it admits no more waiting connections than the limits allow.

use std::collections::{BTreeMap, HashMap};
use std::time::{Duration, Instant};

use lb_common::tables::queue::ReservedIndex;

use super::Connection;

/// A reservation expires if the handshake takes longer than this, because the client may be gone.
const HANDSHAKE_MAX: Duration = Duration::from_secs(1);

#[derive(Debug)]
struct Handshake {
    begun: Instant,
    places: [ReservedIndex; 2],
}

/// The number of reserved places by server, by service and in total.
#[derive(Debug, Default)]
pub struct Reservations {
    handshakes: HashMap<Connection, Handshake>,
    counts: BTreeMap<ReservedIndex, u32>,
    changes: BTreeMap<ReservedIndex, u32>,
}

impl Reservations {
    /// Reserves a place at the server and the service of an admitted connection.
    pub fn add(&mut self, now: Instant, connection: Connection, places: [ReservedIndex; 2]) {
        self.release(connection);
        for index in places.into_iter().chain([ReservedIndex::TOTAL]) {
            self.change(index, |count| count + 1);
        }
        let begun = now;
        self.handshakes
            .insert(connection, Handshake { begun, places });
    }

    /// Releases the places of a connection, if it has any. This is needed when the server has
    /// refused the connection and the connection returns to the queue.
    pub fn release(&mut self, connection: Connection) {
        if let Some(handshake) = self.handshakes.remove(&connection) {
            for index in handshake.places.into_iter().chain([ReservedIndex::TOTAL]) {
                self.change(index, |count| count - 1);
            }
        }
    }

    /// Releases the places of connections if their handshake has ended or has taken too long.
    pub fn release_ended(&mut self, now: Instant, has_ended: impl Fn(Connection) -> bool) {
        let handshakes = self.handshakes.iter();
        let ended = handshakes.filter(|&(&connection, handshake)| {
            now - handshake.begun >= HANDSHAKE_MAX || has_ended(connection)
        });
        let ended: Vec<Connection> = ended.map(|(&connection, _)| connection).collect();
        for connection in ended {
            self.release(connection);
        }
    }

    /// Returns true if a connection to this service has a reservation.
    pub fn has_any(&self, service: ReservedIndex) -> bool {
        self.counts.contains_key(&service)
    }

    /// Returns the counts that have changed since the last call.
    pub fn take_changes(&mut self) -> BTreeMap<ReservedIndex, u32> {
        std::mem::take(&mut self.changes)
    }

    fn change(&mut self, index: ReservedIndex, change: impl FnOnce(u32) -> u32) {
        let count = self.counts.entry(index).or_default();
        *count = change(*count);
        self.changes.insert(index, *count);
        if *count == 0 {
            self.counts.remove(&index);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_place_is_reserved_until_the_handshake_has_ended() {
        let (server, service) = (ReservedIndex(1), ReservedIndex(2));
        let connection = |port: u16| Connection {
            client: ([192, 0, 2, 1], port).into(),
            service: ([10, 0, 0, 1], 80).into(),
        };
        let start = Instant::now();
        let mut reservations = Reservations::default();
        for port in 1..=4 {
            reservations.add(start, connection(port), [server, service]);
        }
        assert_eq!(
            reservations.take_changes(),
            [(server, 4), (service, 4), (ReservedIndex::TOTAL, 4)].into()
        );
        reservations.release_ended(start, |ended| ended == connection(1));
        reservations.release(connection(2));
        reservations.release(connection(2));
        assert_eq!(
            reservations.take_changes(),
            [(server, 2), (service, 2), (ReservedIndex::TOTAL, 2)].into()
        );
        let later = start + HANDSHAKE_MAX;
        reservations.add(later, connection(3), [server, service]);
        reservations.release_ended(later, |_| false);
        assert_eq!(
            reservations.take_changes(),
            [(server, 1), (service, 1), (ReservedIndex::TOTAL, 1)].into()
        );
    }
}
