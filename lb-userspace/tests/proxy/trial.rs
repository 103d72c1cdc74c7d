//! `lb try` with an `lb.toml`, and messages that a new user needs. The tests with HAProxy are in the lab.

use std::io::{BufRead as _, BufReader};
use std::path::Path;
use std::process::Stdio;

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use serde_json::{Value, json};

use crate::agent::{Agent, leader_and_agent};
use crate::server::{LEADER, REPLICA, Server};
use crate::{connect, exchange, wait_for};

#[test]
fn a_trial_beside_a_running_agent_sees_a_new_leader_before_a_plain_balancer() {
    let (first, second) = (Server::new(LEADER), Server::new(REPLICA));
    // This agent has the port of the file.
    let agent = Agent::start(&[&first, &second], "route = \"leader\"");
    let mut command = agent.command(&["try", "lb.toml", "--json", "--duration", "2m"]);
    let mut trial = command.stdout(Stdio::piped()).spawn().unwrap();
    let pid = Pid::from_raw(trial.id().cast_signed());
    let mut lines = BufReader::new(trial.stdout.take().unwrap()).lines();
    let mut next = || serde_json::from_str::<Value>(&lines.next().unwrap().unwrap()).unwrap();
    let start = next();
    let service = &start["services"][0];
    assert_eq!(
        (&service["lb"], &service["other"]),
        (&json!(["n1"]), &json!(["n1"]))
    );
    let client = connect(service["listen"].as_str().unwrap().parse().unwrap());
    exchange(&client, &first.accept());

    first.set_role(REPLICA);
    second.set_role(LEADER);
    let report = wait_for("the plain balancer", || {
        kill(pid, Signal::SIGUSR1).unwrap();
        Some(next()).filter(|report| report["services"][0]["other"] == json!(["n2"]))
    });
    let changes = report["leader_changes"].as_array().unwrap();
    assert_eq!(
        (changes.len(), &changes[0]["to"]),
        (1, &json!("n2")),
        "{report}"
    );
    assert!(changes[0]["lb_at_ms"].as_u64().unwrap() < changes[0]["other_at_ms"].as_u64().unwrap());
    assert!(
        report["disagreements"]
            .to_string()
            .contains("n1: it is a replica"),
        "{report}"
    );

    kill(pid, Signal::SIGINT).unwrap();
    assert!(next()["disagreed_ms"].as_u64() > Some(0));
    assert!(trial.wait().unwrap().success());
    assert!(
        !Path::new(start["socket"].as_str().unwrap())
            .parent()
            .unwrap()
            .exists()
    );
    agent.connect(&second);
}

#[test]
fn commands_name_what_would_surprise_the_operator() {
    let (_leader, agent) = leader_and_agent();
    let output = |arguments: &[&str]| {
        let output = agent.output(arguments);
        (
            output.status.code(),
            String::from_utf8([output.stdout, output.stderr].concat()).unwrap(),
        )
    };
    for (arguments, code, text) in [
        (
            &["trace", "192.0.2.7", "s"][..],
            1,
            "only programs on this host",
        ),
        (&["report"], 0, "[service.s]"),
        (&["undrain", "p/n1"], 2, "`lb clear POOL/SERVER`"),
        (&["drain", "p/n1"], 0, "warning: p/n1 is the leader"),
    ] {
        let found = output(arguments);
        assert!(
            found.0 == Some(code) && found.1.contains(text),
            "{arguments:?}: {found:?}"
        );
    }
    agent.configure_pool("system = 'patroni'\nserver = '127.0.0.1:8008'");
    assert!(output(&["check", "lb.toml"]).1.contains("go to port 8008"));
}

#[test]
fn the_status_only_says_that_clients_wait_if_they_do() {
    let replica = Server::new(REPLICA);
    let agent = Agent::start(
        &[&replica],
        "route = 'leader'\nqueue_timeout = '20s'\nqueue_when = 'full'",
    );
    let status = agent.lb(&["status"]);
    assert_eq!(
        status.matches("s rejects new connections").count(),
        1,
        "{status}"
    );
}
