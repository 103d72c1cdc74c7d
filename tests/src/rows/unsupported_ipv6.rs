//! Rows for IPv6 packets that the data path does not support. See `unsupported` for IPv4.

use lb_common::tables::verdict::Reason;
use lb_common::wire::addr::Ipv6;

use super::Row;
use super::frame::{ETH, HEADERS6, IP6};
use super::unsupported::{
    of_unknown_connection, passes, request, request_with_bytes, request_with_header_words,
    truncated,
};

const VERSION: usize = ETH;
const PAYLOAD_LENGTH: usize = ETH + 4;
const NEXT_HEADER: usize = ETH + 6;
const DATA_OFFSET: usize = ETH + IP6 + 12;

pub(super) fn rows() -> Vec<Row<Ipv6>> {
    [truncated(HEADERS6), headers(), wrong_lengths()].concat()
}

fn headers() -> Vec<Row<Ipv6>> {
    let next = |description, number, reason| {
        passes(
            description,
            request_with_bytes::<Ipv6>(NEXT_HEADER, &[number]),
            reason,
        )
    };
    // A fragment header, followed by the segment.
    let mut fragment = request_with_bytes::<Ipv6>(NEXT_HEADER, &[44]);
    fragment.splice(ETH + IP6..ETH + IP6, [6, 0, 0, 1, 0, 0, 0, 1]);
    let fragment = of_unknown_connection(fragment, ETH + IP6 + 8);
    let mut options = request_with_bytes::<Ipv6>(NEXT_HEADER, &[60]);
    options.splice(ETH + IP6..ETH + IP6, [6, 0, 1, 4, 0, 0, 0, 0]);
    let mut arp = request_with_bytes::<Ipv6>(12, &[0x08, 0x06]);
    arp.truncate(60);
    vec![
        passes(
            "an IPv6 fragment of an unknown connection passes",
            fragment,
            Reason::Fragment,
        ),
        passes("destination options pass", options, Reason::Options),
        next("hop-by-hop options pass", 0, Reason::Options),
        next("a routing header passes", 43, Reason::Options),
        next("an authentication header passes", 51, Reason::Options),
        next("UDP over IPv6 passes", 17, Reason::NotTcp),
        next("an encrypted payload (ESP) passes", 50, Reason::NotTcp),
        next("no next header passes", 59, Reason::NotTcp),
        next("SCTP over IPv6 passes", 132, Reason::NotTcp),
        passes("ARP passes the IPv6 program", arp, Reason::NotIp),
    ]
}

/// Lengths that do not match the frame or each other.
fn wrong_lengths() -> Vec<Row<Ipv6>> {
    let payload = request::<Ipv6>().len() - HEADERS6;
    let malformed = |description, packet| passes(description, packet, Reason::Malformed);
    let length =
        |length: usize| request_with_bytes::<Ipv6>(PAYLOAD_LENGTH, &(length as u16).to_be_bytes());
    let header = |words| request_with_header_words::<Ipv6>(DATA_OFFSET, words);
    vec![
        malformed(
            "version four in an IPv6 frame passes",
            request_with_bytes::<Ipv6>(VERSION, &[0x45]),
        ),
        malformed(
            "version zero in an IPv6 frame passes",
            request_with_bytes::<Ipv6>(VERSION, &[0x0f]),
        ),
        malformed(
            "an IPv6 length that is one byte longer than the frame passes",
            length(20 + payload + 1),
        ),
        malformed(
            "an IPv6 length that is much longer than the frame passes",
            length(0xffff),
        ),
        malformed("an IPv6 length of zero (a jumbogram) passes", length(0)),
        malformed(
            "an IPv6 length with an incomplete TCP header passes",
            length(19),
        ),
        malformed("a data offset of zero over IPv6 passes", header(0)),
        malformed("a data offset less than five over IPv6 passes", header(4)),
        malformed(
            "a data offset after the end of the IPv6 segment passes",
            header(((20 + payload) / 4) as u8 + 1),
        ),
    ]
}
