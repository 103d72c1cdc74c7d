//! The headers of requests in the log.

use std::fs;

use serde_json::json;

use super::*;

pub(super) const TRACE_ID: &str = "4bf92f3577b34da6a3ce929d0e0e4736";
pub(super) const TRACEPARENT: &str = "00-4bf92f3577b34da6a3ce929d0e0e4736-00f067aa0ba902b7-01";

/// Replaces the format in the agent's file with `keys`.
fn write_log_keys(agent: &Agent, keys: &str) {
    let file = fs::read_to_string(agent.path("lb.toml")).unwrap();
    let (start, end) = (
        file.find("format =").unwrap(),
        file.find(", output =").unwrap(),
    );
    agent.write_file(&format!("{}{keys}{}", &file[..start], &file[end..]));
}

pub(super) fn reload_log(agent: &Agent, keys: &str) {
    write_log_keys(agent, keys);
    agent.lb(&["reload"]);
}

fn wait_for_line(agent: &Agent, path: &str) -> String {
    wait_for(path, || {
        let log = fs::read_to_string(agent.path("connections.log")).ok()?;
        let mut lines = log.split_inclusive('\n');
        let line = lines.find(|line| line.contains(path) && line.ends_with('\n'))?;
        Some(line.trim_end().to_owned())
    })
}

#[test]
fn both_formats_have_the_ids_and_the_named_headers_as_limited_text() {
    let (servers, agent) = cluster::<1>(&format!("{TO_LEADER}forwarded_for = 'replace'"));
    let client = connect(agent.address());
    let log = |path: &str, fields: &str| {
        let request = format!("GET {path} HTTP/1.1\r\nhost: a\r\n{fields}\r\n");
        servers_of(&servers, &client, &[&request]);
        wait_for_line(&agent, path)
    };
    let log_json = |path, fields| {
        let line: serde_json::Value = serde_json::from_str(&log(path, fields)).unwrap();
        json!([line["request_id"], line["trace_id"], line["headers"]])
    };
    let fields = format!(
        "X-Request-ID: 4711\r\ntraceparent: {TRACEPARENT}\r\nAuthorization: secret\r\n\
         User-Agent: a \"b\"\tü\r\nX-Forwarded-For: forged\r\nX-Long: {}\r\n",
        "x".repeat(10_000)
    );
    assert_eq!(log_json("/default", &fields), json!(["4711", TRACE_ID, {}]));
    assert_eq!(
        log_json("/none", "traceparent: 00-1\r\n"),
        json!([null, null, {}])
    );

    let names = "headers = ['X-Long', 'X-Missing', 'User-Agent', 'X-Forwarded-For']";
    let (long, user_agent) = ("x".repeat(256), "a %22b%22%09%C3%BC");
    reload_log(&agent, &format!("format = 'json', {names}"));
    let headers =
        json!({ "x-long": long, "user-agent": user_agent, "x-forwarded-for": "127.0.0.1" });
    assert_eq!(
        log_json("/named", &fields),
        json!(["4711", TRACE_ID, headers])
    );

    reload_log(&agent, &format!("format = 'text', {names}"));
    // The log's thread gets the new format a moment after the reload.
    let mut paths = (0..).map(|number| format!("/text/{number}/"));
    let line = wait_for("a line of text", || {
        Some(log(&paths.next()?, &fields)).filter(|line| !line.starts_with('{'))
    });
    let end = format!(
        " answered request_id=\"4711\" trace_id=\"{TRACE_ID}\" x-long=\"{long}\" \
         user-agent=\"{user_agent}\" x-forwarded-for=\"127.0.0.1\""
    );
    assert!(line.ends_with(&end), "{line}");

    write_log_keys(&agent, "format = 'text', headers = 'Authorization'");
    assert!(agent.error(&["reload"]).contains("can carry credentials"));
    assert!(!log("/last", &fields).contains("secret"));
}
