//! The state of all tables in a test case: one client, one balancer, and a service with one server,
//! at any stage of their connection. The comments of many builder methods describe the state that
//! the method sets up.

use std::cell::Cell;
use std::collections::BTreeMap;
use std::net::IpAddr;
use std::rc::Rc;

use lb_common::fake::FakeTables;
use lb_common::policy::probe::reserve_port;
use lb_common::tables::Tables as _;
use lb_common::tables::filter::AddressFilter;
use lb_common::tables::flow::{Direction, Flow, FlowKey, Progress, TargetVersion, Tick};
use lb_common::tables::probe::Reservation;
use lb_common::tables::service::{Listener, Rule, Service, ServiceId};
use lb_common::tables::target::{Generation, Hop, Load, Mode, Snat, Target, TargetId};
use lb_common::tables::timeouts::Timeouts;
use lb_common::tables::tried::PackedServers;
use lb_common::wire::addr::{Address, Ipv4, Mac, Port};

pub use super::addresses::*;
use super::connections::{Connections, Entry, new_handshake};
use super::family::Family;
use super::frame::MacAddress;

/// The content of all tables.
#[derive(Clone, Debug)]
pub struct TableState<A: Address = Ipv4> {
    /// SERVICES.
    pub services: BTreeMap<Listener<A>, Service>,
    /// SLOTS.
    pub slots: BTreeMap<u32, TargetId>,
    /// TARGETS.
    pub targets: BTreeMap<TargetId, Target<A>>,
    /// SNATS.
    pub snats: Vec<Snat<A>>,
    /// GENERATIONS.
    pub generations: BTreeMap<TargetId, Generation>,
    /// PREFIXES, with single addresses only.
    pub rules: BTreeMap<(ServiceId, A), Rule>,
    /// TURNS, the round-robin counter of each service.
    pub turns: BTreeMap<ServiceId, u32>,
    /// The timeouts of closed connections.
    pub timeouts: Timeouts,
    /// FLOWS, PENDING, SOURCES and AFFINITIES. The connection counts in this field are added to the
    /// counts that result from the flows.
    pub connections: Connections<A>,
}

impl<A: Address> TableState<A> {
    /// Returns empty tables.
    #[must_use]
    pub fn empty() -> Self {
        Self {
            services: BTreeMap::new(),
            slots: BTreeMap::new(),
            targets: BTreeMap::new(),
            snats: Vec::new(),
            generations: BTreeMap::new(),
            rules: BTreeMap::new(),
            turns: BTreeMap::new(),
            timeouts: Timeouts::default(),
            connections: Connections::default(),
        }
    }

    /// The connections of the server's target were reset.
    #[must_use]
    pub fn connections_reset(mut self) -> Self {
        let generation = self.generations.entry(TARGET).or_default();
        generation.0 += 1;
        self
    }

    /// The second server is the leader: the slot points to its target.
    #[must_use]
    pub fn leader_changed(mut self) -> Self {
        self.slots.insert(SLOT, SECOND_TARGET);
        self
    }

    /// There is no leader: the slot has no target.
    #[must_use]
    pub fn without_leader(mut self) -> Self {
        self.slots.insert(SLOT, TargetId::NONE);
        self
    }

    /// Changes the server's target.
    ///
    /// # Panics
    /// The target does not exist.
    #[must_use]
    pub fn target(mut self, change: impl FnOnce(&mut Target<A>)) -> Self {
        change(self.targets.get_mut(&TARGET).expect("the target exists"));
        self
    }

    /// Changes the mode of the server's target.
    #[must_use]
    pub fn mode(self, mode: Mode) -> Self {
        self.target(|target| target.mode = mode as u8)
    }

    /// Uses the VIP and its port as SNAT address. If the server opens a connection to the VIP, the
    /// SYN and its reply then have the same addresses and ports.
    #[must_use]
    pub fn with_vip_as_snat(mut self) -> Self {
        let listener_as_snat = |listener: &Listener<A>| Snat {
            address: listener.address,
            first_port: listener.port.number(),
            port_count: 1,
        };
        self.snats = self.services.keys().map(listener_as_snat).collect();
        self
    }

    /// Allows retries on other servers.
    #[must_use]
    pub fn with_retries(self, retries: u8) -> Self {
        self.service(|service| service.options = service.options.with_retries(retries))
    }

