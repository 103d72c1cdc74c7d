//! A model of a balancer with its clients and servers, and all events that can happen in it. It has
//! few clients, few servers and very few ports, so that conflicts are frequent.

use std::collections::BTreeMap;

use lb_common::fake::{FakePacket, FakeTables, process};
use lb_common::packet::nat::PartialChecksum;
use lb_common::tables::flow::{Direction, Flow, FlowKey, Progress, Tick};
use lb_common::tables::layout::read_from;
use lb_common::tables::service::{Algorithm, Listener, Options, Service, ServiceId};
use lb_common::tables::target::{Generation, Hop, Mode, Snat, Target, TargetId};
use lb_common::tables::verdict::{PacketAction, Verdict};
use lb_common::wire::addr::{Mac, Port};
use lb_common::wire::eth::EthernetHeader;
use lb_common::wire::tcp::Flags;
use proptest::prelude::*;

use super::frame::{self, Family, Segment, frame, key, segment};

pub const CLIENTS: u8 = 6;
/// Number of targets of each service.
const TARGETS: u32 = 3;
/// Total number of targets. The IDs of the first service's targets come first. Both services use
/// the same servers.
pub const ALL_TARGETS: u32 = 2 * TARGETS;
/// Number of client addresses. Some addresses are shared by two clients.
const SOURCES: u8 = 4;
/// Number of ports of each SNAT address. Together, there are fewer ports than clients.
const PORTS: u16 = 2;
const SNATS: [[u8; 4]; 2] = [[10, 0, 0, 101], [10, 0, 0, 102]];
const SLOTS: u32 = 4;
const VIP: [u8; 4] = [10, 0, 0, 100];

/// Servers only send sequence numbers above this one, so any smaller ACK number is wrong.
const FIRST_SEQUENCE: u32 = 7 << 20;

/// Settings of the model. The default is Maglev and NAT without limits.
#[derive(Clone, Copy, Debug, Default)]
pub struct Setup {
    pub algorithm: Algorithm,
    pub modes: [Mode; TARGETS as usize],
    /// Affinity timeout in ticks.
    pub affinity: u32,
    /// Connection limit of each target. For this limit and the following ones, 0 means no limit.
    pub target_max: u32,
    pub service_max: u32,
    pub source_max: u32,
    /// Rate limit of a client address: microseconds between two new connections.
    pub source_interval: u32,
    pub connections_max: u32,
    /// Rejected connections get no answer.
    pub silent: bool,
    /// Number of other servers that are tried after a refusal.
    pub retries: u8,
    /// Connections without a server wait in the agent's queue.
    pub queue: bool,
}

/// Returns random settings.
pub fn setup() -> impl Strategy<Value = Setup> {
    let algorithm = (0_u8..6).prop_map(Algorithm::from_number);
    let mode = || prop_oneof![4 => Just(Mode::Nat), 1 => Just(Mode::Dsr)];
    let limit = |max: u32| prop_oneof![3 => Just(0), 1 => 1..=max];
    (
        algorithm,
        [mode(), mode(), mode()],
        limit(20),
        limit(2),
        limit(4),
        limit(2),
        limit(1000),
        limit(5),
        (any::<bool>(), 0_u8..=3),
    )
        .prop_map(
            |(
                algorithm,
                modes,
                affinity,
                target_max,
                service_max,
                source_max,
                source_interval,
                connections_max,
                (silent, retries),
            )| Setup {
                algorithm,
                modes,
                affinity,
                target_max,
                service_max,
                source_max,
                source_interval,
                connections_max,
                silent,
                retries,
                queue: false,
            },
        )
}

/// An event.
#[derive(Clone, Debug)]
pub enum Event {
    /// A client sends a packet to the VIP.
    Client(u8, Flags, Acknowledgment),
    /// The server answers the last packet that it got from the client with this number.
    Server(u8, Flags),
    /// The client's next packets come through the router with this number.
    Reroute(u8, u8),
    /// The connections of a target are reset.
    ResetConnections(u32),
    /// A target starts or stops accepting new connections.
    Accept(u32, bool),
    /// A slot of a service gets another target, or none.
    Slot(ServiceId, u32, u32),
    /// The agent removes connections that are closed or stale.
    Reap,
    /// The agent removes one idle connection.
    ReapOne(usize),
    /// The capacity of FLOWS changes.
    FlowsMax(usize),
    /// PENDING is full, and evicts one entry.
    Evict(usize),
    /// This number of microseconds passes.
    Wait(u64),
}

