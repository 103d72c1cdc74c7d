//! IP fragments of a connection are forwarded, so that the receiver can reassemble the packet.

use lb_common::tables::target::Mode;
use lb_common::tables::verdict::Reason;
use lb_common::wire::checksum::sum;
use lb_common::wire::network::NetworkHeader as _;
use lb_common::wire::tcp::Flags;

use super::fixtures::*;

/// Splits a frame into fragments with up to 48 bytes of data.
pub fn split<A: Family>(frame: &[u8], identification: u8) -> Vec<Vec<u8>> {
    let (headers, data) = frame.split_at(14 + usize::from(A::Header::LENGTH));
    let fragment = |(offset, part): (usize, &[u8])| {
        let mut frame = headers.to_vec();
        let has_more = usize::from(offset + part.len() < data.len());
        let word = |number: usize| (number as u16).to_be_bytes();
        if A::Header::LENGTH == 20 {
            let fields = [
                part.len() + 20,
                identification.into(),
                has_more << 13 | (offset / 8),
            ];
            frame.splice(16..22, fields.map(word).concat());
            frame[24..26].fill(0);
            let checksum = sum(&frame[14..]).checksum();
            frame.splice(24..26, checksum.to_ne_bytes());
        } else {
            frame.splice(18..20, word(part.len() + 8));
            frame[20] = 44;
            frame.extend([[6, 0], word(offset | has_more), [0, 0], [0, identification]].concat());
        }
        [&frame, part].concat()
    };
    (0..)
        .step_by(48)
        .zip(data.chunks(48))
        .map(fragment)
        .collect()
}

/// The last fragment of this payload has one byte, so it is shorter than a TCP header.
const PAYLOAD: usize = 77;

fn fragments_are_rewritten_like_the_whole_packet<A: Family>() {
    for (mode, is_reply) in [
        (Mode::Nat, false),
        (Mode::Nat, true),
        (Mode::Local, false),
        (Mode::Dsr, false),
        (Mode::Ipip, false),
    ] {
        let (tables, to_server) = established::<A>(mode);
        let key = if is_reply {
            to_server.reversed()
        } else {
            key()
        };
        let packet = segment(&key, Flags::ACK, (101, 501), PAYLOAD);
        let without_tunnel = |mut frame: Vec<u8>| {
            if mode == Mode::Ipip {
                frame.drain(14..14 + usize::from(A::Header::LENGTH));
            }
            frame
        };
        let (whole, forwarded) = receive(&tables, &packet);
        let expected = split::<A>(&without_tunnel(forwarded), 7);
        for (fragment, expected) in split::<A>(&packet, 7).iter().zip(expected) {
            let (result, forwarded) = receive(&tables, fragment);
            assert_eq!(result, whole, "{mode:?}");
            assert_eq!(without_tunnel(forwarded), expected, "{mode:?}");
        }
    }
}

fn other_fragments_go_to_the_host<A: Family>() {
    let (mut tables, _) = established::<A>(Mode::Nat);
    let fragments = |key, id| split::<A>(&segment::<A>(&key, Flags::ACK, (101, 501), PAYLOAD), id);
    let assert_passed = |tables: &_, fragments: &[Vec<u8>]| {
        for fragment in fragments {
            let (result, after) = receive::<A>(tables, fragment);
            assert_eq!(
                (result.verdict.reason, &after),
                (Reason::Fragment, fragment)
            );
        }
    };
    let _ = receive(&tables, &fragments(key(), 7)[0]);
    // The first fragment of this packet has not arrived.
    assert_passed(&tables, &fragments(key(), 8)[1..]);
    // A packet of another connection reuses the identification.
    let mut other = key();
    other.destination_port.0 ^= 1;
    assert_passed(&tables, &fragments(other, 7));
    tables.reset_connections(ID);
    assert_passed(&tables, &fragments(key(), 9));
}

fn a_fragmented_fin_closes_the_connection<A: Family>() {
    let (tables, _) = established::<A>(Mode::Dsr);
    let fin = segment(&key::<A>(), Flags::FIN | Flags::ACK, (101, 501), PAYLOAD);
    for fragment in split::<A>(&fin, 7) {
        assert!(receive(&tables, &fragment).0.verdict.reason.is_forwarded());
    }
    assert_eq!(tables.connections_of(ID), 0);
}

on_both_families! {
    fragments_are_rewritten_like_the_whole_packet
    other_fragments_go_to_the_host
    a_fragmented_fin_closes_the_connection
}
