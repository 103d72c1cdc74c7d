//! Random tables and packets from a seed, for cases that the rows do not cover.

use std::net::{IpAddr, Ipv4Addr};

use lb_common::tables::flow::{Direction, FlowKey, Progress};
use lb_common::tables::packed::Packing;
use lb_common::tables::service::{Algorithm, Options, Rule, Service};
use lb_common::tables::target::{Generation, Mode, TargetId};
use lb_common::wire::proxy_header::Version;

use super::connections::Connections;
use super::family::Family;
use super::frame::{
    ACK, Checksum, ETH, FIN, HEADERS6, IP, IP6, Leg, PSH, RST, SYN, TCP, Tcp, segment,
    set_ip_checksum, set_tcp_checksum,
};
use super::icmp_message::{
    ECHO, ICMP_HEADER, Icmp, PARAMETER_PROBLEM, PORT_UNREACHABLE, TIME_EXCEEDED, TOO_BIG,
    UNREACHABLE, message, quote, set_icmp_checksum,
};
use super::kernel::FRAME_MAX;
use super::send_proxy::with_pending_header;
use super::table_state::{
    CLIENT, CLIENT_MAC, FLOWS_MAX, FROM_CLIENT, FROM_SERVER, NIC, OTHER_CLIENT, SECOND_TARGET,
    SERVER, SERVICE, SLOT, TARGET, TableState, VIP,
};

/// A random number generator (SplitMix64). The numbers for a seed never change.
#[derive(Clone, Debug)]
pub struct Random(u64);

impl Random {
    /// Creates a generator with this seed.
    #[must_use]
    pub fn new(seed: u64) -> Self {
        Self(seed)
    }

