//! Tests the alerts and the dashboard in `deploy/` with a real Prometheus.

use std::collections::BTreeSet;
use std::fs;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use lb_tests::balancer::{Balancer, Configuration, WRITE_SERVICE};
use lb_tests::cluster::HEALTH_PORT;
use lb_tests::fake::{FakeNode, ReportedRole};
use lb_tests::lab::{Lab, Process, Spec, address};
use lb_tests::privilege::has_requirements;
use lb_tests::traffic::connections::count_answers;
use lb_tests::wait::{wait_for, wait_until};
use lb_tests::{http, privileged};
use serde_json::Value;

use crate::fixture::{Site, WAIT_TIMEOUT};
use crate::host::path_check::{refuse_vip, send_from_vip};

/// Prometheus's address in the balancer's namespace.
const PROMETHEUS: ([u8; 4], u16) = ([127, 0, 0, 1], 9090);

fn deploy_file(name: &str) -> PathBuf {
    Path::new(concat!(env!("CARGO_MANIFEST_DIR"), "/../deploy")).join(name)
}

#[test]
fn alerts_are_valid_and_pass_their_own_tests() {
    if !has_requirements(&["promtool"]) {
        return;
    }
    for (subcommand, file) in [
        ("check", "prometheus/lb.rules.yml"),
        ("test", "prometheus/lb.rules.test.yml"),
    ] {
        let mut promtool = Command::new("promtool");
        let output = promtool
            .args([subcommand, "rules"])
            .arg(deploy_file(file))
            .output();
        let output = output.unwrap();
        let text = String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned();
        assert!(output.status.success(), "{text}");
    }
}

#[test]
fn the_inhibition_rules_only_name_existing_alerts() {
    let rules = fs::read_to_string(deploy_file("prometheus/lb.rules.yml")).unwrap();
    let alerts = rules
        .lines()
        .filter_map(|line| line.split_once("- alert: "));
    let alerts: BTreeSet<&str> = alerts
        .filter_map(|(_, rest)| rest.split_whitespace().next())
        .collect();
    let alertmanager_file = deploy_file("prometheus/alertmanager.yml");
    let text = fs::read_to_string(&alertmanager_file).unwrap();
    let matchers = text.lines().filter(|line| line.contains("_matchers: "));
    let words = matchers.flat_map(|line| line.split(|c: char| !c.is_ascii_alphanumeric()));
    let mentioned_alerts: BTreeSet<&str> = words.filter(|word| word.starts_with("Lb")).collect();
    assert!(mentioned_alerts.len() >= 5, "{mentioned_alerts:?}");
    assert!(
        mentioned_alerts.is_subset(&alerts),
        "{mentioned_alerts:?} are not all in {alerts:?}"
    );
    // If `amtool` is installed, also check the file with it.
    let check = Command::new("amtool")
        .arg("check-config")
        .arg(alertmanager_file)
        .output();
    match check {
        Ok(output) => assert!(output.status.success(), "{output:?}"),
        Err(error) => assert_eq!(error.kind(), ErrorKind::NotFound, "{error}"),
    }
}

/// A site, and a Prometheus that scrapes its `lb`.
struct Monitoring {
    _prometheus: Process,
    site: Site,
}

