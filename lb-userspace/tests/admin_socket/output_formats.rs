//! Tests the output on a terminal, in a pipe, and in HAProxy's format.

use std::collections::HashMap;
use std::fs::File;
use std::io::{BufRead as _, BufReader, Read as _};
use std::process::{Command, Stdio};
use std::thread;
use std::time::Duration;

use lb_api::{COLUMNS, HaproxyAction, Status, interpret_haproxy_command, show_stat};
use lb_shell::operator::admin::Query;
use nix::fcntl::{FcntlArg, FdFlag, fcntl};
use nix::pty::openpty;

use crate::agent::{Agent, answer, stats, status};
use crate::text;

/// Parses HAProxy's CSV format by its header, as monitoring tools do. Returns a map from column
/// name to value for each line.
fn parse_csv(csv: &str) -> Vec<HashMap<&str, &str>> {
    let mut lines = csv.lines();
    let header = lines.next().unwrap().strip_prefix("# ").unwrap();
    let columns: Vec<&str> = header.split(',').collect();
    lines
        .map(|line| {
            let fields: Vec<&str> = line.split(',').collect();
            assert_eq!(fields.len(), columns.len(), "{line}");
            columns.iter().copied().zip(fields).collect()
        })
        .collect()
}

#[test]
fn csv_has_the_columns_of_haproxy() {
    let agent = Agent::start(answer);
    let output = agent.lb(&["stats", "--csv"]);
    let csv = text(&output.stdout);
    assert_eq!(csv, show_stat(&status(), &stats()));
    let lines = parse_csv(csv);
    let names: Vec<_> = lines
        .iter()
        .map(|line| (line["pxname"], line["svname"]))
        .collect();
    let expected = ["kv-read", "kv-write"]
        .map(|service| ["FRONTEND", "n1", "n2", "n3", "BACKEND"].map(|server| (service, server)));
    assert_eq!(names, expected.concat());
    let column = |name| lines[5..].iter().map(|line| line[name]).collect::<Vec<_>>();
    assert_eq!(column("status"), ["OPEN", "UP", "DOWN", "DOWN", "UP"]);
    assert_eq!(
        lines[1]["status"], "NOLB",
        "n1 is the leader, and kv-read only uses replicas"
    );
    assert_eq!(column("scur"), ["3", "3", "0", "0", "3"]);
    assert_eq!(column("smax"), ["3", "5", "0", "0", "3"]);
    assert_eq!(column("slim"), ["131072", "500", "500", "500", "131072"]);
    assert_eq!(column("rate_max"), ["90", "90", "0", "0", "90"]);
    assert_eq!(column("lastchg"), ["", "125", "125", "125", "65"]);
    assert_eq!(column("dreq"), ["2", "", "", "", "2"]);
    assert_eq!(column("stot"), ["20000", "20000", "0", "0", "20000"]);
    assert_eq!(column("bin"), ["9800000", "9800000", "0", "0", "9800000"]);
    assert_eq!(column("econ"), ["", "1", "0", "0", "5"]);
    assert_eq!(column("eresp"), ["", "3", "0", "0", "3"]);
    assert_eq!(column("wredis")[..4], ["", "0", "0", "0"]);
    assert_eq!(column("type"), ["0", "2", "2", "2", "1"]);
    assert_eq!(column("act"), ["", "1", "1", "1", "1"]);
    assert_eq!(column("check_status"), ["", "L7OK", "L7STS", "", ""]);
    assert_eq!(column("last_chk"), ["", "", "503 ?[2J", "", ""]);
    // A column without a description must be empty in all lines.
    for (name, meaning) in COLUMNS {
        let used = lines.iter().any(|line| !line[name].is_empty());
        assert!(!used || !meaning.is_empty(), "{name}");
    }
}

fn haproxy_command(command: &str) -> String {
    answer_haproxy_command(command, &status(), &stats())
}

#[test]
fn show_stat_applies_its_filters() {
    for (arguments, expected) in [
        ("kv-write 4 -1", "kv-write/n1 kv-write/n2 kv-write/n3"),
        (
            "-1 3 -1",
            "kv-read/FRONTEND kv-read/BACKEND kv-write/FRONTEND kv-write/BACKEND",
        ),
        ("1 6 2", "kv-read/n2 kv-read/BACKEND"),
        ("domain proxy 2 4 -1 up", "kv-write/n1"),
        ("9 -1 -1", ""),
    ] {
        let csv = haproxy_command(&format!("show stat {arguments}"));
        let lines = parse_csv(&csv).into_iter();
        let names = lines.map(|line| format!("{}/{}", line["pxname"], line["svname"]));
        assert_eq!(names.collect::<Vec<_>>().join(" "), expected, "{arguments}");
    }
    let state = haproxy_command("show servers state kv-write");
    assert!(state.contains("\n2 kv-write 1 n1 "), "{state}");
    assert!(!state.contains("kv-read"), "{state}");
}

