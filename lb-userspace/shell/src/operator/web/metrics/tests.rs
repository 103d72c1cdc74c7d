//! Tests of the metrics.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use lb_api::{
    CheckStatus, LastMinute, LoadStats, PeerStatus, QueueStatus, ReadsStatus, RequestCounts,
    RequestSummary, ServerRequests, TargetStats,
};
use lb_engine::traffic::{Amount, Measure, Reader, Slot, Tally, Totals, find_bucket};

use super::text::write_labels;
use super::*;
use crate::operator::snapshot::tests::snapshot;

/// Returns a snapshot with a value for each metric.
fn full_snapshot() -> Snapshot {
    let mut all = snapshot();
    let status = Arc::make_mut(&mut all.status);
    let pool = &mut status.pools[0];
    (pool.has_roles, pool.term, pool.leader) = (true, Some(7), Some("n1".into()));
    (pool.leader_changes, pool.without_leader_ms) = (2, 340);
    pool.writes_stop_in_ms = Some(90_500);
    pool.checks.add("L7OK", Duration::from_millis(2));
    pool.checks.add("L4TOUT", Duration::from_secs(60));
    pool.servers[0].lag = Some(3);
    pool.servers[0].is_disconnected = true;
    pool.servers[0].broken_paths = vec![[10, 0, 0, 100].into()];
    pool.servers[0].certificate = Some(lb_api::CertificateStatus {
        expires_unix_ms: 1_800_000_000_000,
        expires_soon: true,
    });
    let check = pool.servers[0].check.clone();
    pool.servers[0].first_failure = check.map(|check| CheckStatus {
        code: "L7TOUT".to_owned(),
        ..check
    });
    status.services[0].queue = Some(QueueStatus {
        waiting: 140,
        longest_ms: 341,
        ..QueueStatus::default()
    });
    status.services[0].reads = Some(ReadsStatus {
        route: lb_config::Route::Any,
        state: lb_api::ServiceState::NoTarget,
        targets: Vec::new(),
        since_ms: 0,
    });
    let mut peer = PeerStatus::new([10, 0, 0, 9].into());
    peer.add_missing("they are not replicated yet", 3);
    peer.report = Some(lb_api::PeerReport::default());
    status.peers = vec![peer, PeerStatus::new([10, 0, 0, 8].into())];
    status.tls = serde_json::from_str(
        r#"{ "certificates": [{ "service": "web", "key": "tls.certificate", "file": "/etc/lb/web.pem",
                                "expiry": { "expires_unix_ms": 5000, "expires_soon": true } }],
             "handshakes": [{ "service": "web", "completed": 6, "failed": { "plain-text": 2 } },
                            { "service": "web", "server": "n1", "completed": 1, "failed": { "expired": 3 } }] }"#,
    )
    .unwrap();
    let stats = Arc::make_mut(&mut all.stats);
    stats.verdicts = serde_json::from_str(
        r#"[{ "reason": "forward", "action": "transmit", "packets": 5, "bytes": 300 }]"#,
    )
    .unwrap();
    stats.services = serde_json::from_str(
        r#"[{ "service": "web", "listen": "10.0.0.100:80", "connections": 9, "refused": 4,
              "refusals": { "no_target": 4 }, "redispatched": 0,
              "load": { "open_max": 0, "rate": 0, "rate_max": 0 } }]"#,
    )
    .unwrap();
    stats.targets = vec![target("web", "n1", 1, 100)];
    (stats.services[0].open, stats.services[0].requests) = (Some(2), Some(requests(8)));
    let status = Arc::make_mut(&mut all.status);
    let failing = RequestSummary {
        usual_failure: Some("500".to_owned()),
        is_failing: true,
        ..RequestSummary::default()
    };
    status.services[0].requests = Some(requests(8));
    status.services[0].last_minute = Some(LastMinute {
        all: failing.clone(),
        wait: None,
        fresh_reads: None,
        servers: vec![ServerRequests {
            server: "n1".into(),
            all: failing,
        }],
    });
    all.times = [totals("web", 1)].into();
    all
}

/// Returns a service whose reads have taken 1 ms, 3 ms and 200 s.
fn totals(service: &str, servers: u32) -> Totals {
    let mut tally = Tally::default();
    for ms in [1, 3, 200_000] {
        let (index, micros) = find_bucket(Duration::from_millis(ms));
        tally.add(
            Slot::Time(Measure::Read, index),
            Amount { count: 1, micros },
        );
    }
    let (count, micros) = (3, 1500);
    tally.add(Slot::FreshRead(Reader::Behind), Amount { count, micros });
    let all = Arc::new(tally);
    let servers = (1..=servers).map(|it| (format!("n{it}").into(), Arc::clone(&all)));
    Totals {
        service: service.into(),
        servers: servers.collect(),
        all,
    }
}

