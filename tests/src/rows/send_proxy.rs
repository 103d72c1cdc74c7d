//! Rows for the header of the PROXY protocol. Its length depends on the address family, so these
//! rows are built for each family.

use std::marker::PhantomData;
use std::net::IpAddr;

use lb_common::packet::nat::PartialChecksum;
use lb_common::tables::flow::{Direction, Progress};
use lb_common::tables::pending_header::PendingHeader;
use lb_common::tables::target::Mode;
use lb_common::tables::verdict::Reason;
use lb_common::wire::proxy_header::Version;

use super::family::Family;
use super::frame::{ACK, Checksum, FIN, Leg, PSH, RST, SYN, Tcp, segment};
use super::icmp::ABOUT_PACKET_TO_SERVER;
use super::icmp_message::{PORT_UNREACHABLE, TIME_EXCEEDED, message, quote};
use super::local::{FROM_LOCAL_SERVER, TO_LOCAL_SERVER};
use super::table_state::{FROM_CLIENT, FROM_SERVER, TO_CLIENT, TO_SERVER, TableState};
use super::{ExitNic, Row, RowBuilder, row};

/// Sequence number of the client's first byte. The gap before it wraps around.
const FIRST: u32 = 10;
/// Sequence number of the server's first byte.
const SERVER_FIRST: u32 = 5001;

const TIMESTAMPS: [u8; 12] = [1, 1, 8, 10, 0, 0, 0, 7, 0, 0, 0, 9];
const SWAPPED_TIMESTAMPS: [u8; 12] = [1, 1, 8, 10, 0, 0, 0, 9, 0, 0, 0, 7];
const SACK: [u8; 12] = [1, 1, 5, 10, 0, 0, 0, 10, 0, 0, 0, 15];

pub(super) fn rows<A: Family>(partial: PartialChecksum) -> Vec<Row<A>> {
    let versions = [Version::V1, Version::V2].into_iter();
    let rows = versions.flat_map(|version| {
        let rows = Rows::<A>::new(version);
        [
            rows.handshake(),
            rows.header(partial),
            rows.replies(),
            rows.errors(),
            rows.local(),
        ]
    });
    rows.flatten().collect()
}

/// Returns `tables`, in which the server has not acknowledged a header of `length` bytes.
pub(super) fn with_pending_header(
    mut tables: TableState,
    version: Version,
    length: u32,
    repeats: u8,
) -> TableState {
    for pending in tables.connections.pending.values_mut() {
        pending.progress = match pending.flow.direction() {
            Direction::Forward => Progress(FIRST),
            Direction::Reply => pending
                .progress
                .with(Progress::for_header(version as u8, length)),
        };
    }
    let header = PendingHeader {
        client_first: FIRST,
        server_first: SERVER_FIRST,
        version: version as u8,
        repeats,
    };
    for flow in tables.connections.flows.values_mut() {
        match flow.direction() {
            Direction::Forward => flow.hop = header.to_hop().with_ifindex(flow.hop.ifindex),
            Direction::Reply => flow.hop.set_header_mark(true),
        }
    }
    tables
}

struct Rows<A> {
    family: PhantomData<A>,
    version: Version,
    header: Vec<u8>,
    /// Sequence number of the header's first byte.
    start: u32,
}

impl<A: Family> Rows<A> {
    fn new(version: Version) -> Self {
        let leg = FROM_CLIENT.in_family::<A>();
        let ((client, from), (vip, to)) = (leg.source, leg.destination);
        let block = match (client, vip) {
            (IpAddr::V4(a), IpAddr::V4(b)) => {
                [&[0x11, 0, 12][..], &a.octets(), &b.octets()].concat()
            }
            (IpAddr::V6(a), IpAddr::V6(b)) => {
                [&[0x21, 0, 36][..], &a.octets(), &b.octets()].concat()
            }
            _ => unreachable!("a leg has one address family"),
        };
        let family = if client.is_ipv4() { 4 } else { 6 };
        let header = match version {
            Version::V1 => format!("PROXY TCP{family} {client} {vip} {from} {to}\r\n").into_bytes(),
            Version::V2 => [
                b"\r\n\r\n\0\r\nQUIT\n\x21",
                &block[..],
                &from.to_be_bytes(),
                &to.to_be_bytes(),
            ]
            .concat(),
        };
        Self {
            family: PhantomData,
            version,
            start: FIRST.wrapping_sub(header.len() as u32),
            header,
        }
    }