    /// Sets the servers that the connections in PENDING have already tried. A forward flow stores
    /// them in `server_sequence`.
    #[must_use]
    pub fn tried(mut self, servers: &[TargetId]) -> Self {
        let servers = servers.iter();
        let tried = servers.fold(PackedServers::default(), |tried, id| tried.with(*id));
        for pending in self.connections.pending.values_mut() {
            if pending.flow.direction() == Direction::Forward {
                pending.server_sequence = tried.0;
            }
        }
        self
    }

    /// Changes all services.
    #[must_use]
    pub fn service(mut self, change: impl Fn(&mut Service)) -> Self {
        self.services.values_mut().for_each(change);
        self
    }

    /// Adds open connections to the server's target, without flows.
    #[must_use]
    pub fn with_open_connections(mut self, open: u32) -> Self {
        self.connections.open = [(TARGET, open), (TargetId::NONE, open)].into();
        self.connections.open_by_service = [(SERVICE, open)].into();
        self
    }

    /// Returns the key of a flow's other direction.
    #[must_use]
    pub fn pair_key(&self, key: &FlowKey<A>, flow: &Flow<A>) -> FlowKey<A> {
        flow.pair_key(key, &self.targets[&flow.target()])
    }

    /// Returns the connections without times.
    #[must_use]
    pub fn expected_connections(&self) -> Connections<A> {
        self.connections
            .clone()
            .with_counts(&self.targets)
            .without_times()
    }

    /// Adds all addresses to the filter ADDRESSES: services, SNAT addresses, servers (which may be
    /// on this host), and the destinations of connections.
    pub fn add_to_filter(&self, filter: &mut AddressFilter) {
        let Connections { flows, pending, .. } = &self.connections;
        for listener in self.services.keys() {
            filter.add_listener(listener);
        }
        for snat in &self.snats {
            filter.add_snat(snat);
        }
        for target in self.targets.values() {
            filter.add_address(target.server);
        }
        for key in flows.keys().chain(pending.keys()) {
            filter.add_listener(&Listener::new(key.destination, key.destination_port));
        }
    }

    /// Returns this state in tables for tests without a kernel.
    #[must_use]
    pub fn to_fake_tables(&self) -> FakeTables<A> {
        let mut addresses = AddressFilter::EMPTY;
        self.add_to_filter(&mut addresses);
        let addresses = Some(addresses);
        let Self {
            services,
            slots,
            targets,
            snats,
            generations,
            rules,
            turns,
            timeouts,
            connections,
        } = self.clone();
        let Connections {
            flows,
            pending,
            sources,
            affinities,
            open,
            open_by_service,
        } = connections.with_counts(&targets);
        let tables = FakeTables {
            addresses,
            services,
            slots,
            targets,
            snats,
            generations,
            rules,
            timeouts,
            flows_max: FLOWS_MAX,
            connections_max: CONNECTIONS_MAX,
            ..FakeTables::default()
        };
        *tables.turns.borrow_mut() = turns;
        *tables.half_open.borrow_mut() = pending;
        let numbers = flows.iter().map(|(key, flow)| (*key, acknowledgment(flow)));
        *tables.acknowledgments.borrow_mut() = cells(numbers.collect());
        *tables.flows.borrow_mut() = cells(flows);
        *tables.sources.borrow_mut() = cells(sources);
        *tables.affinities.borrow_mut() = affinities;
        let load = |open| Load {
            connections: open,
            handshake_time_us: 0,
        };
        let loads = open.into_iter().map(|(id, open)| (id, load(open)));
        *tables.loads.borrow_mut() = loads.collect();
        *tables.service_connections.borrow_mut() = open_by_service;
        tables
    }
}

/// Returns the acknowledgment number with which a flow is installed: the client has sent its SYN with
/// the sequence number 1000, and the server with 5000.
pub(super) const fn acknowledgment<A: Address>(flow: &Flow<A>) -> u32 {
    match flow.direction() {
        Direction::Forward => 5001,
        Direction::Reply => 1001,
    }
}

fn cells<K: Ord, V>(values: BTreeMap<K, V>) -> BTreeMap<K, Rc<Cell<V>>> {
    let cells = values.into_iter();
    cells
        .map(|(key, value)| (key, Rc::new(Cell::new(value))))
        .collect()
}