fn requests(total: u64) -> RequestCounts {
    RequestCounts {
        total,
        status_2xx: total,
        ..RequestCounts::default()
    }
}

fn target(service: &str, server: &str, id: u32, count: u64) -> TargetStats {
    TargetStats {
        service: service.into(),
        server: server.into(),
        id,
        open: 1,
        connections: count,
        packets_in: count,
        bytes_in: count,
        packets_out: count,
        bytes_out: count,
        refused: count,
        cut_off: count,
        resets: count,
        requests: Some(requests(count)),
        load: LoadStats::default(),
    }
}

#[test]
fn every_metric_has_its_value() {
    let text = Metrics::default().write(&full_snapshot());
    for line in [
        "# TYPE lb_pool_leader_changes counter",
        "lb_pool_leader_changes_total{pool=\"p\"} 2",
        "lb_pool_leaderless_seconds_total{pool=\"p\"} 0.34",
        "lb_pool_has_leader{pool=\"p\"} 1",
        "lb_pool_term{pool=\"p\"} 7",
        "lb_pool_writes_stop_seconds{pool=\"p\"} 90.5",
        "lb_pool_checks_total{pool=\"p\",code=\"L7OK\"} 1",
        "lb_pool_check_duration_seconds_bucket{le=\"0.0025\",pool=\"p\"} 1",
        "lb_pool_check_duration_seconds_bucket{le=\"+Inf\",pool=\"p\"} 2",
        "lb_pool_check_duration_seconds_count{pool=\"p\"} 2",
        "lb_server_status{pool=\"p\",server=\"n1\",state=\"DOWN\"} 1",
        "lb_server_status{pool=\"p\",server=\"n1\",state=\"UP\"} 0",
        "lb_server_check_status{pool=\"p\",server=\"n1\",state=\"L7STS\"} 1",
        "lb_server_first_failure{pool=\"p\",server=\"n1\",state=\"L7TOUT\"} 1",
        "lb_server_path_broken{pool=\"p\",server=\"n1\",source=\"10.0.0.100\"} 1",
        "lb_server_certificate_expiry_timestamp_seconds{pool=\"p\",server=\"n1\"} 1800000000",
        "lb_server_certificate_expires_soon{pool=\"p\",server=\"n1\"} 1",
        "lb_certificate_expiry_timestamp_seconds{service=\"web\",key=\"tls.certificate\"} 5",
        "lb_service_handshakes_total{service=\"web\"} 6",
        "lb_service_handshake_failures_total{service=\"web\",cause=\"plain-text\"} 2",
        "lb_target_handshake_failures_total{service=\"web\",server=\"n1\",cause=\"expired\"} 3",
        "lb_server_disconnected{pool=\"p\",server=\"n1\"} 1",
        "lb_service_status{service=\"web\",state=\"no-target\"} 1",
        "lb_service_refused_total{service=\"web\",reason=\"no_target\"} 4",
        "lb_target_bytes_in_total{service=\"web\",server=\"n1\"} 100",
        "lb_service_response_seconds_bucket{le=\"0.001\",service=\"web\",kind=\"read\"} 1",
        "lb_service_response_seconds_bucket{le=\"15.0\",service=\"web\",kind=\"read\"} 2",
        "lb_service_response_seconds_bucket{le=\"+Inf\",service=\"web\",kind=\"read\"} 3",
        "lb_service_request_wait_seconds_count{service=\"web\"} 0",
        "lb_target_response_seconds_sum{service=\"web\",server=\"n1\",kind=\"read\"} 200.004",
        "lb_service_failing{service=\"web\"} 1",
        "lb_target_usual_failure{service=\"web\",server=\"n1\",failure=\"500\"} 1",
        "lb_table_max_connections{table=\"connections\"} 1",
        "lb_packets_total{action=\"transmit\",reason=\"forward\"} 5",
    ] {
        assert!(text.lines().any(|found| found == line), "no {line}\n{text}");
    }
    assert!(text.ends_with("# EOF\n"), "{text}");
}