    /// Returns the next number.
    pub fn next_u64(&mut self) -> u64 {
        self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let z = (self.0 ^ (self.0 >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        let z = (z ^ (z >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        z ^ (z >> 31)
    }

    /// Returns a number less than `limit`, which must not be 0.
    pub fn below(&mut self, limit: usize) -> usize {
        (self.next_u64() % limit as u64) as usize
    }

    /// Returns true with a probability of 1 in `times`.
    pub fn once_in(&mut self, times: usize) -> bool {
        self.below(times) == 0
    }

    /// Returns one of `choices`, which must not be empty.
    pub fn one_of<T: Copy>(&mut self, choices: &[T]) -> T {
        choices[self.below(choices.len())]
    }

    fn byte(&mut self) -> u8 {
        self.next_u64() as u8
    }
}

/// Returns random tables.
#[must_use]
pub fn random_tables(random: &mut Random) -> TableState {
    let mode = random.one_of(&[Mode::Nat, Mode::Nat, Mode::Nat, Mode::Local]);
    let tables = TableState::new().mode(mode).target(|target| {
        target.hop.ifindex = random.one_of(&[NIC, NIC, 7]);
    });
    let tables = match random.below(10) {
        0 => tables,
        8 | 9 => change_mode(random, tables),
        1 if random.once_in(4) => tables.pending(Progress::REFUSED, 0),
        1 => tables.opened(),
        2 => tables.answered(random.one_of(&[5000, u32::MAX, 0])),
        3 => tables.answered(5000).without_reply_half(),
        4 => tables.answered(5000).without_forward_half(),
        5 if mode == Mode::Nat && random.once_in(3) => tables.with_probe(1001, Progress(0)),
        5 => tables.with_port_reserved(),
        6 => tables.with_port_taken(),
        _ => tables.progressed(random.one_of(&[
            Progress(0),
            Progress::CLIENT_FIN,
            Progress::SERVER_FIN.with(Progress::SERVER_CLOSED_FIRST),
            Progress::CLIENT_FIN.with(Progress::SERVER_FIN),
            Progress::RESET,
        ])),
    };
    let mut tables = tables.with_retries(random.one_of(&[0, 1, 3]));
    if random.once_in(4) && tables.targets[&TARGET].mode().sees_replies() {
        let version = random.one_of(&[Version::V1, Version::V2]);
        tables = tables.target(|target| target.proxy_version = version as u8);
        tables = with_pending_header(tables, version, 28, random.one_of(&[0, 0, 99]));
    }
    let free_entries = random.below(5);
    if random.once_in(3) && tables.connections.flows.len() + free_entries <= FLOWS_MAX {
        return change_tables(random, tables.with_room_for(free_entries));
    }
    change_tables(random, tables)
}

/// Changes the tables at random, as the agent could do.
#[must_use]
pub fn change_tables<A: Family>(random: &mut Random, mut tables: TableState<A>) -> TableState<A> {
    match random.below(12) {
        0 => tables.connections_reset(),
        1 => tables.connections_reset().leader_changed(),
        2 => tables.leader_changed(),
        3 if random.once_in(2) => tables.without_leader(),
        4 => {
            tables.slots.insert(SLOT, TARGET);
            tables
        }
        5 if random.once_in(2) => {
            tables.snats[0].port_count = random.one_of(&[0, 1, 2, 31_744]);
            tables
        }
        6 => change_service(random, tables),
        7 => tables.target(|target| {
            target.accepts_connections = random.one_of(&[0, 1]);
            target.connections_max = random.one_of(&[0, 0, 1, 2]);
        }),
        8 if random.once_in(2) => change_mode(random, tables),
        9 if random.once_in(4) => {
            let open = random.one_of(&[0, 1, super::table_state::CONNECTIONS_MAX]);
            tables.connections.open.insert(TargetId::NONE, open);
            tables
        }
        11 if random.once_in(4) => {
            for flow in tables.connections.flows.values_mut() {
                flow.generation = Generation::HELD;
            }
            tables
        }
        10 if random.once_in(4) => tables.with_vip_as_snat(),
        _ => tables,
    }
}

/// Changes the mode and the MTU of the target. The mode does not change if there are connections.
fn change_mode<A: Family>(random: &mut Random, tables: TableState<A>) -> TableState<A> {
    let mode = random.one_of(&[Mode::Nat, Mode::Local, Mode::Dsr, Mode::Ipip, Mode::Ipip]);
    let mtu = random.one_of(&[0, 1500, 120, 60, 1]);
    let Connections { flows, pending, .. } = &tables.connections;
    let tables = if flows.is_empty() && pending.is_empty() {
        tables.mode(mode)
    } else {
        tables
    };
    tables.target(|target| target.mtu = mtu)
}

/// Changes the configuration of the service. Avoids settings that make the result depend on random
/// numbers or on the time.
fn change_service<A: Family>(random: &mut Random, mut tables: TableState<A>) -> TableState<A> {
    for service in tables.services.values_mut() {
        let algorithms = [
            Algorithm::Maglev,
            Algorithm::SourceHash,
            Algorithm::RoundRobin,
        ];
        let packing = Packing::for_targets(random.one_of(&[0, 0, 2, 3]));
        service.algorithm = Service::encode_algorithm(random.one_of(&algorithms), packing);
        service.slot_count = random.one_of(&[0, 1, 1, 2]);
        service.connections_max = random.one_of(&[0, 0, 1]);
        service.source_connections_max = random.one_of(&[0, 0, 1]);
        service.source_interval_us = random.one_of(&[0, 0, u32::MAX]);
        service.source_burst = 1;
        service.affinity_timeout = random.one_of(&[0, 0, u32::MAX]);
        let options = Options(random.one_of(&[0, 0, 1, 2, 4, 12]));
        let options = options.with_retries(random.one_of(&[0, 1, 3]));
        service.options = options.with(Options::QUEUE, random.once_in(4));
    }
    let source = A::map_address(random.one_of(&[CLIENT.0, OTHER_CLIENT]));
    let rule = random.one_of(&[Rule::ALLOW, Rule::DENY]);
    tables.rules.insert((SERVICE, source), rule);
    tables
}

/// Returns a random packet for tables with these connections.
#[must_use]
pub fn packet<A: Family>(random: &mut Random, connections: &Connections<A>) -> Vec<u8> {
    let (leg, expected_ack) = choose_leg(random, connections);
    let header = if leg.source.0.is_ipv4() { IP } else { IP6 };
    let mut frame = if random.once_in(5) {
        let mut frame = icmp(random, leg, header).build();
        if random.once_in(3) {
            mutate_icmp(random, &mut frame, header);
        }
        frame
    } else {
        tcp(random, leg, expected_ack).build()
    };
    if random.once_in(3) {
        for _ in 0..=random.below(3) {
            mutate(random, &mut frame, header);
        }
    }
    if random.once_in(6) && frame.len() >= ETH {
        for _ in 0..random.one_of(&[1, 1, 2, 3]) {
            let tag = [0x81, 0x00, random.byte(), random.byte()];
            frame.splice(12..12, random.one_of(&[tag, tag, [0x88, 0xa8, 0, 7]]));
        }
    }
    frame.truncate(FRAME_MAX);
    frame
}

/// Returns the SYN of a random connection. Often, the connection already exists.
#[must_use]
pub fn syn<A: Family>(random: &mut Random, connections: &Connections<A>) -> Vec<u8> {
    let (leg, _) = choose_leg(random, connections);
    segment(leg, SYN).build()
}

/// Returns an ICMP message, usually an error about a packet in the opposite direction of `leg`.
fn icmp(random: &mut Random, leg: Leg, header: usize) -> Icmp {
    let any = (random.byte(), random.byte());
    let kind = random.one_of(&[
        TOO_BIG,
        TOO_BIG,
        UNREACHABLE,
        PORT_UNREACHABLE,
        TIME_EXCEEDED,
        PARAMETER_PROBLEM,
        ECHO,
        [any; 2],
    ]);
    let answer = Leg {
        source: leg.destination,
        destination: leg.source,
        ..leg
    };
    let quoted = tcp(random, answer, None);
    let short_length = header + random.one_of(&[0, 7, 8, 9, 20]);
    let full_length = quoted.build().len() - ETH;
    let length = random.one_of(&[short_length, short_length, full_length, header + 8]);
    let router = random.one_of(&[leg.source, leg.source, leg.destination]);
    let is_misaddressed = random.once_in(16);
    let error_leg = Leg {
        source: router,
        destination: if is_misaddressed {
            leg.source
        } else {
            leg.destination
        },
        ..leg
    };
    message(error_leg, kind, &quote(&quoted, length))
        .mtu(random.one_of(&[0, 68, 1280, 1400, u16::MAX]))
        .ttl(random.one_of(&[64, 64, 64, 64, 255, 2, 1, 0]))
}

/// Returns a random leg, usually that of an existing connection. For an unfinished handshake, also
/// returns the acknowledgment number that finishes it.
fn choose_leg<A: Family>(random: &mut Random, connections: &Connections<A>) -> (Leg, Option<u32>) {
    let Connections { flows, pending, .. } = connections;
    let flow_count = flows.len() + pending.len();
    if flow_count == 0 || random.once_in(4) {
        return (random_leg::<A>(random), None);
    }
    let at = random.below(flow_count);
    let mut keys = flows.keys().chain(pending.keys());
    let key = keys.nth(at).expect("the list is not empty");
    let server = pending
        .iter()
        .find(|(at, other)| {
            other.flow.direction() == Direction::Reply
                && other.flow.client_address(at) == key.source
        })
        .map(|(_, other)| other);
    let expected_ack = server.map(|server| server.server_sequence.wrapping_add(1));
    (leg_of(key), expected_ack)
}

fn random_leg<A: Family>(random: &mut Random) -> Leg {
    // The server can be a client, too: see `TableState::with_vip_as_snat`.
    let server = Leg {
        source: SERVER,
        ..FROM_CLIENT
    };
    let client = FROM_CLIENT;
    let mut leg = random.one_of(&[client, client, client, FROM_SERVER, server]);
    match random.below(6) {
        0 => leg.source = (OTHER_CLIENT, CLIENT.1),
        1 => leg.source.1 = random.one_of(&[40_001, 1024, 65_535, 0]),
        2 => leg.destination.1 = random.one_of(&[22, 8081, 1024]),
        3 => leg.destination.0 = random.one_of(&[VIP.0, IpAddr::V4(Ipv4Addr::BROADCAST)]),
        _ => {}
    }
    leg.source.0 = A::map_address(leg.source.0).into();
    leg.destination.0 = A::map_address(leg.destination.0).into();
    leg
}

fn leg_of<A: Family>(key: &FlowKey<A>) -> Leg {
    let FlowKey {
        source,
        destination,
        source_port,
        destination_port,
    } = *key;
    Leg {
        source: (source.into(), source_port.number()),
        destination: (destination.into(), destination_port.number()),
        from: CLIENT_MAC,
        ..FROM_CLIENT
    }
}

fn tcp(random: &mut Random, leg: Leg, expected_ack: Option<u32>) -> Tcp {
    let flags = match random.below(10) {
        0..3 => SYN,
        3 => SYN | ACK,
        4..6 => ACK,
        6 => ACK | PSH,
        7 => FIN | ACK,
        8 => random.one_of(&[RST, RST | ACK]),
        _ => random.byte(),
    };
    let any = random.next_u64() as u32;
    let numbers = [0, 1000, 1001, 5000, 5001, u32::MAX, any];
    let acknowledgment = match expected_ack {
        // Values at the limits of the accepted range.
        Some(expected_ack) if random.once_in(4) => {
            expected_ack.wrapping_add(random.one_of(&[u32::MAX, 1, 0xffff, 0x1_0000]))
        }
        Some(expected_ack) if random.once_in(2) => expected_ack,
        _ => random.one_of(&numbers),
    };
    let payload = match random.below(6) {
        0..3 => 0,
        3 => random.below(16),
        4 => random.below(600),
        _ => random.below(FRAME_MAX - HEADERS6 - 80),
    };
    let bytes: Vec<u8> = (0..payload).map(|_| random.byte()).collect();
    let mut options = vec![1; 4 * random.one_of(&[0, 0, 3, 10])];
    for _ in 0..random.below(3).min(options.len()) {
        // This creates options for Multipath TCP, MSS options, end-of-list markers and invalid
        // lengths.
        let (kind, length) = (random.one_of(&[30, 30, 2, 0]), random.byte() % 14);
        let position = random.below(options.len() - 1);
        options[position..position + 2].copy_from_slice(&[kind, length]);
    }
    segment(leg, flags)
        .numbers(random.one_of(&numbers), acknowledgment)
        .ttl(random.one_of(&[64, 64, 64, 64, 64, 64, 64, 64, 64, 255, 2, 1, 0]))
        .options(&options)
        .payload(&bytes)
        .checksum(random.one_of(&[Checksum::Complete, Checksum::Partial]))
        .padding(random.one_of(&[0, 0, 1, 6, 24]))
}

/// Changes the frame at random. In half of the cases, corrects the checksums. `header` is the
/// length of the network header.
fn mutate(random: &mut Random, frame: &mut Vec<u8>, header: usize) {
    let transport = ETH + header;
    match random.below(8) {
        0 => frame.truncate(random.below(frame.len() + 1)),
        1 => frame.truncate(ETH + random.below(header + TCP + 2)),
        2 => frame.extend(vec![0; random.below(64)]),
        3 => *frame = (0..random.below(128)).map(|_| random.byte()).collect(),
        4 if header == IP => {
            set_random_byte(random, frame, &[ETH, ETH + 2, ETH + 3, ETH + 6, ETH + 9])
        }
        4 => {
            set_random_byte(random, frame, &[ETH, ETH + 4, ETH + 5, ETH + 6]);
            if let Some(next) = frame.get_mut(ETH + 6).filter(|_| random.once_in(2)) {
                *next = random.one_of(&[0, 6, 17, 43, 44, 51, 60]);
            }
        }
        5 => set_random_byte(random, frame, &[transport + 12, transport + 13, ETH + 8]),
        6 => set_random_byte(
            random,
            frame,
            &[12, 13, transport - 8, transport - 4, transport + 16],
        ),
        _ => {
            for _ in 0..=random.below(8) {
                if let Some(bit) = frame.len().checked_mul(8).filter(|bits| *bits > 0) {
                    let bit = random.below(bit);
                    frame[bit / 8] ^= 1 << (bit % 8);
                }
            }
        }
    }
    if random.once_in(2) {
        set_ip_checksum(frame);
        set_tcp_checksum(frame);
    }
}

/// Changes a random field that is relevant for an ICMP error. In half of the cases, corrects the
/// checksums.
fn mutate_icmp(random: &mut Random, frame: &mut [u8], header: usize) {
    let icmp = ETH + header;
    let quoted = icmp + ICMP_HEADER;
    let ports = quoted + header;
    let offsets: &[usize] = match random.below(5) {
        0 => &[icmp, icmp + 1, icmp + 2, icmp + 3],
        1 => &[quoted, quoted + 6, quoted + 7, quoted + 9, quoted + 10],
        2 => &[ports, ports + 1, ports + 2, ports + 3],
        3 => &[ports - 1, ports - 5, ETH + header - 1],
        _ => &[ETH + 2, ETH + 3, ETH + 4, ETH + 5],
    };
    set_random_byte(random, frame, offsets);
    if random.once_in(2) {
        set_ip_checksum(frame);
        set_icmp_checksum(frame);
    }
}

/// Writes a random byte to one of `offsets`.
fn set_random_byte(random: &mut Random, frame: &mut [u8], offsets: &[usize]) {
    let offset = random.one_of(offsets);
    if let Some(byte) = frame.get_mut(offset) {
        *byte = random.byte();
    }
}

/// Returns the next state: the connections after the last packet, with random changes to the other
/// tables.
#[must_use]
pub fn next_state<A: Family>(
    random: &mut Random,
    tables: &TableState<A>,
    connections: Connections<A>,
) -> TableState<A> {
    let mut next = tables.clone();
    next.connections = connections;
    // These counts are calculated from the flows.
    next.connections.open.clear();
    next.connections.open_by_service.clear();
    if random.once_in(4) {
        next.slots
            .insert(SLOT, random.one_of(&[TARGET, SECOND_TARGET]));
    }
    change_tables(random, next)
}