impl TableState {
    /// One service with one server, without connections.
    #[must_use]
    pub fn new() -> Self {
        let listener = Listener::new(Ipv4::map_address(VIP.0), Port::new(VIP.1));
        let service = Service {
            id: SERVICE,
            first_slot: SLOT,
            slot_count: 1,
            member_count: 2,
            ..Service::default()
        };
        let snat = Snat {
            address: Ipv4::map_address(SNAT.0),
            first_port: SNAT_PORTS.0,
            port_count: SNAT_PORTS.1,
        };
        Self {
            services: [(listener, service)].into(),
            slots: [
                (SLOT, TARGET),
                (SLOT + 1, TARGET),
                (SLOT + 2, SECOND_TARGET),
            ]
            .into(),
            targets: [
                (TARGET, target(SERVER, SERVER_MAC)),
                (SECOND_TARGET, target(SECOND_SERVER, SECOND_SERVER_MAC)),
            ]
            .into(),
            snats: vec![snat],
            generations: [(TARGET, Generation(7)), (SECOND_TARGET, Generation(1))].into(),
            ..Self::empty()
        }
    }

    /// The client's SYN was forwarded.
    #[must_use]
    pub fn opened(self) -> Self {
        self.pending(Progress::default(), 0)
    }

    /// The server's SYN+ACK with this sequence number was forwarded.
    #[must_use]
    pub fn answered(self, sequence: u32) -> Self {
        self.pending(Progress::ANSWERED, sequence)
    }

    /// The client's SYN was forwarded, and the server has answered with this progress and sequence
    /// number.
    #[must_use]
    pub fn pending(mut self, answered: Progress, server_sequence: u32) -> Self {
        let (forward, reply) = self.pair();
        let (forward, mut reply) = (new_handshake(forward), new_handshake(reply));
        reply.1.progress = answered;
        reply.1.server_sequence = server_sequence;
        self.connections.pending.extend([forward, reply]);
        self
    }

    /// The handshake is finished.
    #[must_use]
    pub fn established(self) -> Self {
        self.progressed(Progress::default())
    }

    /// The handshake is finished, and the connection has this progress.
    #[must_use]
    pub fn progressed(mut self, progress: Progress) -> Self {
        let (mut forward, reply) = self.pair();
        forward.1 = forward.1.with_progress(progress);
        self.connections.flows.extend([forward, reply]);
        self
    }

    /// Fills FLOWS with connections of another client until only `free_entries` entries are free.
    #[must_use]
    pub fn with_room_for(mut self, free_entries: usize) -> Self {
        let missing = FLOWS_MAX - free_entries - self.connections.flows.len();
        for port in 1..=missing as u16 {
            let (forward, _) = self.pair_of(TARGET, (OTHER_CLIENT, port), port);
            self.connections.flows.extend([forward]);
        }
        self
    }

    /// Closed connections expire immediately.
    #[must_use]
    pub const fn with_short_timeouts(mut self) -> Self {
        self.timeouts = Timeouts {
            fin: 1,
            rest: 1,
            reset: 1,
            half_open: 1,
        };
        self
    }

    /// A connection of another client uses the preferred source port and has this progress.
    #[must_use]
    pub fn with_port_taken_and_progress(mut self, progress: Progress) -> Self {
        let (mut forward, reply) = self.pair_of(TARGET, (OTHER_CLIENT, CLIENT.1), SNAT.1);
        forward.1 = forward.1.with_progress(progress);
        self.connections.flows.extend([forward, reply]);
        self
    }

    /// Removes the client's forward flow from PENDING.
    #[must_use]
    pub fn without_forward_half(mut self) -> Self {
        let (forward, _) = self.pair();
        self.connections.pending.remove(&forward.0);
        self
    }

    /// Removes the client's reply flow from PENDING.
    #[must_use]
    pub fn without_reply_half(mut self) -> Self {
        let (_, reply) = self.pair();
        self.connections.pending.remove(&reply.0);
        self
    }

    /// A handshake of another client uses the preferred source port.
    #[must_use]
    pub fn with_port_reserved(mut self) -> Self {
        let (forward, reply) = self.pair_of(TARGET, (OTHER_CLIENT, CLIENT.1), SNAT.1);
        let entries = [forward, reply].map(new_handshake);
        self.connections.pending.extend(entries);
        self
    }

    /// The client has left the server without an answer, and its source port is still reserved.
    #[must_use]
    pub fn with_port_abandoned(mut self) -> Self {
        let (_, reply) = self.pair();
        let (key, mut reply) = new_handshake(reply);
        reply.progress = Progress::ABANDONED;
        self.connections.pending.insert(key, reply);
        self
    }

    /// A probe of the path check has the client's source port, and expects this `acknowledgment`.
    #[must_use]
    pub fn with_probe(mut self, acknowledgment: u32, progress: Progress) -> Self {
        let (_, (key, _)) = self.pair();
        let tables = FakeTables::<Ipv4>::default();
        let reservation = Reservation {
            key,
            acknowledgment,
        };
        assert!(reserve_port(&tables, &reservation, Tick(0)));
        let mut entry = *tables.half_open(&key).expect("it was just inserted");
        entry.progress = entry.progress.with(progress);
        self.connections.pending.insert(key, entry);
        self
    }

