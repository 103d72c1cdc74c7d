//! Tunnels to servers.

use lb_common::tables::layout::{bytes_of, read_from};
use lb_common::tables::target::Mode;
use lb_common::tables::verdict::{PacketAction, Reason};
use lb_common::wire::addr::Address;
use lb_common::wire::checksum::sum;
use lb_common::wire::eth::EthernetHeader;
use lb_common::wire::icmp::IcmpErrorHeaders;
use lb_common::wire::network::NetworkHeader;
use lb_common::wire::tcp::Flags;

use crate::fixtures::*;
use crate::icmp::{icmp_sum, too_big};

/// Returns the outer header of a frame, and the frame without that header. `link` is the length of
/// the Ethernet header, including VLAN tags.
fn decapsulate<A: Address>(frame: &[u8], link: usize) -> (A::Header, Vec<u8>) {
    let outer: A::Header = read_from(&frame[link..]).expect("an outer header");
    let length = usize::from(A::Header::LENGTH);
    if A::Header::ETHER_TYPE == EthernetHeader::IPV4 {
        assert_eq!(sum(bytes_of(&outer)).fold(), 0xffff);
    }
    assert_eq!(outer.packet_length() as usize, frame.len() - link);
    (outer, [&frame[..link], &frame[link + length..]].concat())
}

fn a_segment_is_encapsulated<A: Family>() {
    let (tables, _) = established::<A>(Mode::Ipip);
    let before = segment(&key::<A>(), Flags::ACK | Flags::PSH, (101, 501), 33);
    let (result, after) = receive(&tables, &before);
    assert_eq!(result.verdict.reason, Reason::Forward);
    assert_eq!(result.ifindex, TO_SERVER.ifindex);
    let (outer, inner) = decapsulate::<A>(&after, 14);
    assert_eq!(outer.source(), A::address(TUNNEL));
    assert_eq!(outer.destination(), A::address(SERVER));
    assert_eq!(outer.hops(), 64);
    assert_eq!(inner[..6], bytes_of(&TO_SERVER)[..6]);
    let (original, encapsulated) = (headers::<A>(&before), headers::<A>(&inner));
    assert_eq!(encapsulated.network.hops(), original.network.hops() - 1);
    assert_eq!(encapsulated.key(), original.key());
    let tcp = 14 + usize::from(A::Header::LENGTH);
    assert_eq!(inner[tcp..], before[tcp..]);
}

fn vlan_tags_stay_before_the_outer_header<A: Family>() {
    let (tables, _) = established::<A>(Mode::Ipip);
    let plain = segment(&key::<A>(), Flags::ACK, (101, 501), 5);
    let [outer, inner] = [[0x88, 0xa8, 0, 5], [0x81, 0, 0, 6]];
    let before = [&plain[..12], &outer, &inner, &plain[12..]].concat();
    let (result, after) = receive(&tables, &before);
    assert_eq!(result.verdict.reason, Reason::Forward);
    assert_eq!(after[12..22], before[12..22]);
    let (_, unwrapped) = decapsulate::<A>(&after, 22);
    assert_eq!(unwrapped.len(), before.len());
}

fn a_segment_that_is_too_big_gets_an_icmp_error_with_the_mtu<A: Family>() {
    let (tables, _) = established::<A>(Mode::Ipip);
    let headers_length = usize::from(A::Header::LENGTH) + 20;
    let inner_mtu = 1500 - usize::from(A::Header::LENGTH);
    let segment =
        |length: usize| segment(&key::<A>(), Flags::ACK, (101, 501), length - headers_length);
    let (result, after) = receive(&tables, &segment(inner_mtu));
    assert_eq!(result.verdict.reason, Reason::Forward);
    assert_eq!(after.len(), 14 + 1500);

    let before = segment(inner_mtu + 1);
    let (result, after) = receive(&tables, &before);
    assert_eq!(result.verdict.reason, Reason::TooBig);
    assert_eq!(result.verdict.action(), PacketAction::Notify);
    assert_eq!(result.ifindex, 1);
    assert_eq!(after[..6], before[6..12]);
    let icmp_error: IcmpErrorHeaders<A::Header> = read_from(&after[14..]).expect("an ICMP error");
    assert_eq!(icmp_error.network.source(), A::address(VIP));
    assert_eq!(icmp_error.network.destination(), A::address(CLIENT));
    assert_eq!(
        (icmp_error.icmp.kind, icmp_error.icmp.code),
        A::Header::TOO_BIG
    );
    assert_eq!(icmp_error.icmp.rest, [0, (inner_mtu as u16).to_be()]);
    let (network, message) = after[14..].split_at(usize::from(A::Header::LENGTH));
    assert_eq!(
        network.len() + message.len(),
        icmp_error.network.packet_length() as usize
    );
    assert_eq!(icmp_sum::<A>(&icmp_error.network, message), 0xffff);
    assert_eq!(message[8..], before[14..14 + headers_length]);
}

fn an_icmp_error_for_the_server_is_encapsulated<A: Family>() {
    let (tables, _) = established::<A>(Mode::Ipip);
    let (result, after) = receive(&tables, &too_big(&key::<A>().reversed()));
    assert_eq!(result.verdict.reason, Reason::IcmpTranslated);
    let (outer, inner) = decapsulate::<A>(&after, 14);
    assert_eq!(outer.destination(), A::address(SERVER));
    let inner: A::Header = read_from(&inner[14..]).expect("a header");
    assert_eq!(inner.source(), A::address(ROUTER));
    assert_eq!(inner.destination(), A::address(VIP));
}

on_both_families! {
    a_segment_is_encapsulated
    vlan_tags_stay_before_the_outer_header
    a_segment_that_is_too_big_gets_an_icmp_error_with_the_mtu
    an_icmp_error_for_the_server_is_encapsulated
}
