//! Frames for a port of a bond.

use lb_common::tables::target::Mode;
use lb_common::wire::addr::{Ipv4, Mac};
use lb_common::wire::tcp::Flags;

use super::fixtures::{TO_CLIENT, headers, key, receive, segment, tables};

#[test]
fn a_client_of_a_port_gets_its_answers_from_the_address_of_the_bond() {
    let (port, bond) = (TO_CLIENT.source, Mac([10; 3]));
    let mut tables = tables::<Ipv4>(Mode::Nat);
    tables.macs = [(port, bond)].into();
    let source_of_answer = |frame: &[u8]| receive(&tables, frame).1[6..12].to_vec();

    let unknown = segment(&key::<Ipv4>(), Flags::ACK, (100, 500), 0);
    assert_eq!(source_of_answer(&unknown), <[u8; 6]>::from(bond));

    let (_, syn) = receive(&tables, &segment(&key::<Ipv4>(), Flags::SYN, (100, 0), 0));
    let from_server = headers::<Ipv4>(&syn).key().reversed();
    let answer = segment(&from_server, Flags::SYN | Flags::ACK, (500, 101), 0);
    assert_eq!(source_of_answer(&answer), <[u8; 6]>::from(bond));
}
