//! Whole connections with a header of the PROXY protocol. The server's stream must begin with this
//! header, whatever is lost and whatever the client sends.

use std::collections::BTreeMap;
use std::net::SocketAddr;

use lb_common::fake::{FakePacket, FakeTables, process};
use lb_common::packet::nat::PartialChecksum;
use lb_common::tables::flow::{FlowKey, Tick};
use lb_common::tables::pending_header::PendingHeader;
use lb_common::tables::target::Mode;
use lb_common::tables::verdict::Reason;
use lb_common::wire::proxy_header::{Header, Version};
use lb_common::wire::tcp::Flags;

use super::fixtures::*;
use super::fragments::split;

/// Sequence numbers of the first bytes of the client and the server.
const FIRST: (u32, u32) = (1000, 501);

/// A connection after the server's SYN+ACK, with a server that keeps the first copy of each byte.
struct Connection<A: Family> {
    tables: FakeTables<A>,
    from_server: FlowKey<A>,
    /// Sequence number of the first byte that the server expects.
    start: u32,
    received: BTreeMap<u32, u8>,
}

impl<A: Family> Connection<A> {
    fn open(version: Version) -> Self {
        let mut tables = tables::<A>(Mode::Nat);
        tables.targets.get_mut(&ID).expect("a target").proxy_version = version as u8;
        let (_, syn) = receive(
            &tables,
            &segment(&key::<A>(), Flags::SYN, (FIRST.0 - 1, 0), 0),
        );
        let syn = headers::<A>(&syn);
        let (from_server, start) = (syn.key().reversed(), syn.tcp.sequence() + 1);
        let answer = segment(
            &from_server,
            Flags::SYN | Flags::ACK,
            (FIRST.1 - 1, start),
            0,
        );
        let (_, answer) = receive(&tables, &answer);
        assert_eq!(headers::<A>(&answer).tcp.acknowledgment(), FIRST.0);
        Self {
            tables,
            from_server,
            start,
            received: BTreeMap::new(),
        }
    }

    /// Returns a connection whose server has acknowledged the header.
    fn established() -> Self {
        let mut connection = Self::open(Version::V1);
        connection.client_sends(FIRST.0, 0, false);
        connection.server_acknowledges(false);
        connection
    }

    /// Processes a segment of the client at this time.
    fn client_at(&self, seconds: u32, flags: Flags, sequence: u32, length: usize) -> Reason {
        self.process_at(
            seconds,
            &segment(&key::<A>(), flags, (sequence, FIRST.1), length),
        )
    }

    /// Processes a segment of the server at this time.
    fn server_at(&self, seconds: u32, flags: Flags, acknowledgment: u32) -> Reason {
        let frame = segment(&self.from_server, flags, (FIRST.1, acknowledgment), 0);
        self.process_at(seconds, &frame)
    }

    fn process_at(&self, seconds: u32, frame: &[u8]) -> Reason {
        let (mut packet, now) = (FakePacket::new(frame), Tick(seconds * 954));
        let result = process(&mut packet, &self.tables, PartialChecksum::Finish, now);
        result.verdict.reason
    }

    /// Returns true if the server can get data of the client at this time, also in fragments.
    fn passes_data_at(&self, seconds: u32) -> bool {
        let data = segment(&key::<A>(), Flags::ACK, (self.start, FIRST.1), 200);
        let mut frames = split::<A>(&data, 7).into_iter().chain([data]);
        frames.any(|frame| self.process_at(seconds, &frame).is_forwarded())
    }

    /// Processes a frame. If the result goes to the server and is not lost, the server gets it.
    fn process(&mut self, frame: &[u8], is_lost: bool) -> Reason {
        let (result, frame) = receive(&self.tables, frame);
        let reason = result.verdict.reason;
        if reason.is_forwarded()
            && !is_lost
            && headers::<A>(&frame).key() == self.from_server.reversed()
        {
            let headers = headers::<A>(&frame);
            let payload = &frame[frame.len() - usize::from(headers.payload_length())..];
            for (number, &byte) in (headers.tcp.sequence()..).zip(payload) {
                self.received.entry(number).or_insert(byte);
            }
        }
        reason
    }

