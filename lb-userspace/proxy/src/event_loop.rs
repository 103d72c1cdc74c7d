//! The connections of one thread: their events, and one sweep for all their timeouts.

use std::collections::BTreeMap;
use std::io;
use std::net::IpAddr;
use std::os::fd::{AsFd, OwnedFd};
use std::sync::Arc;
use std::sync::atomic::Ordering;

use lb_common::tables::log::EndKind;
use lb_common::tables::verdict::Reason;
use lb_kernel::clock;
use lb_kernel::flows::{self, ConnectionFilter};
use lb_kernel::quiet::QuietOrders;
use rustix::event::epoll::{self, EventData, EventFlags};
use slab::Slab;

use super::Shared;
use super::connection::{Connection, Ending, Parts, Progress};
use super::machine::{End, Step};
use super::policy::Assignment;
use super::sockets::allow_foreign_source;
use super::stream::Buffers;
use super::worker::Mailbox;

/// Least time between two sweeps.
const SWEEP_INTERVAL_US: u64 = 5_000;

/// Distant times are rounded up to a multiple of this, so that many connections need few sweeps.
const COARSE_US: u64 = 250_000;

/// What a socket is, in the data of its events.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Token {
    Mailbox,
    Listener(u32),
    /// A serial number is never 0.
    Socket {
        key: usize,
        end: End,
        serial: u32,
    },
}

impl Token {
    const SERIAL_MAX: u32 = u32::MAX >> 1;

    pub(super) fn encode(self) -> EventData {
        EventData::new_u64(match self {
            Self::Mailbox => u32::MAX.into(),
            Self::Listener(number) => number.into(),
            Self::Socket { key, end, serial } => {
                u64::from(serial) << 33 | (end as u64) << 32 | key as u64
            }
        })
    }

    pub(super) fn decode(data: EventData) -> Self {
        let (data, low) = (data.u64(), data.u64() as u32);
        match (data >> 33) as u32 {
            0 if low == u32::MAX => Self::Mailbox,
            0 => Self::Listener(low),
            serial => Self::Socket {
                key: low as usize,
                end: End::BOTH[(data >> 32) as usize & 1],
                serial,
            },
        }
    }
}

/// What the connections of a thread share.
pub(super) struct Context {
    pub(super) shared: Arc<Shared>,
    pub(super) mailbox: Mailbox,
    pub(super) epoll: Arc<OwnedFd>,
    pub(super) buffers: Buffers,
    pub(super) quiet_orders: QuietOrders,
    /// The start of the thread's turn.
    pub(super) now_us: u64,
    pub(super) last_serial: u32,
}

impl Context {
    /// Asks for the events of a socket until it is closed. Returns their serial number.
    pub(super) fn watch(&mut self, socket: impl AsFd, key: usize, end: End) -> io::Result<u32> {
        self.last_serial = self.last_serial % Token::SERIAL_MAX + 1;
        let (serial, flags) = (
            self.last_serial,
            EventFlags::IN | EventFlags::OUT | EventFlags::RDHUP | EventFlags::PRI,
        );
        epoll::add(
            &self.epoll,
            socket,
            Token::Socket { key, end, serial }.encode(),
            flags | EventFlags::ET,
        )?;
        Ok(serial)
    }
}

/// The connections of a thread.
pub(super) struct EventLoop {
    pub(super) context: Context,
    connections: Slab<Box<Connection>>,
    /// When each connection has to run without an event. It is apart from them, so that a sweep reads
    /// little memory.
    due_us: Vec<u64>,
    next_sweep_us: u64,
    /// The connections that run in the next turn.
    ready: Vec<usize>,
    running: Vec<usize>,
    /// The connections at an address that can move to a peer.
    at_vips: BTreeMap<usize, IpAddr>,
}

impl EventLoop {
    pub(super) fn new(context: Context) -> Self {
        Self {
            context,
            connections: Slab::new(),
            due_us: Vec::new(),
            next_sweep_us: u64::MAX,
            ready: Vec::new(),
            running: Vec::new(),
            at_vips: BTreeMap::new(),
        }
    }

    /// Takes a connection that the mailbox already counts.
    pub(super) fn add(&mut self, connection: Connection) {
        let vip = self
            .context
            .shared
            .settings()
            .vip_of(&connection.parts.client);
        let key = self.connections.insert(Box::new(connection));
        self.at_vips.extend(vip.map(|vip| (key, vip)));
        self.due_us.resize(self.due_us.len().max(key + 1), u64::MAX);
        let Parts {
            client,
            server,
            serials,
            ..
        } = &mut self.connections[key].parts;
        let server = server.as_ref().and_then(|server| server.socket.as_ref());
        let mut watch = |socket, end| {
            self.context
                .watch(socket, key, end)
                .map(|serial| serials[end] = serial)
        };
        let watched = watch(&client.socket, End::Client)
            .and_then(|()| server.map_or(Ok(()), |server| watch(server, End::Server)));
        match watched {
            Ok(()) => self.ready.push(key),
            Err(_) => {
                self.context
                    .shared
                    .policy
                    .count_at(client.request.listen, Reason::TableFull);
                self.finish(key, Err(Reason::TableFull));
            }
        }
    }

