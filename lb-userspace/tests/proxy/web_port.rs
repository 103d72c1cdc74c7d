//! The web port during reloads.

use std::fs;
use std::io::{Read as _, Write as _};
use std::net::TcpStream;

use crate::agent::{Agent, TO_LEADER};
use crate::server::{LEADER, Port, Server};
use crate::{connect, wait_for};

const TOKEN: &str = "0123456789abcdef";

/// Replaces the keys of `[web]` in the agent's file.
fn set_web(agent: &Agent, leader: &Server, keys: &str) {
    agent.configure(&[leader], TO_LEADER);
    let text = fs::read_to_string(agent.path("lb.toml")).unwrap();
    agent.write_file(&text.replace("listen = \"none\"", keys));
}

#[test]
fn a_bad_file_of_the_web_port_is_reported_and_no_reload_closes_the_port() {
    let (leader, port) = (Server::new(LEADER), Port::new());
    let mut agent = Agent::new(&[&leader], TO_LEADER);
    let (address, token) = (port.address, agent.path("token"));
    let keys = format!("listen = '{address}', token_file = {token:?}");
    set_web(&agent, &leader, &keys);
    agent.write_readable("token", &format!("\u{feff}{TOKEN}\r\n"));
    agent.run();
    let mut unfinished = wait_for("the port", || TcpStream::connect(address).ok());
    unfinished.write_all(b"GET /healthz HTTP/1.0\r\n").unwrap();
    agent.lb(&["reload"]);
    unfinished.write_all(b"\r\n").unwrap();
    let expect_ok = |mut stream: TcpStream| {
        let mut answer = String::new();
        stream.read_to_string(&mut answer).unwrap();
        assert!(answer.contains(" 200 OK"), "{answer}");
    };
    expect_ok(unfinished);

    let expect_problem = |problem: &str| {
        let check = agent.output(&["check", "lb.toml"]).stderr;
        for output in [String::from_utf8(check).unwrap(), agent.error(&["reload"])] {
            assert!(output.contains(problem), "{output}");
        }
        let mut probe = connect(address);
        probe.write_all(b"GET /readyz HTTP/1.0\r\n\r\n").unwrap();
        expect_ok(probe);
    };
    agent.write_readable("token", "short");
    expect_problem("the token is shorter");
    fs::remove_file(&token).unwrap();
    expect_problem("token does not exist");
    agent.write_readable("token", TOKEN);
    set_web(&agent, &leader, &format!("{keys}, certificate = {token:?}"));
    expect_problem("token contains no certificate");

    // A disabled port needs no files.
    set_web(
        &agent,
        &leader,
        &format!("listen = 'none', certificate = {token:?}"),
    );
    agent.lb(&["reload"]);
}
