//! Tests `lb events`.

use std::io::{BufRead as _, BufReader};
use std::process::{Command, Stdio};

use lb_api::{AgentEvent, EventKind, Events};
use lb_shell::operator::admin::Query;

use crate::agent::{self, Agent, answer};
use crate::{assert_prints, text};

#[test]
fn events_are_printed_with_local_time() {
    let agent = Agent::start(answer);
    let events = |arguments: &[&str], zone| {
        let program = Command::new(env!("CARGO_BIN_EXE_lb"))
            .arg("events")
            .args(arguments)
            .env("LB_SOCKET", agent.socket())
            .env("TZ", zone)
            .output();
        program.unwrap()
    };
    let expected = "\
2025-12-18 06:19:35.007+01:00 WARN pool kv: n1 no longer leads, no new leader: it ?[2Jis DOWN
2025-12-18 06:19:35.008+01:00 INFO pool kv: n2 leads, term 8, after 340ms without a leader
2025-12-18 06:19:35.009+01:00 INFO reloaded
";
    assert_prints(&events(&[], "CET-1"), expected);
    let pool_events: String = expected.split_inclusive('\n').take(2).collect();
    assert_prints(&events(&["--pool", "kv"], "CET-1"), &pool_events);
    assert_prints(&events(&["--since", "1h"], "CET-1"), "");
    assert_prints(&events(&["--since", "100years"], "CET-1"), expected);
    let utc = events(&[], "UTC0").stdout;
    assert!(text(&utc).starts_with("2025-12-18 05:19:35.007+00:00 WARN"));
    let json: Events = serde_json::from_slice(&events(&["--json"], "UTC0").stdout).unwrap();
    assert_eq!(json.events.len(), 3);
}

/// The second agent has the same three events as the first agent, and a new one. `lb events` must
/// print only the new event.
#[test]
fn follow_prints_each_event_once_and_waits_for_a_new_agent() {
    let mut agent = Some(Agent::start(answer));
    let socket = agent.as_ref().unwrap().socket();
    let mut lb = Command::new(env!("CARGO_BIN_EXE_lb"))
        .args(["events", "--follow", "--json"])
        .env("LB_SOCKET", &socket)
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
        .unwrap();
    let lines = BufReader::new(lb.stdout.take().unwrap()).lines();
    let mut ids = lines.map(|line| {
        let event: AgentEvent = serde_json::from_str(&line.unwrap()).unwrap();
        event.id
    });
    assert_eq!(ids.by_ref().take(3).collect::<Vec<_>>(), [7, 8, 9]);
    let directory = agent.take().unwrap().stop();
    let mut errors = BufReader::new(lb.stderr.take().unwrap()).lines();
    let message = errors.next().unwrap().unwrap();
    assert!(message.ends_with("waiting for the next agent"), "{message}");
    let _next_agent = Agent::start_in(directory, |query| {
        let Query::Events(filter, answer) = query else {
            panic!("not about events");
        };
        let mut events = agent::events(&filter);
        let newest = AgentEvent {
            id: 10,
            ..AgentEvent::new(EventKind::Agent, "news".into())
        };
        events
            .events
            .extend((filter.after < Some(10)).then_some(newest));
        let _ = answer.send(Ok(events));
    });
    assert_eq!(ids.next(), Some(10));
    lb.kill().unwrap();
    lb.wait().unwrap();
}
