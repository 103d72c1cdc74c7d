//! Rows for packets that the data path does not support. They are passed to the host without
//! changes. The tables have an established connection, so that a frame that is parsed incorrectly
//! would be forwarded.

use lb_common::tables::verdict::Reason;
use lb_common::wire::addr::Ipv4;

use super::family::Family;
use super::frame::{ACK, ETH, HEADERS, IP, PSH, SYN, segment, set_ip_checksum, set_tcp_checksum};
use super::table_state::{FROM_CLIENT, TableState};
use super::{Row, row};

const TOTAL_LENGTH: usize = ETH + 2;
const FRAGMENT: usize = ETH + 6;
const PROTOCOL: usize = ETH + 9;
const DATA_OFFSET: usize = ETH + IP + 12;

/// Returns a packet of the established connection.
pub(super) fn request<A: Family>() -> Vec<u8> {
    segment(FROM_CLIENT.in_family::<A>(), ACK | PSH)
        .numbers(1001, 5001)
        .payload(b"GET /kv/key HTTP/1.1\r\n\r\n")
        .build()
}

/// Returns the frame of [`request`] with `bytes` at `offset` and a correct header checksum.
pub(super) fn request_with_bytes<A: Family>(offset: usize, bytes: &[u8]) -> Vec<u8> {
    let mut frame = request::<A>();
    frame[offset..offset + bytes.len()].copy_from_slice(bytes);
    set_ip_checksum(&mut frame);
    frame
}

/// Returns the frame of [`request`] with another TCP header length, in 32-bit words. `offset` is
/// the position of the length field.
pub(super) fn request_with_header_words<A: Family>(offset: usize, words: u8) -> Vec<u8> {
    let mut frame = request_with_bytes::<A>(offset, &[words << 4]);
    set_tcp_checksum(&mut frame);
    frame
}

pub(super) fn passes<A: Family>(
    description: impl Into<String>,
    packet: Vec<u8>,
    reason: Reason,
) -> Row<A> {
    let tables = TableState::new().established().translate();
    row(description, tables, packet).passes(reason)
}

/// Returns rows for frames that end within their headers. `headers` is the total length of the
/// headers in bytes.
pub(super) fn truncated<A: Family>(headers: usize) -> Vec<Row<A>> {
    (ETH..headers)
        .map(|length| {
            let mut packet = request::<A>();
            packet.truncate(length);
            let description = format!("a frame of {length} bytes of {} passes", A::NAME);
            passes(description, packet, Reason::Truncated)
        })
        .collect()
}

pub(super) fn rows() -> Vec<Row> {
    [
        truncated(HEADERS),
        other_protocols(),
        options(),
        fragments(),
        wrong_lengths(),
    ]
    .concat()
}

fn other_protocols() -> Vec<Row> {
    let with_type = |ether_type: [u8; 2]| request_with_bytes::<Ipv4>(12, &ether_type);
    let tagged = |tag: Vec<u8>| {
        let mut packet = request::<Ipv4>();
        packet.splice(12..12, tag);
        packet
    };
    let mut arp = vec![0xff; 6];
    arp.extend([2, 0, 0, 0, 0, 9, 0x08, 0x06, 0, 1, 8, 0, 6, 4, 0, 1]);
    arp.resize(60, 0);
    let protocol = |number| request_with_bytes::<Ipv4>(PROTOCOL, &[number]);
    vec![
        passes("ARP passes", arp, Reason::NotIp),
        passes(
            "an IPv4 packet with the EtherType of IPv6 passes",
            with_type([0x86, 0xdd]),
            Reason::Malformed,
        ),
        passes(
            "a length instead of an EtherType passes (802.3)",
            with_type([0, 50]),
            Reason::NotIp,
        ),
        passes(
            "an EtherType with swapped bytes passes",
            with_type([0, 8]),
            Reason::NotIp,
        ),
        passes(
            "a third VLAN tag passes",
            tagged([0x81, 0, 0, 42].repeat(3)),
            Reason::NotIp,
        ),
        passes(
            "ARP with a VLAN tag passes",
            tagged(vec![0x81, 0, 0, 42, 0x08, 0x06]),
            Reason::NotIp,
        ),
        passes(
            "a frame that ends after its VLAN tag passes",
            tagged(vec![0x81, 0, 0, 42])[..ETH + 4].to_vec(),
            Reason::Truncated,
        ),
        passes(
            "a frame that ends within its VLAN tag passes",
            tagged(vec![0x81, 0, 0, 42])[..ETH + 3].to_vec(),
            Reason::Truncated,
        ),
        passes(
            "a segment that is four bytes short because of its VLAN tag passes",
            tagged(vec![0x81, 0, 0, 42])[..HEADERS + 3].to_vec(),
            Reason::Truncated,
        ),
        passes("UDP passes", protocol(17), Reason::NotTcp),
        passes("ICMP passes", protocol(1), Reason::NotTcp),
        passes("SCTP passes", protocol(132), Reason::NotTcp),
        passes("protocol 0 passes", protocol(0), Reason::NotTcp),
    ]
}