impl Monitoring {
    fn start() -> Self {
        let site = Site::start(|configuration| {
            send_from_vip(configuration);
            // Only the port for checks speaks HTTP.
            configuration.read_service = format!(
                "[service.api]\nlisten = '{}'\npool = 'kv'\nmode = 'http'\nroute = 'leader'\n\
                 server_port = {HEALTH_PORT}\nretries = 0",
                address::HTTP
            );
        });
        let lab = &site.lab;
        let run_directory = lab.run_directory();
        let file = run_directory.join("prometheus.yml");
        let rules = deploy_file("prometheus/lb.rules.yml");
        let configuration = format!(
            "global: {{ scrape_interval: 300ms, evaluation_interval: 300ms }}\n\
             rule_files: [{rules:?}]\n\
             scrape_configs: [{{ job_name: lb, static_configs: [{{ targets: ['127.0.0.1:8404'] }}] }}]\n"
        );
        fs::write(&file, configuration).unwrap();
        let mut command = Command::new("prometheus");
        command.arg(format!("--config.file={}", file.display()));
        let storage = lab.data_directory().join("prometheus");
        command.arg(format!("--storage.tsdb.path={}", storage.display()));
        command.args(["--web.listen-address=127.0.0.1:9090", "--log.level=warn"]);
        let log = run_directory.join("prometheus.log");
        let prometheus = lab.balancer().spawn_server(command, &log).unwrap();
        let monitoring = Self {
            _prometheus: prometheus,
            site,
        };
        let scraped = || !monitoring.query("up{job=\"lb\"} == 1").is_empty();
        let up = wait_until(WAIT_TIMEOUT, scraped);
        assert!(up, "{}", fs::read_to_string(log).unwrap());
        monitoring
    }

    /// Returns the results of a query, one string each.
    fn query(&self, query: &str) -> Vec<String> {
        let query: String = query.bytes().map(|byte| format!("%{byte:02x}")).collect();
        let path = format!("/api/v1/query?query={query}");
        let answer = self.site.lab.balancer();
        let answer = answer.enter(|| http::get(PROMETHEUS, &path, WAIT_TIMEOUT));
        let Ok(answer) = answer else {
            return Vec::new();
        };
        let answer = answer.json();
        assert_ne!(answer["status"], "error", "{answer}");
        let result = answer["data"]["result"].as_array();
        result.into_iter().flatten().map(Value::to_string).collect()
    }

    /// Waits until a query has a result.
    fn wait_for_result(&self, query: &str) -> Vec<String> {
        let found = wait_for(WAIT_TIMEOUT, || {
            let answer = self.query(query);
            (!answer.is_empty()).then_some(answer)
        });
        let log = self.site.balancer.last_lines(10);
        found.unwrap_or_else(|| panic!("no result for {query}; the log of lb ends with:\n{log}"))
    }

    /// Returns the summary of a firing alert, if one contains `text`.
    fn find_summary(&self, text: &str) -> Option<String> {
        let request = || http::get(PROMETHEUS, "/api/v1/alerts", WAIT_TIMEOUT);
        let answer = self.site.lab.balancer().enter(request).ok()?.json();
        let alerts = answer["data"]["alerts"].as_array()?.iter();
        let firing = alerts.filter(|alert| alert["state"] == "firing");
        let mut summaries = firing.filter_map(|alert| alert["annotations"]["summary"].as_str());
        summaries.find(|it| it.contains(text)).map(str::to_owned)
    }

    /// Connects to both services.
    fn connect(&self) {
        for service in [address::WRITE, address::READ] {
            count_answers(self.site.lab.client(), service, 20, 2);
        }
    }
}

