//! Flows: a flow is one direction of a connection, and says how its packets are rewritten.
//!
//! A connection has two flows with two keys. The state of the whole connection, its
//! [`Progress`], is only stored in the forward flow.

use crate::tables::target::{Generation, Hop, Mode, Target, TargetId};
use crate::wire::addr::{Address, Port};
pub use crate::wire::key::FlowKey;
use crate::wire::key::deltas;

/// Direction of a flow.
#[repr(u8)]
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub enum Direction {
    /// From the client to the server.
    Forward = 0,
    /// From the server to the client.
    Reply = 1,
}

/// A time in ticks of 2^20 ns (about 1.05 ms) since the host started. Wraps after 52 days, so
/// only differences are meaningful.
#[repr(transparent)]
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug, Default)]
pub struct Tick(pub u32);

impl Tick {
    /// Length of a tick in nanoseconds.
    pub const NANOSECONDS: u64 = 1 << 20;

    /// Returns the tick at `nanoseconds` of the monotonic clock.
    #[inline(always)]
    pub const fn from_nanoseconds(nanoseconds: u64) -> Self {
        Self((nanoseconds >> 20) as u32)
    }

    /// Returns the time that is `ticks` earlier.
    #[inline(always)]
    #[must_use]
    pub const fn minus(self, ticks: u32) -> Self {
        Self(self.0.wrapping_sub(ticks))
    }

    /// Returns this time with another lowest bit: see [`Flow::spoke_last`].
    #[inline(always)]
    #[must_use]
    pub const fn with_low_bit(self, is_set: bool) -> Self {
        Self(self.0 & !1 | is_set as u32)
    }

    /// Returns true if this time is later than `other`, by less than 26 days.
    #[inline(always)]
    pub const fn is_after(self, other: Self) -> bool {
        let ticks = self.0.wrapping_sub(other.0);
        ticks != 0 && ticks <= u32::MAX / 2
    }

    /// Returns the time from this tick to `now` in milliseconds. Returns 0 if this tick is later
    /// than `now`, which happens if another CPU's clock is one tick ahead.
    #[inline(always)]
    pub const fn milliseconds_before(self, now: Self) -> u64 {
        let ticks = now.0.wrapping_sub(self.0);
        if ticks > u32::MAX / 2 {
            return 0;
        }
        ((ticks as u64) << 20) / 1_000_000
    }
}

/// State of a connection, as a set of bits that are called marks. Marks are set with atomic
/// operations, and only [`Self::DOUBTED`] is ever cleared. So if several CPUs set the same mark,
/// exactly one of them sees that it was not set before.
#[repr(transparent)]
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug, Default)]
pub struct Progress(pub u32);

impl Progress {
    /// The client has sent its FIN.
    pub const CLIENT_FIN: Self = Self(1);
    /// The server has sent its FIN.
    pub const SERVER_FIN: Self = Self(2);
    /// The server has sent its FIN before it received the client's FIN, so the server keeps
    /// TIME_WAIT.
    pub const SERVER_CLOSED_FIRST: Self = Self(4);
    /// The client or the server has sent a RST.
    pub const RESET: Self = Self(8);
    /// Only in PENDING: the server has sent its SYN+ACK.
    pub const ANSWERED: Self = Self(16);
    /// The connection is being removed from FLOWS.
    pub const REMOVED: Self = Self(32);
    /// The connection log has an entry for the end of the connection.
    pub const LOGGED: Self = Self(64);
    /// Only in PENDING: the server refused, and the client's next SYN goes to another server.
    pub const REFUSED: Self = Self(128);
    /// `lb` has reset the connection, and the client has confirmed this with a RST.
    pub const CLIENT_GONE: Self = Self(256);
    /// `lb` has reset the connection, and the server has confirmed this with a RST.
    pub const SERVER_GONE: Self = Self(512);
    /// Set from the start: the client's packets go unchanged to the balancer on the server's host.
    pub const DIRECT: Self = Self(1024);
    /// Set from the start: another balancer has selected the server, which is on this host.
    pub const DELIVERED: Self = Self(2048);
    /// A segment suggests that the connection has ended, but may belong to an older connection. The
    /// agent clears this mark, and asks the client.
    pub const DOUBTED: Self = Self(4096);
    /// [`Self::RESET`], but one end may still have the connection. The agent resets both ends before
    /// it removes the connection.
    pub const INEXACT_RESET: Self = Self(8192 | Self::RESET.0);
    /// Only in PENDING: the client has left this server, and the flow only reserves its source port.
    pub const ABANDONED: Self = Self(16384);
    /// This balancer has seen a FIN or a reset itself, so the other balancers depend on its report.
    pub const END_SEEN: Self = Self(32768);