#[test]
fn statistics_have_the_formats_typed_and_json() {
    let typed = haproxy_command("show stat 2 4 1 typed");
    assert!(
        typed.starts_with("S.2.1.0.pxname.1:KNS:str:kv-write\n"),
        "{typed}"
    );
    assert!(
        typed.contains("\nS.2.1.7.stot.1:MCP:u64:20000\n"),
        "{typed}"
    );
    assert!(haproxy_command("show info typed").starts_with("0.Name.1:POS:str:lb\n"));
    let json =
        |command| serde_json::from_str::<serde_json::Value>(&haproxy_command(command)).unwrap();
    let expected = serde_json::json!({
        "objType": "Frontend", "proxyId": 2, "id": 0, "processNum": 1,
        "field": { "pos": 4, "name": "scur" },
        "tags": { "origin": "Metric", "nature": "Gauge", "scope": "Process" },
        "value": { "type": "u32", "value": 3 },
    });
    let lines = json("show stat json");
    assert_eq!(lines[5][2], expected);
    let lines = lines.as_array().unwrap().iter();
    for field in lines.flat_map(|line| line.as_array().unwrap()) {
        let value = &field["value"];
        assert_eq!(
            value["type"] == "str",
            value["value"].is_string(),
            "{field}"
        );
    }
    assert_eq!(json("show info json")[0]["value"]["value"], "lb");
}

#[test]
fn no_argument_of_a_haproxy_command_is_ignored() {
    for (command, error) in [
        ("show stat other 4 -1", "No such proxy."),
        ("show stat kv-read", "Unsupported argument: 'kv-read'"),
        ("show stat -1 four -1", "Unsupported argument: 'four'"),
        ("show stat json typed", "Unsupported argument: 'typed'"),
        ("show stat typed desc", "Unsupported argument: 'desc'"),
        ("show stat domain dns", "Unsupported argument: 'domain'"),
        ("show info float", "Unsupported argument: 'float'"),
        ("show servers state other", "Can't find backend."),
        (
            "show servers state kv-read n1",
            "Unsupported argument: 'n1'",
        ),
        ("help show", "Unknown command: 'help show'"),
        ("\u{1b}[2J", "Unknown command: '?[2J'"),
    ] {
        let answer = haproxy_command(command);
        assert!(answer.starts_with(error), "{command}: {answer}");
    }
}

#[test]
fn csv_fields_with_commas_are_quoted() {
    let mut status = status();
    let check = status.pools[0].servers[0].check.as_mut().unwrap();
    check.detail = "200, \"fine\"\n".into();
    let csv = show_stat(&status, &stats());
    assert!(csv.contains(",\"200, \"\"fine\"\"?\","), "{csv}");
}

#[test]
fn csv_contains_the_first_failed_check() {
    let mut status = status();
    let server = &mut status.pools[0].servers[1];
    let mut first = server.check.clone().unwrap();
    (first.code, first.detail) = ("L7TOUT".into(), "no answer".into());
    server.first_failure = Some(first);
    for (last_detail, expected) in [
        ("refused", "refused; at first L7TOUT, no answer"),
        ("", "at first L7TOUT, no answer"),
    ] {
        let server = &mut status.pools[0].servers[1];
        server.check.as_mut().unwrap().detail = last_detail.into();
        let csv = show_stat(&status, &stats());
        assert!(csv.contains(&format!(",\"{expected}\",")), "{csv}");
    }
}

#[test]
fn status_shows_the_first_failed_check() {
    let agent = Agent::start(|query| {
        let Query::Status(reply) = query else {
            panic!("not about the status");
        };
        let mut status = status();
        let server = &mut status.pools[0].servers[1];
        let mut check = server.check.clone().unwrap();
        (check.code, check.detail) = ("L7TOUT".into(), "no answer".into());
        check.ago_ms = 61_000;
        server.first_failure = Some(check.clone());
        (check.code, check.ago_ms) = ("L4TOUT".into(), 40);
        server.check = Some(check);
        let _ = reply.send(Ok(status));
    });
    let output = agent.lb(&["status"]);
    let expected = "  L4TOUT in 2ms, 40ms ago: no answer; first L7TOUT, 1m01s ago: no answer\n";
    assert!(text(&output.stdout).contains(expected), "{output:?}");
}

