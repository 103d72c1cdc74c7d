//! Rows for ICMP errors. An error about a connection is forwarded to its other end, with the
//! addresses that the receiving end knows. If a packet is too long for a tunnel, the data path
//! sends an ICMP error itself. For other ICMP messages, see `other_icmp`.

use std::marker::PhantomData;
use std::net::{IpAddr, Ipv4Addr};

use lb_common::tables::flow::Progress;
use lb_common::tables::target::{Hop, Mode};
use lb_common::tables::verdict::{PacketAction, Reason};

use super::connections::new_handshake;
use super::family::Family;
use super::frame::{ACK, ETH, IP, IP6, Leg, PSH, SYN, TCP, Tcp, encapsulate, segment};
use super::icmp_message::{
    ICMP_HEADER, Icmp, Kind, PARAMETER_PROBLEM, PORT_UNREACHABLE, TIME_EXCEEDED, TOO_BIG,
    UNREACHABLE, break_icmp_checksum, message, quote, set_icmp_checksum,
};
use super::modes::{TO_SERVER_DIRECTLY, open};
use super::table_state::{
    CLIENT, CLIENT_MAC, FROM_CLIENT, FROM_SERVER, SERVER, TO_CLIENT, TO_SERVER, TUNNEL, TableState,
    VIP, hop,
};
use super::{Row, RowBuilder, row};

/// Source of the ICMP errors.
const ROUTER: (IpAddr, u16) = (IpAddr::V4(Ipv4Addr::new(10, 0, 0, 1)), 0);
/// MTU in the ICMP errors.
const MTU: u16 = 1400;

/// Payload of the packet that caused the error, in bytes. It must be odd.
pub(super) const PAYLOAD: usize = 11;

/// Returns the leg of an error from the router to the sender of the packets on `leg`. It arrives on
/// the same NIC as the packets on `arrival`.
const fn error_leg(arrival: Leg, leg: Leg) -> Leg {
    Leg {
        source: ROUTER,
        destination: leg.source,
        ..arrival
    }
}

/// The leg of an error about a packet to the server.
pub(super) const ABOUT_PACKET_TO_SERVER: Leg = error_leg(FROM_SERVER, TO_SERVER);
/// The leg of an error about a packet to the client.
const ABOUT_PACKET_TO_CLIENT: Leg = error_leg(FROM_CLIENT, TO_CLIENT);

/// Shared code of the rows of one address family.
pub(super) struct IcmpRows<A: Family> {
    family: PhantomData<A>,
    /// Length of the network header.
    pub(super) header: usize,
}

pub(super) fn rows<A: Family>() -> Vec<Row<A>> {
    let header = match A::default().into() {
        IpAddr::V4(_) => IP,
        IpAddr::V6(_) => IP6,
    };
    let rows = IcmpRows::<A> {
        family: PhantomData,
        header,
    };
    [
        rows.translated(),
        rows.wrong_checksums(),
        rows.modes(),
        rows.too_big_for_tunnel(),
        rows.passed_messages(),
    ]
    .concat()
}

impl<A: Family> IcmpRows<A> {
    /// Returns a packet of the connection on this leg, which causes an error.
    fn segment(leg: Leg) -> Tcp {
        let segment = segment(leg.in_family::<A>(), ACK | PSH);
        segment.numbers(1001, 5001).payload(&[7; PAYLOAD]).ttl(63)
    }

    /// Returns the first `length` bytes of a packet on `leg`, as quoted in an error.
    fn quote(leg: Leg, length: usize) -> Vec<u8> {
        quote(&Self::segment(leg), length)
    }

    /// Returns the quote in a translated error. It has the addresses and ports of the packet on
    /// `original`. If the quote includes the TCP checksum, that checksum is still the one of the
    /// packet on `rewritten`.
    fn quote_of(&self, original: Leg, rewritten: Leg, length: usize) -> Vec<u8> {
        let headers_length = self.header + TCP;
        let [mut quote, rewritten_quote] =
            [original, rewritten].map(|leg| Self::quote(leg, headers_length + PAYLOAD));
        quote[headers_length - 4..headers_length - 2]
            .copy_from_slice(&rewritten_quote[headers_length - 4..headers_length - 2]);
        quote.truncate(length);
        quote
    }

