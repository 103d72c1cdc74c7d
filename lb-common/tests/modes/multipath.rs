//! Clients with Multipath TCP get an ordinary TCP connection, so that a RST can end the connection.

use lb_common::fake::FakeTables;
use lb_common::tables::target::Mode;
use lb_common::wire::checksum::sum;
use lb_common::wire::network::NetworkHeader as _;
use lb_common::wire::tcp::{Flags, pseudo_sum};

use super::fixtures::*;

/// Options of a SYN from Linux: MSS, SACK, timestamps, window scale, and MP_CAPABLE.
const OPTIONS: [u8; 24] = [
    2, 4, 5, 0xb4, 4, 2, 8, 10, 1, 2, 3, 4, 0, 0, 0, 0, 1, 3, 3, 7, 30, 4, 0x01, 0x81,
];
/// The same options, with MP_CAPABLE at an odd offset.
const SHIFTED: [u8; 24] = [
    2, 4, 5, 0xb4, 4, 2, 8, 10, 1, 2, 3, 4, 0, 0, 0, 0, 1, 30, 4, 0x01, 0x81, 3, 3, 7,
];
/// MP_CAPABLE in options that are as long as those of Linux without it, and begin like them.
const AS_LONG_AS_USUAL: [u8; 20] = [
    2, 4, 5, 0xb4, 4, 2, 8, 10, 1, 2, 3, 4, 0, 0, 0, 0, 30, 4, 0x01, 0x81,
];
/// MP_CAPABLE before the options of Linux without it.
const BEFORE_THE_USUAL: [u8; 24] = [
    30, 4, 0x01, 0x81, 2, 4, 5, 0xb4, 4, 2, 8, 10, 1, 2, 3, 4, 0, 0, 0, 0, 1, 3, 3, 7,
];

/// Returns tables with an MTU that leaves the MSS unchanged.
fn with_jumbo_frames<A: Family>(mode: Mode) -> FakeTables<A> {
    let mut tables = tables(mode);
    tables.targets.get_mut(&ID).expect("a target").mtu = 9000;
    tables
}

fn the_server_does_not_see_the_option<A: Family>() {
    for mode in [Mode::Nat, Mode::Local, Mode::Dsr, Mode::Ipip] {
        for (options, position) in [
            (&OPTIONS[..], 20),
            (&SHIFTED, 17),
            (&AS_LONG_AS_USUAL, 16),
            (&BEFORE_THE_USUAL, 0),
        ] {
            let tables = with_jumbo_frames::<A>(mode);
            let (result, forwarded) =
                receive(&tables, &with_options(&key::<A>(), Flags::SYN, options));
            assert!(result.verdict.reason.is_forwarded());
            let mut expected = options.to_vec();
            expected[position] = 253;
            let length = 20 + options.len();
            let segment = &forwarded[forwarded.len() - length..];
            assert_eq!(segment[20..], expected);
            // Count from the end of the frame, because a tunnel adds an outer header.
            let network = forwarded.len() - length - usize::from(A::Header::LENGTH);
            let key = headers::<A>(&[&forwarded[..14], &forwarded[network..]].concat()).key();
            let total = pseudo_sum(key.source, key.destination, length as u16).add(sum(segment));
            assert_eq!(total.checksum(), 0, "wrong checksum with {mode:?}");
        }
    }
}

fn other_options_are_unchanged<A: Family>() {
    // A byte that looks like the kind of MP_CAPABLE (30) is part of another option, or follows the
    // end of the list. The last two lists end early or have an invalid length.
    for options in [[2, 4, 30, 4], [1, 1, 0, 30], [3, 3, 7, 0], [8, 0, 0, 0]] {
        let tables = with_jumbo_frames::<A>(Mode::Nat);
        let (_, forwarded) = receive(&tables, &with_options(&key::<A>(), Flags::SYN, &options));
        assert_eq!(forwarded[forwarded.len() - 4..], options);
    }
}

on_both_families! {
    the_server_does_not_see_the_option
    other_options_are_unchanged
}
