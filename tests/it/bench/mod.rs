//! Runs each benchmark briefly and checks the rows of its report. The measured values do not
//! matter.

use std::collections::BTreeSet;
use std::fs;
use std::path::Path;

use lb_bench::options::{Build, Fault, HttpScenario, Load, Scenario};
use lb_bench::report::{Row, read, write};
use lb_bench::{
    Effort, Unsupported, cluster, databases, e2e, failover, fleet, large, micro, pps, probes,
    realistic, replication, scale, stalls,
};
use lb_tests::binaries;
use lb_tests::privilege::has_requirements;
use lb_tests::privileged;
use serde_json::Value;

const FIELDS: [&str; 11] = [
    "bench",
    "name",
    "path",
    "unit",
    "median",
    "min",
    "max",
    "runs",
    "ratio_to",
    "ratio",
    "ratio_interval",
];

/// Name, path and unit of a row.
type RowKey = (String, String, String);

fn row_key(name: impl Into<String>, path: &str, unit: &str) -> RowKey {
    (name.into(), path.into(), unit.into())
}

/// Writes `rows` to a file, reads them back and returns their keys. All values must be numbers, and
/// only rows for which `may_be_zero` returns true may be 0.
fn check_rows(bench: &str, rows: &[Row], may_be_zero: impl Fn(&Row) -> bool) -> BTreeSet<RowKey> {
    let directory = Path::new(env!("CARGO_TARGET_TMPDIR")).join("bench");
    let file = write(&directory, bench, rows).expect("the file can be written");
    // A value that is not a number would be `null` in the file, which `read` rejects.
    let read_back = read(&file).expect("the file has valid rows");
    for row in &read_back {
        assert_eq!(row.bench, bench);
        assert!(row.median > 0.0 || may_be_zero(row), "{row:?}");
    }
    let key_of = |row: &Row| row_key(&row.name, &row.path, &row.unit);
    let row_keys: BTreeSet<RowKey> = read_back.iter().map(key_of).collect();
    assert_eq!(
        row_keys.len(),
        rows.len(),
        "two rows have the same name, path and unit: {rows:#?}"
    );
    row_keys
}

#[test]
fn bench_micro_writes_rows_with_all_fields() {
    privileged!();
    let rows = micro::run(Effort::Smoke).expect("the benchmark runs");
    let directory = Path::new(env!("CARGO_TARGET_TMPDIR")).join("bench");
    let file = write(&directory, "micro", &rows).expect("the file can be written");
    let names = |rows: &[Row]| rows.iter().map(|row| row.name.clone()).collect::<Vec<_>>();
    let read_back = read(&file).expect("the file has valid rows");
    assert_eq!(names(&read_back), names(&rows));

    let text = fs::read_to_string(&file).expect("the file exists");
    let written: Vec<Value> = serde_json::from_str(&text).expect("the file is a JSON array");
    for row in &written {
        let row = row.as_object().expect("a row is an object");
        let fields: BTreeSet<&str> = row.keys().map(String::as_str).collect();
        assert_eq!(fields, BTreeSet::from(FIELDS));
    }
    let find_row = |path: &str, name: &str| {
        let mut rows = rows.iter();
        rows.find(|row| row.path == path && row.name.starts_with(name))
    };
    for (path, family) in [
        ("xdp", "IPv4"),
        ("tc", "IPv4"),
        ("xdp", "IPv6"),
        ("tc", "IPv6"),
    ] {
        for what in [
            "MAC swap + TX",
            "forward, 1k",
            "reply, 1k",
            "SYN accepted in a flood, 1k",
            "connection, SYN",
            "connection with cold caches, all packets",
            "SYN refused",
            "not ours, another address",
            "not ours, no service",
        ] {
            let name = format!("{family}: {what}");
            let row = find_row(path, &name).unwrap_or_else(|| panic!("no row {name} at {path}"));
            assert_eq!((row.unit.as_str(), row.runs), ("ns", 1), "{row:?}");
        }
        let accepted_syn = find_row(path, &format!("{family}: SYN accepted, 1k"));
        assert!(accepted_syn.is_some_and(|row| row.unit == "ns" && row.ratio.is_some()));
        // A time near 0 would mean that the harness does not run the program.
        let forward = find_row(path, &format!("{family}: forward"));
        assert!(forward.is_some_and(|row| row.median > 2.0));
    }
    for family in ["IPv4", "IPv6"] {
        for what in ["hash map lookup, 1k", "hash map lookup, used, 1k"] {
            assert!(find_row("xdp", &format!("{family}: {what}")).is_some());
        }
    }
    for what in ["forward", "reply", "SYN", "SYN+ACK", "first ACK"] {
        let name = format!("100 servers, 1k connections: {what}");
        assert!(rows.iter().any(|row| row.name == name), "no row {name}");
    }
    for what in ["connect(), service", "connect(), other address"] {
        let row = find_row("lb", what).unwrap_or_else(|| panic!("no row {what}"));
        assert_eq!(row.ratio_to.as_deref(), Some("connection over loopback"));
        assert!(row.unit == "ns" && row.median > 0.0, "{row:?}");
    }
    for program in ["lb", "lb_tc", "lb_egress", "lb_reap_v4", "lb_reap_v6"] {
        let name = format!("{program}: verified instructions");
        assert!(
            rows.iter()
                .any(|row| row.name == name && row.median > 100.0)
        );
    }
}