/// The acknowledgment number of a client's packet.
#[derive(Clone, Copy, Debug)]
pub enum Acknowledgment {
    /// The number that acknowledges the server's last packet.
    Right,
    /// A number that no server has sent.
    Wrong(u32),
}

/// Returns a random event. The weights are such that many connections are established.
pub fn event() -> impl Strategy<Value = Event> {
    let client = 0..CLIENTS;
    let target = 1..=ALL_TARGETS;
    let client_flags = prop_oneof![
        4 => Just(Flags::SYN),
        5 => Just(Flags::ACK),
        2 => Just(Flags::FIN | Flags::ACK),
        1 => Just(Flags::RST),
        1 => any::<u8>().prop_map(Flags),
    ];
    let server_flags = prop_oneof![
        6 => Just(Flags::SYN | Flags::ACK),
        2 => Just(Flags::ACK),
        2 => Just(Flags::FIN | Flags::ACK),
        1 => Just(Flags::RST | Flags::ACK),
        1 => any::<u8>().prop_map(Flags),
    ];
    let number = prop_oneof![
        6 => Just(Acknowledgment::Right),
        1 => (0..FIRST_SEQUENCE).prop_map(Acknowledgment::Wrong),
    ];
    prop_oneof![
        12 => (client.clone(), client_flags, number).prop_map(|(c, f, n)| Event::Client(c, f, n)),
        10 => (client.clone(), server_flags).prop_map(|(c, f)| Event::Server(c, f)),
        1 => (client, any::<u8>()).prop_map(|(client, router)| Event::Reroute(client, router)),
        1 => target.clone().prop_map(Event::ResetConnections),
        1 => (target, any::<bool>()).prop_map(|(t, accept)| Event::Accept(t, accept)),
        1 => (1_u16..=2, 0..SLOTS, 0..=TARGETS)
            .prop_map(|(service, slot, target)| Event::Slot(ServiceId(service), slot, target)),
        1 => Just(Event::Reap),
        1 => any::<usize>().prop_map(Event::ReapOne),
        1 => (0_usize..12).prop_map(Event::FlowsMax),
        1 => any::<usize>().prop_map(Event::Evict),
        1 => prop_oneof![4 => 0_u64..3000, 1 => Just(1_000_000)].prop_map(Event::Wait),
    ]
}

/// A packet before and after it was processed.
pub struct PacketTrace<A: Family> {
    /// The packet when it arrived.
    pub before: Segment<A>,
    /// The verdict.
    pub verdict: Verdict,
    /// The packet afterwards.
    pub after: Segment<A>,
    /// The Ethernet address that the packet is sent to.
    pub next_hop: Mac,
}

/// The current state of the model.
pub struct Model<A: Family> {
    pub tables: FakeTables<A>,
    pub setup: Setup,
    /// The router that each client's packets come through.
    routers: BTreeMap<u8, Mac>,
    /// For each key that a client has used, the router that the last packet came from.
    pub last_routers: BTreeMap<FlowKey<A>, Mac>,
    /// Key of the last packet that each client's server has received.
    last_forwarded: BTreeMap<u8, FlowKey<A>>,
    /// Sequence number of the next packet from the server to each client.
    sequence: BTreeMap<u8, u32>,
    pub now: Tick,
}

impl<A: Family> Model<A> {
    pub fn new(setup: Setup) -> Self {
        let mut tables = FakeTables {
            flows_max: 8,
            connections_max: match setup.connections_max {
                0 => u32::MAX,
                limit => limit,
            },
            ..FakeTables::default()
        };
        for id in [ServiceId(1), ServiceId(2)] {
            let listener = Listener::new(A::ending_in(VIP), port_of(id));
            tables.services.insert(listener, service(id, setup));
            for (number, mode) in (1..).zip(setup.modes) {
                let target = target(number, id, mode, setup);
                tables.targets.insert(target_of(id, number), target);
                let member = first_slot(id) + SLOTS + number - 1;
                tables.slots.insert(member, target_of(id, number));
            }
            let slots = 0..SLOTS;
            tables.slots.extend(
                slots.map(|slot| (first_slot(id) + slot, target_of(id, slot % TARGETS + 1))),
            );
        }
        tables.snats = SNATS
            .map(|snat| Snat {
                address: A::ending_in(snat),
                first_port: 2000,
                port_count: PORTS,
            })
            .to_vec();
        Self {
            tables,
            setup,
            routers: BTreeMap::new(),
            last_routers: BTreeMap::new(),
            last_forwarded: BTreeMap::new(),
            sequence: BTreeMap::new(),
            now: Tick(0),
        }
    }

