//! Runs all rows (the test cases in `lb_tests::rows`) in the kernel. The results must be the same
//! as when the code runs in user space.

use anyhow::Result;
use lb_common::packet::nat::PartialChecksum;
use lb_common::tables::verdict::{PacketAction, Reason};
use lb_common::wire::addr::Address;
use lb_tests::privileged;
use lb_tests::rows::family::Family;
use lb_tests::rows::kernel::{Kernel, can_run_at_tc};
use lb_tests::rows::{ExitNic, ObservedPacket, Row, ipv4, ipv6};

/// Runs all rows and returns a description of those that fail.
fn run_all_rows(object: &[u8], partial: PartialChecksum) -> Result<String> {
    let mut kernel = Kernel::of_object(object, partial)?;
    let ipv4_failures = run_rows(&mut kernel, ipv4(partial))?;
    Ok(ipv4_failures + &run_rows(&mut kernel, ipv6(partial))?)
}

fn run_rows<A: Family>(kernel: &mut Kernel, rows: Vec<Row<A>>) -> Result<String> {
    let mut failures = String::new();
    for row in rows {
        kernel.install(&row.given)?;
        match kernel.run(row.hook, &row.packet) {
            Ok(outcome) => {
                if let Some(difference) = outcome.difference(&row.expected) {
                    failures += &format!("{}:\n{difference}", row.description);
                }
            }
            Err(error) => failures += &format!("{}:\n  {error:#}\n", row.description),
        }
    }
    Ok(failures)
}

/// Selects the rows that can run at TC, and adjusts their expected results to those at TC.
fn at_tc<A: Address>(mut rows: Vec<Row<A>>) -> Vec<Row<A>> {
    rows.retain(|row| can_run_at_tc(&row.packet));
    for row in &mut rows {
        let grows_in_front = !row.has_proxy_header();
        let observed = &mut row.expected.observed;
        *observed = observed.clone().at_tc();
        // The kernel cannot add headroom behind a VLAN tag in the packet data.
        let frame = observed.frame.as_ref();
        let grows = frame.is_some_and(|frame| frame.len() > row.packet.len());
        if has_vlan_tag(&row.packet) && grows && grows_in_front {
            *observed = ObservedPacket {
                reason: Reason::Unfinished,
                action: PacketAction::Drop,
                exit: ExitNic::None,
                frame: None,
            };
        }
    }
    rows
}

pub fn has_vlan_tag(packet: &[u8]) -> bool {
    matches!(packet.get(12..14), Some([0x81, 0x00] | [0x88, 0xa8]))
}

fn run_all_rows_at_tc(object: &[u8]) -> Result<String> {
    let partial = PartialChecksum::Keep;
    let mut kernel = Kernel::of_object(object, partial)?.moved_to_tc();
    let ipv4_failures = run_rows(&mut kernel, at_tc(ipv4(partial)))?;
    Ok(ipv4_failures + &run_rows(&mut kernel, at_tc(ipv6(partial)))?)
}

#[test]
fn every_row_passes_in_the_kernel_at_tc() {
    privileged!();
    let failures = run_all_rows_at_tc(lb_object::LB).expect("the rows run");
    assert!(failures.is_empty(), "{failures}");
}

#[test]
fn every_row_passes_in_the_kernel_in_native_mode() {
    privileged!();
    let failures = run_all_rows(lb_object::LB, PartialChecksum::Finish).expect("the rows run");
    assert!(failures.is_empty(), "{failures}");
}

#[test]
fn every_row_passes_in_the_kernel_in_generic_mode() {
    privileged!();
    let failures = run_all_rows(lb_object::LB, PartialChecksum::Keep).expect("the rows run");
    assert!(failures.is_empty(), "{failures}");
}

/// Compiling the programs for weak memory takes a minute.
mod endurance {
    use super::*;

    #[test]
    fn every_row_passes_in_the_programs_for_weak_memory() {
        privileged!();
        let object = lb_weak_object::LB;
        let failures = [
            run_all_rows(object, PartialChecksum::Finish),
            run_all_rows_at_tc(object),
        ];
        let failures = failures
            .map(|result| result.expect("the rows run"))
            .concat();
        assert!(failures.is_empty(), "{failures}");
    }
}
