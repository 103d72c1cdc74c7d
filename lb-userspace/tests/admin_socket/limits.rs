//! The API has the limits of the command line.

use std::io::{Read as _, Write as _};
use std::os::unix::net::UnixStream;

use crate::agent::{Agent, answer};

/// Sends a change, and returns the response.
fn post_change(agent: &Agent, body: &str) -> String {
    let mut socket = UnixStream::connect(agent.socket()).unwrap();
    let length = body.len();
    let request = format!(
        "POST /v1/overrides HTTP/1.1\r\nHost: lb\r\nConnection: close\r\n\
         Content-Type: application/json\r\nContent-Length: {length}\r\n\r\n{body}"
    );
    // The agent may close the socket before it has read a long request.
    drop(socket.write_all(request.as_bytes()));
    let mut response = Vec::new();
    drop(socket.read_to_end(&mut response));
    String::from_utf8(response).unwrap()
}

#[test]
fn changes_that_the_command_line_rejects_are_rejected() {
    let agent = Agent::start(answer);
    let drain = r#""change": "state", "state": "drain", "deadline_ms""#;
    let add = r#""change": "add", "address": "10.0.0.4:80""#;
    for (fields, status) in [
        (format!("{drain}: 86400000"), 200),
        (format!("{drain}: 86400001"), 422),
        (format!("{drain}: {}", u64::MAX), 422),
        (format!("{drain}: 1{}", " ".repeat(100_000)), 400),
        (format!(r#"{add}, "check_port": 0"#), 422),
        (format!(r#"{add}, "max_connections": 0"#), 422),
        (add.replace(":80", ":0"), 422),
        (format!("{add}, \"\u{202e}\": 0"), 400),
    ] {
        let body = format!(r#"{{ "pool": "kv", "server": "n1", {fields} }}"#);
        let response = post_change(&agent, &body);
        let expected = format!("HTTP/1.1 {status} ");
        assert!(response.starts_with(&expected), "{fields:.80}: {response}");
        assert!(!response.contains('\u{202e}'), "{response}");
    }
}