    fn tables(&self) -> TableState {
        TableState::new().target(|target| target.proxy_version = self.version as u8)
    }

    fn pending(&self, tables: TableState, repeats: u8) -> TableState<A> {
        with_pending_header(tables, self.version, self.header.len() as u32, repeats).translate()
    }

    fn opened(&self) -> TableState<A> {
        self.pending(self.tables().opened(), 0)
    }

    fn answered(&self) -> TableState<A> {
        self.pending(self.tables().answered(SERVER_FIRST - 1), 0)
    }

    fn sent(&self, repeats: u8) -> TableState<A> {
        self.pending(self.tables().established(), repeats)
    }

    fn row(&self, description: &str, given: TableState<A>, packet: Vec<u8>) -> RowBuilder<A> {
        row(
            format!("PROXY {:?} over {}: {description}", self.version, A::NAME),
            given,
            packet,
        )
    }

    fn client(flags: u8, sequence: u32) -> Tcp {
        segment(FROM_CLIENT.in_family::<A>(), flags).numbers(sequence, SERVER_FIRST)
    }

    fn server(flags: u8, acknowledgment: u32) -> Tcp {
        let sequence = SERVER_FIRST - u32::from(flags & SYN != 0);
        segment(FROM_SERVER.in_family::<A>(), flags).numbers(sequence, acknowledgment)
    }

    fn to_server(packet: Tcp) -> Vec<u8> {
        packet.hop(TO_SERVER.in_family::<A>()).build()
    }

    fn to_client(packet: Tcp) -> Vec<u8> {
        packet.hop(TO_CLIENT.in_family::<A>()).build()
    }

    /// Returns the segment with the header.
    fn header_on(&self, leg: Leg, options: &[u8]) -> Tcp {
        let segment = segment(leg.in_family::<A>(), ACK | PSH).numbers(self.start, SERVER_FIRST);
        segment.options(options).payload(&self.header).rebuilt()
    }

    fn handshake(&self) -> Vec<Row<A>> {
        let (syn, lowered) = (
            Self::client(SYN, FIRST - 1),
            Self::client(SYN, self.start - 1),
        );
        let empty = || self.tables().translate::<A>();
        let fast_open = [34, 6, 1, 2, 3, 4, 1, 1];
        let without_data = lowered
            .clone()
            .with_leg(TO_SERVER.in_family::<A>())
            .options(&fast_open)
            .rebuilt();
        let mut other_syn = self.answered();
        for pending in other_syn.connections.pending.values_mut() {
            if pending.flow.direction() == Direction::Forward {
                pending.progress = Progress(FIRST + 20);
            }
        }
        let without_setting = self.answered().target(|target| target.proxy_version = 0);
        let reset = segment(TO_SERVER.in_family::<A>(), RST)
            .numbers(FIRST, 0)
            .generated();
        vec![
            self.row("the SYN leaves a gap", empty(), syn.build())
                .transmits(
                    Reason::Opened,
                    Self::to_server(lowered.clone()),
                    self.opened(),
                ),
            self.row(
                "a SYN loses its data",
                empty(),
                syn.clone().options(&fast_open).payload(b"PROXY").build(),
            )
            .transmits(Reason::Opened, without_data.build(), self.opened()),
            self.row(
                "a reload does not change the gap",
                without_setting,
                syn.build(),
            )
            .transmits(
                Reason::SynRetransmitted,
                Self::to_server(lowered.clone()),
                self.answered(),
            ),
            self.row(
                "a SYN with another number opens a new connection",
                other_syn,
                syn.build(),
            )
            .transmits(Reason::Opened, Self::to_server(lowered), self.opened()),
            self.row(
                "the SYN+ACK skips the gap",
                self.opened(),
                Self::server(SYN | ACK, self.start).build(),
            )
            .transmits(
                Reason::Handshake,
                Self::to_client(Self::server(SYN | ACK, FIRST)),
                self.answered(),
            ),
            self.row(
                "a SYN+ACK without the gap is reset",
                self.opened(),
                Self::server(SYN | ACK, FIRST).build(),
            )
            .resets(Reason::CutOff, reset.build(), self.opened()),
            self.row(
                "a refusal skips the gap",
                self.opened(),
                Self::server(RST | ACK, self.start).build(),
            )
            .transmits(
                Reason::BackendRefused,
                Self::to_client(Self::server(RST | ACK, FIRST)),
                empty(),
            ),
            self.row(
                "the client's RST has the number that the server expects",
                self.answered(),
                Self::client(RST, FIRST).build(),
            )
            .transmits(
                Reason::ResetRelayed,
                Self::to_server(Self::client(RST, self.start)),
                empty(),
            ),
            self.row(
                "data before the SYN+ACK is dropped",
                self.opened(),
                Self::client(ACK, FIRST).payload(b"x").build(),
            )
            .drops(Reason::HeaderPending, self.opened()),
            self.row("a late SYN is dropped", self.sent(0), syn.build())
                .drops(Reason::HeaderPending, self.sent(0)),
            self.row(
                "the answer to a SYN on an old flow closes it",
                self.tables().progressed(Progress::DOUBTED).translate(),
                Self::server(SYN | ACK, FIRST).build(),
            )
            .resets(
                Reason::CutOff,
                reset.build(),
                self.tables()
                    .progressed(
                        Progress::DOUBTED
                            .with(Progress::INEXACT_RESET)
                            .with(Progress::END_SEEN),
                    )
                    .translate(),
            ),
        ]
    }

