//! Packets between balancers: direct delivery, and the relay of unknown packets.

use lb_common::fake::{FakePacket, FakeTables, process};
use lb_common::packet::nat::PartialChecksum;
use lb_common::tables::flow::Tick;
use lb_common::tables::layout::bytes_of;
use lb_common::tables::peers::{NextPeer, Tag};
use lb_common::tables::service::ServiceId;
use lb_common::tables::target::{Hop, Mode, TargetId};
use lb_common::tables::verdict::{PacketAction, Reason};
use lb_common::wire::addr::Mac;
use lb_common::wire::checksum::{self, sum};
use lb_common::wire::tcp::{Flags, pseudo_sum};

use super::fixtures::{Family, ID, TO_CLIENT, headers, key, receive, segment, tables, transmit};

/// The Ethernet addresses of the sending and of the delivering balancer.
const SENDER: Mac = Mac([4; 3]);
const RECEIVER: Mac = Mac([6; 3]);

fn sender<A: Family>() -> FakeTables<A> {
    let mut tables = tables(Mode::Nat);
    let hop = &mut tables.targets.get_mut(&ID).unwrap().hop;
    (hop.destination, hop.source) = (RECEIVER, SENDER);
    tables.peer_macs.insert(RECEIVER);
    tables.deliveries.insert(ID, Tag::delivery(ID));
    tables
}

fn receiver<A: Family>() -> FakeTables<A> {
    let mut tables = tables(Mode::Local);
    tables.peer_macs.insert(SENDER);
    tables
}

/// Returns the tag of a frame, after checking its checksum.
fn tag<A: Family>(frame: &[u8]) -> Tag {
    let headers = headers::<A>(frame);
    let key = headers.key();
    let pseudo = pseudo_sum(key.source, key.destination, 20);
    assert_eq!(pseudo.add(sum(bytes_of(&headers.tcp))).checksum(), 0);
    Tag(u16::from_be(headers.tcp.urgent))
}

fn with_tag<A: Family>(frame: &[u8], tag: Tag) -> Vec<u8> {
    let mut headers = headers::<A>(frame);
    headers.tcp.urgent = tag.0.to_be();
    headers.tcp.checksum = checksum::update(headers.tcp.checksum, headers.tcp.urgent);
    [&frame[..14], bytes_of(&headers)].concat()
}

fn from(mac: Mac, frame: &[u8]) -> Vec<u8> {
    [&frame[..6], &<[u8; 6]>::from(mac), &frame[12..]].concat()
}

fn syn<A: Family>() -> Vec<u8> {
    segment(&key::<A>(), Flags::SYN, (100, 0), 0)
}

fn the_handshake_passes_both_balancers_and_the_data_does_not<A: Family>() {
    let (mut sender, mut receiver) = (sender::<A>(), receiver::<A>());
    // Only the sender needs an agent.
    receiver.without_agent.insert(ServiceId(3));
    let (_, forwarded) = receive(&sender, &syn::<A>());
    assert_eq!(headers::<A>(&forwarded).key(), key());
    assert_eq!(tag::<A>(&forwarded), Tag::delivery(ID));
    let (_, delivered) = receive(&receiver, &forwarded);
    let to_client = headers::<A>(&delivered).key().reversed();
    assert_eq!(to_client.destination, key::<A>().source);

    let reply = |flags| transmit(&receiver, &segment(&to_client, flags, (500, 101), 0)).1;
    let returned = reply(Flags::SYN | Flags::ACK);
    assert_eq!(returned[..6], <[u8; 6]>::from(SENDER));
    assert_eq!(tag::<A>(&returned), Tag::FINAL);
    // The answer of a server that was tried earlier.
    sender.peer_macs.insert(Mac([7; 3]));
    let (late, _) = receive(&sender, &from(Mac([7; 3]), &returned));
    assert_eq!(late.verdict.reason, Reason::NotDelivered);
    let (_, answer) = receive(&sender, &returned);
    assert_eq!(answer[..6], <[u8; 6]>::from(TO_CLIENT.destination));
    assert_eq!(tag::<A>(&answer), Tag::NONE);

    let (result, ack) = receive(&sender, &segment(&key::<A>(), Flags::ACK, (101, 501), 0));
    assert_eq!(result.verdict.reason, Reason::Established);
    assert_eq!(
        receive(&receiver, &ack).0.verdict.reason,
        Reason::Established
    );
    assert_eq!(tag::<A>(&reply(Flags::ACK)), Tag::NONE);
    assert_eq!(tag::<A>(&reply(Flags::FIN | Flags::ACK)), Tag::FINAL);
}

