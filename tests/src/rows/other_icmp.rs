//! Rows for ICMP messages that are passed to the host without changes: those that are not errors
//! about a connection, and malformed ones.

use lb_common::tables::verdict::Reason;

use super::Row;
use super::family::Family;
use super::frame::{ETH, IP, IP6, Leg, TCP, set_ip_checksum};
use super::icmp::{ABOUT_PACKET_TO_SERVER, IcmpRows, PAYLOAD};
use super::icmp_message::{
    ECHO, ECHO_REPLY, ICMP_HEADER, REDIRECT, TOO_BIG, message, set_icmp_checksum,
};
use super::table_state::{FROM_CLIENT, FROM_SERVER, SERVER, SNAT, TO_SERVER, TableState, VIP};

impl<A: Family> IcmpRows<A> {
    pub(super) fn passed_messages(&self) -> Vec<Row<A>> {
        [
            self.other_messages(),
            self.errors_about_other_connections(),
            self.malformed(),
        ]
        .concat()
    }

    /// Messages that are not errors about a connection.
    fn other_messages(&self) -> Vec<Row<A>> {
        let to_vip = |kind| {
            let ping = message(FROM_CLIENT.in_family::<A>(), kind, b"0123456789abcdef");
            ping.build()
        };
        let packet_length = self.header + TCP + PAYLOAD;
        let about =
            |kind| Self::error(kind, ABOUT_PACKET_TO_SERVER, TO_SERVER, packet_length).build();
        let passes = |description, packet| Self::passes(description, packet, Reason::NotTcp);
        vec![
            passes("an echo request to the VIP passes", to_vip(ECHO)),
            passes("an echo reply to the VIP passes", to_vip(ECHO_REPLY)),
            passes(
                "an echo request with the content of an error passes",
                about(ECHO),
            ),
            passes(
                "an echo reply with the content of an error passes",
                about(ECHO_REPLY),
            ),
            passes("a redirect passes", about(REDIRECT)),
            passes("a message of an unknown type passes", about([(250, 0); 2])),
            Self::passes(
                "an error without a quoted packet passes",
                message(ABOUT_PACKET_TO_SERVER.in_family::<A>(), TOO_BIG, &[]).build(),
                Reason::Truncated,
            ),
        ]
    }

    /// Errors about other connections.
    fn errors_about_other_connections(&self) -> Vec<Row<A>> {
        let packet_length = self.header + TCP + PAYLOAD;
        let about = |leg| Self::error(TOO_BIG, ABOUT_PACKET_TO_SERVER, leg, packet_length).build();
        let unknown = Leg {
            source: (SNAT.0, SNAT.1 + 1),
            ..TO_SERVER
        };
        let other_server = Leg {
            destination: (SERVER.0, SERVER.1 + 1),
            ..TO_SERVER
        };
        let to_vip = Leg {
            destination: VIP,
            ..ABOUT_PACKET_TO_SERVER
        };
        let passes = |description, packet| Self::passes(description, packet, Reason::NotTcp);
        let reset_tables = TableState::new()
            .established()
            .connections_reset()
            .translate();
        vec![
            passes("an error about another source port passes", about(unknown)),
            passes("an error about another server passes", about(other_server)),
            // An end of a connection gets no errors about packets that it has received itself.
            passes(
                "an error about an incoming segment passes",
                about(FROM_SERVER),
            ),
            passes(
                "an error passes if it is not addressed to the sender of the quoted packet",
                Self::error(TOO_BIG, to_vip, TO_SERVER, packet_length).build(),
            ),
            Self::row(
                reset_tables,
                "an error about a reset connection passes",
                self.too_big_for_server().build(),
            )
            .passes(Reason::NotTcp),
        ]
    }

    /// Errors with inconsistent headers, or with inconsistent quoted headers.
    fn malformed(&self) -> Vec<Row<A>> {
        let valid_frame = self.too_big_for_server().build();
        let quoted = ETH + self.header + ICMP_HEADER;
        let with_bytes = |offset: usize, bytes: &[u8]| {
            let mut frame = valid_frame.clone();
            frame[offset..offset + bytes.len()].copy_from_slice(bytes);
            set_ip_checksum(&mut frame);
            set_icmp_checksum(&mut frame);
            frame
        };
        let with_length = |length: usize| {
            let (offset, length) = match self.header {
                IP => (ETH + 2, length),
                _ => (ETH + 4, length - IP6),
            };
            with_bytes(offset, &(length as u16).to_be_bytes())
        };
        let shortest = 2 * self.header + ICMP_HEADER + 8;
        let not_tcp = |description: &str, packet| Self::passes(description, packet, Reason::NotTcp);
        let headers_length = ETH + self.header + TCP;
        let mut rows: Vec<_> = (ETH..ETH + shortest)
            .map(|length| {
                let reason = if length < headers_length {
                    Reason::Truncated
                } else {
                    Reason::NotTcp
                };
                let description = format!("an error of {length} bytes passes");
                Self::passes(&description, valid_frame[..length].to_vec(), reason)
            })
            .collect();
        rows.extend([
            not_tcp(
                "an error that is one byte longer than its frame passes",
                with_length(valid_frame.len() - ETH + 1),
            ),
            not_tcp(
                "an error with incomplete ports passes",
                with_length(shortest - 1),
            ),
            not_tcp(
                "a quoted packet with another IP version passes",
                with_bytes(quoted, &[0x55]),
            ),
        ]);
        let (protocol, fragment) = match self.header {
            IP => (9, with_bytes(quoted + 6, &[0x20, 0])),
            _ => (6, with_bytes(quoted + 6, &[44])),
        };
        rows.extend([
            not_tcp(
                "a quoted UDP packet passes",
                with_bytes(quoted + protocol, &[17]),
            ),
            not_tcp("a quoted fragment passes", fragment),
        ]);
        if self.header == IP {
            rows.extend([
                not_tcp(
                    "a quoted packet with IP options passes",
                    with_bytes(quoted, &[0x46]),
                ),
                Self::passes(
                    "an error with IP options passes",
                    with_bytes(ETH, &[0x46]),
                    Reason::Options,
                ),
                Self::passes(
                    "a fragment of an error passes",
                    with_bytes(ETH + 6, &[0x20, 0]),
                    Reason::Fragment,
                ),
                not_tcp(
                    "an ICMPv6 error over IPv4 passes",
                    with_bytes(ETH + 9, &[58]),
                ),
            ]);
        } else {
            rows.extend([
                not_tcp(
                    "a quoted packet with extension headers passes",
                    with_bytes(quoted + 6, &[60]),
                ),
                not_tcp(
                    "an ICMPv4 error over IPv6 passes",
                    with_bytes(ETH + 6, &[1]),
                ),
            ]);
        }
        rows
    }
}
