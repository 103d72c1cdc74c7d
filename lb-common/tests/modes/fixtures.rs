//! A client, a VIP, a server, and packets between them.

use lb_common::datapath::PacketResult;
use lb_common::fake::{FakePacket, FakeTables, process, process_reply};
use lb_common::packet::emit;
use lb_common::packet::nat::PartialChecksum;
use lb_common::tables::flow::{FlowKey, Tick};
use lb_common::tables::layout::{Pod, bytes_of, read_from};
use lb_common::tables::service::{Listener, Service, ServiceId};
use lb_common::tables::target::{Hop, Mode, Snat, Target, TargetId};
use lb_common::tables::verdict::Verdict;
use lb_common::wire::addr::{Address, Ipv4, Ipv6, Mac, Port};
use lb_common::wire::checksum::sum;
use lb_common::wire::eth::EthernetHeader;
use lb_common::wire::frame::Headers;
use lb_common::wire::network::NetworkHeader;
use lb_common::wire::tcp::{Flags, pseudo_sum};

/// An address family.
pub trait Family: Address {
    /// Returns the address that ends with `number`.
    fn address(number: u8) -> Self;
}

impl Family for Ipv4 {
    fn address(number: u8) -> Self {
        std::net::Ipv4Addr::new(10, 0, 0, number).into()
    }
}

impl Family for Ipv6 {
    fn address(number: u8) -> Self {
        std::net::Ipv6Addr::new(0xfd00, 0, 0, 0, 0, 0, 0, number.into()).into()
    }
}

pub const CLIENT: u8 = 1;
pub const VIP: u8 = 2;
pub const SERVER: u8 = 3;
pub const SNAT: u8 = 4;
pub const TUNNEL: u8 = 5;
pub const ID: TargetId = TargetId(7);

/// The next hop to the server.
pub const TO_SERVER: Hop = hop(9, 2);
/// The next hop to the client. The client's SYN comes from this hop.
pub const TO_CLIENT: Hop = hop(8, 1);

const fn hop(neighbour: u16, ifindex: u32) -> Hop {
    Hop {
        destination: Mac([neighbour; 3]),
        source: Mac([2; 3]),
        ifindex,
    }
}

/// Returns tables with one service and one target with this `mode`.
pub fn tables<A: Family>(mode: Mode) -> FakeTables<A> {
    let mut tables = FakeTables::default();
    let listener = Listener::new(A::address(VIP), Port::new(80));
    let service = Service {
        slot_count: 1,
        member_count: 1,
        id: ServiceId(3),
        ..Service::default()
    };
    let target = Target {
        server: A::address(SERVER),
        tunnel_source: A::address(TUNNEL),
        hop: TO_SERVER,
        port: Port::new(8080),
        vip: A::address(VIP),
        vip_port: Port::new(80),
        service: ServiceId(3),
        snat_count: 1,
        weight: 1,
        mtu: 1500,
        mode: mode as u8,
        accepts_connections: 1,
        ..Target::default()
    };
    let (first_port, port_count) = (1024, 60_000);
    tables.snats = vec![Snat {
        address: A::address(SNAT),
        first_port,
        port_count,
    }];
    tables.services.insert(listener, service);
    tables.targets.insert(ID, target);
    tables.slots.extend([(0, ID), (1, ID)]);
    tables
}

/// Returns the key of the client's packets.
pub fn key<A: Family>() -> FlowKey<A> {
    FlowKey {
        source: A::address(CLIENT),
        destination: A::address(VIP),
        source_port: Port::new(40_000),
        destination_port: Port::new(80),
    }
}

/// Returns a frame with these headers and this payload.
pub fn frame<T: Pod>(ether_type: u16, headers: &T, payload: &[u8]) -> Vec<u8> {
    // Use the addresses of a frame from the client, so that replies are sent to `TO_CLIENT`.
    let eth = EthernetHeader {
        destination: TO_CLIENT.source,
        source: TO_CLIENT.destination,
        ether_type,
    };
    [bytes_of(&eth), bytes_of(headers), payload].concat()
}