    /// Returns the marks for a client's FIN that the server will acknowledge with this number. The
    /// upper half of the marks stores the lower half of the number.
    #[inline(always)]
    pub const fn client_fin(acknowledgment: u32) -> Self {
        Self(Self::CLIENT_FIN.0 | Self::END_SEEN.0 | acknowledgment << 16)
    }

    /// Returns true if the client has sent its FIN, and the server acknowledges it with this number.
    #[inline(always)]
    pub const fn is_client_fin_acknowledged_by(self, acknowledgment: u32) -> bool {
        self.contains(Self::CLIENT_FIN) && self.0 >> 16 == acknowledgment & 0xffff
    }

    /// Returns true if all of `flags` are set.
    #[inline(always)]
    pub const fn contains(self, flags: Self) -> bool {
        self.0 & flags.0 == flags.0
    }

    /// Returns these marks and `flags`.
    #[inline(always)]
    #[must_use]
    pub const fn with(self, flags: Self) -> Self {
        Self(self.0 | flags.0)
    }

    /// Returns true if the connection is closed. Only late packets may follow.
    #[inline(always)]
    pub const fn is_closed(self) -> bool {
        self.0 & (Self::RESET.0 | Self::REMOVED.0) != 0
            || self.contains(Self(Self::CLIENT_FIN.0 | Self::SERVER_FIN.0))
    }
}

/// The value of FLOWS: how the packets of a flow are rewritten.
///
/// Entries are small, because there may be millions. Data that all connections of a target share
/// is in the target, which is read for every packet anyway.
#[repr(C)]
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub struct Flow<A> {
    /// Rewritten packets have two addresses. One is stored in the target, and this is the other. In
    /// a forward flow, it is the client's address as the server sees it. In a reply flow, it is the
    /// client's own address.
    pub(super) peer: A,
    /// Checksum delta of the new addresses.
    pub address_delta: u16,
    /// Checksum delta of the new ports.
    pub port_delta: u16,
    /// The target's generation when the connection was opened.
    pub generation: Generation,
    /// Time of the flow's last packet. The lowest bit is [`Self::spoke_last`], because a bucket has
    /// no other room.
    pub last_seen: Tick,
    /// The next hop to the client, from which its last packet came. Only a reply flow uses it to
    /// send packets. A forward flow only uses the Ethernet addresses, to notice packets from
    /// another next hop. Its field `ifindex` stores the [`Progress`] instead of a NIC. The next hop
    /// to the server may change, so it is in the target. The Ethernet addresses can also hold a
    /// [pending header](crate::tables::pending_header).
    pub hop: Hop,
    /// The port that belongs to [`Self::peer`].
    pub(super) peer_port: Port,
    /// The connection's target, and the direction in the highest bit.
    pub(super) target_and_direction: u16,
}

/// The bit in [`Flow::target_and_direction`] for a reply flow.
const REPLY: u16 = 1 << 15;
const _: () = assert!(TargetId::CAPACITY <= REPLY as u32);

impl<A: Address> Flow<A> {
    /// Creates a flow that begins `now`. Its packets arrive with `key` and leave with `rewrite`.
    /// `hop` is the next hop to the client.
    #[inline(always)]
    pub fn new(
        key: &FlowKey<A>,
        rewrite: &FlowKey<A>,
        direction: Direction,
        version: TargetVersion,
        hop: Hop,
        now: Tick,
    ) -> Self {
        let (address_delta, port_delta) = deltas(key, rewrite);
        let (peer, peer_port, direction_bit, hop) = match direction {
            Direction::Forward => (rewrite.source, rewrite.source_port, 0, hop.with_ifindex(0)),
            Direction::Reply => (rewrite.destination, rewrite.destination_port, REPLY, hop),
        };
        Self {
            peer,
            address_delta,
            port_delta,
            generation: version.generation,
            last_seen: now.with_low_bit(false),
            hop,
            peer_port,
            target_and_direction: version.target.0 as u16 & !REPLY | direction_bit,
        }
    }

    /// Returns true if the sender of this flow has completed a message (PSH), and has not
    /// acknowledged new bytes since. Also returns true if the sender has stopped reading.
    #[inline(always)]
    pub const fn spoke_last(&self) -> bool {
        self.last_seen.0 & 1 != 0
    }