#[test]
fn top_ends_when_its_terminal_is_closed() {
    let agent = Agent::start(answer);
    let pty = openpty(None, None).unwrap();
    // `lb` must not inherit the master end, because the terminal only closes when no process has
    // that end open.
    fcntl(&pty.master, FcntlArg::F_SETFD(FdFlag::FD_CLOEXEC)).unwrap();
    let mut top = Command::new(env!("CARGO_BIN_EXE_lb"))
        .arg("top")
        .env("LB_SOCKET", agent.socket())
        .env("TERM", "xterm")
        .stdin(pty.slave.try_clone().unwrap())
        .stdout(pty.slave)
        .stderr(Stdio::null())
        .spawn()
        .unwrap();
    let mut terminal = File::from(pty.master);
    assert!(terminal.read(&mut [0; 64]).unwrap() > 0);
    drop(terminal);
    let ended = (0..1000).any(|_| {
        thread::sleep(Duration::from_millis(10));
        top.try_wait().unwrap().is_some()
    });
    top.kill().unwrap();
    top.wait().unwrap();
    assert!(ended, "lb top still runs");
}

/// Runs `lb` with a terminal as standard output, and returns what it has printed.
fn run_on_terminal(agent: &Agent, arguments: &[&str], no_color: &str) -> String {
    let pty = openpty(None, None).unwrap();
    let mut lb = Command::new(env!("CARGO_BIN_EXE_lb"))
        .args(arguments)
        .env("LB_SOCKET", agent.socket())
        .env("TERM", "xterm")
        .env("NO_COLOR", no_color)
        .stdout(pty.slave)
        .spawn()
        .unwrap();
    assert!(lb.wait().unwrap().success());
    let mut shown = Vec::new();
    // Reading fails when the program has closed the terminal.
    let _ = File::from(pty.master).read_to_end(&mut shown);
    text(&shown).replace("\r\n", "\n")
}

#[test]
fn colors_need_a_terminal_and_respect_no_color() {
    let agent = Agent::start(answer);
    let plain = agent.lb(&["status"]);
    let colourful = run_on_terminal(&agent, &["status"], "");
    assert!(colourful.contains("\u{1b}[38;5;1mDOWN"), "{colourful:?}");
    assert_eq!(
        run_on_terminal(&agent, &["status"], "1"),
        text(&plain.stdout)
    );
}

#[test]
fn watch_prints_the_time_and_rates() {
    let agent = Agent::start(answer);
    let watch = |arguments: &[&str]| {
        let mut lb = Command::new(env!("CARGO_BIN_EXE_lb"))
            .args(arguments)
            .args(["--watch", "100ms"])
            .env("LB_SOCKET", agent.socket())
            .stdout(Stdio::piped())
            .spawn()
            .unwrap();
        let lines = BufReader::new(lb.stdout.take().unwrap()).lines();
        (lb, lines.map(Result::unwrap))
    };
    let (mut lb, mut lines) = watch(&["stats"]);
    let first = lines.next().unwrap();
    assert!(first.starts_with("20") && first.contains(':'), "{first}");
    let header = |line: &String| line.starts_with("SERVICE   LISTEN");
    assert!(!lines.by_ref().find(header).unwrap().contains("CONN/S"));
    assert!(lines.by_ref().find(header).unwrap().contains("CONN/S"));
    lb.kill().unwrap();
    lb.wait().unwrap();

    // With `--json`, only the responses are printed, without the time.
    let (mut lb, lines) = watch(&["status", "--json"]);
    for line in lines.take(2) {
        assert_eq!(serde_json::from_str::<Status>(&line).unwrap(), status());
    }
    lb.kill().unwrap();
    lb.wait().unwrap();
}

#[test]
fn watch_reports_a_lost_agent() {
    let agent = Agent::start(|query| {
        // Answer only the first request.
        static ANSWERED: std::sync::Once = std::sync::Once::new();
        let Query::Status(reply) = query else { return };
        ANSWERED.call_once(|| drop(reply.send(Ok(status()))));
    });
    let mut lb = Command::new(env!("CARGO_BIN_EXE_lb"))
        .args(["status", "--watch", "100ms"])
        .env("LB_SOCKET", agent.socket())
        .stdout(Stdio::piped())
        .spawn()
        .unwrap();
    let mut lines = BufReader::new(lb.stdout.take().unwrap()).lines();
    let error = "lb: no answer: the agent is stopping";
    assert!(lines.any(|line| line.unwrap() == error));
    lb.kill().unwrap();
    lb.wait().unwrap();
}

fn answer_haproxy_command(command: &str, status: &lb_api::Status, stats: &lb_api::Stats) -> String {
    match interpret_haproxy_command(command, status, stats) {
        HaproxyAction::Answer(text) => text,
        action => panic!("{action:?}"),
    }
}
