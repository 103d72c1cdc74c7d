//! Tests the output and exit codes of `lb trace`.

use std::net::SocketAddr;

use lb_api::{Trace, TraceOutcome, TraceQuery, TraceServer, TraceShare, TraceStep, path};
use lb_shell::operator::admin::QueryError;

use crate::agent::{Agent, answer};
use crate::{assert_fails, assert_prints, text};

/// Returns a trace: connections to kv-write get n1, and kv-read has no server.
pub fn trace_response(query: &TraceQuery) -> Result<Trace, QueryError> {
    let TraceQuery { client, service } = query;
    let (port, served) = match service.as_str() {
        "kv-write" => (8080, true),
        "kv-read" => (8081, false),
        _ => {
            return Err(QueryError::Invalid(format!(
                "lb: no service is named \"{service}\""
            )));
        }
    };
    let share = |server: &str, count| TraceShare {
        reason: "opened".into(),
        server: Some(server.into()),
        count,
    };
    let server = TraceServer {
        name: "n1".into(),
        address: address("10.0.0.11:8081"),
        snat: address("10.0.0.5:20001"),
    };
    let (outcome, conclusion, reason) = match served {
        true => (TraceOutcome::Served, "forwarded to n1", "opened"),
        false => (
            TraceOutcome::Refused,
            "refused with a RST: \u{1b}[2J",
            "no_target",
        ),
    };
    let is_any_port = client.port.is_none();
    Ok(Trace {
        client: SocketAddr::new(client.address, client.port.unwrap_or(32_768)),
        listen: SocketAddr::new([10, 0, 0, 100].into(), port),
        service: Some(service.as_str().into()),
        outcome,
        conclusion: conclusion.into(),
        reason: Some(reason.into()),
        server: served.then_some(server),
        steps: vec![TraceStep {
            step: "service".into(),
            found: format!("{service} \u{7}"),
        }],
        attempts: if is_any_port { 1000 } else { 0 },
        shares: if is_any_port {
            vec![share("n1", 666), share("n2", 334)]
        } else {
            vec![]
        },
        trouble: None,
    })
}

fn address(text: &str) -> SocketAddr {
    text.parse().unwrap()
}

#[test]
fn trace_prints_each_step() {
    let agent = Agent::start(answer);
    assert_prints(
        &agent.lb(&["trace", "10.0.0.50:4711", "kv-write"]),
        "service   kv-write ?\n10.0.0.50:4711: forwarded to n1\n",
    );
    assert_prints(
        &agent.lb(&["trace", "10.0.0.50", "kv-write"]),
        "service   kv-write ?\n10.0.0.50:32768: forwarded to n1\n\
         results of 1000 other connections: n1 67 %, n2 33 %\n",
    );
}

#[test]
fn a_rejected_connection_is_exit_code_1() {
    let agent = Agent::start(answer);
    let output = agent.lb(&["trace", "[fd00::50]:4711", "kv-read"]);
    assert_eq!(
        text(&output.stdout),
        "service   kv-read ?\n[fd00::50]:4711: refused with a RST: ?[2J\n"
    );
    assert_eq!(text(&output.stderr), "");
    assert_eq!(output.status.code(), Some(1));
}

#[test]
fn an_invalid_request_is_exit_code_2() {
    let agent = Agent::start(answer);
    let unknown = agent.lb(&["trace", "10.0.0.50", "kv-wirte"]);
    assert_fails(&unknown, 2, "lb: no service is named \"kv-wirte\"");
    for arguments in [
        ["trace", "n1", "kv-write"],
        ["trace", "10.0.0.50:0", "kv-write"],
        ["trace", "10.0.0.0/8", "kv-write"],
        ["trace", "10.0.0.50", "kv write"],
        ["trace", "10.0.0.50", "10.0.0.100:99999"],
    ] {
        let output = agent.lb(&arguments);
        assert_eq!(output.status.code(), Some(2), "{arguments:?}");
        assert!(text(&output.stderr).contains("write "), "{arguments:?}");
    }
}

#[test]
fn json_output_has_the_same_exit_code() {
    let agent = Agent::start(answer);
    for (service, code) in [("kv-write", 0), ("kv-read", 1)] {
        let output = agent.lb(&["trace", "10.0.0.50:4711", service, "--json"]);
        let trace: Trace = serde_json::from_slice(&output.stdout).unwrap();
        let client = "10.0.0.50:4711".parse().unwrap();
        let service = service.to_owned();
        assert_eq!(
            trace,
            trace_response(&TraceQuery { client, service }).unwrap()
        );
        assert_eq!(output.status.code(), Some(code));
    }
    assert!(path::GET_PATHS.contains(&path::TRACE));
}
