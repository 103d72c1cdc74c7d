//! Tests the admin API and the commands that use it. The API server and the `lb` program are real,
//! and a scripted agent answers the requests.

mod agent;
mod events;
mod handover;
mod limits;
mod output_formats;
mod pause_command;
mod trace;

use std::io::{BufRead, BufReader, Read as _};
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::process::{Command, Output, Stdio};
use std::sync::atomic::{AtomicUsize, Ordering};

use agent::{Agent, RELOADED, answer, flows, lb, stats, status};
use lb_api::{
    DrainingStatus, FlowFilter, Flows, ReloadResponse, ServerState, ServerStatus, Stats, Status,
};
use lb_shell::operator::admin::{Query, QueryError};
use serde_json::{Value, json};

const STATUS: &str = "\
lb 0.2.0 on eth0 (xdp-native), pid 4242, up 3h20m: n2 cannot serve

SERVICE   LISTEN           ROUTE     POOL  STATE      OPEN  TARGETS
kv-read   10.0.0.100:8081  replicas  kv    no-target     0  -
kv-write  10.0.0.100:8080  leader    kv    serving       3  n1

pool kv, leader n1, term 7, problem: no replica is UP
SERVER  ADDRESS         STATE  SINCE  ROLE     TERM  CHECK
n1      10.0.0.11:8081  UP     2m05s  leader      7  L7OK in 2ms, 40ms ago
n2      10.0.0.12:8081  DOWN   2m05s  unknown     -  L7STS in 2ms, 40ms ago: 503 ?[2J
n3      10.0.0.13:8081  DOWN   2m05s  unknown     -  none yet
";

const STATS: &str = "\
SERVICE   LISTEN           CONNECTIONS  REFUSED
kv-write  10.0.0.100:8080        20000        6

SERVICE   SERVER  ID  OPEN  TOTAL  REFUSED  PKTS-IN  BYTES-IN  PKTS-OUT  BYTES-OUT  STATE  ROLE
kv-write  n1       1     3  20000        1   140.0k      9.8M    120.0k      88.8M  UP     leader

VERDICT   REASON       PACKETS   BYTES
transmit  established    12.3M  740.7M
pass      not-ours          99    5940

connection table: 3 of 131072 connections, including closed ones; half-open: 2 of 16384
";

fn text(bytes: &[u8]) -> &str {
    std::str::from_utf8(bytes).unwrap()
}

/// Asserts that the program succeeded and printed exactly `expected`.
fn assert_prints(output: &Output, expected: &str) {
    assert_eq!(text(&output.stderr), "");
    assert_eq!(text(&output.stdout), expected);
    assert_eq!(output.status.code(), Some(0));
}

/// Asserts that the program failed with `code` and printed exactly the line `expected`.
fn assert_fails(output: &Output, code: i32, expected: &str) {
    assert_eq!(text(&output.stderr), format!("{expected}\n"));
    assert_eq!(text(&output.stdout), "");
    assert_eq!(output.status.code(), Some(code));
}

#[test]
fn status_fits_a_terminal() {
    let agent = Agent::start(answer);
    assert_prints(&agent.lb(&["status"]), STATUS);
    assert!(STATUS.lines().all(|line| line.len() <= 100));
}

#[test]
fn status_shows_log_problems() {
    let agent = Agent::start(|query| {
        let Query::Status(reply) = query else {
            panic!("not about the status");
        };
        let mut status = status();
        status.log_trouble = Some("not written for 3 s".to_owned());
        let _ = reply.send(Ok(status));
    });
    let printed = agent.lb(&["status"]).stdout;
    let lines: Vec<&str> = text(&printed).lines().collect();
    assert_eq!(lines[1..3], ["agent log: not written for 3 s", ""]);
}

#[test]
fn the_weight_column_is_shown_if_weights_differ() {
    let agent = Agent::start(|query| {
        let Query::Status(reply) = query else {
            panic!("not about the status");
        };
        let mut status = status();
        let servers = &mut status.pools[0].servers;
        servers[0].weight = 3;
        (servers[1].warmth, servers[2].backup) = (40, true);
        let _ = reply.send(Ok(status));
    });
    let output = agent.lb(&["status"]);
    let table = text(&output.stdout).split("pool kv").nth(1).unwrap();
    let rows: Vec<&str> = table.lines().skip(1).collect();
    assert!(rows[0].contains("SINCE  WEIGHT     ROLE"), "{table}");
    assert!(rows[1].contains("2m05s  3          leader"), "{table}");
    assert!(rows[2].contains("2m05s  1 at 40 %  unknown"), "{table}");
    assert!(rows[3].contains("2m05s  1, backup  unknown"), "{table}");
}

#[test]
fn lag_and_agent_columns_are_shown_if_present() {
    let agent = Agent::start(|query| {
        let Query::Status(reply) = query else {
            panic!("not about the status");
        };
        let mut status = status();
        let servers = &mut status.pools[0].servers;
        (servers[0].lag, servers[1].lag) = (Some(0), Some(40));
        servers[1].lagging = true;
        servers[1].state = ServerState::Up;
        servers[0].agent = Some("up 50%".into());
        let _ = reply.send(Ok(status));
    });
    let output = agent.lb(&["status"]);
    let table = text(&output.stdout).split("pool kv").nth(1).unwrap();
    let rows: Vec<&str> = table.lines().skip(1).collect();
    assert!(rows[0].contains("TERM  LAG  AGENT   CHECK"), "{table}");
    assert!(rows[1].contains("   7    0  up 50%  L7OK"), "{table}");
    assert!(rows[2].contains("   -  40!  -       L7STS"), "{table}");
}

#[test]
fn explain_prints_each_reason() {
    let agent = Agent::start(answer);
    let expected = "\
kv/n1 at 10.0.0.11:8081: UP for 2m05s
  checks: UP
  role: it reports ?
";
    assert_prints(&agent.lb(&["explain", "n1"]), expected);
    for (name, start) in [
        ("kv", "pool kv: n"),
        ("kv-write", "service kv-write, route leader: serving"),
    ] {
        let text = String::from_utf8(agent.lb(&["explain", name]).stdout).unwrap();
        assert!(
            text.starts_with(start) && text.contains("kv/n1 at") && text.contains("kv/n3 at"),
            "{text}"
        );
    }
    assert_prints(&agent.lb(&["explain", "kv/n1"]), expected);
    let json = agent.lb(&["explain", "n1", "--json"]);
    let shown: Vec<ServerStatus> = serde_json::from_slice(&json.stdout).unwrap();
    assert_eq!(shown, status().pools[0].servers[..1]);
    for unknown_server in ["n9", "web/n1"] {
        let line = format!(
            "lb: there is no server \"{unknown_server}\", and no such service or pool; `lb status` lists them"
        );
        assert_fails(&agent.lb(&["explain", unknown_server]), 1, &line);
    }
}

#[test]
fn ready_if_a_service_has_a_target() {
    let agent = Agent::start(answer);
    assert_prints(&agent.lb(&["ready"]), "ready\n");
    assert_prints(&agent.lb(&["ready", "--service", "kv-write"]), "ready\n");
    let both = ["ready", "--service", "kv-write", "--service", "kv-read"];
    assert_fails(
        &agent.lb(&both),
        1,
        "lb: not ready: service \"kv-read\" has no target",
    );
    assert_fails(
        &agent.lb(&["ready", "--service", "web"]),
        1,
        "lb: not ready: no service is named \"web\"; `lb status` lists them",
    );
}

#[test]
fn ready_prints_json() {
    let agent = Agent::start(answer);
    let ready = |arguments: &[&str]| {
        let output = agent.lb(&[&["ready", "--json"], arguments].concat());
        let json: Value = serde_json::from_slice(&output.stdout).unwrap();
        (output.status.code(), json)
    };
    let expected = json!({ "ready": true, "reason": null });
    assert_eq!(ready(&[]), (Some(0), expected));
    let expected = json!({ "ready": false, "reason": "service \"kv-read\" has no target" });
    assert_eq!(ready(&["--service", "kv-read"]), (Some(1), expected));
    let (code, json) = ready(&["--socket", "/nowhere"]);
    assert_eq!((code, &json["ready"]), (Some(3), &json!(false)));
}

#[test]
fn not_ready_if_clients_cannot_connect() {
    let agent = Agent::start(|query| {
        let Query::Status(reply) = query else {
            panic!("not about the status");
        };
        let mut status = status();
        status.problems = vec!["eth0 has no \u{1b}carrier".to_owned()];
        let stats = lb_api::sample::stats(json!({}));
        status.concerns = status.concerns(&stats.table, &[], &[]);
        let _ = reply.send(Ok(status));
    });
    let reason = "lb: not ready: eth0 has no ?carrier";
    assert_fails(&agent.lb(&["ready"]), 1, reason);
    let output = agent.lb(&["status"]);
    let printed = text(&output.stdout);
    assert!(printed.contains("has no ?carrier"), "{printed}");
}

#[test]
fn not_ready_before_the_first_checks() {
    let agent = Agent::start(|query| {
        let Query::Status(reply) = query else {
            panic!("not about the status");
        };
        let mut status = status();
        // n3 has no check result, and its state is as old as the agent.
        status.uptime_ms = status.pools[0].servers[2].since_ms;
        let _ = reply.send(Ok(status));
    });
    let reason = "lb: not ready: kv/n3 has not been checked yet";
    assert_fails(&agent.lb(&["ready"]), 1, reason);
}

#[test]
fn not_ready_without_a_reachable_server() {
    let agent = Agent::start(|query| {
        let Query::Status(reply) = query else {
            panic!("not about the status");
        };
        let mut status = status();
        for (server, code) in status.pools[0].servers.iter_mut().zip(["L4TOUT", "L4CON"]) {
            server.check.as_mut().unwrap().code = code.into();
        }
        let _ = reply.send(Ok(status));
    });
    let reason = "lb: not ready: no server answers its checks; `lb status` shows them";
    assert_fails(&agent.lb(&["ready"]), 1, reason);
}

#[test]
fn stats_omit_reasons_that_never_occurred() {
    let agent = Agent::start(answer);
    assert_prints(&agent.lb(&["stats"]), STATS);
    assert!(STATS.lines().all(|line| line.len() <= 100));
}

#[test]
fn flows_report_how_many_are_not_shown() {
    let agent = Agent::start(answer);
    let arguments = [
        "flows",
        "--service",
        "kv-write",
        "--server",
        "n1",
        "--limit",
        "2",
    ];
    assert_prints(
        &agent.lb(&arguments),
        "\
SERVICE   CLIENT           SNAT            SERVER  STATE        IDLE
kv-write  192.0.2.7:20001  10.0.0.5:20001  n1      established    1s
kv-write  192.0.2.7:20002  10.0.0.5:20002  n1      established    1s
clients with the most connections: 192.0.2.7 (250)
2 of 250 connections; --limit shows more
",
    );
}

#[test]
fn the_filter_is_sent_unchanged() {
    let agent = Agent::start(|query| {
        let Query::Flows(filter, answer) = query else {
            panic!("not about flows");
        };
        let echo = format!(
            "{:?} {:?} {}",
            filter.service,
            filter.server,
            filter.limit()
        );
        let _ = answer.send(Err(QueryError::Failed(echo)));
    });
    assert_fails(
        &agent.lb(&["flows", "--server", "n-1.a_b"]),
        1,
        "lb: None Some(ServerName(\"n-1.a_b\")) 1000",
    );
}

#[test]
fn json_output_is_the_api_response() {
    let agent = Agent::start(answer);
    let output = agent.lb(&["status", "--json"]);
    let shown: Status = serde_json::from_slice(&output.stdout).unwrap();
    assert_eq!(shown, status());
    let output = agent.lb(&["stats", "--json"]);
    let shown: Stats = serde_json::from_slice(&output.stdout).unwrap();
    assert_eq!(shown, stats());
    let output = agent.lb(&["flows", "--json"]);
    let shown: Flows = serde_json::from_slice(&output.stdout).unwrap();
    assert_eq!(Ok(shown), flows(&FlowFilter::default()));
}

#[test]
fn api_values_match_the_documentation() {
    let json = serde_json::to_value(status()).unwrap();
    assert_eq!(json["hook"], "xdp-native");
    assert_eq!(json["services"][0]["state"], "no-target");
    assert_eq!(json["services"][0]["route"], "replicas");
    assert_eq!(json["pools"][0]["servers"][0]["state"], "UP");
    assert_eq!(json["pools"][0]["servers"][0]["role"], "leader");
    assert_eq!(
        json["pools"][0]["servers"][2]["check"],
        serde_json::Value::Null
    );
}

#[test]
fn a_rejected_request_prints_the_reason() {
    let agent = Agent::start(answer);
    assert_fails(
        &agent.lb(&["flows", "--service", "kv-wirte"]),
        1,
        "lb: the agent refused: no service is named \"kv-wirte\"",
    );
}

#[test]
fn a_stopped_agent_loop_is_reported() {
    let agent = Agent::start_loop(|queries| async move { drop(queries) });
    assert_fails(&agent.lb(&["status"]), 1, "lb: the agent is stopping");
}

#[test]
fn a_hanging_agent_loop_is_reported_in_time() {
    let agent = Agent::start_loop(|queries| async move {
        std::future::pending::<()>().await;
        drop(queries);
    });
    assert_fails(
        &agent.lb(&["stats"]),
        1,
        "lb: no answer from the agent within 4 s; `journalctl -u lb` shows its log",
    );
}

#[test]
fn idle_connections_do_not_block_others() {
    let agent = Agent::start(answer);
    let connect = |_| UnixStream::connect(agent.socket()).unwrap();
    let mut idle: Vec<UnixStream> = (0..300).map(connect).collect();
    assert!(agent.lb(&["status"]).status.success());
    // The agent has closed the oldest connections to make room for new ones.
    assert_eq!(idle[0].read(&mut [0]).unwrap(), 0);
}

#[test]
fn a_missing_socket_is_explained() {
    let directory = tempfile::tempdir().unwrap();
    let socket = directory.path().join("lb.sock");
    let path = socket.display();
    for command in ["status", "stats", "flows", "ready"] {
        assert_fails(
            &lb(&socket, &[command]),
            3,
            &format!(
                "lb: no agent answers on {path}: it does not run; `systemctl status lb` shows why. \
                 If the agent has another socket, use --socket"
            ),
        );
    }
}

#[test]
fn the_socket_of_a_dead_agent_is_explained() {
    let directory = tempfile::tempdir().unwrap();
    let socket = directory.path().join("lb.sock");
    drop(std::os::unix::net::UnixListener::bind(&socket).unwrap());
    let output = lb(&socket, &["status"]);
    assert_eq!(output.status.code(), Some(3));
    assert!(text(&output.stderr).contains("it has died, and the kernel forwards connections"));
}

#[test]
fn a_closed_pipe_is_not_an_error() {
    let agent = Agent::start(answer);
    let mut child = Command::new(env!("CARGO_BIN_EXE_lb"))
        .args(["flows", "--json"])
        .env("LB_SOCKET", agent.socket())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
        .unwrap();
    // Close the pipe before the program writes to it.
    drop(child.stdout.take());
    let mut error_line = String::new();
    BufReader::new(child.stderr.take().unwrap())
        .read_line(&mut error_line)
        .unwrap();
    assert_eq!(error_line, "");
    assert_eq!(child.wait().unwrap().code(), Some(0));
}

#[test]
fn an_unknown_path_lists_the_known_paths() {
    let agent = Agent::start(answer);
    let (status, body) = agent.raw("GET /v2/status");
    assert_eq!(status, "HTTP/1.1 404 Not Found");
    assert_eq!(
        body,
        r#"{"error":"no such path: /v2/status; known: /v1/status, /v1/stats, /v1/flows, /v1/events, /v1/trace, /v1/sessions, /v1/reload, /v1/overrides, /v1/accept, /v1/pause, /v1/resume, /v1/reset, /v1/forget, /v1/rebalance"}"#
    );
}

#[test]
fn wrong_http_methods_are_rejected() {
    let agent = Agent::start(answer);
    for (request, error) in [
        ("POST /v1/flows", "POST /v1/flows is not allowed: use GET"),
        ("GET /v1/reload", "GET /v1/reload is not allowed: use POST"),
    ] {
        let (status, body) = agent.raw(request);
        assert_eq!(status, "HTTP/1.1 405 Method Not Allowed");
        assert_eq!(body, format!(r#"{{"error":"{error}"}}"#));
    }
}

#[test]
fn reload_prints_the_result_or_the_problems() {
    let agent = Agent::start(answer);
    let expected = "reloaded: 2 services, 1 pool, 3 servers\n";
    assert_prints(&agent.lb(&["reload"]), expected);
    let json = agent.lb(&["reload", "--json"]);
    let reloaded: ReloadResponse = serde_json::from_slice(&json.stdout).unwrap();
    assert_eq!(reloaded, RELOADED);
    let agent = Agent::start(|query| {
        let Query::Reload(reply) = query else {
            panic!("no reload");
        };
        let problems = "lb.toml:1:1: one\nlb.toml:2:2: another";
        let _ = reply.send(Err(QueryError::Invalid(problems.into())));
    });
    // The problems are printed in the same format as by `lb check`.
    let problems = "lb.toml:1:1: one\nlb.toml:2:2: another";
    assert_fails(&agent.lb(&["reload"]), 1, problems);
    let output = agent.lb(&["reload", "--json"]);
    let json: Value = serde_json::from_slice(&output.stdout).unwrap();
    assert_eq!(json, json!({ "error": problems }));
    assert_eq!(text(&output.stderr), format!("{problems}\n"));
    assert_eq!(output.status.code(), Some(1));
}

#[test]
fn options_for_the_agent_can_be_written_before_the_command() {
    let agent = Agent::start(answer);
    let expected = agent.lb(&["stats", "--json"]).stdout;
    let socket = agent.socket();
    let socket = socket.to_str().unwrap();
    let missing_socket = Path::new("/nowhere");
    for options in [
        &["--json", "--socket", socket, "stats"][..],
        &[&format!("--socket={socket}"), "stats", "--json"],
    ] {
        assert_eq!(lb(missing_socket, options).stdout, expected, "{options:?}");
    }
    for unknown in [["--json", "run"], ["--json", "version"]] {
        let output = agent.lb(&unknown);
        let error = "error: unexpected argument '--json' found";
        assert!(text(&output.stderr).starts_with(error), "{output:?}");
        assert_eq!(output.status.code(), Some(2));
    }
}

#[test]
fn the_report_contains_the_state_but_no_secrets() {
    let directory = tempfile::tempdir().unwrap();
    let file = directory.path().join("lb.toml");
    let valid = include_str!("../../examples/raft-kv.toml");
    let headers = "headers = { X-Token = \"hunter-2\", Host = { file = \"/token\" } }";
    let check = format!("type = \"http\", {headers}");
    std::fs::write(&file, valid.replace("type = \"http\"", &check)).unwrap();
    let arguments = ["report", "-f", file.to_str().unwrap()];
    let agent = Agent::start(answer);
    let output = agent.lb(&arguments);
    assert!(output.status.success(), "{output:?}");
    let report = text(&output.stdout);
    assert!(
        report.contains(&format!("\n## lb status\n\n{STATUS}")),
        "{report}"
    );
    assert!(report.contains("\n## uname -a\n\nLinux "), "{report}");
    assert!(report.contains("x-token = \"…\""), "{report}");
    assert!(!report.contains("hunter-2"), "{report}");

    let output = lb(Path::new("/nowhere"), &arguments);
    assert!(output.status.success(), "{output:?}");
    let problem = "\n## lb status\n\nlb: no agent answers on /nowhere: it does not run";
    assert!(text(&output.stdout).contains(problem), "{output:?}");
}

#[test]
fn reset_prints_the_connections_of_the_client() {
    let agent = Agent::start(answer);
    let output = agent.lb(&["reset", "192.0.2.7:20001"]);
    let expected = "192.0.2.7:20001: reset, service kv-write, server n1\n";
    assert_prints(&output, expected);
    let output = agent.lb(&["reset", "192.0.2"]);
    let fix = "write the client's address, with or without a port";
    assert!(text(&output.stderr).contains(fix), "{output:?}");
    assert_eq!(output.status.code(), Some(2));
}

#[test]
fn accept_prints_the_result_or_the_reason() {
    let agent = Agent::start(answer);
    let accepted = agent.lb(&["accept", "kv/n1"]);
    assert_prints(&accepted, "kv/n1 leads, term 1\n");
    let why = "lb: not accepted: n1 leads in term 7, and its claim is valid";
    assert_fails(&agent.lb(&["accept", "kv/n2"]), 1, why);
    assert_eq!(agent.lb(&["accept", "n1"]).status.code(), Some(2));
}

#[test]
fn changes_are_sent_unchanged() {
    let agent = Agent::start(answer);
    let server_fields = r#""pool":"kv","server":"n1""#;
    let deadline = r#""deadline_ms""#;
    let drain = format!(r#"{{"change":"state",{server_fields},"state":"drain",{deadline}:"#);
    let add = format!(r#"{{"change":"add",{server_fields},"address":"10.0.0.9:80","weight":2,"#);
    let table: [(&[&str], String); 8] = [
        (
            &["set", "kv/n1", "weight", "5"],
            format!(r#"{{"change":"weight",{server_fields},"weight":5}}"#),
        ),
        (
            &["set", "kv/n1", "state", "maint"],
            format!(r#"{{"change":"state",{server_fields},"state":"maint",{deadline}:null}}"#),
        ),
        (&["drain", "kv/n1"], format!("{drain}null}}")),
        (
            &["drain", "kv/n1", "--deadline", "5s", "--wait"],
            format!("{drain}5000}}"),
        ),
        (
            &["add", "kv", "n1", "10.0.0.9:80", "--weight", "2"],
            format!(r#"{add}"check_port":null,"max_connections":null}}"#),
        ),
        (
            &["remove", "kv/n1"],
            format!(r#"{{"change":"remove",{server_fields}}}"#),
        ),
        (
            &["clear", "kv/n1"],
            format!(r#"{{"change":"clear",{server_fields}}}"#),
        ),
        (
            &["clear"],
            r#"{"change":"clear","pool":null,"server":null}"#.to_owned(),
        ),
    ];
    for (arguments, body) in table {
        let output = agent.lb(arguments);
        assert_eq!(text(&output.stdout), format!("kv/n1: {body}\n"));
        assert_eq!(output.status.code(), Some(0));
        let stops_the_leader =
            ["drain", "remove"].contains(&arguments[0]) || arguments.contains(&"maint");
        let is_warned = text(&output.stderr).starts_with("warning: kv/n1 is the leader");
        assert_eq!(is_warned, stops_the_leader, "{arguments:?}");
    }
    for invalid_arguments in [
        &["set", "n1", "weight", "5"][..],
        &["set", "kv/n1", "weight", "many"],
        &["set", "kv/n1", "state", "gone"],
        &["set", "kv/n1", "colour", "red"],
        &["drain", "kv/n1", "--deadline", "5"],
        &["add", "kv", "n1", "somewhere"],
    ] {
        assert_eq!(
            agent.lb(invalid_arguments).status.code(),
            Some(2),
            "{invalid_arguments:?}"
        );
    }
    let message = "lb: n2: the pool is missing; write kv/n2";
    assert_fails(&agent.lb(&["drain", "n2"]), 2, message);
    let message = "lb: n7: write POOL/SERVER; `lb status` lists the servers";
    assert_fails(&agent.lb(&["remove", "n7"]), 2, message);
}

#[test]
fn an_invalid_query_is_rejected() {
    let agent = Agent::start(answer);
    for query in ["limit=many", "sevice=kv", "limit=-1"] {
        let (status, body) = agent.raw(&format!("GET /v1/flows?{query}"));
        assert_eq!(status, "HTTP/1.1 400 Bad Request", "{query}");
        assert!(
            body.contains("known: service, server, source, sort, limit"),
            "{body}"
        );
    }
}

#[test]
fn pause_and_resume_name_the_changed_services() {
    let agent = Agent::start(answer);
    let message = "kv-write: paused for 30s, new connections wait\n";
    assert_prints(&agent.lb(&["pause", "kv-write"]), message);
    assert_prints(&agent.lb(&["resume", "kv-write"]), "kv-write: resumed\n");
    assert_prints(
        &agent.lb(&["resume", "kv-read"]),
        "kv-read was not paused\n",
    );
    let json = agent.lb(&["pause", "kv-write", "--timeout", "5m", "--drain", "--json"]);
    assert_prints(&json, "{\"services\":[\"kv-write\"]}\n");
    let refused = agent.lb(&["pause", "kv-write", "--timeout", "30"]);
    assert_eq!(refused.status.code(), Some(2));
    let why = "write a duration with its unit, for example 30s or 5m";
    assert!(text(&refused.stderr).contains(why), "{refused:?}");
}

#[test]
fn pause_waits_for_the_paused_services_only() {
    static REQUESTS: AtomicUsize = AtomicUsize::new(0);
    fn draining(service: &str) -> DrainingStatus {
        DrainingStatus {
            is_for_reads: false,
            id: 2,
            service: service.into(),
            server: "n2".into(),
            pool: None,
            address: "10.0.0.12:8081".parse().unwrap(),
            connections: 1,
            reset_in_ms: 1000,
            sessions: Default::default(),
        }
    }
    let agent = Agent::start(|query| match query {
        Query::Status(reply) => {
            let mut status = status();
            // `kv-write.9` is another service, although its name looks like that of a listener.
            status.draining = match REQUESTS.fetch_add(1, Ordering::SeqCst) {
                0 => vec![draining("kv-write")],
                1 => vec![draining("kv-write.9")],
                _ => Vec::new(),
            };
            drop(reply.send(Ok(status)));
        }
        other => answer(other),
    });
    let output = agent.lb(&["pause", "kv-write", "--drain", "--wait"]);
    assert!(output.status.success(), "{output:?}");
    assert_eq!(REQUESTS.load(Ordering::SeqCst), 2);
}

/// Runs a completion script in bash, as if Tab was pressed after `words`.
fn complete(agent: &Agent, words: &[&str]) -> Vec<String> {
    let lb = std::path::Path::new(env!("CARGO_BIN_EXE_lb"))
        .parent()
        .unwrap();
    let path = format!("{}:{}", lb.display(), std::env::var("PATH").unwrap());
    let script = r#"
        source <(LB_COMPLETE=bash lb)
        COMP_WORDS=("$@") COMP_CWORD=$(($# - 1)) COMP_TYPE=9
        _clap_complete_lb lb "${COMP_WORDS[COMP_CWORD]}"
        printf '%s\n' "${COMPREPLY[@]}""#;
    let output = Command::new("bash")
        .args(["-c", script, "bash"])
        .args(words)
        .env("PATH", path)
        .env("LB_SOCKET", agent.socket())
        .output()
        .unwrap();
    text(&output.stdout).lines().map(str::to_owned).collect()
}

#[test]
fn the_shell_completes_names_that_the_agent_knows() {
    let agent = Agent::start(answer);
    assert_eq!(complete(&agent, &["lb", "pau"]), ["pause"]);
    let services = complete(&agent, &["lb", "pause", "kv"]);
    assert_eq!(services, ["kv-read", "kv-write"]);
    assert_eq!(complete(&agent, &["lb", "drain", "kv/n2"]), ["kv/n2"]);
    let states = complete(&agent, &["lb", "set", "kv/n1", "state", "m"]);
    assert_eq!(states, ["maint"]);
}