    /// Creates a model and applies these events to it.
    pub fn after(setup: Setup, history: &[Event]) -> Self {
        let mut model = Self::new(setup);
        for event in history {
            model.apply(event);
        }
        model
    }

    /// Applies an event. If the event is a packet, returns the packet before and after processing.
    pub fn apply(&mut self, event: &Event) -> Option<PacketTrace<A>> {
        self.now.0 += 1;
        match *event {
            Event::Client(client, flags, number) => {
                let acknowledgment = match number {
                    Acknowledgment::Right => self.sequence.get(&client).copied().unwrap_or(0),
                    Acknowledgment::Wrong(number) => number,
                };
                // A RST needs the number that the server acknowledges.
                let sequence = 1000 + u32::from(flags.intersects(Flags::RST));
                let packet = segment::<A>(&client_key(client), flags, sequence, acknowledgment);
                let router = self.routers.get(&client).copied().unwrap_or_default();
                self.last_routers.insert(packet.key(), router);
                return Some(self.send(client, packet, router));
            }
            Event::Server(client, flags) => {
                let key = self.last_forwarded.get(&client)?.reversed();
                let sequence = self.sequence.entry(client).or_insert(FIRST_SEQUENCE);
                // Each SYN+ACK has another number. A client that acknowledges an old one has not
                // received the new one.
                let is_syn = u32::from(flags.intersects(Flags::SYN));
                *sequence = sequence.wrapping_add(is_syn << 20);
                let packet = segment::<A>(&key, flags, sequence.wrapping_sub(is_syn), 1001);
                return Some(self.send(client, packet, Mac::default()));
            }
            Event::Reroute(client, router) => {
                self.routers.insert(client, [router; 6].into());
            }
            Event::ResetConnections(target) => self.tables.reset_connections(TargetId(target)),
            Event::Accept(target, accept) => self.accept(target, accept),
            Event::Slot(service, slot, target) => {
                let id = target_of(service, target);
                self.tables.slots.insert(first_slot(service) + slot, id);
            }
            Event::Reap => self.reap(),
            Event::ReapOne(index) => self.reap_one(index),
            Event::FlowsMax(capacity) => self.tables.flows_max = capacity,
            Event::Evict(index) => self.evict(index),
            Event::Wait(time) => {
                let clock = &self.tables.now_us;
                clock.set(clock.get() + time);
                self.now.0 += Tick::from_nanoseconds(time * 1000).0;
            }
        }
        None
    }

    fn send(&mut self, client: u8, packet: Segment<A>, from: Mac) -> PacketTrace<A> {
        let mut buffer = FakePacket::new(&frame::<A>(&packet, from));
        let partial = PartialChecksum::Finish;
        let verdict = process(&mut buffer, &self.tables, partial, self.now).verdict;
        let after = frame::headers::<A>(&buffer.bytes());
        let eth: EthernetHeader = read_from(&buffer.bytes()).expect("the frame has a header");
        if verdict.action() == PacketAction::Transmit && verdict.direction == Direction::Forward {
            self.last_forwarded.insert(client, after.key());
        }
        PacketTrace {
            before: packet,
            verdict,
            after,
            next_hop: eth.destination,
        }
    }

    /// Opens a connection and finishes its handshake. Returns the target, or `None` if the
    /// connection was rejected.
    pub fn connect(&mut self, client: u8) -> Option<TargetId> {
        let syn = Event::Client(client, Flags::SYN, Acknowledgment::Right);
        let opened = self.apply(&syn)?.verdict;
        if opened.action() != PacketAction::Transmit {
            return None;
        }
        self.apply(&Event::Server(client, Flags::SYN | Flags::ACK));
        self.apply(&Event::Client(client, Flags::ACK, Acknowledgment::Right));
        Some(opened.target)
    }

    fn accept(&mut self, target: u32, accept: bool) {
        let target = self.tables.targets.get_mut(&TargetId(target));
        target.expect("the target exists").accepts_connections = u8::from(accept);
    }

    /// Removes all connections that are closed or stale.
    fn reap(&mut self) {
        let is_closed_or_stale = |flow: &Flow<A>| {
            let stale = self.generation(flow.target()) != flow.generation;
            flow.direction() == Direction::Forward && (stale || flow.progress().is_closed())
        };
        for (key, flow) in self.flows() {
            if is_closed_or_stale(&flow) {
                assert!(
                    self.tables
                        .remove_if_idle(&key, self.now.with_low_bit(true))
                );
            }
        }
    }

