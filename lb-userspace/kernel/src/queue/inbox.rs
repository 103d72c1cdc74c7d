//! Receives the connections that need the queue, and looks up the SYNs that the kernel program has
//! stored.

use std::collections::{HashMap, HashSet};
use std::io;

use aya::maps::{MapData, PerCpuArray, RingBuf};
use lb_common::base::order;
use lb_common::tables::flow::FlowKey;
use lb_common::tables::layout::read_from;
use lb_common::tables::queue::{QueuedFrame, RecentSyns, recent_syn_index};
use lb_common::wire::addr::{Address, Ipv6, Port};
use lb_engine::queue::{Connection, WaitingPacket};
use tokio::io::Interest;
use tokio::io::unix::AsyncFd;
use tokio::sync::mpsc;

use super::frames::{connection_of, waiting_packet};
use crate::clock;

/// Maximum number of arrivals that are read at once, so that a flood does not delay the rounds.
const BATCH_MAX: usize = 256;

/// Maximum number of requests of [`Retries`] that wait for the thread.
const RETRIES_MAX: usize = 10_000;

/// A connection that needs the queue.
pub enum Arrival {
    /// There is no server for the connection of this packet.
    Packet(WaitingPacket),
    /// The server has refused this connection, or has failed before it answered.
    Retry(Connection),
}

/// Requests another server for connections.
#[derive(Clone, Debug)]
pub struct Retries(mpsc::Sender<Connection>);

impl Retries {
    pub(super) fn channel() -> (Self, mpsc::Receiver<Connection>) {
        let (sender, receiver) = mpsc::channel(RETRIES_MAX);
        (Self(sender), receiver)
    }

    /// Requests another server for an unanswered SYN with this `key`. If there are too many
    /// requests, the client's own next SYN has the same effect.
    pub fn request<A: Address>(&self, key: &FlowKey<A>) {
        let _ = self.0.try_send(connection_of(key));
    }
}

/// The source of [`Arrival`]s.
pub struct Inbox {
    ring: AsyncFd<RingBuf<MapData>>,
    retries: mpsc::Receiver<Connection>,
    recent_syns: PerCpuArray<MapData, RecentSyns>,
}

impl Inbox {
    /// Registers the ring buffer with the current runtime.
    pub(super) fn open(
        ring: RingBuf<MapData>,
        recent_syns: PerCpuArray<MapData, RecentSyns>,
        retries: mpsc::Receiver<Connection>,
    ) -> io::Result<Self> {
        // SAFETY: the ring buffer owns its file descriptor, always returns the same one, and lives
        // as long as the `AsyncFd`.
        let ring = unsafe { AsyncFd::register_with_interest(ring, Interest::READABLE) };
        Ok(Self {
            ring: ring.map_err(|error| error.into_parts().1)?,
            retries,
            recent_syns,
        })
    }

    /// Waits for arrivals, and returns them. Nothing is lost if the call is cancelled.
    pub async fn read(&mut self) -> Vec<Arrival> {
        let mut retries = Vec::new();
        tokio::select! {
            // Waiting only fails when the runtime ends.
            Ok(mut ready) = self.ring.readable_mut() => {
                let mut arrivals = Vec::new();
                for _ in 0..BATCH_MAX {
                    let Some(arrival) = ready.get_inner_mut().next().map(|entry| parse(&entry)) else {
                        ready.clear_ready();
                        break;
                    };
                    arrivals.extend(arrival);
                }
                arrivals
            }
            1.. = self.retries.recv_many(&mut retries, BATCH_MAX) => {
                retries.into_iter().map(Arrival::Retry).collect()
            }
            else => std::future::pending().await,
        }
    }

