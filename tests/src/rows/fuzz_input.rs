//! Defines the input format of the coverage-guided fuzzer, and the checks for each input.
//!
//! An input consists of a packet and the number of a row, which provides the tables. Byte 0 has the
//! flags [`EGRESS`], [`KEEP_PARTIAL`] and [`IPV6`], bytes 1 and 2 are the number of the row in
//! little-endian order, and the rest is the packet.

use std::sync::LazyLock;

use anyhow::{Context as _, Result};
use lb_common::packet::nat::PartialChecksum;
use lb_common::wire::addr::{Ipv4, Ipv6};

use super::family::Family;
use super::invariants::{check_parser, check_result, hex};
use super::{Hook, Row, host, ipv4, ipv6};

/// Flag in byte 0: an outgoing packet of this host.
const EGRESS: u8 = 1;
/// Flag in byte 0: partial checksums are not completed.
const KEEP_PARTIAL: u8 = 2;
/// Flag in byte 0: use the IPv6 rows.
const IPV6: u8 = 4;

static ROWS_IPV4: LazyLock<Vec<Row<Ipv4>>> = LazyLock::new(|| ipv4(PartialChecksum::Finish));
static ROWS_IPV6: LazyLock<Vec<Row<Ipv6>>> = LazyLock::new(|| ipv6(PartialChecksum::Finish));

/// Processes the packet of an input on the host and checks the result.
///
/// # Errors
/// A rule is violated. The error includes the row that the tables are from.
///
/// # Panics
/// The data path panics, which the fuzzer reports.
pub fn check(input: &[u8]) -> Result<()> {
    let Some((&[flags, low, high], packet)) = input.split_first_chunk() else {
        return Ok(());
    };
    let number = u16::from_le_bytes([low, high]).into();
    if flags & IPV6 == 0 {
        check_with_rows(&ROWS_IPV4, number, flags, packet)
    } else {
        check_with_rows(&ROWS_IPV6, number, flags, packet)
    }
}

fn check_with_rows<A: Family>(
    rows: &[Row<A>],
    number: usize,
    flags: u8,
    packet: &[u8],
) -> Result<()> {
    let row = &rows[number % rows.len()];
    let partial = if flags & (KEEP_PARTIAL | EGRESS) == 0 {
        PartialChecksum::Finish
    } else {
        PartialChecksum::Keep
    };
    let hook = if flags & EGRESS == 0 {
        Hook::Ingress
    } else {
        Hook::Egress
    };
    let observed = host::run(&row.given.to_fake_tables(), hook, packet, partial).observed;
    check_parser(packet)
        .and_then(|()| check_result(packet, &observed, partial))
        .with_context(|| {
            format!(
                "{} at {hook:?} ({partial:?}), with the tables of the row \"{}\", became {observed:#?}",
                hex(packet),
                row.description
            )
        })
}

/// Returns an input for each row.
pub fn seeds() -> impl Iterator<Item = Vec<u8>> {
    let ipv4 = (0..).zip(ROWS_IPV4.iter()).map(|row| seed(row, 0));
    let ipv6 = (0..).zip(ROWS_IPV6.iter()).map(|row| seed(row, IPV6));
    ipv4.chain(ipv6)
}

fn seed<A: Family>((number, row): (u16, &Row<A>), family: u8) -> Vec<u8> {
    let flags = match row.hook {
        Hook::Ingress => family,
        Hook::Egress => family | EGRESS,
    };
    let [low, high] = number.to_le_bytes();
    [&[flags, low, high], &row.packet[..]].concat()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn short_input_is_ignored() {
        for length in 0..3 {
            check(&vec![0xff; length]).expect("no invariant is violated");
        }
        check(&[0xff; 3]).expect("an empty packet");
    }

    mod endurance {
        use super::*;

        /// Checks the initial inputs of the fuzzer, with and without partial checksums. Also checks
        /// them with one byte more and one byte less.
        #[test]
        #[ignore = "takes long: cargo xtask test endurance"]
        fn every_row_is_a_valid_seed() {
            for seed in seeds() {
                for mut input in [seed.clone(), [&seed[..], &[0]].concat(), {
                    let mut short = seed.clone();
                    short.pop();
                    short
                }] {
                    check(&input).expect("no invariant is violated");
                    input[0] |= KEEP_PARTIAL;
                    check(&input).expect("no invariant is violated");
                }
            }
            assert!(seeds().count() > 500);
        }
    }
}