    fn reap_one(&mut self, index: usize) {
        let flows = self.flows();
        if let Some(index) = index.checked_rem(flows.len()) {
            let (key, _) = flows[index];
            assert!(
                self.tables
                    .remove_if_idle(&key, self.now.with_low_bit(true))
            );
        }
    }

    /// Returns all entries of FLOWS.
    pub fn flows(&self) -> Vec<(FlowKey<A>, Flow<A>)> {
        let flows = self.tables.flows.borrow();
        flows.iter().map(|(key, flow)| (*key, flow.get())).collect()
    }

    fn evict(&mut self, index: usize) {
        let mut pending = self.tables.half_open.borrow_mut();
        if let Some(index) = index.checked_rem(pending.len()) {
            let key = *pending.keys().nth(index).expect("the index is in range");
            pending.remove(&key);
        }
    }

    pub fn generation(&self, id: TargetId) -> Generation {
        let generations = &self.tables.generations;
        generations.get(&id).copied().unwrap_or_default()
    }

    /// Returns the key that the packets of a flow have after they are rewritten.
    pub fn rewrite(&self, key: &FlowKey<A>, flow: &Flow<A>) -> FlowKey<A> {
        flow.rewritten_key(key, &self.tables.targets[&flow.target()])
    }

    /// Returns true if the server's packets pass through the balancer.
    pub fn sees_replies(&self, flow: &Flow<A>) -> bool {
        self.tables.targets[&flow.target()].mode().sees_replies()
    }

    /// Returns the key of a flow's pair, which is the flow for the opposite direction.
    pub fn pair_key(&self, key: &FlowKey<A>, flow: &Flow<A>) -> FlowKey<A> {
        self.rewrite(key, flow).reversed()
    }

    /// Returns the progress marks (FIN, RST) of a client's connection, if it is in FLOWS.
    pub fn progress(&self, client: u8) -> Option<Progress> {
        let flow = self.tables.flow_at(&client_key(client))?;
        Some(flow.progress())
    }
}

fn service(id: ServiceId, setup: Setup) -> Service {
    Service {
        id,
        first_slot: first_slot(id),
        slot_count: SLOTS,
        member_count: TARGETS,
        algorithm: setup.algorithm as u8,
        affinity_timeout: setup.affinity,
        connections_max: setup.service_max,
        source_connections_max: setup.source_max,
        source_interval_us: setup.source_interval,
        source_burst: 2,
        options: Options::default()
            .with(Options::DROP_FULL, setup.silent)
            .with(Options::DROP_NO_TARGET, setup.silent)
            .with(Options::QUEUE, setup.queue)
            .with_retries(setup.retries),
    }
}

fn target<A: Family>(id: u32, service: ServiceId, mode: Mode, setup: Setup) -> Target<A> {
    Target {
        server: A::ending_in([10, 0, 1, id as u8]),
        port: Port::new(9000),
        vip: A::ending_in(VIP),
        vip_port: port_of(service),
        snat_count: SNATS.len() as u8,
        proxy_version: 0,
        service,
        weight: id as u16,
        connections_max: setup.target_max,
        mode: mode as u8,
        accepts_connections: 1,
        hop: Hop {
            destination: [id as u8; 6].into(),
            ..Hop::default()
        },
        ..Target::default()
    }
}

/// Returns the first slot of a service.
fn first_slot(service: ServiceId) -> u32 {
    u32::from(service.0 - 1) * (SLOTS + TARGETS)
}

/// Returns the ID of a service's target with this number. Number 0 gives [`TargetId::NONE`].
fn target_of(service: ServiceId, number: u32) -> TargetId {
    match number {
        0 => TargetId::NONE,
        _ => TargetId(u32::from(service.0 - 1) * TARGETS + number),
    }
}

/// Returns the port of a service.
fn port_of(service: ServiceId) -> Port {
    Port::new(8079 + service.0)
}

/// Returns the service of a client. Only the last client uses the second service.
pub fn service_of(client: u8) -> ServiceId {
    ServiceId(1 + u16::from(client + 1 == CLIENTS))
}

/// Returns the key of a client's packets. The ports are chosen so that all clients prefer the same
/// SNAT port.
pub fn client_key<A: Family>(client: u8) -> FlowKey<A> {
    let port = 40_000 + u16::from(client / SOURCES) * PORTS;
    let vip = (VIP, port_of(service_of(client)).number());
    key(([10, 0, 2, client % SOURCES], port), vip)
}