fn a_tagged_syn_reaches_its_target_or_none<A: Family>() {
    let verdict = |tables: &FakeTables<A>, mac, tag| {
        let frame = from(mac, &with_tag::<A>(&syn::<A>(), tag));
        receive(tables, &frame).0.verdict
    };
    // A server on a third host, an unknown target, and a probe.
    let mut third_host = sender::<A>();
    third_host.peer_macs.insert(SENDER);
    for (tables, tag) in [
        (&third_host, Tag::delivery(ID)),
        (&receiver(), Tag::delivery(TargetId(8))),
        (&receiver(), Tag::FINAL),
    ] {
        assert_eq!(verdict(tables, SENDER, tag).action(), PacketAction::Drop);
        assert!(tables.half_open.borrow().is_empty());
    }
    // The tag of a client means nothing, so the limit applies.
    let mut full = receiver::<A>();
    full.connections_max = 0;
    let forged = verdict(&full, TO_CLIENT.destination, Tag::delivery(ID));
    assert_eq!(forged.reason, Reason::TableFull);
}

/// Passes an unknown ACK around balancers, of which each sends to the one in `next`. Returns the
/// reasons, and the last frame.
fn go_around<A: Family>(next: [usize; 3]) -> (Vec<Reason>, Vec<u8>) {
    let mac = |index: usize| Mac([0x10 + 2 * index as u16; 3]);
    let balancer = |index: usize| {
        let mut tables = tables::<A>(Mode::Nat);
        tables.peer_macs = (0..3).filter(|&other| other != index).map(mac).collect();
        let hop = Hop {
            destination: mac(next[index]),
            source: mac(index),
            ifindex: 2,
        };
        let first_tag = Tag::relay_from(index);
        tables.next_peers.insert(
            2,
            NextPeer {
                hop,
                first_tag,
                reserved: 0,
            },
        );
        tables
    };
    let balancers = [0, 1, 2].map(balancer);
    let mut frame = segment(&key::<A>(), Flags::ACK, (101, 501), 0);
    let (mut index, mut reasons) = (0, Vec::new());
    while reasons
        .last()
        .is_none_or(|reason| *reason == Reason::Relayed)
    {
        let mut packet = FakePacket::arriving(&frame, 2);
        let result = process(
            &mut packet,
            &balancers[index],
            PartialChecksum::Finish,
            Tick(5),
        );
        reasons.push(result.verdict.reason);
        (frame, index) = (packet.bytes(), next[index]);
    }
    (reasons, frame)
}

fn an_unknown_packet_comes_back_and_is_reset<A: Family>() {
    let (reasons, reset) = go_around::<A>([1, 2, 0]);
    assert_eq!(reasons[3..], [Reason::UnknownFlow]);
    assert_eq!(reset[..6], <[u8; 6]>::from(TO_CLIENT.destination));
    assert_eq!(tag::<A>(&reset), Tag::NONE);
}

fn a_packet_leaves_a_ring_without_its_origin<A: Family>() {
    let (reasons, _) = go_around::<A>([1, 2, 1]);
    assert_eq!(reasons[9..], [Reason::NotDelivered]);
}

on_both_families! {
    the_handshake_passes_both_balancers_and_the_data_does_not
    a_tagged_syn_reaches_its_target_or_none
    an_unknown_packet_comes_back_and_is_reset
    a_packet_leaves_a_ring_without_its_origin
}
