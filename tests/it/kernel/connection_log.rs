//! Tests the entries that the kernel program writes for the connection log.

use lb_common::packet::nat::PartialChecksum;
use lb_common::tables::flow::Tick;
use lb_common::tables::log::LogCounters;
use lb_common::tables::reap_list::Candidate;
use lb_tests::privileged;
use lb_tests::rows::connection_log::{ALL, LogEntry, LogScenario, client_key, scenarios};
use lb_tests::rows::frame::{SYN, segment};
use lb_tests::rows::kernel::Kernel;
use lb_tests::rows::table_state::{FROM_CLIENT, TableState};

fn check_log_entries(kernel: &mut Kernel, scenario: &LogScenario) {
    kernel.install(&scenario.given).unwrap();
    kernel.set_logged(scenario.logged).unwrap();
    for packet in &scenario.packets {
        kernel.run_ingress(packet).unwrap();
    }
    if scenario.removed {
        let candidate = Candidate {
            key: client_key(),
            // The last packet has just arrived, so the flow only counts as idle for a time in the
            // future.
            idle_since: Tick(u32::MAX / 4),
        };
        let (programs, _) = kernel.split().unwrap();
        assert_eq!(
            programs.reap(&[candidate]).unwrap(),
            1,
            "{}",
            scenario.description
        );
    }
    let ended = kernel.ended();
    let log_entries: Vec<LogEntry> = ended.iter().map(LogEntry::of).collect();
    assert_eq!(log_entries, scenario.expected, "{}", scenario.description);
    for connection in ended
        .iter()
        .filter(|connection| connection.handshake_us != 0)
    {
        assert!(connection.opened_us + u64::from(connection.handshake_us) <= connection.ended_us);
    }
}

#[test]
fn log_entries_in_the_kernel_are_as_expected() {
    privileged!();
    let mut kernel = Kernel::load(PartialChecksum::Finish).unwrap();
    for scenario in scenarios() {
        check_log_entries(&mut kernel, &scenario);
    }
}

#[test]
fn log_entries_at_tc_are_as_expected() {
    privileged!();
    let mut kernel = Kernel::at_tc().unwrap();
    for scenario in scenarios() {
        check_log_entries(&mut kernel, &scenario);
    }
}

#[test]
fn lost_log_entries_are_counted() {
    privileged!();
    const SYNS: u64 = 20_000;
    let mut kernel = Kernel::load(PartialChecksum::Finish).unwrap();
    kernel.install(&TableState::new().without_leader()).unwrap();
    kernel.set_logged(ALL).unwrap();
    let syn = segment(FROM_CLIENT, SYN).numbers(1000, 0).build();
    for _ in 0..SYNS {
        kernel
            .run_expecting(&syn, lb_common::tables::verdict::Reason::NoTarget)
            .unwrap();
    }
    let LogCounters { submitted, lost } = kernel.log_counts().unwrap();
    assert_eq!(submitted + lost, SYNS);
    assert!(lost > 0, "no log entry was lost");
    assert_eq!(kernel.ended().len() as u64, submitted);
}