    fn header(&self, partial: PartialChecksum) -> Vec<Row<A>> {
        let ack = Self::client(ACK, FIRST);
        let (plain, stamped) = (
            self.header_on(TO_SERVER, &[1; 12]),
            self.header_on(TO_SERVER, &TIMESTAMPS),
        );
        let establishes = |description, packet: Tcp, frame: Vec<u8>| {
            self.row(description, self.answered(), packet.build())
                .transmits(Reason::Established, frame, self.sent(0))
        };
        let forwards = |description, packet: Tcp, frame: Vec<u8>| {
            self.row(description, self.sent(0), packet.build())
                .transmits(Reason::Forward, frame, self.sent(0))
        };
        let data = ack.clone().payload(b"hello");
        let forged = Self::client(ACK, self.start).payload(&[b'x'; 200]);
        let offloaded = match partial {
            PartialChecksum::Keep => plain.clone().checksum(Checksum::Partial),
            PartialChecksum::Finish => plain.clone(),
        };
        let tag = [[0x81, 0, 0, 7]];
        vec![
            establishes("the ACK becomes the header", ack.clone(), plain.build()),
            establishes(
                "the header has the timestamps of the ACK",
                ack.clone().options(&TIMESTAMPS),
                stamped.build(),
            ),
            establishes(
                "Ethernet padding does not become data",
                ack.clone().padding(6),
                plain.build(),
            ),
            establishes(
                "the header stays in its VLAN",
                ack.clone().tags(&tag),
                plain.clone().tags(&tag).build(),
            ),
            establishes(
                "an ACK with a partial checksum",
                ack.clone().checksum(Checksum::Partial),
                offloaded.build(),
            ),
            establishes(
                "data can finish the handshake",
                data.clone(),
                Self::to_server(data.clone()),
            ),
            establishes(
                "the header replaces data in the gap",
                forged.clone(),
                plain.build(),
            ),
            forwards(
                "the header replaces later data in the gap",
                forged,
                plain.build(),
            ),
            forwards("another ACK repeats the header", ack, plain.build()),
            forwards(
                "a keepalive repeats the header",
                Self::client(ACK, FIRST - 1).payload(&[0]),
                plain.build(),
            ),
            forwards("data stays unchanged", data.clone(), Self::to_server(data)),
        ]
    }

