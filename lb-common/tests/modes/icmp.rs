//! ICMP errors about connections.

use lb_common::tables::flow::FlowKey;
use lb_common::tables::layout::{bytes_of, read_from};
use lb_common::tables::target::Mode;
use lb_common::tables::verdict::{PacketAction, Reason};
use lb_common::wire::addr::Address;
use lb_common::wire::checksum::sum;
use lb_common::wire::eth::EthernetHeader;
use lb_common::wire::icmp::IcmpError;
use lb_common::wire::network::NetworkHeader;
use lb_common::wire::tcp::Flags;

use crate::fixtures::*;

/// Returns a router's "packet too big" error with an MTU of 1400. The error quotes a packet with
/// this `key` and 100 bytes of payload, and is addressed to the sender of that packet.
pub fn too_big<A: Family>(key: &FlowKey<A>) -> Vec<u8> {
    let segment = segment(key, Flags::ACK, (1000, 2000), 100);
    let mut message = match A::Header::ETHER_TYPE {
        EthernetHeader::IPV4 => vec![3, 4, 0, 0, 0, 0],
        _ => vec![2, 0, 0, 0, 0, 0],
    };
    message.extend(1400_u16.to_be_bytes());
    message.extend(&segment[14..]);
    let length = message.len() as u16;
    let network = A::Header::new(A::address(ROUTER), key.source, A::Header::ICMP, length);
    let checksum = icmp_sum::<A>(&network, &message);
    message[2..4].copy_from_slice(&(!checksum).to_ne_bytes());
    frame(A::Header::ETHER_TYPE, &network, &message)
}

/// Returns the sum for the ICMP checksum.
pub fn icmp_sum<A: Address>(network: &A::Header, message: &[u8]) -> u16 {
    let sum = sum(message);
    if A::Header::ETHER_TYPE == EthernetHeader::IPV4 {
        return sum.fold();
    }
    sum.add(network.source().sum())
        .add(network.destination().sum())
        .add_u16((message.len() as u16).to_be())
        .add_u16(58_u16.to_be())
        .fold()
}

/// Parses the ICMP error in a frame, and asserts that its checksums are valid.
pub fn error<A: Address>(frame: &[u8]) -> IcmpError<A::Header> {
    let error: IcmpError<A::Header> = read_from(&frame[14..]).expect("long enough");
    let length = usize::from(A::Header::LENGTH);
    let (network, message) = frame[14..].split_at(length);
    assert_eq!(icmp_sum::<A>(&error.network, message), 0xffff);
    if A::Header::ETHER_TYPE == EthernetHeader::IPV4 {
        assert_eq!(sum(network).fold(), 0xffff);
        assert_eq!(sum(bytes_of(&error.quoted)).fold(), 0xffff);
    }
    error
}

fn an_error_about_a_packet_to_the_server_goes_to_the_client<A: Family>() {
    let (tables, to_server) = established::<A>(Mode::Nat);
    let before = too_big(&to_server);
    let (result, after) = receive(&tables, &before);
    assert_eq!(result.verdict.reason, Reason::IcmpTranslated);
    assert_eq!(result.ifindex, TO_CLIENT.ifindex);
    let error = error::<A>(&after);
    assert_eq!(error.network.source(), A::address(VIP));
    assert_eq!(error.network.destination(), A::address(CLIENT));
    assert_eq!(error.network.hops(), 63);
    assert_eq!(error.key(), key());
    assert_eq!(error.icmp.rest, [0, 1400_u16.to_be()]);
    // All other bytes are unchanged.
    assert_eq!(after.len(), before.len());
    assert_eq!(
        after[14 + size_of_val(&error)..],
        before[14 + size_of_val(&error)..]
    );
}

fn an_error_about_a_packet_to_the_client_goes_to_the_server<A: Family>() {
    let (tables, to_server) = established::<A>(Mode::Nat);
    let (result, after) = receive(&tables, &too_big(&key::<A>().reversed()));
    assert_eq!(result.verdict.reason, Reason::IcmpTranslated);
    assert_eq!(result.ifindex, TO_SERVER.ifindex);
    let error = error::<A>(&after);
    assert_eq!(error.network.source(), to_server.source);
    assert_eq!(error.network.destination(), to_server.destination);
    assert_eq!(error.key(), to_server.reversed());
    assert_eq!(after[..6], bytes_of(&TO_SERVER)[..6]);
}

fn a_dsr_server_gets_the_original_error<A: Family>() {
    let (tables, _) = established::<A>(Mode::Dsr);
    let before = too_big(&key::<A>().reversed());
    let (result, after) = receive(&tables, &before);
    assert_eq!(result.verdict.reason, Reason::IcmpTranslated);
    assert_eq!(result.ifindex, TO_SERVER.ifindex);
    let error = error::<A>(&after);
    assert_eq!(error.network.source(), A::address(ROUTER));
    assert_eq!(error.network.hops(), 63);
    assert_eq!(
        after[14 + usize::from(A::Header::LENGTH)..],
        before[14 + usize::from(A::Header::LENGTH)..]
    );
}

fn an_error_about_a_handshake_is_translated<A: Family>() {
    let tables = tables::<A>(Mode::Nat);
    let _ = receive(&tables, &segment(&key::<A>(), Flags::SYN, (100, 0), 0));
    let to_server = rewritten(&tables, &key());
    let (result, after) = receive(&tables, &too_big(&to_server));
    assert_eq!(result.verdict.reason, Reason::IcmpTranslated);
    assert_eq!(error::<A>(&after).key(), key());
}

fn errors_about_other_connections_pass_unchanged<A: Family>() {
    let (mut tables, to_server) = established::<A>(Mode::Nat);
    let mut other_key = to_server;
    other_key.source_port.0 ^= 1;
    let mut ping = too_big(&to_server);
    ping[14 + usize::from(A::Header::LENGTH)] = 8;
    let mut quotes_udp = too_big(&to_server);
    let quoted = 14 + usize::from(A::Header::LENGTH) + 8;
    let protocol = if A::Header::ETHER_TYPE == EthernetHeader::IPV4 {
        9
    } else {
        6
    };
    quotes_udp[quoted + protocol] = 17;
    let mut short = too_big(&to_server);
    short.truncate(quoted + usize::from(A::Header::LENGTH) + 7);
    for frame in [too_big(&other_key), ping, quotes_udp, short] {
        let (result, after) = receive(&tables, &frame);
        assert_eq!(result.verdict.action(), PacketAction::Pass);
        assert_eq!(after, frame);
    }
    tables.reset_connections(ID);
    let stale = too_big(&to_server);
    assert_eq!(receive(&tables, &stale).1, stale);
}

on_both_families! {
    an_error_about_a_packet_to_the_server_goes_to_the_client
    an_error_about_a_packet_to_the_client_goes_to_the_server
    a_dsr_server_gets_the_original_error
    an_error_about_a_handshake_is_translated
    errors_about_other_connections_pass_unchanged
}