    /// A connection of another client uses the preferred source port.
    #[must_use]
    pub fn with_port_taken(mut self) -> Self {
        let (forward, reply) = self.pair_of(TARGET, (OTHER_CLIENT, CLIENT.1), SNAT.1);
        self.connections.flows.extend([forward, reply]);
        self
    }

    /// The client's SYN was forwarded with source port `port`.
    #[must_use]
    pub fn opened_from(mut self, port: u16) -> Self {
        let (forward, reply) = self.pair_of(TARGET, CLIENT, port);
        let entries = [forward, reply].map(new_handshake);
        self.connections.pending.extend(entries);
        self
    }

    /// The client's SYN was forwarded to the second server.
    #[must_use]
    pub fn opened_to_second_server(mut self) -> Self {
        let (forward, reply) = self.pair_of(SECOND_TARGET, CLIENT, SNAT.1);
        self.connections.pending = [forward, reply].map(new_handshake).into();
        self
    }

    /// Returns the two flows of the client's connection to the server. A server on this host sees
    /// the client's own address.
    #[must_use]
    pub fn pair(&self) -> (Entry, Entry) {
        match self.targets[&TARGET].mode() {
            Mode::Local => self.pair_via(TARGET, CLIENT, CLIENT),
            Mode::Nat | Mode::Dsr | Mode::Ipip => self.pair_of(TARGET, CLIENT, SNAT.1),
        }
    }

    /// Returns the forward and the reply flow of `client`'s connection to `target`, with source
    /// port `port` of the SNAT address.
    #[must_use]
    pub fn pair_of(&self, target: TargetId, client: (IpAddr, u16), port: u16) -> (Entry, Entry) {
        self.pair_via(target, client, (SNAT.0, port))
    }

    /// Same as [`pair_of`](Self::pair_of), with any source address and port.
    #[must_use]
    pub fn pair_via(
        &self,
        id: TargetId,
        client: (IpAddr, u16),
        snat: (IpAddr, u16),
    ) -> (Entry, Entry) {
        let target = self.targets[&id];
        let forward: FlowKey<Ipv4> = key(client, VIP);
        let server = (target.server.into(), target.port.number());
        let reply = key(server, snat);
        let target_version = TargetVersion {
            target: id,
            generation: self.generations[&id],
        };
        let flow = |key: &FlowKey<Ipv4>, rewrite: FlowKey<Ipv4>, direction| {
            Flow::new(
                key,
                &rewrite,
                direction,
                target_version,
                hop(CLIENT_MAC),
                Tick(0),
            )
        };
        let (forward_rewrite, reply_rewrite) = (reply.reversed(), forward.reversed());
        let forward_flow = flow(&forward, forward_rewrite, Direction::Forward);
        let reply_flow = flow(&reply, reply_rewrite, Direction::Reply);
        ((forward, forward_flow), (reply, reply_flow))
    }
}

impl Default for TableState {
    fn default() -> Self {
        Self::new()
    }
}

/// Returns the key of packets from `source` to `destination`.
#[must_use]
pub fn key<A: Family>(source: (IpAddr, u16), destination: (IpAddr, u16)) -> FlowKey<A> {
    FlowKey {
        source: A::map_address(source.0),
        destination: A::map_address(destination.0),
        source_port: Port::new(source.1),
        destination_port: Port::new(destination.1),
    }
}

/// Returns the next hop for `neighbour`, through the NIC on which packets arrive.
#[must_use]
pub fn hop(neighbour: MacAddress) -> Hop {
    Hop {
        destination: Mac::from(neighbour),
        source: Mac::from(BALANCER_MAC),
        ifindex: NIC,
    }
}

/// Returns a target for a server.
#[must_use]
pub fn target(server: (IpAddr, u16), mac: MacAddress) -> Target<Ipv4> {
    Target {
        server: Ipv4::map_address(server.0),
        tunnel_source: Ipv4::map_address(TUNNEL),
        port: Port::new(server.1),
        vip: Ipv4::map_address(VIP.0),
        vip_port: Port::new(VIP.1),
        snat_count: 1,
        proxy_version: 0,
        service: SERVICE,
        hop: hop(mac),
        weight: 1,
        accepts_connections: 1,
        ..Target::default()
    }
}
