//! Checksums at TC, where the program has to agree with the kernel's own data about a packet.

use std::io::ErrorKind;
use std::os::fd::AsFd as _;

use lb_common::packet::nat::PartialChecksum;
use lb_common::tables::verdict::{PacketAction, Reason};
use lb_tests::lab::bpf::keeps_packet_sum;
use lb_tests::privileged;
use lb_tests::rows::family::Family;
use lb_tests::rows::frame::{
    checksum_partial, checksums_valid, packet_parts, set_tcp_checksum, write_word,
};
use lb_tests::rows::kernel::{Kernel, can_run_at_tc};
use lb_tests::rows::{Hook, Row, ipv4, ipv6};

/// Offset of the window size in the TCP header.
const WINDOW: usize = 14;

/// Returns the rows in which a TCP packet with a complete checksum is forwarded without a tunnel or
/// a VLAN tag.
fn forwarding_rows<A: Family>(mut rows: Vec<Row<A>>) -> Vec<Row<A>> {
    rows.retain(|row| {
        let observed = &row.expected.observed;
        row.hook == Hook::Ingress
            && can_run_at_tc(&row.packet)
            && checksums_valid(&row.packet)
            && !super::rows::has_vlan_tag(&row.packet)
            && matches!(
                observed.action,
                PacketAction::Transmit | PacketAction::Deliver
            )
            && observed.frame.as_deref().is_some_and(checksums_valid)
    });
    assert!(rows.len() > 20, "only {} rows", rows.len());
    rows
}

#[test]
fn the_sum_that_a_nic_has_computed_stays_correct() {
    fn check<A: Family>(kernel: &mut Kernel, rows: Vec<Row<A>>) {
        for row in forwarding_rows(rows) {
            // The kernel discards the sum if the length changes, but its test still compares it.
            let frame = row.expected.observed.frame.as_ref();
            if frame.is_some_and(|frame| frame.len() != row.packet.len()) && row.has_proxy_header()
            {
                continue;
            }
            kernel.install(&row.given).unwrap();
            let program = kernel.tc_program().unwrap().fd().unwrap();
            match keeps_packet_sum(program.as_fd(), &row.packet) {
                Err(error) if error.kind() == ErrorKind::InvalidInput => {
                    assert!(std::env::var_os("CI").is_none(), "{error}");
                    return eprintln!("SKIPPED: this test requires Linux 6.11");
                }
                is_correct => assert!(is_correct.unwrap(), "{}", row.description),
            }
        }
    }
    privileged!();
    let mut kernel = Kernel::at_tc().unwrap();
    check(&mut kernel, ipv4(PartialChecksum::Keep));
    check(&mut kernel, ipv6(PartialChecksum::Keep));
}

/// Returns `frame` with the window size for which its complete checksum equals the sum of the
/// pseudo header.
fn with_checksum_that_looks_partial(mut frame: Vec<u8>) -> Vec<u8> {
    let offset = packet_parts(&frame).unwrap().transport + WINDOW;
    let window = (0..=u16::MAX).find(|&window| {
        write_word(&mut frame, offset, window);
        set_tcp_checksum(&mut frame);
        checksum_partial(&frame)
    });
    assert!(window.is_some());
    frame
}

#[test]
fn a_complete_checksum_that_looks_partial_stays_complete() {
    fn check<A: Family>(kernel: &mut Kernel, rows: Vec<Row<A>>) {
        let rows = forwarding_rows(rows);
        for reason in [Reason::Opened, Reason::Forward, Reason::Reply] {
            let has_reason = |row: &&Row<A>| row.expected.observed.reason == reason;
            let row = rows.iter().find(has_reason).unwrap();
            kernel.install(&row.given).unwrap();
            let packet = with_checksum_that_looks_partial(row.packet.clone());
            let observed = kernel.run_ingress(&packet).unwrap();
            assert_eq!(observed.reason, reason);
            let is_valid = checksums_valid(&observed.frame.unwrap());
            assert!(is_valid, "{}", row.description);
        }
    }
    privileged!();
    let mut kernel = Kernel::at_tc().unwrap();
    check(&mut kernel, ipv4(PartialChecksum::Keep));
    check(&mut kernel, ipv6(PartialChecksum::Keep));
}
