//! Sends the same commands to the socket of HAProxy, and to that of `lb` with the same file.

use std::fs;
use std::io::{Read as _, Write as _};
use std::net::{TcpListener, TcpStream};
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::process::Command;

use lb_tests::lab::{Lab, Spec};
use lb_tests::wait::wait_until;
use lb_tests::{binaries, privilege, privileged};

use crate::fixture::WAIT_TIMEOUT;

/// These include all that Ansible's module `haproxy` sends by default.
const COMMANDS: [&str; 22] = [
    "get weight a/s1; disable server a/s1",
    "get weight a/s1; enable server a/s1; set weight a/s1 50%",
    "get weight a/s1",
    "set server a/s1 weight 0",
    "set server a/s1 weight 256",
    "set server b/s2 state drain",
    "set server b/s2 state maint",
    "set server b/s2 state ready",
    "set server b/s1 state drain; disable server b/s1; enable server b/s1",
    "shutdown sessions server b/s2",
    "set weight a/s1 257",
    "set weight a/s1 -5%",
    "set weight a/s1 x",
    "set weight a/s1",
    "set server a/s1 state off",
    "disable server a/s9",
    "disable server front/s1",
    "disable server z/s1",
    "disable server a",
    "enable server",
    "get weight a/s9",
    "set weight a/s1 100%",
];

fn file(socket: &Path, port: u16) -> String {
    let servers = "server s1 127.0.0.1:7001 check weight 10\n server s2 127.0.0.1:7002 check";
    format!(
        "global\n maxconn 50\n stats socket {} level admin
        defaults\n mode tcp\n timeout connect 5s\n timeout client 1h\n timeout server 1h
        frontend front\n bind 127.0.0.1:{port}\n default_backend a
        backend a\n balance first\n {servers}
        listen b\n bind 127.0.0.1:{}\n {servers}\n",
        socket.display(),
        port + 1
    )
}

fn ask(socket: &Path, command: &str) -> Option<String> {
    let (mut stream, mut answer) = (UnixStream::connect(socket).ok()?, String::new());
    writeln!(stream, "{command}").ok()?;
    stream.read_to_string(&mut answer).ok().map(|_| answer)
}

/// Returns backend, name, status and weight of each server.
fn servers(socket: &Path) -> Vec<String> {
    let text = ask(socket, "show stat -1 4 -1").unwrap_or_default();
    let rows = text
        .lines()
        .skip(1)
        .map(|line| Vec::from_iter(line.split(',')));
    // A count such as `1/3` may follow HAProxy's status.
    let rows = rows
        .filter(|row| row.len() > 18)
        .map(|row| [row[0], row[1], row[17].split(' ').next().unwrap(), row[18]].join(" "));
    let mut rows: Vec<String> = rows.collect();
    rows.sort();
    rows
}

#[test]
fn the_socket_answers_and_acts_like_that_of_haproxy() {
    privileged!();
    if !privilege::has_requirements(&["haproxy"]) {
        return;
    }
    let lab = Lab::new(&Spec::for_test(0)).unwrap();
    let (host, directory) = (lab.balancer(), lab.run_directory());
    let _servers =
        host.enter(|| [7001, 7002].map(|port| TcpListener::bind(("127.0.0.1", port)).unwrap()));
    let sockets = ["theirs.sock", "ours.sock"].map(|name| directory.join(name));
    let files = ["theirs.cfg", "ours.cfg"].map(|name| directory.join(name));
    fs::write(&files[0], file(&sockets[0], 6000)).unwrap();
    fs::write(&files[1], file(&sockets[1], 5000)).unwrap();
    let mut haproxy = Command::new("haproxy");
    haproxy.args(["-db", "-f"]).arg(&files[0]);
    let lb = binaries::find("lb").unwrap();
    let imported = Command::new(&lb)
        .arg("import")
        .arg(&files[1])
        .output()
        .unwrap()
        .stdout;
    fs::write(
        directory.join("own.toml"),
        [b"hook = 'none'\n", &imported[..]].concat(),
    )
    .unwrap();
    let mut lb = Command::new(lb);
    lb.args(["run", "own.toml", "--run-dir", "run"])
        .current_dir(directory);
    let _haproxy = host
        .spawn_server(haproxy, &directory.join("haproxy.log"))
        .unwrap();
    let lb = host.spawn(lb, &directory.join("own.log")).unwrap();
    let have_started = || {
        sockets
            .iter()
            .all(|it| servers(it) == ["a s1 UP 10", "a s2 UP 1", "b s1 UP 10", "b s2 UP 1"])
    };
    assert!(
        wait_until(WAIT_TIMEOUT, have_started),
        "{:?}\n{}",
        sockets.each_ref().map(|it| servers(it)),
        lb.output()
    );

    let sessions =
        host.enter(|| [6000, 5000].map(|port| TcpStream::connect(("127.0.0.1", port)).unwrap()));
    let is_open = |session: &TcpStream| {
        session.set_nonblocking(true).unwrap();
        session
            .peek(&mut [0])
            .is_err_and(|error| error.kind() == std::io::ErrorKind::WouldBlock)
    };
    let has_session =
        |socket| ask(socket, "show stat a 4 1").is_some_and(|text| text.contains("\na,s1,0,0,1,"));
    assert!(wait_until(WAIT_TIMEOUT, || sockets
        .iter()
        .all(|it| has_session(it))));
    for command in COMMANDS {
        let [theirs, ours] = sockets
            .each_ref()
            .map(|it| (ask(it, command).unwrap(), servers(it)));
        assert_eq!(ours, theirs, "{command}");
        assert!(sessions.iter().all(is_open), "{command}");
    }
    for (socket, session) in sockets.iter().zip(&sessions) {
        assert_eq!(ask(socket, "shutdown sessions server a/s1").unwrap(), "\n");
        assert!(wait_until(WAIT_TIMEOUT, || !is_open(session)));
    }
    assert!(
        ask(&sockets[1], "show sess")
            .unwrap()
            .contains("`lb flows`")
    );
}
