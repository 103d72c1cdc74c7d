//! The templates of the Helm chart, without a cluster. The suite `containers` installs the chart.

use std::fs;
use std::io::Write as _;
use std::process::{Command, Output, Stdio};

use lb_tests::binaries;
use lb_tests::privilege::has_requirements;
use serde_json::{Value, json};

const CHART: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../deploy/helm/lb");
const SYSTEMS: &str = concat!(
    env!("CARGO_MANIFEST_DIR"),
    "/../lb-userspace/config/systems"
);

/// Runs a program with `input` on its standard input.
pub fn run(program: &str, arguments: &[&str], input: &str) -> Output {
    let mut command = Command::new(program);
    command.args(arguments).env("POD_IP", "192.0.2.99");
    command.env("PATH", binaries::search_path().unwrap());
    command.stdin(Stdio::piped()).stdout(Stdio::piped());
    let mut child = command.stderr(Stdio::piped()).spawn().unwrap();
    child
        .stdin
        .take()
        .unwrap()
        .write_all(input.as_bytes())
        .unwrap();
    child.wait_with_output().unwrap()
}

fn template(values: &Value) -> Output {
    run(
        "helm",
        &["template", "db", CHART, "-f", "-"],
        &values.to_string(),
    )
}

#[track_caller]
fn text_of(output: Output) -> String {
    assert!(output.status.success(), "{output:?}");
    String::from_utf8(output.stdout).unwrap()
}

/// Returns the generated configuration, as `lb check --print` prints it.
fn configuration(values: &Value) -> String {
    let manifests = text_of(template(values));
    let (_, file) = manifests.split_once("  lb.toml: |\n").unwrap();
    let (file, _) = file.split_once("\n---").unwrap();
    text_of(run("lb", &["check", "--print", "-f", "-"], file))
}

#[test]
fn both_shapes_pass_the_linter_and_have_the_version_of_lb() {
    if !has_requirements(&["helm"]) {
        return;
    }
    for kind in ["Deployment", "DaemonSet"] {
        let values = json!({
            "kind": kind, "system": "redis", "service": "redis", "login": { "secret": "redis" },
            "podMonitor": { "enabled": true, "labels": { "release": "prometheus" } },
        });
        text_of(run(
            "helm",
            &["lint", "--strict", CHART, "-f", "-"],
            &values.to_string(),
        ));
        let manifests = text_of(template(&values));
        let image = format!("image: \"lb:{}\"", env!("CARGO_PKG_VERSION"));
        for part in [&image, "kind: PodMonitor", r#""release":"prometheus""#] {
            assert!(manifests.contains(part), "{part}\n{manifests}");
        }
    }
}

#[test]
fn clients_of_each_system_use_the_port_of_its_servers() {
    if !has_requirements(&["helm"]) {
        return;
    }
    for file in fs::read_dir(SYSTEMS).unwrap() {
        let path = file.unwrap().path();
        let system = path.file_stem().unwrap().to_str().unwrap();
        let defaults = fs::read_to_string(&path).unwrap();
        let port = defaults
            .lines()
            .find_map(|line| line.strip_prefix("port = "));
        let values = json!({ "system": system, "service": "db", "kind": "DaemonSet" });
        let listen = format!("listen = \"192.0.2.10:{}\"", port.unwrap());
        assert!(text_of(template(&values)).contains(&listen), "{system}");
    }
}

#[test]
fn values_keep_their_type_and_cannot_add_keys() {
    if !has_requirements(&["helm"]) {
        return;
    }
    let printed = configuration(&json!({
        "system": "redis", "service": "db",
        "login": { "secret": "db", "user": "a\" } {{ .Release.Name }} \\ #" },
        "pool": { "port": 6380, "check": { "query": ["INFO replication", "ECHO '\nport = 1"] } },
        "services": { "read": null, "write": { "settings": { "max_queue": 1_000_000 } } },
    }));
    for part in ["{{ .Release.Name }}", "6380", "max_queue = 1000000"] {
        assert!(printed.contains(part), "{part}\n{printed}");
    }
    assert!(!printed.contains("service.read"), "{printed}");
}

#[test]
fn a_secret_gives_a_service_tls_and_is_mounted_so_that_renewals_arrive() {
    if !has_requirements(&["helm"]) {
        return;
    }
    for kind in ["Deployment", "DaemonSet"] {
        let clients = json!({ "tls": { "client_ca_file": "/etc/lb-tls/write/ca.crt" } });
        let values = json!({
            "kind": kind, "system": "etcd", "service": "etcd",
            "services": { "read": null, "write": { "tlsSecret": "api", "settings": clients } },
        });
        let printed = configuration(&values);
        for part in [
            "mode = \"http\"",
            "certificate = \"/etc/lb-tls/write/tls.crt\"",
            "key = \"/etc/lb-tls/write/tls.key\"",
            "client_ca_file = \"/etc/lb-tls/write/ca.crt\"",
        ] {
            assert!(printed.contains(part), "{part}\n{printed}");
        }
        let manifests = text_of(template(&values));
        for part in [
            "- { name: tls-write, mountPath: /etc/lb-tls/write, readOnly: true }",
            "- { name: tls-write, secret: { secretName: \"api\" } }",
        ] {
            assert!(manifests.contains(part), "{part}\n{manifests}");
        }
        // The check before an installation has no Secret, which cert-manager may create later.
        let (_, file) = manifests.split_once("  lb.toml: |\n").unwrap();
        let (file, _) = file.split_once("\n---").unwrap();
        text_of(run("lb", &["check", "--offline", "-f", "-"], file));
    }
}

#[test]
fn an_error_names_the_value() {
    if !has_requirements(&["helm"]) {
        return;
    }
    for (values, expected) in [
        (json!({}), "set `system` and `service`"),
        (json!({ "system": "patrni", "service": "db" }), "'patroni'"),
        (json!({ "system": "redis", "servce": "db" }), "'servce'"),
        (json!({ "system": "redis", "service": "db\"]" }), "/service"),
        (json!({ "config": "#", "service": "db" }), "have no effect"),
        (
            json!({ "system": "redis", "service": "db", "services": { "new": { "port": 1 } } }),
            "services.new.targetPort",
        ),
    ] {
        let error = String::from_utf8(template(&values).stderr).unwrap();
        assert!(error.contains(expected), "{values}: {error}");
    }
}
