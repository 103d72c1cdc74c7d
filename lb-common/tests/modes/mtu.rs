//! Links of the balancer that are narrower than those of client and server.

use lb_common::fake::FakeTables;
use lb_common::tables::layout::{bytes_of, read_from};
use lb_common::tables::link::LinkMtu;
use lb_common::tables::target::Mode;
use lb_common::tables::verdict::Reason;
use lb_common::wire::addr::Address;
use lb_common::wire::checksum::sum;
use lb_common::wire::eth::EthernetHeader;
use lb_common::wire::icmp::IcmpError;
use lb_common::wire::network::NetworkHeader as _;
use lb_common::wire::tcp::{Flags, pseudo_sum};

use super::fixtures::*;

/// Returns the sum for the ICMP checksum.
fn icmp_sum<A: Address>(network: &A::Header, message: &[u8]) -> u16 {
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
fn error<A: Address>(frame: &[u8]) -> IcmpError<A::Header> {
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

fn set_mtus<A: Family>(tables: &mut FakeTables<A>, to_client: u16, to_server: u16) {
    let mtu = LinkMtu {
        link: to_client,
        narrowest_route: to_client,
    };
    tables.link_mtus.insert(TO_CLIENT.ifindex, mtu);
    tables.targets.get_mut(&ID).expect("a target").mtu = to_server;
}

/// Returns options with this MSS, after `padding` NOPs.
fn options(mss: u16, padding: usize) -> Vec<u8> {
    let mut options = vec![1; 8];
    options.splice(padding..padding + 4, [[2, 4], mss.to_be_bytes()].concat());
    options
}

/// Returns the options of a forwarded segment, after checking its checksum.
fn forwarded_options<A: Family>(frame: &[u8]) -> &[u8] {
    // Count from the end of the frame, because a tunnel adds an outer header.
    let (before, tcp) = frame.split_at(frame.len() - 28);
    let network = before.len() - usize::from(A::Header::LENGTH);
    let key = headers::<A>(&frame[network - 14..]).key();
    let total = pseudo_sum(key.source, key.destination, 28).add(sum(tcp));
    assert_eq!(total.checksum(), 0);
    &tcp[20..]
}

fn the_mss_of_both_ends_fits_the_narrowest_link<A: Family>() {
    let header = A::Header::LENGTH;
    for (mode, to_client, to_server, narrowest) in [
        (Mode::Nat, 1500, 1400, 1400),
        (Mode::Nat, 1300, 1400, 1300),
        (Mode::Nat, 0, 1400, 1400),
        (Mode::Nat, 1500, 0, 1500),
        (Mode::Local, 1500, 1400, 1500),
        (Mode::Dsr, 1500, 1400, 1400),
        (Mode::Ipip, 1500, 1500, 1500 - header),
    ] {
        for (mss, padding) in [(8960, 0), (8960, 3), (1000, 4)] {
            let mut tables = tables::<A>(mode);
            set_mtus(&mut tables, to_client, to_server);
            let sent = options(mss, padding);
            let expected = options(mss.min(narrowest - header - 20), padding);
            let (_, syn) = receive(&tables, &with_options(&key::<A>(), Flags::SYN, &sent));
            assert_eq!(forwarded_options::<A>(&syn), expected, "{mode:?}");
            let from_server = rewritten(&tables, &key()).reversed();
            let answer = with_options(&from_server, Flags::SYN | Flags::ACK, &sent);
            let answer = match mode {
                Mode::Nat => receive(&tables, &answer).1,
                Mode::Local => transmit(&tables, &answer).1,
                Mode::Dsr | Mode::Ipip => continue,
            };
            assert_eq!(forwarded_options::<A>(&answer), expected, "{mode:?}");
        }
    }
}

fn an_invalid_mss_option_is_unchanged<A: Family>() {
    for sent in [[2, 3, 255, 255], [1, 2, 4, 255], [1, 1, 2, 4]] {
        let tables = tables::<A>(Mode::Nat);
        let (_, syn) = receive(&tables, &with_options(&key::<A>(), Flags::SYN, &sent));
        assert_eq!(syn[syn.len() - 4..], sent);
    }
}

fn the_sender_of_a_packet_that_is_too_big_gets_the_mtu<A: Family>() {
    const MTU: u16 = 1400;
    let fitting = usize::from(MTU - A::Header::LENGTH - 20);
    for (mode, is_reply) in [
        (Mode::Nat, false),
        (Mode::Dsr, false),
        (Mode::Nat, true),
        (Mode::Local, true),
    ] {
        let (mut tables, to_server) = established::<A>(mode);
        let (key, forwarded) = if is_reply {
            set_mtus(&mut tables, MTU, 9000);
            (to_server.reversed(), Reason::Reply)
        } else {
            set_mtus(&mut tables, 9000, MTU);
            (key(), Reason::Forward)
        };
        let send = |payload| {
            let frame = segment(&key, Flags::ACK, (101, 501), payload);
            if mode == Mode::Local {
                let (verdict, frame) = transmit(&tables, &frame);
                return (verdict.expect("a verdict").reason, frame);
            }
            let (result, frame) = receive(&tables, &frame);
            (result.verdict.reason, frame)
        };
        assert_eq!(send(fitting).0, forwarded, "{mode:?}");
        let (reason, frame) = send(fitting + 1);
        assert_eq!(reason, Reason::TooBig, "{mode:?}");
        let error = error::<A>(&frame);
        assert_eq!(error.icmp.rest, [0, MTU.to_be()]);
        assert_eq!(error.network.destination(), key.source);
        assert_eq!(error.key(), key);
    }
}

on_both_families! {
    the_mss_of_both_ends_fits_the_narrowest_link
    an_invalid_mss_option_is_unchanged
    the_sender_of_a_packet_that_is_too_big_gets_the_mtu
}