#[test]
fn bench_micro_compares_two_cores_with_a_control() {
    privileged!();
    let run = |case: &str| realistic::run(Effort::Smoke, &[], None, &[case.to_owned()]);
    let error = run("three cores").expect_err("there is no such case");
    assert!(error.to_string().contains("\"two cores\""), "{error}");

    let rows = run("two cores").expect("the benchmark runs");
    if std::thread::available_parallelism().is_ok_and(|cores| cores.get() < 2) {
        println!("SKIPPED: the machine has only one core");
        return;
    }
    assert!(rows.iter().all(|row| row.name.starts_with("two cores")));
    for load in ["established packets", "short connections"] {
        let name = format!("two cores, {load}: gain");
        let row = rows.iter().find(|row| row.name == name && row.path == "lb");
        let row = row.unwrap_or_else(|| panic!("no row {name} in {rows:#?}"));
        assert_eq!(row.ratio_to.as_deref(), Some("lb, nothing shared"));
        assert!(row.ratio.is_some_and(|ratio| ratio > 0.0), "{row:?}");
    }
}

#[test]
fn bench_failover_compares_all_ways_to_the_primary_of_patroni() {
    privileged!();
    let programs = [
        "patroni",
        "postgres",
        "user postgres",
        "etcd",
        "haproxy",
        "vip-manager",
    ];
    if !has_requirements(&programs) {
        return;
    }
    // The switchover comes last, so that it needs the node that has lost power.
    let faults = [Fault::PowerLoss, Fault::Switchover];
    let rows = failover::patroni::run(Effort::Smoke, &faults).expect("the benchmark runs");
    let may_be_zero = |row: &Row| !row.name.ends_with("time without writes");
    let keys = check_rows(failover::patroni::NAME, &rows, may_be_zero);
    for fault in faults.map(Fault::name) {
        for way in ["lb", "libpq", "libpq, control", "vip-manager", "HAProxy"] {
            for name in ["time without writes", "later than the best rival"] {
                assert!(keys.contains(&row_key(format!("{fault}: {name}"), way, "ms")));
            }
        }
        let median = |name: &str, way: &str| {
            let (name, mut rows) = (format!("{fault}: {name}"), rows.iter());
            let row = rows.find(|row| row.name == name && row.path == way);
            row.expect("the row exists").median
        };
        assert_eq!(median("refused connections", "lb"), 0.0, "{fault}");
        assert!(median("failed writes", "libpq") > 0.0, "{fault}");
    }
}