    /// Returns the connection's target.
    #[inline(always)]
    pub const fn target(&self) -> TargetId {
        TargetId((self.target_and_direction & !REPLY) as u32)
    }

    /// Returns the target and its generation.
    #[inline(always)]
    pub const fn target_version(&self) -> TargetVersion {
        TargetVersion {
            target: self.target(),
            generation: self.generation,
        }
    }

    /// Returns the direction of the flow.
    #[inline(always)]
    pub const fn direction(&self) -> Direction {
        if self.target_and_direction & REPLY == 0 {
            Direction::Forward
        } else {
            Direction::Reply
        }
    }

    /// Returns true if a client's packet with this `return_hop` came from a different next hop than
    /// its previous packets: its router has failed over, or the client has moved.
    #[inline(always)]
    pub fn is_from_new_hop(&self, return_hop: Hop) -> bool {
        self.direction() == Direction::Forward && !self.hop.has_addresses_of(return_hop)
    }

    /// Returns true if a packet with this `return_hop` needs the full policy: it is from a new hop,
    /// or the connection has a [pending header](crate::tables::pending_header).
    #[inline(always)]
    pub fn needs_policy(&self, return_hop: Hop) -> bool {
        match self.direction() {
            Direction::Forward => !self.hop.has_addresses_of(return_hop),
            Direction::Reply => self.hop.has_header_mark(),
        }
    }

    /// Returns the state of the connection. For a reply flow, no marks are set, because it does
    /// not store them.
    #[inline(always)]
    pub const fn progress(&self) -> Progress {
        match self.direction() {
            Direction::Forward => Progress(self.hop.ifindex),
            Direction::Reply => Progress(0),
        }
    }

    /// Returns true for the forward flow of a connection with [`Progress::DIRECT`].
    #[inline(always)]
    pub const fn is_direct(&self) -> bool {
        self.progress().contains(Progress::DIRECT)
    }

    /// Returns true if all packets of the server pass through the balancer. Only for a forward flow.
    #[inline(always)]
    pub const fn sees_all_replies(&self, target: &Target<A>) -> bool {
        target.mode().sees_replies() && !self.is_direct()
    }

    /// Returns true if the server is on this host and sees the client's address. Its packets then
    /// pass through this balancer, whichever balancer has the VIP. Only for a forward flow.
    #[inline(always)]
    pub fn is_hosted(&self, key: &FlowKey<A>, target: &Target<A>) -> bool {
        target.mode() == Mode::Local && self.peer == key.source
    }

    /// Returns this forward flow with other marks.
    #[inline(always)]
    #[must_use]
    pub const fn with_progress(mut self, progress: Progress) -> Self {
        self.hop.ifindex = progress.0;
        self
    }

    /// Returns the addresses and ports with which packets leave. They arrive with `key`. If the
    /// server answers the client directly, it gets packets with unchanged addresses.
    #[inline(always)]
    pub fn rewritten_key(&self, key: &FlowKey<A>, target: &Target<A>) -> FlowKey<A> {
        self.rewritten_key_with(|| *key, target)
    }

    /// Like [`Self::rewritten_key`], but `key` is only called if the key is needed.
    #[inline(always)]
    pub fn rewritten_key_with(
        &self,
        key: impl FnOnce() -> FlowKey<A>,
        target: &Target<A>,
    ) -> FlowKey<A> {
        match self.direction() {
            Direction::Forward if target.mode().sees_replies() => {
                // References, because the kernel's stack has no room for a second address.
                let (destination, port) = match self.is_direct() {
                    true => (&target.vip, &target.vip_port),
                    false => (&target.server, &target.port),
                };
                FlowKey {
                    source: self.peer,
                    destination: *destination,
                    source_port: self.peer_port,
                    destination_port: *port,
                }
            }
            Direction::Forward => key(),
            Direction::Reply => FlowKey {
                source: target.vip,
                destination: self.peer,
                source_port: target.vip_port,
                destination_port: self.peer_port,
            },
        }
    }

    /// Returns the key of the connection's other flow. Packets in the other direction are sent to
    /// the address and port from which this flow's packets leave.
    #[inline(always)]
    pub fn pair_key(&self, key: &FlowKey<A>, target: &Target<A>) -> FlowKey<A> {
        self.rewritten_key(key, target).reversed()
    }