fn options() -> Vec<Row> {
    let mut with_options = request::<Ipv4>();
    // Router alert.
    with_options.splice(ETH + IP..ETH + IP, [0x94, 4, 0, 0]);
    with_options[ETH] = 0x46;
    let version = |byte| request_with_bytes::<Ipv4>(ETH, &[byte]);
    vec![
        passes(
            "a header with IP options passes",
            with_options,
            Reason::Options,
        ),
        passes(
            "a header length of 60 bytes without options passes",
            version(0x4f),
            Reason::Options,
        ),
        passes(
            "a header length of 16 bytes passes",
            version(0x44),
            Reason::Options,
        ),
        passes(
            "a header length of 0 passes",
            version(0x40),
            Reason::Options,
        ),
        passes(
            "version six in an IPv4 frame passes",
            version(0x65),
            Reason::Options,
        ),
    ]
}

/// Changes the source port of a frame with its TCP header at the offset `tcp`.
pub(super) fn of_unknown_connection(mut frame: Vec<u8>, tcp: usize) -> Vec<u8> {
    frame[tcp] ^= 1;
    frame
}

fn fragments() -> Vec<Row> {
    let fragment = |bits: u16| request_with_bytes::<Ipv4>(FRAGMENT, &bits.to_be_bytes());
    let first = |bits| of_unknown_connection(fragment(bits), ETH + IP);
    vec![
        passes(
            "the first fragment of an unknown connection passes",
            first(0x2000),
            Reason::Fragment,
        ),
        passes(
            "a fragment in the middle passes without the first fragment",
            fragment(0x2001),
            Reason::Fragment,
        ),
        passes(
            "the last fragment passes without the first fragment",
            fragment(0x1fff),
            Reason::Fragment,
        ),
        passes(
            "a fragment with the DF flag passes",
            first(0x6000),
            Reason::Fragment,
        ),
    ]
}

/// Lengths that do not match the frame or each other.
fn wrong_lengths() -> Vec<Row> {
    let payload = request::<Ipv4>().len() - HEADERS;
    let total =
        |length: usize| request_with_bytes::<Ipv4>(TOTAL_LENGTH, &(length as u16).to_be_bytes());
    let malformed = |description, packet| passes(description, packet, Reason::Malformed);
    let header = |words| request_with_header_words::<Ipv4>(DATA_OFFSET, words);
    let words_of_segment = ((20 + payload) / 4) as u8;
    let mut syn_without_data = segment(FROM_CLIENT, SYN).numbers(1000, 0).build();
    syn_without_data[DATA_OFFSET] = 6 << 4;
    vec![
        malformed(
            "a total length that is one byte longer than the frame passes",
            total(IP + 20 + payload + 1),
        ),
        malformed(
            "a total length that is much longer than the frame passes",
            total(0xffff),
        ),
        malformed("a total length of zero passes", total(0)),
        malformed(
            "a total length that is shorter than the IP header passes",
            total(19),
        ),
        malformed("a total length without a TCP header passes", total(IP)),
        malformed(
            "a total length with an incomplete TCP header passes",
            total(IP + 19),
        ),
        malformed("a data offset of zero passes", header(0)),
        malformed("a data offset less than five passes", header(4)),
        malformed(
            "a data offset after the end of the segment passes",
            header(words_of_segment + 1),
        ),
        malformed(
            "a data offset after the end of a segment without data passes",
            syn_without_data,
        ),
    ]
}
