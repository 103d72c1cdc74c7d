//! Runs the result of `lb import`.

use std::io::{Read as _, Write as _};
use std::os::unix::net::UnixStream;

use lb_api::ServerState::{Maint, Up};

use crate::agent::Agent;
use crate::server::{LEADER, Port, Server};
use crate::{exchange, wait_for};

#[test]
fn a_file_that_has_lost_an_access_rule_does_not_run() {
    let mut agent = Agent::new(&[], "");
    let file = "listen a\n bind :1\n server n1 10.0.0.1:1
        tcp-request connection reject unless { src,map_ip(clients.map) -m found }\n";
    agent.write_readable("lb.toml", file);
    agent.source_option = "--haproxy-config";
    assert!(agent.run_and_fail().contains("the rule is left out"));
    let text = String::from_utf8(agent.output(&["import", "lb.toml"]).stdout).unwrap();
    agent.write_file(&text);
    let error = agent.error(&["check", "-f", "lb.toml"]);
    assert!(
        error.contains("lb.toml:3") && error.contains("remove this line"),
        "{error}"
    );
    let lines = text
        .lines()
        .filter(|line| !line.starts_with("dropped_access_rules"));
    agent.write_file(&Vec::from_iter(lines).join("\n"));
    agent.lb(&["check", "-f", "lb.toml"]);
}

#[test]
fn commands_reach_disabled_and_tracking_servers_and_keep_sessions() {
    let (server, other) = (Server::new(LEADER), Port::new());
    let mut agent = Agent::new(&[], "");
    let (address, socket) = (server.address(), agent.path("admin.sock"));
    let file = format!(
        "global\n stats socket {} level admin
        listen a\n bind {}\n option httpchk GET {LEADER}\n timeout check 60s
        server n1 {address} check port {} disabled
        listen b\n bind {}\n server n1 {address} track a/n1\n",
        socket.display(),
        agent.address(),
        server.check_port,
        other.address
    );
    agent.write_readable("haproxy.cfg", &file);
    let text = agent.output(&["import", "--improve", "haproxy.cfg"]).stdout;
    let text = String::from_utf8(text).unwrap();
    agent.write_file(&format!("hook = 'none'\nweb.listen = 'none'\n{text}"));
    agent.spawn();
    let run = |command: &str, state| {
        let mut stream = wait_for("the socket", || UnixStream::connect(&socket).ok());
        writeln!(stream, "{command}").unwrap();
        stream.read_to_end(&mut Vec::new()).unwrap();
        agent.wait_for_status(command, |status| {
            status.servers().map(|(_, it)| it.state).eq([state; 2])
        });
    };
    run("show info", Maint);
    run("enable server a/n1", Up);
    agent.wait_for_targets(&["n1"]);
    let (client, session) = agent.connect(&server);
    run("disable server a/n1", Maint);
    agent.wait_for_targets(&[]);
    exchange(&client, &session);
    run("enable server a/n1", Up);
    exchange(&client, &session);
}