/// Returns a frame with a TCP segment that has `payload` bytes of data and a complete checksum.
/// `numbers` are the sequence number and the acknowledgment number.
pub fn segment<A: Address>(
    key: &FlowKey<A>,
    flags: Flags,
    numbers: (u32, u32),
    payload: usize,
) -> Vec<u8> {
    let mut headers = emit::ack_probe(key, 0);
    let payload = vec![0x5a; payload];
    let length = 20 + payload.len() as u16;
    headers.network = A::Header::new(key.source, key.destination, 6, length);
    headers.tcp.flags = flags;
    headers.tcp.set_numbers(numbers.0, numbers.1);
    headers.tcp.checksum = 0;
    headers.tcp.checksum = pseudo_sum(key.source, key.destination, length)
        .add(sum(bytes_of(&headers.tcp)))
        .add(sum(&payload))
        .checksum();
    frame(A::Header::ETHER_TYPE, &headers, &payload)
}

/// Returns a frame with these TCP options and a complete checksum.
pub fn with_options<A: Address>(key: &FlowKey<A>, flags: Flags, options: &[u8]) -> Vec<u8> {
    let frame = segment(key, flags, (100, 101), 0);
    let mut headers = headers::<A>(&frame);
    let length = 20 + options.len() as u16;
    headers.network = A::Header::new(key.source, key.destination, 6, length);
    headers.tcp.data_offset = ((length / 4) << 4) as u8;
    headers.tcp.checksum = 0;
    headers.tcp.checksum = pseudo_sum(key.source, key.destination, length)
        .add(sum(bytes_of(&headers.tcp)))
        .add(sum(options))
        .checksum();
    [&frame[..14], bytes_of(&headers), options].concat()
}

/// Processes a frame that arrives on NIC 1.
pub fn receive<A: Address>(tables: &FakeTables<A>, frame: &[u8]) -> (PacketResult, Vec<u8>) {
    let mut packet = FakePacket::new(frame);
    let result = process(&mut packet, tables, PartialChecksum::Finish, Tick(5));
    (result, packet.bytes())
}

/// Processes a frame that leaves this host.
pub fn transmit<A: Address>(tables: &FakeTables<A>, frame: &[u8]) -> (Option<Verdict>, Vec<u8>) {
    let mut packet = FakePacket::new(frame);
    let verdict = process_reply(&mut packet, tables, PartialChecksum::Keep, Tick(5));
    (verdict, packet.bytes())
}

/// Returns the headers of a frame without VLAN tags.
pub fn headers<A: Address>(frame: &[u8]) -> Headers<A::Header> {
    read_from(&frame[14..]).expect("headers")
}

/// Returns the rewritten key for packets of a half-open connection that arrive with `key`.
pub fn rewritten<A: Address>(tables: &FakeTables<A>, key: &FlowKey<A>) -> FlowKey<A> {
    let flow = tables.half_open.borrow()[key].flow;
    flow.rewritten_key(key, &tables.targets[&flow.target()])
}

/// Returns tables with an established connection, and the key of its packets to the server.
pub fn established<A: Family>(mode: Mode) -> (FakeTables<A>, FlowKey<A>) {
    let tables = tables(mode);
    let key = key::<A>();
    let (_, forwarded_syn) = receive(&tables, &segment(&key, Flags::SYN, (100, 0), 0));
    let to_server = rewritten(&tables, &key);
    if mode != Mode::Ipip {
        assert_eq!(headers::<A>(&forwarded_syn).key(), to_server);
    }
    if mode.sees_replies() {
        let answer = segment(
            &to_server.reversed(),
            Flags::SYN | Flags::ACK,
            (500, 101),
            0,
        );
        match mode {
            Mode::Local => assert!(transmit(&tables, &answer).0.is_some()),
            _ => assert!(receive(&tables, &answer).0.verdict.reason.is_forwarded()),
        }
    }
    let _ = receive(&tables, &segment(&key, Flags::ACK, (101, 501), 0));
    assert!(tables.flow_at(&key).is_some());
    (tables, to_server)
}