#[test]
fn the_alerts_and_the_dashboard_work_with_real_metrics() {
    privileged!();
    if !has_requirements(&["prometheus"]) {
        return;
    }
    let mut monitoring = Monitoring::start();
    monitoring.connect();
    // The leader answers this path with 503.
    let summary = wait_for(WAIT_TIMEOUT, || {
        let request = || http::get(address::HTTP, "/replica", WAIT_TIMEOUT);
        assert_eq!(monitoring.site.client().enter(request).unwrap().status, 503);
        monitoring.find_summary("requests of api fail,")
    });
    let summary = summary.expect("no alert about the requests");
    assert!(summary.ends_with("fail, mostly with 503"), "{summary}");
    monitoring.wait_for_result("ALERTS{alertname=\"LbRequestsFailAtServer\",server=\"n1\"}");
    // A server fails, and then there is no leader.
    monitoring.site.stop_server(3);
    monitoring.wait_for_result("lb_server_status{server=\"n3\",state=\"DOWN\"} == 1");
    monitoring.site.set_role(1, ReportedRole::replica(1));
    let alert = monitoring.wait_for_result("ALERTS{alertname=\"LbNoLeader\"}");
    assert!(alert[0].contains("\"pool\":\"kv\""), "{alert:?}");
    monitoring.wait_for_result("ALERTS{alertname=\"LbNoTarget\"}");
    monitoring.connect();
    monitoring.site.set_role(2, ReportedRole::leader(2));
    let leads = |status: &lb_tests::balancer::Status| status.targets(WRITE_SERVICE) == ["n2"];
    let balancer = &mut monitoring.site.balancer;
    balancer
        .wait_for_status("n2 leads", WAIT_TIMEOUT, leads)
        .unwrap();
    monitoring.connect();
    monitoring.wait_for_result("lb_server_leader{server=\"n2\"} == 1");
    // The failed server returns with a firewall that lacks the VIP.
    refuse_vip(&monitoring.site.lab, address::Family::V4, 3, "drop");
    monitoring.site.start_server(3);
    monitoring.wait_for_result("ALERTS{alertname=\"LbPathBroken\",server=\"n3\"}");

    let dashboard = fs::read(deploy_file("grafana/lb.json")).unwrap();
    let dashboard: Value = serde_json::from_slice(&dashboard).unwrap();
    let mut queries = Vec::new();
    collect_queries(&dashboard, &mut queries);
    assert!(queries.len() >= 20, "{queries:?}");
    for query in &queries {
        let query = query
            .replace("$instance", ".*")
            .replace("$__rate_interval", "5m")
            .replace("$__interval", "5m");
        monitoring.wait_for_result(&query);
    }
    // All metrics that the alerts use must exist, even if no alert is active. The skipped ones only
    // exist in a pair of balancers, with TLS, or while the checks are rejected.
    let skipped = [
        "lb_peer_",
        "lb_certificate_",
        "lb_server_certificate_",
        "lb_pool_writes_stop_",
    ];
    let rules = fs::read_to_string(deploy_file("prometheus/lb.rules.yml")).unwrap();
    let lines = rules.lines().filter(|line| line.contains("expr:"));
    let words = lines.flat_map(|line| line.split(|c: char| !c.is_ascii_alphanumeric() && c != '_'));
    let names: BTreeSet<&str> = words
        .filter(|word| word.starts_with("lb_") || word.starts_with("process_"))
        .filter(|word| !skipped.iter().any(|start| word.starts_with(start)))
        .collect();
    assert!(names.len() >= 10, "{names:?}");
    for name in names {
        monitoring.wait_for_result(&format!("count({name})"));
    }
}

/// Collects all queries of a dashboard.
fn collect_queries(value: &Value, queries: &mut Vec<String>) {
    match value {
        Value::Object(fields) => {
            queries.extend(
                fields
                    .get("expr")
                    .and_then(Value::as_str)
                    .map(str::to_owned),
            );
            fields
                .values()
                .for_each(|value| collect_queries(value, queries));
        }
        Value::Array(values) => values
            .iter()
            .for_each(|value| collect_queries(value, queries)),
        _ => {}
    }
}

#[test]
fn promtool_accepts_the_metrics() {
    privileged!();
    if !has_requirements(&["promtool", "curl"]) {
        return;
    }
    let lab = Lab::new(&Spec::for_test(1)).unwrap();
    let _node = FakeNode::start(lab.node(1), 1, address::node(1), ReportedRole::leader(1)).unwrap();
    let mut balancer = Balancer::start(&lab, &Configuration::for_nodes(&lab)).unwrap();
    balancer.wait_until_serving(WAIT_TIMEOUT).unwrap();
    let check = "curl -sf http://127.0.0.1:8404/metrics | promtool check metrics";
    let mut shell = Command::new("sh");
    shell.args(["-c", check]);
    let retry_pause = Duration::from_millis(100);
    let mut text = String::new();
    let is_accepted = wait_until(WAIT_TIMEOUT, || {
        let output = lab.balancer().output(&mut shell).unwrap();
        text = String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned();
        std::thread::sleep(retry_pause);
        output.status.success()
    });
    assert!(is_accepted, "{text}");
}
