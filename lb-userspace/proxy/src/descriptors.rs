//! Divides the proxy's file descriptors between the clients, and the connections of the mode `http` to
//! servers. All other descriptors belong to the checks and to the rest of the agent.

use std::sync::Arc;
use std::sync::atomic::AtomicUsize;
use std::sync::atomic::Ordering::Relaxed;

/// The numbers of the clients' connections.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct ClientCounts {
    /// At layer 4, or upgraded. Each one has two descriptors, also while it waits for a server.
    pub(super) relayed: usize,
    /// In the mode `http`. Each one has one descriptor.
    pub(super) http: usize,
}

impl ClientCounts {
    pub(super) const fn total(self) -> usize {
        self.relayed + self.http
    }
}

/// The proxy's share of the file descriptors.
pub(super) struct Descriptors {
    /// Half of the share. With no more clients than this, the share has a server's descriptor for each one.
    clients_max: usize,
    reserved: Arc<AtomicUsize>,
}

/// The descriptor of a connection to a server is reserved until this is dropped.
pub(super) struct Reservation(Arc<AtomicUsize>);

impl Drop for Reservation {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Relaxed);
    }
}

impl Descriptors {
    pub(super) fn new(clients_max: usize) -> Self {
        Self {
            clients_max,
            reserved: Arc::default(),
        }
    }

    /// Returns the number of descriptors that `clients` leave for reservations.
    const fn left_by(&self, clients: ClientCounts) -> usize {
        (2 * self.clients_max).saturating_sub(2 * clients.relayed + clients.http)
    }

    /// Returns how many more clients fit, each with one connection to a server.
    pub(super) fn room(&self, clients: ClientCounts) -> usize {
        let free = (self.left_by(clients)).saturating_sub(self.reserved.load(Relaxed));
        (free / 2).min(self.clients_max.saturating_sub(clients.total()))
    }

    /// Returns true if less than a tenth of the room is left.
    pub(super) fn is_nearly_full(&self, clients: ClientCounts) -> bool {
        self.room(clients) * 10 < self.clients_max
    }

    /// Reserves the descriptor for a connection to a server. Returns `None` if none is left.
    pub(super) fn reserve(&self, clients: ClientCounts) -> Option<Reservation> {
        // The clients of a previous agent with a higher limit can exceed the share, and still need a server.
        let limit = self.left_by(clients).max(1);
        let add = |reserved: usize| (reserved < limit).then_some(reserved + 1);
        self.reserved.try_update(Relaxed, Relaxed, add).ok()?;
        Some(Reservation(Arc::clone(&self.reserved)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn reserve_all(descriptors: &Descriptors, clients: ClientCounts) -> Vec<Reservation> {
        std::iter::from_fn(|| descriptors.reserve(clients)).collect()
    }

    #[test]
    fn clients_and_reservations_together_stay_within_the_share() {
        let (descriptors, mut clients) = (Descriptors::new(50), ClientCounts::default());
        let (mut reservations, mut random) = (Vec::new(), fastrand::Rng::with_seed(1));
        for _ in 0..100_000 {
            let has_room = descriptors.room(clients) > 0;
            match random.u8(..10) {
                0 | 1 => clients.relayed += usize::from(has_room),
                2 | 3 => clients.http += usize::from(has_room),
                4..=6 => reservations.extend(descriptors.reserve(clients)),
                7 => clients.relayed = clients.relayed.saturating_sub(2),
                8 => clients.http = clients.http.saturating_sub(2),
                _ => reservations.truncate(reservations.len().saturating_sub(3)),
            }
            assert!(2 * clients.relayed + clients.http + reservations.len() <= 100);
        }
    }

    #[test]
    fn each_client_has_a_descriptor_for_one_server() {
        for relayed in [0, 20, 49] {
            let descriptors = Descriptors::new(50);
            let (mut clients, mut servers) = (ClientCounts { relayed, http: 0 }, Vec::new());
            while descriptors.room(clients) > 0 {
                clients.http += 1;
                servers.push(descriptors.reserve(clients).unwrap());
            }
            assert_eq!(clients.total(), 50);
            servers.clear();
            assert_eq!(descriptors.room(clients), 0);
            assert_eq!(reserve_all(&descriptors, clients).len(), clients.http);
        }
    }

    #[test]
    fn a_few_clients_can_use_the_whole_share_for_their_servers() {
        let descriptors = Descriptors::new(50);
        let (relayed, http) = (5, 10);
        let clients = ClientCounts { relayed, http };
        let servers = reserve_all(&descriptors, clients);
        assert_eq!((servers.len(), descriptors.room(clients)), (80, 0));
        assert!(descriptors.is_nearly_full(clients));
        drop(servers);
        assert_eq!(descriptors.room(clients), 35);
        assert!(!descriptors.is_nearly_full(clients));
    }

    #[test]
    fn inherited_clients_beyond_the_share_can_reach_a_server() {
        let (relayed, http) = (50, 50);
        let clients = ClientCounts { relayed, http };
        assert_eq!(reserve_all(&Descriptors::new(50), clients).len(), 1);
    }
}