    fn client_sends(&mut self, sequence: u32, length: usize, is_lost: bool) -> Reason {
        self.process(
            &segment(&key::<A>(), Flags::ACK, (sequence, FIRST.1), length),
            is_lost,
        )
    }

    fn server_acknowledges(&mut self, is_answer_lost: bool) -> Reason {
        let next = self.start + self.stream().len() as u32;
        self.process(
            &segment(&self.from_server, Flags::ACK, (FIRST.1, next), 0),
            is_answer_lost,
        )
    }

    /// Returns the bytes that the server's program can read.
    fn stream(&self) -> Vec<u8> {
        (self.start..)
            .map_while(|number| self.received.get(&number).copied())
            .collect()
    }

    fn is_pending(&self) -> bool {
        let flow = self.tables.flow_at(&key()).expect("a flow");
        PendingHeader::of_flow(&flow).is_some()
    }
}

fn header<A: Family>(version: Version) -> Vec<u8> {
    let address = |number, port| SocketAddr::new(A::address(number).into(), port);
    Header::new(version, address(CLIENT, 40_000), address(VIP, 80))
        .as_bytes()
        .to_vec()
}

fn lost_headers_are_repeated<A: Family>() {
    for version in [Version::V1, Version::V2] {
        for losses in 0..4 {
            let mut connection = Connection::<A>::open(version);
            assert_eq!(
                connection.client_sends(FIRST.0, 0, losses > 0),
                Reason::Established
            );
            connection.client_sends(FIRST.0, 3, false);
            for remaining in (0..losses).rev() {
                assert_eq!(
                    connection.server_acknowledges(remaining > 0),
                    Reason::HeaderRepeated
                );
            }
            assert!(connection.is_pending());
            assert_eq!(connection.server_acknowledges(false), Reason::Reply);
            assert!(!connection.is_pending());
            assert_eq!(
                connection.stream(),
                [header::<A>(version), vec![0x5a; 3]].concat()
            );
            assert_eq!(connection.tables.connections_of(ID), 1);
        }
    }
}

fn the_exchange_with_a_server_that_ignores_the_header_ends<A: Family>() {
    let mut connection = Connection::<A>::open(Version::V2);
    connection.client_sends(FIRST.0, 0, true);
    let is_repeated = |_: &u32| connection.server_acknowledges(true) == Reason::HeaderRepeated;
    assert_eq!((0..1000).filter(is_repeated).count(), 100);
}

fn a_client_cannot_write_into_the_gap<A: Family>() {
    for offset in 1..150 {
        for is_established in [false, true] {
            let mut connection = Connection::<A>::open(Version::V1);
            if is_established {
                connection.client_sends(FIRST.0, 0, true);
            }
            let forged = segment(&key::<A>(), Flags::ACK, (FIRST.0 - offset, FIRST.1), 200);
            for fragment in split::<A>(&forged, 7) {
                assert_eq!(connection.process(&fragment, false), Reason::HeaderPending);
            }
            connection.process(&forged, false);
            assert_eq!(connection.stream(), header::<A>(Version::V1));
        }
    }
}

fn a_syn_with_data_does_not_pass_through_an_old_flow<A: Family>() {
    let mut connection = Connection::<A>::open(Version::V1);
    connection.client_sends(FIRST.0, 0, false);
    connection.server_acknowledges(false);
    let syn = segment(&key::<A>(), Flags::SYN, (90_000, 0), 50);
    assert_eq!(connection.process(&syn, false), Reason::HeaderPending);
}

const FIN: Flags = Flags(Flags::FIN.0 | Flags::ACK.0);

/// A SYN cookie stays valid if both numbers are shifted, and an older cookie has another difference.
fn a_segment_behind_the_gap_cannot_carry_the_syn_cookie<A: Family>() {
    let length = header::<A>(Version::V1).len() as u32;
    for numbers in [(FIRST.0, FIRST.1 + length), (FIRST.0 + (1 << 24), FIRST.1)] {
        let mut connection = Connection::<A>::open(Version::V1);
        connection.process(&segment(&key::<A>(), Flags::ACK, numbers, 200), false);
        assert_eq!(connection.stream(), header::<A>(Version::V1));
        assert_eq!(connection.received.len() as u32, length);
    }
}

