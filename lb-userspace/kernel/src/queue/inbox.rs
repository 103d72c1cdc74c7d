//! Receives the connections that need the queue, and looks up the SYNs that the kernel program has
//! stored.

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

    /// Returns the last SYN of a connection, unless other SYNs have replaced it.
    pub fn recent_syn(&self, connection: Connection) -> Option<WaitingPacket> {
        let index = recent_syn_index(Port::new(connection.client.port()));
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
        copies
            .filter(|(first, (second, third))| first == second && first == third)
            .filter_map(|(copy, _)| {
                Some((copy.time.milliseconds_before(now), waiting_packet(copy)?))
            })
            .filter(|(_, packet)| packet.connection == connection)
            .min_by_key(|&(age, _)| age)
            .map(|(_, packet)| packet)
    }
}

/// Parses an entry of QUEUED, which is a frame or the shorter key of a refused connection.
fn parse(entry: &[u8]) -> Option<Arrival> {
    match read_from::<QueuedFrame>(entry) {
        Some(copy) => waiting_packet(&copy).map(Arrival::Packet),
        None => read_from::<FlowKey<Ipv6>>(entry).map(|key| Arrival::Retry(connection_of(&key))),
    }
}
