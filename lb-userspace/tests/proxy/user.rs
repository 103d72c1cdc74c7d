//! What an ordinary user meets first: the run directory, and the error about privileges.

use std::fs;
use std::path::Path;

use rustix::fs::{Access, access};
use rustix::process::{Signal, geteuid};

use crate::agent::{Agent, TO_LEADER, runs_as_nobody};
use crate::server::{LEADER, Server};

/// Returns true if commands without options would use the directory of an agent that this test has
/// not started.
fn has_other_run_directory() -> bool {
    let is_writable = |path| access(path, Access::WRITE_OK).is_ok();
    let system = ["/run", "/run/lb", "/run/lb/lb.sock"];
    let own = format!("/tmp/lb-{}/lb.sock", geteuid().as_raw());
    !runs_as_nobody() && (system.into_iter().any(is_writable) || Path::new(&own).exists())
}

#[test]
fn the_agent_and_the_commands_agree_on_a_private_run_directory() {
    if has_other_run_directory() {
        return crate::skip("a user without another agent");
    }
    let mut agent = Agent::new(&[&Server::new(LEADER)], TO_LEADER);
    agent.names_run_dir = false;
    agent.run();
    assert!(agent.path("lb/lb.sock").exists());
    let error = agent.error(&["run", "-f", "lb.toml"]);
    assert!(error.contains("another agent uses"), "{error}");
    agent.stop(Signal::KILL);
    let error = agent.error(&["status"]);
    assert!(error.contains("start it again with `lb run`"), "{error}");
}

#[test]
fn a_file_with_another_hook_does_not_fall_back_and_the_error_names_the_fix() {
    let mut agent = Agent::new(
        &[&Server::new(LEADER)],
        &format!("{TO_LEADER}\nmode = \"proxy\""),
    );
    let text = fs::read_to_string(agent.path("lb.toml")).unwrap();
    // If the check of the privileges is wrong, the agent still attaches to nothing.
    agent.write_file(&text.replace(
        "hook = \"none\"",
        "interface = \"missing0\"\ncgroup = \"none\"",
    ));
    let log = agent.run_and_fail();
    assert!(
        log.lines().last().unwrap().contains("hook = \"none\""),
        "{log}"
    );
}