fn no_data_reaches_a_server_that_has_closed_its_socket<A: Family>() {
    let endings: [fn(&Connection<A>); 4] = [
        |connection| _ = connection.client_at(1, Flags::RST, FIRST.0, 0),
        |connection| _ = connection.server_at(1, Flags::RST, 0),
        |connection| {
            connection.client_at(1, FIN, FIRST.0, 0);
            connection.server_at(1, FIN, FIRST.0 + 1);
            let last_ack = connection.client_at(1, Flags::ACK, FIRST.0 + 1, 0);
            assert_eq!(last_ack, Reason::Forward);
        },
        |connection| {
            connection.server_at(1, FIN, FIRST.0);
            // A packet with a false number does not hide the server's RST.
            connection.process_at(1, &segment(&key::<A>(), Flags::ACK, (FIRST.0, 1 << 30), 0));
            connection.server_at(1, Flags::RST, 0);
        },
    ];
    for (number, end) in endings.into_iter().enumerate() {
        let connection = Connection::<A>::established();
        assert!(connection.passes_data_at(1));
        end(&connection);
        assert!(!connection.passes_data_at(2), "ending {number}");
    }
}

fn a_client_cannot_close_the_socket_of_the_server_unnoticed<A: Family>() {
    let connection = Connection::<A>::established();
    let doubtful = connection.client_at(1, Flags::RST, FIRST.0 + (1 << 21), 0);
    assert_eq!(doubtful, Reason::HeaderPending);
    let reset = segment(&key::<A>(), Flags::RST, (FIRST.0, 0), 200);
    let first_fragment = &split::<A>(&reset, 7)[0];
    assert_eq!(
        connection.process_at(1, first_fragment),
        Reason::HeaderPending
    );
    for (sequence, expected) in [
        (FIRST.0 + 8, Reason::Closing),
        (FIRST.0, Reason::HeaderPending),
        (FIRST.0 + 8, Reason::Closing),
    ] {
        assert_eq!(connection.client_at(1, FIN, sequence, 0), expected);
    }
}

fn a_client_can_send_for_a_limited_time_after_the_fin_of_the_server<A: Family>() {
    let connection = Connection::<A>::established();
    connection.server_at(100, FIN, FIRST.0);
    for seconds in [101, 115, 129] {
        assert!(connection.passes_data_at(seconds));
        connection.server_at(seconds, Flags::ACK, FIRST.0);
    }
    assert_eq!(
        connection.client_at(140, Flags::ACK, FIRST.0, 0),
        Reason::Forward
    );
    assert!(!connection.passes_data_at(140));
    assert_eq!(connection.tables.connections_of(ID), 0);
}

fn only_the_answer_to_a_new_syn_closes_an_old_flow<A: Family>() {
    for (has_syn, open) in [(false, 1), (true, 0)] {
        let connection = Connection::<A>::established();
        if has_syn {
            connection.client_at(1, Flags::SYN, 90_000, 0);
        }
        let answer = connection.server_at(1, Flags::SYN | Flags::ACK, connection.start);
        assert_eq!(answer, Reason::CutOff);
        assert_eq!(connection.tables.connections_of(ID), open);
    }
}

on_both_families! {
    a_segment_behind_the_gap_cannot_carry_the_syn_cookie
    no_data_reaches_a_server_that_has_closed_its_socket
    a_client_cannot_close_the_socket_of_the_server_unnoticed
    a_client_can_send_for_a_limited_time_after_the_fin_of_the_server
    only_the_answer_to_a_new_syn_closes_an_old_flow
    lost_headers_are_repeated
    the_exchange_with_a_server_that_ignores_the_header_ends
    a_client_cannot_write_into_the_gap
    a_syn_with_data_does_not_pass_through_an_old_flow
}
