//! The state directory, `lb state` and `lb forget`.

use std::fs;

use rustix::process::Signal;

use crate::agent::{Agent, TO_LEADER};
use crate::server::{LEADER, REPLICA, Server};
use crate::wait_for;

/// Returns an agent that has not started, for two servers that claim to lead in the terms 1 and 2.
fn after_failover() -> (Agent, [Server; 2]) {
    let [old, new] = [LEADER; 2].map(Server::new);
    old.lead_in_term(1);
    new.lead_in_term(2);
    let mut agent = Agent::new(&[&old, &new], TO_LEADER);
    agent.arguments = vec![
        "--state-dir".into(),
        agent.path("disk").display().to_string(),
    ];
    (agent, [old, new])
}

fn shut_down(agent: &mut Agent) {
    agent.stop(Signal::TERM);
    fs::remove_dir_all(agent.path("lb")).unwrap();
}

fn wait_for_text(agent: &Agent, text: &str) {
    wait_for(text, || {
        String::from_utf8_lossy(&agent.output(&["status"]).stdout)
            .contains(text)
            .then_some(())
    });
}

#[test]
fn a_deposed_leader_and_maintenance_are_remembered_after_a_reboot() {
    let (mut agent, [old, new]) = after_failover();
    agent.run();
    agent.wait_for_targets(&["n2"]);
    agent.lb(&["set", "p/n2", "state", "maint"]);
    shut_down(&mut agent);
    new.set_role("/stopped");
    agent.spawn();
    wait_for_text(&agent, "lb accept p/n1");
    wait_for_text(&agent, "MAINT");
    agent.wait_for_targets(&[]);
    let state = agent.lb(&["state"]);
    assert!(state.contains("term 2, witnesses: n2"), "{state}");
    let evidence = agent.lb(&["explain", "p/n2"]);
    assert!(
        evidence.contains("last known role: leader in term 2"),
        "{evidence}"
    );

    assert!(agent.error(&["forget", "other"]).contains("other"));
    agent.lb(&["forget", "p"]);
    agent.wait_for_targets(&["n1"]);
    agent.connect(&old);
}

#[test]
fn a_damaged_file_is_set_aside_and_reported() {
    let (mut agent, _servers) = after_failover();
    agent.run();
    agent.wait_for_targets(&["n2"]);
    shut_down(&mut agent);
    agent.write_readable("disk/clusters.json", "{\"p\":");
    agent.run();
    agent.wait_for_targets(&["n2"]);
    wait_for_text(&agent, "disk/clusters.json.");
}

#[test]
fn a_disk_that_cannot_be_written_delays_no_failover() {
    let (mut agent, [old, _new]) = after_failover();
    agent.write_readable("disk", "not a directory");
    agent.run();
    agent.wait_for_targets(&["n2"]);
    old.lead_in_term(3);
    agent.wait_for_targets(&["n1"]);
    wait_for_text(&agent, "/disk: ");
    fs::remove_file(agent.path("disk")).unwrap();
    wait_for("the next attempt", || {
        fs::read(agent.path("disk/clusters.json")).ok()
    });
}

#[test]
fn stored_terms_end_if_the_checks_no_longer_read_any() {
    let (mut agent, [old, _new]) = after_failover();
    agent.run();
    agent.wait_for_targets(&["n2"]);
    shut_down(&mut agent);
    old.set_role(REPLICA);
    let file = fs::read_to_string(agent.path("lb.toml")).unwrap();
    agent.write_file(&file.replace("role = {", "role = { term = \"/other\","));
    agent.run();
    agent.wait_for_targets(&["n2"]);
}

#[test]
fn the_next_agent_reports_a_death_once_but_no_stop() {
    let (_server, mut agent) = crate::agent::leader_and_agent();
    let killed = agent.pid();
    for signal in [Signal::KILL, Signal::TERM] {
        agent.stop(signal);
        agent.run();
    }
    let events = agent.lb(&["events"]);
    let lines = Vec::from_iter(events.lines().filter(|line| line.contains(" agent ")));
    let death = format!("WARN the previous agent (pid {killed}) has died");
    let expected = ["started", &death, "started", "was stopped", "started"];
    assert_eq!(lines.len(), expected.len(), "{events}");
    for (line, words) in lines.iter().zip(expected) {
        assert!(line.contains(words), "{events}");
    }
}