    /// Returns an error of `kind` that arrives on `leg`, with a quote of `length` bytes of a packet
    /// on `about`.
    pub(super) fn error(kind: Kind, leg: Leg, about: Leg, length: usize) -> Icmp {
        message(leg.in_family::<A>(), kind, &Self::quote(about, length)).mtu(MTU)
    }

    /// Returns "too big" with a quote of a whole packet to the server.
    pub(super) fn too_big_for_server(&self) -> Icmp {
        Self::error(
            TOO_BIG,
            ABOUT_PACKET_TO_SERVER,
            TO_SERVER,
            self.header + TCP + PAYLOAD,
        )
    }

    /// Returns an error about a packet to the server, in the form in which it is forwarded to the
    /// client.
    fn for_client(&self, kind: Kind, length: usize) -> Icmp {
        let error = Self::error(kind, ABOUT_PACKET_TO_SERVER, TO_SERVER, length);
        let quoted = self.quote_of(FROM_CLIENT, TO_SERVER, length);
        error.hop(TO_CLIENT.in_family::<A>(), &quoted)
    }

    fn established() -> TableState<A> {
        TableState::new().established().translate()
    }

    pub(super) fn row(given: TableState<A>, description: &str, packet: Vec<u8>) -> RowBuilder<A> {
        row(format!("{}: {description}", A::NAME), given, packet)
    }

    pub(super) fn passes(description: &str, packet: Vec<u8>, reason: Reason) -> Row<A> {
        Self::row(Self::established(), description, packet).passes(reason)
    }

    fn translates(
        description: &str,
        given: TableState<A>,
        packet: Vec<u8>,
        frame: Vec<u8>,
    ) -> Row<A> {
        let builder = Self::row(given.clone(), description, packet);
        builder.transmits(Reason::IcmpTranslated, frame, given)
    }

    fn translated(&self) -> Vec<Row<A>> {
        let packet_length = self.header + TCP + PAYLOAD;
        let to_client = |(name, kind): (&str, Kind)| {
            Self::translates(
                &format!("{name} about a segment to the server reaches the client"),
                Self::established(),
                Self::error(kind, ABOUT_PACKET_TO_SERVER, TO_SERVER, packet_length).build(),
                self.for_client(kind, packet_length).build(),
            )
        };
        let to_server = |(name, kind): (&str, Kind)| {
            let error = Self::error(kind, ABOUT_PACKET_TO_CLIENT, TO_CLIENT, packet_length);
            let quoted = self.quote_of(FROM_SERVER, TO_CLIENT, packet_length);
            Self::translates(
                &format!("{name} about a segment to the client reaches the server"),
                Self::established(),
                error.build(),
                error.hop(TO_SERVER.in_family::<A>(), &quoted).build(),
            )
        };
        let kinds = [
            ("\"too big\"", TOO_BIG),
            ("\"unreachable\"", UNREACHABLE),
            ("\"port unreachable\"", PORT_UNREACHABLE),
            ("\"time exceeded\"", TIME_EXCEEDED),
            ("\"parameter problem\"", PARAMETER_PROBLEM),
        ];
        let mut rows: Vec<_> = kinds.map(to_client).into();
        rows.extend(kinds.map(to_server));
        let of_length = |what: &str, length| {
            Self::translates(
                &format!("an error that quotes {what} reaches the client"),
                Self::established(),
                Self::error(TOO_BIG, ABOUT_PACKET_TO_SERVER, TO_SERVER, length).build(),
                self.for_client(TOO_BIG, length).build(),
            )
        };
        let tags = [[0x88, 0xa8, 0, 7], [0x81, 0, 0xa0, 42]];
        let client_on_other_nic = Self::client_on_other_nic();
        rows.extend([
            of_length("only the ports and the sequence number", self.header + 8),
            of_length("an odd number of bytes", self.header + 9),
            of_length("half of the checksum", self.header + 17),
            Self::translates(
                "an error about a SYN reaches the client",
                TableState::new().opened().translate(),
                self.too_big_for_server().build(),
                self.for_client(TOO_BIG, packet_length).build(),
            ),
            Self::translates(
                "VLAN tags of an error are kept",
                Self::established(),
                self.too_big_for_server().tags(&tags).build(),
                self.for_client(TOO_BIG, packet_length).tags(&tags).build(),
            ),
            Self::translates(
                "an error with a TTL of 2 is forwarded",
                Self::established(),
                self.too_big_for_server().ttl(2).build(),
                self.for_client(TOO_BIG, packet_length).ttl(1).build(),
            ),
            Self::row(
                Self::established(),
                "an error with a TTL of 1 is dropped",
                self.too_big_for_server().ttl(1).build(),
            )
            .drops(Reason::TtlExpired, Self::established()),
            Self::row(
                client_on_other_nic.clone(),
                "an error leaves through the client's NIC",
                self.too_big_for_server().build(),
            )
            .redirects(
                Reason::IcmpTranslated,
                self.for_client(TOO_BIG, packet_length).build(),
                client_on_other_nic,
            ),
        ]);
        rows
    }