#[test]
fn bench_failover_splits_an_outage_into_phases_and_loses_no_write() {
    privileged!();
    let figures = Path::new(env!("CARGO_TARGET_TMPDIR")).join("bench");
    let scenarios = [Scenario::Kill, Scenario::Handover, Scenario::StoppedReplica];
    let rows =
        failover::raft::run(Effort::Smoke, &scenarios, &figures).expect("the benchmark runs");
    let file = write(&figures, "failover", &rows).expect("the file can be written");
    let read_back = read(&file).expect("the file has valid rows");
    assert_eq!(read_back.len(), rows.len());
    let find = |name: &str, path: &str| {
        let mut rows = rows.iter();
        rows.find(|row| row.name == name && row.path == path)
            .unwrap_or_else(|| panic!("no row {name} of {path} in {rows:#?}"))
    };
    for path in ["lb, push", "lb, poll", "lb, in connect()"] {
        for scenario in ["SIGKILL", "handover"] {
            let median = |name: &str| find(&format!("{scenario}: {name}"), path).median;
            assert!(median("acknowledged") > 0.0, "no write succeeded");
            assert_eq!(median("lost"), 0.0, "{scenario}, {path}");
            let refused =
                median("refused before the detection") + median("refused after the detection");
            assert_eq!(refused, median("refused connections"), "{scenario}, {path}");
            // The parts must add up to the whole outage.
            let election = find(&format!("{scenario}: election"), "raft-node").median;
            let parts = election + median("added by the balancer") + median("first write");
            assert!(
                (parts - median("time without writes")).abs() < 0.01,
                "{rows:#?}"
            );
        }
        assert!(find("SIGSTOP of a replica: reads disturbed", path).median >= 0.0);
    }
    for scenario in ["SIGKILL", "handover"] {
        let figure = figures.join(format!("failover-{scenario}-timeline.svg"));
        assert!(figure.is_file(), "{}", figure.display());
    }
}

/// Returns the result of a scenario of `failover --http` or `--grpc`.
fn result_of(rows: &[Row], scenario: HttpScenario, what: &str, path: &str) -> f64 {
    let name = format!("{}: {what}", scenario.name());
    let row = rows.iter().find(|row| row.name == name && row.path == path);
    row.unwrap_or_else(|| panic!("no row {name} of {path} in {rows:#?}"))
        .median
}

#[test]
fn bench_failover_counts_the_failed_requests_of_http_clients() {
    privileged!();
    let requests = "/usr/lib/python3/dist-packages/requests/__init__.py";
    if !has_requirements(&["haproxy", requests, "node", "javac"]) {
        return;
    }
    let rows = failover::http::run(Effort::Smoke, &[]).expect("the benchmark runs");
    let may_be_zero = |row: &Row| row.name.ends_with(" writes") || row.name.ends_with(" reads");
    check_rows(failover::http::NAME, &rows, may_be_zero);
    let median = |scenario, what: &str, path: &str| result_of(&rows, scenario, what, path);
    assert!(!rows.iter().any(failover::shows_harm), "{rows:#?}");
    // HAProxy cannot wait for an election, so these rows show that failures are counted.
    assert!(median(HttpScenario::KillLeader, "failed writes", "HAProxy") > 0.0);
    assert!(median(HttpScenario::StopFollower, "longest read", "HAProxy") > 2000.0);
    for path in ["lb", "HAProxy"] {
        let share = median(
            HttpScenario::KillFollower,
            "reads of the returned node",
            path,
        );
        assert!((50.0..150.0).contains(&share), "{path}: {share}");
    }
    for scenario in [
        HttpScenario::Transfer,
        HttpScenario::RollingRestart,
        HttpScenario::Reload,
        HttpScenario::Restart,
    ] {
        let failed = ["failed writes", "failed reads"].map(|what| median(scenario, what, "lb"));
        assert_eq!(failed, [0.0; 2], "{scenario:?}");
    }
}

#[test]
fn bench_failover_counts_the_failed_calls_of_grpc_clients() {
    use HttpScenario::{KillLeader, Reload, Restart, RollingRestart, Transfer};
    privileged!();
    let grpcio = "/usr/lib/python3/dist-packages/grpc/__init__.py";
    if !has_requirements(&["haproxy", "etcd", "etcdctl", grpcio]) {
        return;
    }
    let scenarios = [Transfer, RollingRestart, KillLeader, Reload, Restart];
    let rows = failover::http::run_grpc(Effort::Smoke, &scenarios).expect("the benchmark runs");
    let may_be_zero = |row: &Row| row.unit == "count" && !row.name.ends_with("requests");
    check_rows(failover::http::GRPC_NAME, &rows, may_be_zero);
    assert!(!rows.iter().any(failover::shows_harm), "{rows:#?}");
    let count = |scenario, what| result_of(&rows, scenario, what, "lb");
    for scenario in scenarios {
        assert_eq!(count(scenario, "failed reads"), 0.0, "{scenario:?}");
    }
    for scenario in [Transfer, Reload] {
        assert_eq!(count(scenario, "ended watches"), 0.0, "{scenario:?}");
    }
    for scenario in [Reload, Restart] {
        assert_eq!(count(scenario, "failed writes"), 0.0, "{scenario:?}");
    }
    // Streams end in a restart, so this row shows that their ends are counted.
    assert!(count(Restart, "ended watches") > 0.0);
}

