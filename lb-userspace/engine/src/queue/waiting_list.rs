//! The connections of a service that need a server: in the order of their arrival, and in the
//! orders in which a full queue evicts them.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::net::{IpAddr, Ipv6Addr, SocketAddr};
use std::time::{Duration, Instant};

use super::waiting::Waiting;

/// How long a flood is assumed to last after it was last noticed.
const FLOOD_MEMORY: Duration = Duration::from_secs(5);

#[derive(Debug, Default)]
pub(super) struct WaitingList {
    /// The connections by arrival number, which increases with each new connection.
    by_number: BTreeMap<u64, Waiting>,
    /// The arrival numbers of the connections from each source. See [`source_of`].
    sources: HashMap<IpAddr, BTreeSet<u64>>,
    /// The sources, ordered by how many of their connections wait.
    sources_by_count: BTreeSet<(usize, IpAddr)>,
    /// The arrival numbers, ordered by [`Waiting::silent_from`].
    by_silence: BTreeSet<(Instant, u64)>,
    /// The arrival numbers of the connections that have sent only one packet.
    unconfirmed: BTreeSet<u64>,
    /// When a full queue last had a silent client while most clients were unconfirmed.
    last_flood: Option<Instant>,
}

impl WaitingList {
    pub(super) const fn by_number(&self) -> &BTreeMap<u64, Waiting> {
        &self.by_number
    }

    pub(super) fn insert(&mut self, number: u64, waiting: Waiting) {
        self.update_source(waiting.packet.connection.client, |numbers| {
            numbers.insert(number);
        });
        if let Some(silent_from) = waiting.silent_from() {
            self.by_silence.insert((silent_from, number));
        }
        if !waiting.is_confirmed() {
            self.unconfirmed.insert(number);
        }
        self.by_number.insert(number, waiting);
    }

    pub(super) fn remove(&mut self, number: u64) -> Option<Waiting> {
        let waiting = self.by_number.remove(&number)?;
        if let Some(silent_from) = waiting.silent_from() {
            self.by_silence.remove(&(silent_from, number));
        }
        self.unconfirmed.remove(&number);
        self.update_source(waiting.packet.connection.client, |numbers| {
            numbers.remove(&number);
        });
        Some(waiting)
    }

    /// Selects a connection of a full queue that is probably forged or was given up: the one that
    /// has been silent for the longest time. A fast flood replaces the whole queue before any client
    /// counts as silent. So during a flood, selects the oldest unconfirmed connection instead.
    pub(super) fn select_silent(&mut self, now: Instant) -> Option<u64> {
        let &(silent_from, number) = self.by_silence.first()?;
        if silent_from <= now {
            if self.unconfirmed.len() > self.by_number.len() / 2 {
                self.last_flood = Some(now);
            }
            return Some(number);
        }
        self.last_flood.filter(|&last| now - last < FLOOD_MEMORY)?;
        self.unconfirmed.first().copied()
    }

    /// Selects a connection to evict in favor of `client`: the newest one from the source with the
    /// most connections. That source must have at least two more connections than the source of
    /// `client`, and occupy at least a tenth of the queue. So a flood of forged sources does not
    /// displace clients that only have a few connections.
    pub(super) fn select_displaced(&self, client: SocketAddr) -> Option<u64> {
        let own = self.sources.get(&source_of(client));
        let (count, largest_source) = self.sources_by_count.last()?;
        if *count < own.map_or(0, BTreeSet::len) + 2 || *count < self.by_number.len() / 10 {
            return None;
        }
        self.sources.get(largest_source)?.last().copied()
    }

    /// Applies `change` to the arrival numbers of a client's source, and updates
    /// `sources_by_count`.
    fn update_source(&mut self, client: SocketAddr, change: impl FnOnce(&mut BTreeSet<u64>)) {
        let source = source_of(client);
        let numbers = self.sources.entry(source).or_default();
        self.sources_by_count.remove(&(numbers.len(), source));
        change(numbers);
        if numbers.is_empty() {
            self.sources.remove(&source);
        } else {
            self.sources_by_count.insert((numbers.len(), source));
        }
    }
}

/// Returns the source of a client, which is the unit for sharing the queue fairly. It is the IPv4
/// address, or the /64 network of an IPv6 address, because an IPv6 client can use all addresses of
/// its network.
fn source_of(client: SocketAddr) -> IpAddr {
    match client.ip() {
        IpAddr::V6(address) => Ipv6Addr::from_bits(address.to_bits() >> 64 << 64).into(),
        address @ IpAddr::V4(_) => address,
    }
}