    fn replies(&self) -> Vec<Row<A>> {
        let duplicate = Self::server(ACK, self.start).options(&[TIMESTAMPS, SACK].concat());
        let duplicate = duplicate.numbers(SERVER_FIRST + 80, self.start);
        let repeated = self.header_on(TO_SERVER, &SWAPPED_TIMESTAMPS).window(512);
        let raises = |description, repeats, flags, payload: &[u8]| {
            let packet = |acknowledgment| Self::server(flags, acknowledgment).payload(payload);
            self.row(description, self.sent(repeats), packet(self.start).build())
                .transmits(
                    Reason::Reply,
                    Self::to_client(packet(FIRST)),
                    self.sent(repeats),
                )
        };
        let ordinary = || self.tables().established().translate::<A>();
        let (acknowledged, ack) = (Self::server(ACK, FIRST), Self::client(ACK, FIRST));
        let closing = self.pending(
            self.tables().progressed(
                Progress::SERVER_FIN
                    .with(Progress::SERVER_CLOSED_FIRST)
                    .with(Progress::END_SEEN),
            ),
            0,
        );
        vec![
            self.row(
                "a duplicate ACK is answered with the header",
                self.sent(0),
                duplicate.build(),
            )
            .transmits(Reason::HeaderRepeated, repeated.build(), self.sent(1)),
            raises("the header is not repeated forever", 100, ACK, b""),
            raises("a retransmitted SYN+ACK skips the gap", 0, SYN | ACK, b""),
            raises("an early greeting skips the gap", 0, ACK, b"hello"),
            self.row(
                "a FIN skips the gap",
                self.sent(0),
                Self::server(FIN | ACK, self.start).build(),
            )
            .transmits(
                Reason::Closing,
                Self::to_client(Self::server(FIN | ACK, FIRST)),
                closing,
            ),
            self.row(
                "the ACK of the header ends the special case",
                self.sent(3),
                acknowledged.build(),
            )
            .transmits(Reason::Reply, Self::to_client(acknowledged), ordinary()),
            self.row("later ACKs stay unchanged", ordinary(), ack.build())
                .transmits(Reason::Forward, Self::to_server(ack), ordinary()),
        ]
    }

    fn errors(&self) -> Vec<Row<A>> {
        let length = size_of::<A::Header>() + 8;
        let error = |kind| {
            let syn = Self::client(SYN, self.start - 1).with_leg(TO_SERVER.in_family::<A>());
            message(
                ABOUT_PACKET_TO_SERVER.in_family::<A>(),
                kind,
                &quote(&syn, length),
            )
            .build()
        };
        let translated = |kind| {
            let quoted = quote(&Self::client(SYN, FIRST - 1), length);
            message(TO_CLIENT.in_family::<A>(), kind, &quoted)
                .ttl(63)
                .build()
        };
        vec![
            self.row(
                "an ICMP error quotes the client's own SYN",
                self.opened(),
                error(TIME_EXCEEDED),
            )
            .transmits(
                Reason::IcmpTranslated,
                translated(TIME_EXCEEDED),
                self.opened(),
            ),
            self.row(
                "a refusal by ICMP quotes the client's own SYN",
                self.opened(),
                error(PORT_UNREACHABLE),
            )
            .transmits(
                Reason::BackendRefused,
                translated(PORT_UNREACHABLE),
                self.tables().translate(),
            ),
        ]
    }

    fn local(&self) -> Vec<Row<A>> {
        let tables = || self.tables().mode(Mode::Local);
        let answered = self.pending(tables().answered(SERVER_FIRST - 1), 0);
        let sent = |repeats| self.pending(tables().established(), repeats);
        let header = self.header_on(TO_LOCAL_SERVER, &[1; 12]);
        let duplicate = Self::server(ACK, self.start).with_leg(FROM_LOCAL_SERVER.in_family::<A>());
        let mut repeated = self
            .row(
                "a local server gets the header again",
                sent(0),
                duplicate.build(),
            )
            .transmits(
                Reason::HeaderRepeated,
                header.clone().window(512).build(),
                sent(1),
            )
            .at_egress();
        repeated.expected.observed.exit = ExitNic::Unknown;
        vec![
            self.row(
                "a local server gets the header",
                answered,
                Self::client(ACK, FIRST).build(),
            )
            .delivers(Reason::Established, header.build(), sent(0)),
            repeated,
        ]
    }
}