#[test]
fn bench_fresh_reads_counts_stale_reads_and_the_cpu_time_of_the_leader() {
    use failover::http::fresh_reads;
    privileged!();
    if !has_requirements(&["haproxy"]) {
        return;
    }
    let rows = fresh_reads::run(Effort::Smoke).expect("the benchmark runs");
    let may_be_zero = |row: &Row| row.name == "stale reads" || row.name.contains("added");
    check_rows(fresh_reads::NAME, &rows, may_be_zero);
    assert!(!rows.iter().any(failover::shows_harm), "{rows:#?}");
    let median = |name: &str, path: &str| {
        let row = (rows.iter()).find(|row| row.name.ends_with(name) && row.path == path);
        row.expect(name).median
    };
    assert!(median("stale reads", "lb, reads") + median("stale reads", "HAProxy") > 0.0);
    assert!(median("CPU time per read", "lb, no reads") >= 1.0);
}

/// Checks that `own_path` and the control have these rows and the rates, with ratios to `baseline`.
fn check_comparison(
    bench: &str,
    rows: &[Row],
    [own_path, baseline]: [&str; 2],
    own: &[(&str, &str)],
) {
    let row_keys = check_rows(bench, rows, |row| row.name == "errors");
    let rates = [("download", "Gbit/s"), ("upload", "Gbit/s")];
    for path in [own_path, &format!("{baseline}, control")] {
        for &(name, unit) in own.iter().chain(&rates) {
            assert!(
                row_keys.contains(&row_key(name, path, unit)),
                "{name}, {path}"
            );
        }
    }
    for row in rows {
        if row.name == "errors" {
            assert_eq!(row.max, 0.0, "{row:?}");
        } else if row.path != baseline {
            assert_eq!(row.ratio_to.as_deref(), Some(baseline), "{row:?}");
        }
    }
}

#[test]
fn bench_e2e_compares_the_mode_http_with_haproxy_and_nginx() {
    privileged!();
    if !has_requirements(&["haproxy", "nginx"]) {
        return;
    }
    let rows = e2e::http::run(Effort::Smoke, &[]).expect("the benchmark runs");
    let names = [
        ("CPU, 1 connection", "us"),
        ("CPU, 32 connections", "us"),
        ("CPU, 1000 connections", "us"),
        ("short connections", "1/s"),
    ];
    for path in ["lb http", "nginx HTTP"] {
        check_comparison(e2e::http::NAME, &rows, [path, "HAProxy HTTP"], &names);
    }
}

#[test]
fn bench_e2e_compares_grpc_with_haproxy() {
    privileged!();
    if !has_requirements(&["haproxy"]) {
        return;
    }
    let rows = e2e::grpc::run(Effort::Smoke, &[]).expect("the benchmark runs");
    let names = [
        ("CPU, 1 stream", "us"),
        ("CPU, 32 streams", "us"),
        ("CPU, 32 connections", "us"),
    ];
    check_comparison(e2e::grpc::NAME, &rows, ["lb gRPC", "HAProxy gRPC"], &names);
}

