//! Servers on the balancer's host.

use lb_common::tables::flow::Progress;
use lb_common::tables::target::Mode;
use lb_common::tables::verdict::{PacketAction, Reason};
use lb_common::wire::addr::Port;
use lb_common::wire::checksum::sum;
use lb_common::wire::network::NetworkHeader;
use lb_common::wire::tcp::Flags;
use lb_common::wire::tcp::pseudo_sum;

use crate::fixtures::*;
use crate::icmp::too_big;

/// Returns true if the TCP checksum of a segment is valid.
fn tcp_checksum_valid<A: Family>(frame: &[u8]) -> bool {
    let headers = headers::<A>(frame);
    let tcp = &frame[14 + usize::from(A::Header::LENGTH)..];
    let (source, destination) = (headers.network.source(), headers.network.destination());
    pseudo_sum(source, destination, tcp.len() as u16)
        .add(sum(tcp))
        .fold()
        == 0xffff
}

fn a_segment_is_delivered_to_a_local_server<A: Family>() {
    let (tables, to_server) = established::<A>(Mode::Local);
    let before = segment(&key::<A>(), Flags::ACK | Flags::PSH, (101, 501), 9);
    let (result, after) = receive(&tables, &before);
    assert_eq!(result.verdict.reason, Reason::Forward);
    assert_eq!(result.verdict.action(), PacketAction::Deliver);
    // The Ethernet addresses, the client's address and the TTL are unchanged.
    assert_eq!(after[..14], before[..14]);
    let headers = headers::<A>(&after);
    assert_eq!(headers.key(), to_server);
    assert_eq!(headers.network.source(), A::address(CLIENT));
    assert_eq!(headers.tcp.destination, Port::new(8080));
    assert_eq!(headers.network.hops(), 64);
    assert!(tcp_checksum_valid::<A>(&after));
}

fn a_reply_has_the_vip_as_its_source<A: Family>() {
    let (tables, to_server) = established::<A>(Mode::Local);
    let before = segment(
        &to_server.reversed(),
        Flags::ACK | Flags::PSH,
        (501, 101),
        9,
    );
    let (verdict, after) = transmit(&tables, &before);
    assert_eq!(verdict.map(|verdict| verdict.reason), Some(Reason::Reply));
    assert_eq!(after[..14], before[..14]);
    let headers = headers::<A>(&after);
    assert_eq!(headers.key(), key::<A>().reversed());
    assert_eq!(headers.network.hops(), 64);
    assert!(tcp_checksum_valid::<A>(&after));
}

fn other_outgoing_packets_are_unchanged<A: Family>() {
    let (tables, to_server) = established::<A>(Mode::Local);
    let mut other_key = to_server.reversed();
    other_key.destination_port.0 ^= 1;
    let (nat_tables, nat_key) = established::<A>(Mode::Nat);
    for (tables, key) in [
        (&tables, other_key),
        // From a client to a server: such packets do not leave this host.
        (&tables, key()),
        (&nat_tables, nat_key.reversed()),
    ] {
        let before = segment(&key, Flags::ACK, (1, 1), 0);
        assert_eq!(transmit(tables, &before), (None, before));
    }
}

fn a_ttl_of_one_is_enough_for_a_local_server<A: Family>() {
    let (tables, to_server) = established::<A>(Mode::Local);
    let mut frame = segment(&key::<A>(), Flags::ACK, (101, 501), 0);
    let is_ipv4 = A::Header::LENGTH == 20;
    let hops = if is_ipv4 { 14 + 8 } else { 14 + 7 };
    frame[hops] = 1;
    let (result, after) = receive(&tables, &frame);
    assert_eq!(result.verdict.action(), PacketAction::Deliver);
    assert_eq!(headers::<A>(&after).key(), to_server);
}

fn both_fins_close_the_connection<A: Family>() {
    let (tables, to_server) = established::<A>(Mode::Local);
    assert_eq!(tables.connections_of(ID), 1);
    let fin = Flags::FIN | Flags::ACK;
    let _ = transmit(&tables, &segment(&to_server.reversed(), fin, (501, 101), 0));
    let _ = receive(&tables, &segment(&key::<A>(), fin, (101, 502), 0));
    assert_eq!(tables.connections_of(ID), 0);
    let flow = tables.flow_at(&key()).expect("a flow");
    assert!(flow.progress().contains(Progress::SERVER_CLOSED_FIRST));
}

fn after_a_reset_replies_are_dropped_and_the_client_gets_a_rst<A: Family>() {
    let (mut tables, to_server) = established::<A>(Mode::Local);
    tables.reset_connections(ID);
    let reply = segment(&to_server.reversed(), Flags::ACK, (501, 101), 9);
    let (verdict, _) = transmit(&tables, &reply);
    let verdict = verdict.expect("a verdict");
    assert_eq!(
        (verdict.reason, verdict.action()),
        (Reason::CutOff, PacketAction::Drop)
    );
    let (result, _) = receive(&tables, &segment(&key::<A>(), Flags::ACK, (101, 501), 0));
    assert_eq!(result.verdict.action(), PacketAction::Reset);
}

fn a_refusal_of_the_server_reaches_the_client<A: Family>() {
    let tables = tables::<A>(Mode::Local);
    let _ = receive(&tables, &segment(&key::<A>(), Flags::SYN, (100, 0), 0));
    let to_server = rewritten(&tables, &key());
    let refusal = segment(&to_server.reversed(), Flags::RST | Flags::ACK, (0, 101), 0);
    let (verdict, after) = transmit(&tables, &refusal);
    assert_eq!(
        verdict.map(|verdict| verdict.reason),
        Some(Reason::BackendRefused)
    );
    assert_eq!(headers::<A>(&after).key(), key::<A>().reversed());
    assert!(tables.half_open.borrow().is_empty());
}

fn an_icmp_error_reaches_a_local_server<A: Family>() {
    let (tables, to_server) = established::<A>(Mode::Local);
    let before = too_big(&key::<A>().reversed());
    let (result, after) = receive(&tables, &before);
    assert_eq!(result.verdict.reason, Reason::IcmpTranslated);
    assert_eq!(result.verdict.action(), PacketAction::Deliver);
    assert_eq!(after[..14], before[..14]);
    assert_eq!(crate::icmp::error::<A>(&after).key(), to_server.reversed());
}

on_both_families! {
    a_segment_is_delivered_to_a_local_server
    a_reply_has_the_vip_as_its_source
    other_outgoing_packets_are_unchanged
    a_ttl_of_one_is_enough_for_a_local_server
    both_fins_close_the_connection
    after_a_reset_replies_are_dropped_and_the_client_gets_a_rst
    a_refusal_of_the_server_reaches_the_client
    an_icmp_error_reaches_a_local_server
}