    /// Returns a function that finds the last SYN of a retry among `arrivals`, unless other SYNs have
    /// replaced it.
    pub fn recent_syns<'a>(
        &'a self,
        arrivals: &[Arrival],
    ) -> impl FnMut(Connection) -> Option<WaitingPacket> + use<'a> {
        syn_finder(arrivals, |index| self.read_syns(index).unwrap_or_default())
    }

    /// Returns the SYNs that the CPUs have stored at this index, the newest first.
    fn read_syns(&self, index: u32) -> Option<Vec<WaitingPacket>> {
        // A CPU may write a copy while the element is read. It sets the length to 0 first, and
        // to the new value last. The kernel copies the bytes of an element in any order, so two reads
        // can have a length and the same incomplete frame. The third read then has the whole frame.
        let [first, second, third] = [(); 3].map(|()| {
            // Each read ends before the next read begins.
            order::barrier();
            self.recent_syns.get(&index, 0).ok()
        });
        let (first, second, third, now) = (first?, second?, third?, clock::now());
        let elements = first.iter().zip(second.iter().zip(third.iter()));
        // If two copies have the same time, the first one in this order is selected.
        let copies = elements.flat_map(|(first, (second, third))| {
            let positions = first.newest_first();
            positions.map(|at| (&first.copies[at], (&second.copies[at], &third.copies[at])))
        });
        let complete = copies.filter(|(first, (second, third))| first == second && first == third);
        let mut complete = Vec::from_iter(complete.map(|(copy, _)| copy));
        complete.sort_by_key(|copy| copy.time.milliseconds_before(now));
        Some(complete.into_iter().filter_map(waiting_packet).collect())
    }
}

/// Returns the function of [`Inbox::recent_syns`]. It reads each index at most once, because a read
/// copies the element of each possible CPU, and a small virtual machine can have 128 of them.
fn syn_finder<R: FnMut(u32) -> Vec<WaitingPacket>>(
    arrivals: &[Arrival],
    mut read: R,
) -> impl FnMut(Connection) -> Option<WaitingPacket> + use<R> {
    let retries = arrivals.iter().filter_map(|arrival| match arrival {
        Arrival::Retry(connection) => Some((*connection, None)),
        Arrival::Packet(_) => None,
    });
    let mut syns: HashMap<Connection, Option<WaitingPacket>> = retries.collect();
    let mut read_indexes = HashSet::new();
    move |connection| {
        let index = recent_syn_index(Port::new(connection.client.port()));
        if read_indexes.insert(index) {
            for packet in read(index) {
                if let Some(newest) = syns.get_mut(&packet.connection) {
                    newest.get_or_insert(packet);
                }
            }
        }
        syns.get(&connection)?.clone()
    }
}

/// Parses an entry of QUEUED, which is a frame or the shorter key of a refused connection.
fn parse(entry: &[u8]) -> Option<Arrival> {
    match read_from::<QueuedFrame>(entry) {
        Some(copy) => waiting_packet(&copy).map(Arrival::Packet),
        None => read_from::<FlowKey<Ipv6>>(entry).map(|key| Arrival::Retry(connection_of(&key))),
    }
}

#[cfg(test)]
mod tests {
    use lb_common::tables::queue::RECENT_SYNS_CAPACITY;

    use super::*;

    #[test]
    fn retries_with_the_same_index_share_a_read_and_get_their_newest_syn() {
        let connections = [1, 2, 3].map(|number| Connection {
            client: ([10, 0, 0, 1], number * RECENT_SYNS_CAPACITY as u16).into(),
            service: ([10, 0, 0, 2], 80).into(),
        });
        let syn = |position: usize, timestamp| WaitingPacket {
            connection: connections[position],
            ifindex: 1,
            frame: Box::default(),
            timestamp: Some(timestamp),
            is_rejected_silently: false,
        };
        let mut reads = 0;
        let found = connections.map(syn_finder(&connections.map(Arrival::Retry), |_| {
            reads += 1;
            vec![syn(1, 9), syn(0, 8), syn(0, 7)]
        }));
        assert_eq!(found, [Some(syn(0, 8)), Some(syn(1, 9)), None]);
        assert_eq!(reads, 1);
    }
}