#[test]
fn bench_e2e_measures_every_path() {
    privileged!();
    if !has_requirements(&["haproxy", "nginx", "nft"]) {
        return;
    }
    let rows = e2e::run(Effort::Smoke, &[], &[], &[]).expect("the benchmark runs");
    let row_keys = check_rows("e2e", &rows, |row| row.name == "errors");
    let mut expected = BTreeSet::new();
    for path in [
        "direct",
        "rewrite only",
        "rewrite only, control",
        "rewrite only, firewall",
        "redirect only, xdp-native",
        "redirect only, xdp-generic",
        "redirect only, tc",
        "lb xdp-native",
        "lb xdp-generic",
        "lb tc",
        "lb, in connect()",
        "lb proxy",
        "lb, firewall",
        "nftables DNAT+SNAT",
        "HAProxy TCP",
        "HAProxy, firewall",
        "nginx stream",
    ] {
        for (name, unit) in [
            ("connections", "1/s"),
            ("CPU per connection", "us"),
            ("keep-alive requests", "1/s"),
            ("CPU per keep-alive request", "us"),
            ("bulk", "Gbit/s"),
            ("connection latency", "us"),
            ("keep-alive latency", "us"),
            ("errors", "count"),
        ] {
            expected.insert(row_key(name, path, unit));
            if path == "lb, firewall" && name != "errors" {
                expected.insert(row_key(format!("{name} with a firewall"), path, unit));
                let name = format!("{name} to the baseline with a firewall");
                expected.insert(row_key(name, path, unit));
            }
        }
        if path.starts_with("rewrite") || path.ends_with(" tc") || path == "lb, firewall" {
            expected.insert(row_key("program time per connection", path, "us"));
        }
        if path.starts_with("lb") && path != "lb proxy" {
            expected.insert(row_key("agent time per connection", path, "us"));
        }
    }
    let name = "program time per connection to the baseline with a firewall";
    expected.insert(row_key(name, "lb, firewall", "us"));
    assert_eq!(row_keys, expected);
    for row in &rows {
        if row.name == "errors" {
            assert_eq!(row.max, 0.0, "{row:?}");
        } else if row.name.starts_with("agent time") {
            assert_eq!(row.ratio_to, None, "{row:?}");
        } else if row.name.ends_with("baseline with a firewall") {
            let peer = Some("rewrite only, firewall");
            assert_eq!(row.ratio_to.as_deref(), peer, "{row:?}");
        } else if row.name.ends_with("with a firewall") {
            let peer = Some("HAProxy, firewall");
            assert_eq!(row.ratio_to.as_deref(), peer, "{row:?}");
        } else if row.path != "rewrite only" {
            assert_eq!(row.ratio_to.as_deref(), Some("rewrite only"), "{row:?}");
        }
    }
}

#[test]
fn bench_e2e_and_micro_run_another_build_beside_this_one() {
    privileged!();
    let build = |program| {
        let name = "other".to_owned();
        [Build { name, program }]
    };
    let ways = ["lb tc".to_owned()];
    let run_e2e = |builds| e2e::run(Effort::Smoke, &ways, &[Load::Connections], builds);
    let run_micro = |builds| realistic::run(Effort::Smoke, builds, None, &[]);

    let same = build(binaries::find("lb").expect("lb is built"));
    let rows = [run_e2e(&same), run_micro(&same)].map(|rows| rows.expect("the benchmark runs"));
    let rows = rows.concat();
    for (name, this_build) in [
        ("connections", "lb tc"),
        ("100 servers, 1k connections: reply", "lb"),
        ("100 servers, 1k connections: first ACK", "lb"),
        ("100 servers, ipip, 1k connections: SYN", "lb"),
        ("100 servers, dsr, 1k connections: forward", "lb"),
        (
            "100 servers, 1k connections, 16 source addresses: SYN",
            "lb",
        ),
    ] {
        let name = format!("{name} of other builds");
        let row = rows.iter().find(|row| row.name == name);
        let row = row.unwrap_or_else(|| panic!("no row {name} in {rows:#?}"));
        assert_eq!(row.path, format!("{this_build}, other"));
        assert_eq!(row.ratio_to.as_deref(), Some(this_build));
    }

    // Without this check, both paths could run this build.
    let missing = build(Path::new(env!("CARGO_TARGET_TMPDIR")).join("no-such-lb"));
    assert!(run_e2e(&missing).is_err() && run_micro(&missing).is_err());
}

