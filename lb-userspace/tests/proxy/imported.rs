//! Runs the result of `lb import`.

use std::io::{Read as _, Write as _};
use std::os::unix::net::UnixStream;

use lb_api::ServerState::{Maint, Up};

use crate::agent::Agent;
use crate::server::{LEADER, Port, Server};
use crate::{exchange, wait_for};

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
