//! Tests an agent with a million flows: the cost of sweeping them, of removing all of them at once,
//! and of listing some of them.

use std::io::ErrorKind;
use std::time::{Duration, Instant};
use std::{fs, thread};

use lb_bench::full_table::{FullTable, Measurements, SweepReport, measure};
use lb_tests::balancer::READ_SERVICE;
use lb_tests::fake::ReportedRole;
use lb_tests::http::Connection;
use lb_tests::lab::address::Family;
use lb_tests::privileged;
use lb_tests::wait::wait_until;

/// Number of connections in the table. A connection has two flows.
const CONNECTIONS: u32 = 500_000;
/// Size of a flow with its key.
const ENTRY_BYTES: f64 = 76.0;

#[test]
fn a_million_flows_can_be_swept_listed_and_removed() {
    privileged!(alone);
    let Measurements {
        idle_sweep,
        removing_sweep,
        removed,
        removing_mebibytes,
        slowest_status,
        open,
        listings,
    } = measure(CONNECTIONS).unwrap();
    println!(
        "without expired flows: {idle_sweep:?}\n\
         maximum: {removing_sweep:?}, {removing_mebibytes:.1} MiB more"
    );
    println!("{removed} flows removed; `lb status` answered within {slowest_status:?}");
    for (name, listing) in &listings {
        println!(
            "{name}: {:?}, agent {:.1} MiB more, CLI {:.1} MiB",
            listing.took, listing.agent_mebibytes, listing.cli_mebibytes
        );
    }
    // `FullTable` copies one real connection. The number of removed connections can include the
    // original, too.
    assert!(removed >= u64::from(CONNECTIONS));
    assert_eq!(open, (0, 0));
    for sweep in [idle_sweep, removing_sweep] {
        assert!(sweep.cpu < Duration::from_secs(1), "{sweep:?}");
        assert!(
            sweep.longest_slice < Duration::from_millis(100),
            "{sweep:?}"
        );
    }
    assert!(
        slowest_status < Duration::from_secs(1),
        "{slowest_status:?}"
    );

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
            "one client" => (10, 1 << 14),
            "a thousand of one server" => (1000, u64::from(CONNECTIONS)),
            _ => (10, u64::from(CONNECTIONS)),
        };
        assert_eq!(flows.len(), expected_shown, "{name}");
        assert!(
            (expected_total..expected_total + 4).contains(&total),
            "{name}: {total}"
        );
    }
}

/// More entries than a single sweep removes.
const HANDSHAKES: u32 = 200_000;
/// Timeout for each wait and request in these tests.
const TIMEOUT: Duration = Duration::from_secs(60);

#[test]
fn expired_handshakes_are_removed_in_slices() {
    privileged!(alone);
    let mut full_table =
        FullTable::start(HANDSHAKES, "1h", "timeouts = { half_open = \"1s\" }").unwrap();
    // The handshakes' timeout only starts after this delay, so that none expires before the table
    // is full.
    let expiry_delay = Duration::from_secs(10);
    full_table.fill_handshakes(expiry_delay).unwrap();
    let entries = u64::from(HANDSHAKES) * 2;
    let mut sweeps = full_table.sweeps();
    let are_removed = wait_until(TIMEOUT, || {
        sweeps = full_table.sweeps();
        let first_full_sweep = sweeps
            .iter()
            .position(|sweep| sweep.pending >= entries / 100 * 99);
        first_full_sweep.is_some_and(|index| sweeps[index..].iter().any(|sweep| sweep.pending == 0))
    });
    assert!(are_removed, "{sweeps:?}");
    let slowest: &dyn Fn(fn(&SweepReport) -> Duration) -> Duration =
        &|duration_of| sweeps.iter().map(duration_of).max().unwrap();
    let (cpu, slice) = (slowest(|sweep| sweep.cpu), slowest(|s| s.longest_slice));
    println!("{entries} entries: maximum {cpu:?} per sweep, {slice:?} per slice");
    assert!(cpu < Duration::from_millis(500), "{cpu:?}");
    assert!(slice < Duration::from_millis(50), "{slice:?}");
}

/// Maximum time until an idle client of a deposed leader is reset. Normally, it takes a few
/// milliseconds, and longer on a busy machine. Resetting all other connections takes much longer
/// than this limit.
const RESET_MAX: Duration = Duration::from_millis(1500);

#[test]
fn a_client_of_a_deposed_leader_does_not_wait_for_other_resets() {
    privileged!(alone);
    let mut full_table = FullTable::start(CONNECTIONS, "1h", "").unwrap();
    let file = full_table.balancer.configuration().to_owned();
    let toml = fs::read_to_string(&file).unwrap();
    let idle_timeout = "idle_timeout = \"1h\"";
    let toml = toml.replace(idle_timeout, "drain_timeout = \"1s\"");
    fs::write(&file, &toml).unwrap();
    full_table.balancer.reload().unwrap();
    full_table.fill(Duration::ZERO).unwrap();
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
    // Wait until these resets have begun. They take several seconds.
    thread::sleep(Duration::from_millis(1200));
    let deposed = Instant::now();
    full_table.node.set_role(ReportedRole::replica(2));
    let error = writer.receive().unwrap_err();
    let took = deposed.elapsed();
    println!("reset after {took:?}");
    assert_eq!(error.kind(), ErrorKind::ConnectionReset);
    assert!(took < RESET_MAX, "{took:?}");
}

#[test]
fn a_missing_reply_flow_does_not_make_sweeps_slower() {
    privileged!(alone);
    const CONNECTIONS: u32 = 100_000;
    let mut full_table =
        FullTable::start(CONNECTIONS, "1h", "timeouts = { fin = \"1s\" }").unwrap();
    full_table.fill(Duration::ZERO).unwrap();
    let baseline = fastest_next_sweep(&full_table);
    full_table.remove_reply_flow().unwrap();
    let without_reply_flow = fastest_next_sweep(&full_table);
    println!(
        "{CONNECTIONS} connections: {baseline:?} per sweep; \
         with one missing reply flow: {without_reply_flow:?}"
    );
    assert!(
        without_reply_flow < baseline * 3 / 2,
        "{without_reply_flow:?} instead of {baseline:?}"
    );
}

/// Returns the lowest CPU time of the next sweeps. Skips the current sweep, which may have started
/// before the table was changed.
fn fastest_next_sweep(full_table: &FullTable) -> Duration {
    let before = full_table.sweeps().len() + 1;
    let has_enough_sweeps = || full_table.sweeps().len() >= before + 4;
    assert!(
        wait_until(TIMEOUT, has_enough_sweeps),
        "{:?}",
        full_table.sweeps()
    );
    let sweeps = &full_table.sweeps()[before..];
    sweeps.iter().map(|sweep| sweep.cpu).min().unwrap()
}
