//! Tests packets without headroom: a NIC's buffer may not have room for another header in front of
//! the packet.

use lb_common::packet::nat::PartialChecksum;
use lb_common::tables::target::Mode;
use lb_common::tables::verdict::{PacketAction, Reason};
use lb_tests::privileged;
use lb_tests::rows::frame::{ACK, SYN, segment};
use lb_tests::rows::kernel::Kernel;
use lb_tests::rows::table_state::{FROM_CLIENT, TableState};

#[test]
fn a_tunneled_packet_without_headroom_is_dropped_and_counted() {
    privileged!();
    let mut kernel = Kernel::load(PartialChecksum::Finish).expect("the program loads");
    let tables = TableState::new().mode(Mode::Ipip);
    kernel.install(&tables).expect("the tables can be written");
    let syn = segment(FROM_CLIENT, SYN).numbers(1000, 0).build();
    let observed = kernel.run_without_headroom(&syn).expect("the program runs");
    assert_eq!(
        (observed.action, observed.reason),
        (PacketAction::Drop, Reason::Unfinished)
    );
    // The SYN is retransmitted, and may have headroom then.
    let observed = kernel.run_ingress(&syn).expect("the program runs");
    assert_eq!(observed.reason, Reason::SynRetransmitted);
}

#[test]
fn an_icmp_error_without_headroom_is_dropped_and_counted() {
    privileged!();
    let mut kernel = Kernel::load(PartialChecksum::Finish).expect("the program loads");
    let small_mtu = TableState::new()
        .mode(Mode::Ipip)
        .target(|target| target.mtu = 1);
    kernel
        .install(&small_mtu)
        .expect("the tables can be written");
    let request = segment(FROM_CLIENT, SYN).numbers(1000, 0).build();
    let observed = kernel
        .run_without_headroom(&request)
        .expect("the program runs");
    assert_eq!(
        (observed.action, observed.reason),
        (PacketAction::Drop, Reason::Unfinished)
    );
}

#[test]
fn a_packet_that_keeps_its_length_needs_no_headroom() {
    privileged!();
    let mut kernel = Kernel::load(PartialChecksum::Finish).expect("the program loads");
    kernel
        .install(&TableState::new().established())
        .expect("the tables can be written");
    let request = segment(FROM_CLIENT, ACK).numbers(1001, 5001).build();
    let observed = kernel
        .run_without_headroom(&request)
        .expect("the program runs");
    assert_eq!(
        (observed.action, observed.reason),
        (PacketAction::Transmit, Reason::Forward)
    );
}