    /// Returns the key of the connection's forward flow. `key` returns the key of this flow.
    #[inline(always)]
    pub fn forward_key(&self, key: impl FnOnce() -> FlowKey<A>, target: &Target<A>) -> FlowKey<A> {
        match self.direction() {
            Direction::Forward => key(),
            // A reply leaves with the VIP as its source. The reverse is what the client sends.
            Direction::Reply => self.rewritten_key_with(key, target).reversed(),
        }
    }

    /// Returns true if `other`, the flow that was found under [`Self::pair_key`], belongs to the
    /// same connection. Another connection may have reused that key.
    #[inline(always)]
    pub fn is_paired_with(&self, key: &FlowKey<A>, target: &Target<A>, other: &Self) -> bool {
        // If the balancer sees the replies, the key of a pair only depends on the flow and its target.
        self.target_and_direction ^ other.target_and_direction == REPLY
            && target.mode().sees_replies()
            && other.pair_key(key, target) == *key
    }

    /// Returns true if `other`, a flow with the same key, belongs to the same connection.
    #[inline(always)]
    pub fn is_same_connection(&self, other: &Self) -> bool {
        (self.generation, self.target_and_direction)
            == (other.generation, other.target_and_direction)
            && (self.peer, self.peer_port) == (other.peer, other.peer_port)
    }

    /// Returns the client's address and port as the server sees them. Only for a forward flow.
    /// `key` is its key.
    #[inline(always)]
    pub fn source_seen_by_server(&self, key: &FlowKey<A>, target: &Target<A>) -> (A, Port) {
        if target.mode().sees_replies() {
            (self.peer, self.peer_port)
        } else {
            (key.source, key.source_port)
        }
    }

    /// Returns the client's address. `key` is the key of this flow.
    #[inline(always)]
    pub fn client_address(&self, key: &FlowKey<A>) -> A {
        match self.direction() {
            Direction::Forward => key.source,
            Direction::Reply => self.peer,
        }
    }
}

/// The target of a connection, and its generation.
#[repr(C)]
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct TargetVersion {
    /// The target.
    pub target: TargetId,
    /// The target's generation when the connection was opened.
    pub generation: Generation,
}

/// The value of PENDING, the half-open table: a flow with an unfinished handshake.
#[repr(C)]
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub struct HalfOpenFlow<A> {
    /// The flow that is added to FLOWS when the handshake ends.
    pub flow: Flow<A>,
    /// In a reply flow, this is the sequence number of the server's SYN+ACK in host order, which
    /// the client must acknowledge. In a forward flow, it stores the servers that the connection
    /// has already tried, as [`PackedServers`](crate::tables::tried::PackedServers). For a probe, it
    /// is the number that the server must acknowledge.
    pub server_sequence: u32,
    /// Arrival time of the SYN, in microseconds since the host started. Wraps after 71 minutes.
    /// It is 0 if neither the algorithm nor the connection log needs it.
    pub syn_time_us: u32,
    /// In a reply flow, this records whether the server has answered or refused. Both flows also
    /// store the [pending header](crate::tables::pending_header) here.
    pub progress: Progress,
}

impl<A: Address> HalfOpenFlow<A> {
    /// Returns the microseconds since the SYN, or 0 if its time was not stored.
    #[inline(always)]
    pub const fn age_us(&self, now_us: u64) -> u32 {
        match self.syn_time_us {
            0 => 0,
            syn => (now_us as u32).wrapping_sub(syn),
        }
    }

    /// Returns true for a reply flow whose source port must not go to another client yet, because the
    /// server has not reacted to the SYN. The server's firewall may still track that SYN, and would
    /// drop the packets of a connection with other sequence numbers. `key` is the key of this flow.
    #[inline(always)]
    pub fn must_keep_port(&self, key: &FlowKey<A>) -> bool {
        self.flow.direction() == Direction::Reply
            && self.progress.0 & (Progress::ANSWERED.0 | Progress::REFUSED.0) == 0
            && self.flow.peer != key.destination
    }

    /// Returns true if this flow has [`Progress::ABANDONED`].
    #[inline(always)]
    pub fn is_abandoned(&self) -> bool {
        self.flow.direction() == Direction::Reply && self.progress.contains(Progress::ABANDONED)
    }

    /// Returns true if this flow reserves the source port of a [probe](crate::policy::probe).
    #[inline(always)]
    pub fn is_probe(&self) -> bool {
        self.is_abandoned() && self.flow.target() == TargetId::NONE
    }
}