#[test]
fn bench_scale_measures_tables_and_the_agent() {
    privileged!();
    let rows = scale::run(Effort::Smoke).expect("the benchmark runs");
    // Some values may be 0: CPU times have a low resolution, and a lookup takes hardly longer than
    // the harness alone, which is subtracted from the result.
    let is_below_resolution = |row: &Row| {
        let prefixes = ["CPU ", "main loop delay "];
        prefixes.iter().any(|prefix| row.name.starts_with(prefix))
            || row.name.contains(": hash map lookup")
    };
    let row_keys = check_rows("scale", &rows, is_below_resolution);
    let mut expected = BTreeSet::new();
    for family in ["IPv4", "IPv6"] {
        for (what, unit) in [
            ("hash map lookup", "ns"),
            ("hash map lookup, used", "ns"),
            ("forward", "ns"),
            ("reply", "ns"),
            ("memory of a connection", "B"),
            ("filling two tables", "s"),
        ] {
            let name = format!("{family}: {what}, 1000 connections");
            expected.insert(row_key(name, "xdp", unit));
        }
    }
    for (what, unit) in [
        ("start until ready", "s"),
        ("CPU for the start", "s"),
        ("removal of a server", "s"),
        ("CPU for the removal", "s"),
        ("CPU when idle", "% of a core"),
        ("CPU of a scrape", "ms"),
        ("main loop delay during a scrape", "ms"),
        ("RSS", "MiB"),
    ] {
        let name = format!("{what}, 1 x 32 targets");
        expected.insert(row_key(name, "agent", unit));
    }
    assert_eq!(row_keys, expected);
}

#[test]
fn bench_databases_measures_rate_and_latency_on_every_path() {
    privileged!();
    if !has_requirements(&["haproxy", "pgbench", "pgbouncer", "redis-benchmark"]) {
        return;
    }
    let out = Path::new(env!("CARGO_TARGET_TMPDIR"));
    let rows = databases::run(Effort::Smoke, out).expect("the benchmark runs");
    let row_keys = check_rows("databases", &rows, |row| {
        row.name.ends_with(databases::ADDED)
    });
    let (postgresql, redis) = (7, 6);
    let at_fixed_rate = |paths: usize| 4 * paths - 2;
    assert_eq!(
        row_keys.len(),
        2 * at_fixed_rate(postgresql) + at_fixed_rate(redis) + postgresql + redis
    );
    assert!(row_keys.contains(&row_key("pgbench -S, 2,000/s: p99", "PgBouncer", "µs")));
    assert!(row_keys.contains(&row_key("Redis GET, 50 clients", "lb, no firewall", "1/s")));
}

#[test]
fn bench_fleet_measures_idle_clusters_and_their_failovers() {
    privileged!();
    if !has_requirements(&["haproxy"]) {
        return;
    }
    let rows = fleet::run(Effort::Smoke, &[]).expect("the benchmark runs");
    let row_keys = check_rows("fleet", &rows, |row| row.unit == "count");
    assert!(row_keys.contains(&row_key("idle: CPU", "HAProxy", "ms/s")));
    let requests = rows
        .iter()
        .filter(|row| row.name == "idle: requests of checks");
    let requests: Vec<f64> = requests.map(|row| row.median).collect();
    assert!(
        (0.75..1.33).contains(&(requests[0] / requests[1])),
        "{requests:?}"
    );
    let added = "3 of 10 leaders lost: added to a failover";
    assert!(row_keys.contains(&row_key(added, "lb", "ms")));
    assert!(rows.iter().all(|row| row.unit != "count" || row.max == 0.0));
}

#[test]
fn bench_large_measures_the_agent() {
    privileged!();
    let rows = large::run(Effort::Smoke).expect("the benchmark runs");
    let row_keys = check_rows("large", &rows, |row| row.name.starts_with("CPU of "));
    let expected = [
        ("CPU for the start", "s"),
        ("CPU when idle", "% of a core"),
        ("CPU of lb status", "ms"),
        ("CPU with 3 open pages", "% of a core"),
        ("RSS", "MiB"),
    ]
    .map(|(what, unit)| row_key(format!("{what}, 2 x 20 servers"), "agent", unit));
    assert_eq!(row_keys, BTreeSet::from(expected));
}