    /// Returns tables for a client on another NIC.
    fn client_on_other_nic() -> TableState<A> {
        let mut client_on_other_nic = TableState::new().established();
        let (_, (reply, mut flow)) = client_on_other_nic.pair();
        flow.hop = Hop {
            ifindex: 7,
            ..hop(CLIENT_MAC)
        };
        client_on_other_nic.connections.flows.insert(reply, flow);
        client_on_other_nic.translate()
    }

    fn wrong_checksums(&self) -> Vec<Row<A>> {
        let packet_length = self.header + TCP + PAYLOAD;
        let mut error = self.too_big_for_server().build();
        let mut forwarded_error = self.for_client(TOO_BIG, packet_length).build();
        break_icmp_checksum(&mut error);
        break_icmp_checksum(&mut forwarded_error);
        let wrong = Self::translates(
            "a wrong checksum of an error remains wrong by the same difference",
            Self::established(),
            error,
            forwarded_error,
        );
        if self.header == IP6 {
            return vec![wrong];
        }
        // Add one to the checksum of the quoted header, and correct the checksum of the error.
        let corrupt = |mut frame: Vec<u8>| {
            let low = ETH + IP + ICMP_HEADER + 11;
            frame[low] = frame[low].checked_add(1).expect("no carry");
            set_icmp_checksum(&mut frame);
            frame
        };
        let quoted = Self::translates(
            "a wrong checksum of a quoted header remains wrong by the same difference",
            Self::established(),
            corrupt(self.too_big_for_server().build()),
            corrupt(self.for_client(TOO_BIG, packet_length).build()),
        );
        vec![wrong, quoted]
    }

    /// Rows for other modes.
    fn modes(&self) -> Vec<Row<A>> {
        let no_marks = Progress::default();
        let length = self.header + 8;
        // The error is about a packet that the server has sent directly to the client.
        let error = Self::error(TOO_BIG, ABOUT_PACKET_TO_CLIENT, TO_CLIENT, length);
        let quoted = Self::quote(TO_CLIENT, length);
        let to_server = Leg {
            source: ROUTER,
            destination: VIP,
            ..TO_SERVER
        };
        let forwarded = error
            .clone()
            .hop(to_server.in_family::<A>(), &quoted)
            .build();
        let tunnelled = open(Mode::Ipip, no_marks).translate();
        let small_mtu = open(Mode::Ipip, no_marks).target(|target| target.mtu = 60);
        let local_tables = TableState::new()
            .mode(Mode::Local)
            .established()
            .translate();
        let from_local_server = Leg {
            source: SERVER,
            destination: CLIENT,
            ..TO_CLIENT
        };
        let delivered = Leg {
            source: CLIENT,
            destination: SERVER,
            ..FROM_CLIENT
        };
        let local_quote = Self::quote(from_local_server, length);
        let arriving = error.clone().ttl(65);
        vec![
            Self::translates(
                "an error reaches a DSR server unchanged",
                open(Mode::Dsr, no_marks).translate(),
                error.build(),
                forwarded.clone(),
            ),
            Self::translates(
                "an error reaches an IPIP server through the tunnel",
                tunnelled,
                error.build(),
                encapsulate(&forwarded, Self::tunnel()),
            ),
            Self::row(
                small_mtu.translate(),
                "an error that is too large for the tunnel passes",
                error.build(),
            )
            .passes(Reason::NotTcp),
            Self::row(
                local_tables.clone(),
                "an error reaches a local server, with an unchanged TTL",
                error.build(),
            )
            .delivers(
                Reason::IcmpTranslated,
                arriving
                    .hop(delivered.in_family::<A>(), &local_quote)
                    .build(),
                local_tables,
            ),
        ]
    }

