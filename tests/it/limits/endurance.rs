//! Tests an agent with a million flows: sweeping them, removing all of them at once, and listing
//! some of them. `cargo xtask bench scale` measures the times.
//!
//! A sweep is one pass of the agent over the tables, in which it removes expired entries.

use std::fs;
use std::io::ErrorKind;
use std::time::Duration;

use lb_bench::full_table::{FullTable, Measurements, PORTS, measure};
use lb_tests::balancer::READ_SERVICE;
use lb_tests::fake::ReportedRole;
use lb_tests::http::Connection;
use lb_tests::lab::address::Family;
use lb_tests::privileged;
use lb_tests::wait::wait_until;

use crate::fixture::received_frames;

/// Number of connections in the table. A connection has two flows.
const CONNECTIONS: u32 = 500_000;
/// Size of a flow with its key.
const ENTRY_BYTES: f64 = 76.0;

/// More entries than a single sweep removes.
const HANDSHAKES: u32 = 200_000;
/// Timeout for each wait and request in these tests.
const TIMEOUT: Duration = Duration::from_secs(60);

#[test]
fn more_expired_handshakes_than_one_sweep_removes_are_all_removed() {
    privileged!();
    let mut full_table =
        FullTable::start(HANDSHAKES, "1h", "timeouts = { half_open = \"1h\" }").unwrap();
    full_table.fill_handshakes().unwrap();
    let wait_for_sweep = |has_entries: &dyn Fn(u64) -> bool| {
        let is_found = wait_until(TIMEOUT, || {
            full_table
                .sweeps()
                .last()
                .is_some_and(|sweep| has_entries(sweep.pending))
        });
        assert!(is_found, "{:?}", full_table.sweeps());
    };
    // A handshake has two entries in the half-open table, which may reject a few of them.
    wait_for_sweep(&|entries| entries > u64::from(HANDSHAKES));
    let file = full_table.balancer.configuration();
    let toml = fs::read_to_string(file).unwrap();
    fs::write(
        file,
        toml.replace("half_open = \"1h\"", "half_open = \"1s\""),
    )
    .unwrap();
    full_table.balancer.reload().unwrap();
    wait_for_sweep(&|entries| entries == 0);
}

#[test]
fn a_client_of_a_deposed_leader_does_not_wait_for_other_resets() {
    privileged!();
    let mut full_table = FullTable::start(CONNECTIONS, "1h", "").unwrap();
    let file = full_table.balancer.configuration().to_owned();
    let toml = fs::read_to_string(&file).unwrap();
    let idle_timeout = "idle_timeout = \"1h\"";
    let toml = toml.replace(idle_timeout, "drain_timeout = \"1s\"");
    fs::write(&file, &toml).unwrap();
    full_table.balancer.reload().unwrap();
    full_table.fill().unwrap();
    let mut writer = full_table.lab.client().enter(|| {
        let mut writer = Connection::open(Family::V4.write(), TIMEOUT).unwrap();
        writer.request("GET", "/whoami", None).unwrap();
        writer
    });
    // Remove the read service. Its connections are reset when its drain timeout expires.
    let (without_read_service, _) = toml
        .split_once(&format!("[service.{READ_SERVICE}]"))
        .unwrap();
    fs::write(&file, without_read_service).unwrap();
    full_table.balancer.reload().unwrap();
    // The server gets at least one frame for each connection, and far fewer for its health checks.
    let frames = || received_frames(full_table.lab.node(1));
    assert!(wait_until(TIMEOUT, || frames() > u64::from(CONNECTIONS / 50)));
    full_table.node.set_role(ReportedRole::replica(2));
    let error = writer.receive().unwrap_err();
    assert_eq!(error.kind(), ErrorKind::ConnectionReset);
    assert!(
        frames() < u64::from(CONNECTIONS),
        "the writer has waited for the resets of the readers"
    );
}

#[test]
fn a_missing_reply_flow_does_not_make_sweeps_slower() {
    privileged!();
    const CONNECTIONS: u32 = 100_000;
    let mut full_table =
        FullTable::start(CONNECTIONS, "1h", "timeouts = { fin = \"1s\" }").unwrap();
    full_table.fill().unwrap();
    let baseline = slices_of_next_sweeps(&full_table);
    full_table.remove_reply_flow().unwrap();
    let without_reply_flow = slices_of_next_sweeps(&full_table);
    // A search for orphans reads the table a second time.
    assert!(
        without_reply_flow < baseline * 3 / 2,
        "{without_reply_flow} slices instead of {baseline}"
    );
}

/// Returns the highest number of slices in one of the next sweeps. Skips the current sweep, which
/// may have started before the table was changed.
fn slices_of_next_sweeps(full_table: &FullTable) -> u64 {
    let before = full_table.sweeps().len() + 1;
    let has_enough_sweeps = || full_table.sweeps().len() >= before + 4;
    assert!(
        wait_until(TIMEOUT, has_enough_sweeps),
        "{:?}",
        full_table.sweeps()
    );
    let sweeps = &full_table.sweeps()[before..];
    sweeps.iter().map(|sweep| sweep.slices).max().unwrap()
}

mod extended {
    use super::*;

    #[test]
    fn a_million_flows_can_be_swept_listed_and_removed() {
        privileged!();
        let Measurements {
            removed,
            removing_mebibytes,
            open,
            listings,
            ..
        } = measure(CONNECTIONS).unwrap();
        // `FullTable` copies one real connection. The number of removed connections can include the
        // original, too.
        assert!(removed >= u64::from(CONNECTIONS));
        assert_eq!(open, (0, 0));

        let table_mebibytes = f64::from(CONNECTIONS) * 2.0 * ENTRY_BYTES / f64::from(1 << 20);
        assert!(
            removing_mebibytes < table_mebibytes / 4.0,
            "{removing_mebibytes} MiB"
        );
        for (name, listing) in listings {
            assert!(listing.agent_mebibytes < table_mebibytes / 10.0, "{name}");
            assert!(listing.cli_mebibytes < table_mebibytes / 4.0, "{name}");
            let (flows, total) = (&listing.flows.flows, listing.flows.total);
            let (expected_shown, expected_total) = match name {
                // Each client address has one connection from each of these ports.
                "one client" => (10, u64::from(PORTS)),
                "a thousand of one server" => (1000, u64::from(CONNECTIONS)),
                _ => (10, u64::from(CONNECTIONS)),
            };
            assert_eq!(flows.len(), expected_shown, "{name}");
            // The few real connections of the test may be in the list, too.
            assert!(
                (expected_total..expected_total + 4).contains(&total),
                "{name}: {total}"
            );
        }
    }
}