    /// Notes the event of a socket. All events are noted before a connection runs, so that their order
    /// does not matter.
    pub(super) fn note(&mut self, key: usize, end: End, serial: u32, flags: EventFlags) {
        let Some(connection) = self
            .connections
            .get_mut(key)
            .filter(|it| it.parts.serials[end] == serial)
        else {
            return;
        };
        let (known, has_ended) = (&mut connection.ends[end], EventFlags::HUP | EventFlags::ERR);
        known.is_readable |= flags.intersects(EventFlags::IN | EventFlags::PRI | has_ended);
        known.is_writable |= flags.intersects(EventFlags::OUT | has_ended);
        known.has_fin |= flags.contains(EventFlags::RDHUP);
        known.has_error |= flags.contains(EventFlags::ERR);
        known.has_urgent |= flags.contains(EventFlags::PRI);
        self.ready.push(key);
    }

    /// Lets the connection at `key` run. It does no harm if another one has this place by now.
    pub(super) fn wake(&mut self, key: usize) {
        self.ready.push(key);
    }

    /// Lets the connections run whose target was reset, or has an order to close quiet connections.
    pub(super) fn wake_affected(&mut self) {
        for (key, connection) in &mut self.connections {
            let assignment = connection.parts.assignment();
            let has_order =
                assignment.is_some_and(|it| self.context.quiet_orders.contains_key(&it.target));
            if has_order || assignment.is_some_and(Assignment::is_stale) {
                connection.request_quiet_sample();
                self.ready.push(key);
            }
        }
    }

    /// Runs the connections that are ready or due. Returns when this has to be called again without an
    /// event.
    pub(super) fn run(&mut self) -> u64 {
        let now_us = self.context.now_us;
        if now_us >= self.next_sweep_us {
            self.next_sweep_us = u64::MAX;
            for (key, &due_us) in self.due_us.iter().enumerate() {
                match due_us <= now_us {
                    true => self.ready.push(key),
                    false => self.next_sweep_us = self.next_sweep_us.min(due_us),
                }
            }
            self.next_sweep_us = self.next_sweep_us.max(now_us + SWEEP_INTERVAL_US);
        }
        std::mem::swap(&mut self.ready, &mut self.running);
        for index in 0..self.running.len() {
            self.advance(self.running[index]);
        }
        self.running.clear();
        if self.ready.is_empty() {
            self.next_sweep_us
        } else {
            now_us
        }
    }

    fn advance(&mut self, key: usize) {
        let now_us = self.context.now_us;
        // A connection that has had its turn is in `ready` once, however many events it gets.
        let Some(connection) = self.connections.get_mut(key) else {
            return;
        };
        self.due_us[key] = match connection.advance(key, &mut self.context) {
            Step::Done(ending) => return self.finish(key, ending),
            Step::Wait => u64::MAX,
            Step::Again => {
                if !self.ready.contains(&key) {
                    self.ready.push(key);
                }
                u64::MAX
            }
            Step::At(time) if time > now_us + 8 * COARSE_US => time.next_multiple_of(COARSE_US),
            Step::At(time) => time,
        };
        self.next_sweep_us = self
            .next_sweep_us
            .min(self.due_us[key].max(now_us + SWEEP_INTERVAL_US));
    }

    fn remove(&mut self, key: usize) -> Connection {
        self.at_vips.remove(&key);
        self.due_us[key] = u64::MAX;
        self.context
            .mailbox
            .connections()
            .fetch_sub(1, Ordering::Relaxed);
        *self.connections.remove(key)
    }

    fn finish(&mut self, key: usize, ending: Ending) {
        self.remove(key).finish(&self.context.shared, ending);
    }

    /// Returns the connections that have a server.
    pub(super) fn list(&self) -> Vec<flows::Connection> {
        let now = clock::now();
        self.connections
            .iter()
            .filter_map(|(_, it)| it.describe(now))
            .collect()
    }

    /// Resets the open connections that match `filter` for an operator, and returns them.
    pub(super) fn reset_matching(&mut self, filter: &ConnectionFilter) -> Vec<flows::Connection> {
        let now = clock::now();
        let listed = self
            .connections
            .iter()
            .filter_map(|(key, it)| Some((key, it.describe(now)?)));
        let matching = listed.filter(|(_, it)| {
            it.state.is_open() && filter.matches(it.service, it.target, it.client)
        });
        let (keys, connections): (Vec<usize>, _) = matching.unzip();
        keys.into_iter()
            .for_each(|key| self.finish(key, Ok(EndKind::OperatorReset)));
        connections
    }

    pub(super) fn connections_at_vips(&self) -> u64 {
        self.at_vips.len() as u64
    }

    /// Resets the open and waiting connections at an address that has left this host. Returns their
    /// number.
    pub(super) fn reset_at(&mut self, address: IpAddr) -> usize {
        let lost: Vec<_> = self
            .at_vips
            .extract_if(.., |_, vip| *vip == address)
            .collect();
        for &(key, _) in &lost {
            allow_foreign_source(&self.connections[key].parts.client.socket);
            self.finish(key, Ok(EndKind::ResetByBalancer));
        }
        lost.len()
    }

    /// Removes all connections. With `keep`, returns them, and otherwise resets them.
    pub(super) fn stop(&mut self, keep: bool) -> Vec<(Parts, Progress)> {
        let keys: Vec<usize> = self.connections.iter().map(|(key, _)| key).collect();
        let kept = keys.into_iter().filter_map(|key| match keep {
            true => self.remove(key).hand_over(&self.context.shared),
            false => {
                self.finish(key, Ok(EndKind::ResetByBalancer));
                None
            }
        });
        kept.collect()
    }
}