    fn tunnel() -> (IpAddr, IpAddr) {
        (
            A::map_address(TUNNEL).into(),
            A::map_address(SERVER.0).into(),
        )
    }

    /// Rows for packets that are too long for a tunnel.
    fn too_big_for_tunnel(&self) -> Vec<Row<A>> {
        let no_marks = Progress::default();
        let tunnel_tables = |mtu: usize| {
            let small_mtu = open(Mode::Ipip, no_marks).target(|target| target.mtu = mtu as u16);
            small_mtu.translate::<A>()
        };
        let opening = TableState::new()
            .mode(Mode::Ipip)
            .target(|target| target.mtu = 1);
        let request = Self::segment(FROM_CLIENT).ttl(64);
        let length = self.header + TCP + PAYLOAD;
        let forwarded = request
            .clone()
            .hop(TO_SERVER_DIRECTLY.in_family::<A>())
            .build();
        let too_big_error = |request: &Tcp, inner_mtu: usize| {
            let quoted = quote(request, self.header + TCP);
            let too_big_error = message(TO_CLIENT.in_family::<A>(), TOO_BIG, &quoted);
            too_big_error.mtu(inner_mtu as u16).generated()
        };
        let tags = [[0x81, 0, 0xa0, 42]];
        let syn = segment(FROM_CLIENT.in_family::<A>(), SYN).numbers(1000, 0);
        let refused = |description, inner_mtu: usize, request: &Tcp, too_big_error: Icmp| {
            let builder = Self::row(
                tunnel_tables(self.header + inner_mtu),
                description,
                request.build(),
            );
            builder.answers_with_icmp(Reason::TooBig, too_big_error.build())
        };
        let opened = {
            let mut tables = opening.clone();
            let (key, flow) = open(Mode::Ipip, no_marks)
                .connections
                .flows
                .into_iter()
                .next()
                .expect("there is one flow");
            let pending = new_handshake((key, flow));
            tables.connections.pending.extend([pending]);
            tables.translate()
        };
        vec![
            Self::row(
                tunnel_tables(self.header + length),
                "a segment with the maximum length is sent through the tunnel",
                request.build(),
            )
            .transmits(
                Reason::Forward,
                encapsulate(&forwarded, Self::tunnel()),
                tunnel_tables(self.header + length),
            ),
            refused(
                "a segment that is one byte too long gets an ICMP error with the MTU",
                length - 1,
                &request,
                too_big_error(&request, length - 1),
            ),
            refused(
                "VLAN tags are kept in the ICMP error for a segment that is too long",
                length - 1,
                &request.clone().tags(&tags),
                too_big_error(&request, length - 1).tags(&tags),
            ),
            Self::row(
                opening.translate(),
                "a SYN that is too large for the tunnel gets an ICMP error, and its retransmission opens the connection",
                syn.build(),
            )
            .finish(
                PacketAction::Notify,
                Reason::TooBig,
                Some(too_big_error(&syn, 0).build()),
                opened,
            ),
        ]
    }
}