#[test]
fn label_values_are_escaped() {
    let mut text = String::new();
    write_labels(&mut text, [("a", "say \"\\\"\n"), ("b", "")]);
    assert_eq!(text, r#"{a="say \"\\\"\n",b=""}"#);
}

#[test]
fn the_start_time_does_not_change() {
    let metrics = Metrics::default();
    let started = |uptime_ms| {
        let mut all = snapshot();
        Arc::make_mut(&mut all.status).uptime_ms = uptime_ms;
        let text = metrics.write(&all);
        let lines = text.lines();
        let mut values = lines.filter_map(|line| line.strip_prefix("process_start_time_seconds "));
        values.next().unwrap().parse::<u64>().unwrap()
    };
    let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap();
    assert!(now.as_secs().abs_diff(started(0)) < 60);
    // The uptime may be off by a second, because of rounding or a change of the clock.
    assert_eq!(started(0), started(1000));
}

#[test]
fn the_list_of_metrics_matches_the_response() {
    let text = Metrics::default().write(&full_snapshot());
    let written = |text: &str| -> BTreeMap<String, String> {
        let lines = text.lines().filter_map(|line| line.strip_prefix("# TYPE "));
        let pairs = lines.map(|line| line.split_once(' ').unwrap());
        pairs
            .map(|(name, kind)| (name.to_owned(), kind.to_owned()))
            .collect()
    };
    let names: BTreeSet<&str> = list().iter().map(|metric| metric.name).collect();
    assert_eq!(names.len(), list().len(), "two metrics have the same name");
    // In the older format, a family has the same name as its samples.
    let old = to_prometheus_text(&text);
    let found = written(&old);
    assert_eq!(
        found.keys().map(String::as_str).collect::<BTreeSet<_>>(),
        names
    );
    for MetricInfo {
        name,
        help,
        kind,
        labels,
    } in list()
    {
        let kind = format!("{kind:?}").to_lowercase();
        assert_eq!(found[name], kind, "{name}");
        assert!(help.ends_with('.'), "{name}: {help}");
        let samples = old.lines().filter(|line| line.starts_with(name));
        let samples: Vec<_> = samples.collect();
        assert!(!samples.is_empty() || name == "lb_server_role", "no {name}");
        for label in labels {
            let label_prefix = format!("{label}=\"");
            assert!(
                samples.iter().all(|line| line.contains(&label_prefix)),
                "{name} {label}"
            );
        }
    }
    assert!(!old.contains("# EOF"));
    assert_eq!(old.lines().count() + 1, text.lines().count());
}

#[test]
fn counters_continue_when_a_server_gets_a_new_id() {
    let metrics = Metrics::default();
    let total = |targets: Vec<TargetStats>| {
        let mut snapshot = snapshot();
        Arc::make_mut(&mut snapshot.stats).targets = targets;
        let text = metrics.write(&snapshot);
        let [connections, requests] = ["connections", "requests"].map(|name| {
            let prefix = format!("lb_target_{name}_total{{service=\"s\",server=\"a\"}} ");
            text.lines()
                .find_map(|line| line.strip_prefix(&prefix)?.parse::<u64>().ok())
        });
        assert_eq!(connections, requests);
        connections
    };
    assert_eq!(total(vec![target("s", "a", 1, 10)]), Some(10));
    assert_eq!(total(vec![target("s", "a", 1, 12)]), Some(12));
    assert_eq!(total(vec![target("s", "a", 7, 0)]), Some(12));
    assert_eq!(
        total(vec![target("s", "a", 7, 5), target("s", "b", 1, 3)]),
        Some(17)
    );
    // A target that no longer exists is removed. If it returns, it starts at 0.
    assert_eq!(total(vec![]), None);
    assert_eq!(total(vec![target("s", "a", 8, 1)]), Some(1));
}

/// The response is far below Prometheus' size limit. This test checks that the time does not grow
/// faster than the number of targets.
#[test]
fn the_cost_of_a_scrape_is_linear() {
    let measure = |services: u32| {
        let mut all = full_snapshot();
        let stats = Arc::make_mut(&mut all.stats);
        stats.targets = (0..services * 32)
            .map(|id| target(&format!("s{:04}", id / 32), &format!("n{}", id % 32), id, 1))
            .collect();
        stats.services = (0..services)
            .map(|number| {
                let mut service = stats.services[0].clone();
                service.service = format!("s{number:04}").into();
                service
            })
            .collect();
        all.times = (0..services)
            .map(|it| totals(&format!("s{it:04}"), 32))
            .collect();
        let metrics = Metrics::default();
        let durations = (0..5).map(|_| {
            let started = Instant::now();
            let text = metrics.write(&all);
            assert!(text.len() > services as usize * 32 * 100);
            started.elapsed()
        });
        durations.min().unwrap()
    };
    let (time_for_100, time_for_1000) = (measure(100), measure(1000));
    println!("100 services: {time_for_100:?}; 1000 services, 32,000 targets: {time_for_1000:?}");
    assert!(
        time_for_1000 < time_for_100 * 40,
        "{time_for_100:?}, then {time_for_1000:?}"
    );
}

#[test]
fn fresh_reads_are_counted_by_their_server() {
    let mut response = Response::default();
    times::write_fresh_reads(&mut response, &[totals("web", 1)]);
    for line in [
        r#"lb_service_fresh_reads_total{service="web",role="leader",reason="behind"} 3"#,
        r#"lb_service_fresh_reads_total{service="web",role="follower",reason="current"} 0"#,
        r#"lb_service_fresh_read_wait_seconds_total{service="web"} 0.0015"#,
    ] {
        assert!(response.text.contains(line), "{}", response.text);
    }
}