#[test]
fn bench_pps_sends_through_a_driver() {
    privileged!();
    let rows = match pps::run(Effort::Smoke) {
        // The kernel does not support live frames. In this case, the test is skipped even in CI.
        Err(error) if error.is::<Unsupported>() => {
            eprintln!("SKIPPED: {error}");
            return;
        }
        outcome => outcome.expect("the benchmark runs"),
    };
    let mut expected = BTreeSet::new();
    for family in ["IPv4", "IPv6"] {
        for what in [
            "MAC swap + TX",
            "forward, one connection",
            "reply, one connection",
            "forward, 1000 connections",
            "SYN refused",
        ] {
            expected.insert(row_key(format!("{family}: {what}"), "veth native", "Mpps"));
        }
    }
    assert_eq!(check_rows("pps", &rows, |_| false), expected);
}

#[test]
fn bench_probes_measures_each_kind_of_check() {
    privileged!();
    let rows = probes::run(Effort::Smoke).expect("the benchmark runs");
    let mut expected = BTreeSet::new();
    for (path, what) in [
        ("minimal loop", "connect"),
        ("agent", "connect"),
        ("agent", "connect and service port"),
        ("agent", "page"),
        ("agent", "page and service port"),
        ("agent", "role"),
        ("agent", "role and service port"),
        ("agent", "page over TLS"),
        ("agent", "page over TLS, full handshake"),
    ] {
        let name = format!("{what}, 20 servers a second");
        expected.insert(row_key(name, path, "% of a core"));
    }
    // The agent's CPU time has a low resolution, so it may be 0.
    let row_keys = check_rows("probes", &rows, |row| row.path == "agent");
    assert_eq!(row_keys, expected);
}

#[test]
fn bench_cluster_measures_both_clusters() {
    privileged!();
    if !has_requirements(&["etcd", "etcdctl"]) {
        return;
    }
    let rows = cluster::run(Effort::Smoke).expect("the benchmark runs");
    let mut expected = BTreeSet::new();
    for path in ["raft-node", "etcd"] {
        for workload in ["put", "get linearizable", "get eventual"] {
            for (what, unit) in [("", "requests/s"), (" p50", "ms"), (" p99", "ms")] {
                let name = format!("{workload}{what}, 64 clients");
                expected.insert(row_key(name, path, unit));
            }
        }
    }
    assert_eq!(check_rows("cluster", &rows, |_| false), expected);
}

#[test]
fn bench_replication_measures_the_full_sync_and_the_lag() {
    privileged!();
    let rows = replication::run(Effort::Smoke).expect("the benchmark runs");
    // The time of a full sync has a low resolution, so it may be 0.
    let row_keys = check_rows("replication", &rows, |row| {
        row.name.starts_with("full sync")
    });
    let expected = [("full sync", "s"), ("lag of a new connection", "ms")]
        .map(|(what, unit)| row_key(format!("{what}, 1000 connections"), "agent", unit));
    assert_eq!(row_keys, BTreeSet::from(expected));
}

#[test]
fn bench_stalls_connects_through_every_hook() {
    privileged!();
    let rows = stalls::run(Effort::Smoke).expect("the benchmark runs");
    let is_never_zero =
        |row: &Row| row.name == "connections answered" || row.name == "ActiveOpens, clients";
    let row_keys = check_rows("stalls", &rows, |row| !is_never_zero(row));
    for path in ["xdp-native", "xdp-generic", "tc"] {
        let mut expected = BTreeSet::from([row_key("ActiveOpens, clients", path, "times")]);
        for name in ["connections answered", "failed", "took more than 900 ms"] {
            expected.insert(row_key(name, path, "connections"));
        }
        for name in [
            "syn_retransmitted",
            "syn_unanswered",
            "handshake_lost",
            "unknown_flow",
            "ports_exhausted",
        ] {
            expected.insert(row_key(name, path, "packets"));
        }
        let missing: Vec<&RowKey> = expected.difference(&row_keys).collect();
        assert!(missing.is_empty(), "{missing:?}");
        let count = |name: &str| {
            let mut rows = rows.iter();
            let row = rows.find(|row| row.path == path && row.name == name);
            row.map_or(0.0, |row| row.median)
        };
        let connections = count("connections answered") + count("failed");
        assert_eq!(connections, 800.0, "{path}");
    }
}
