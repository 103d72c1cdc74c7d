//! Which servers get the password of the checks, and how.

use std::io::{Read as _, Write as _};
use std::net::{SocketAddr, TcpListener};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::thread;

use crate::agent::{Agent, leader_and_agent};
use crate::init::redis;
use crate::own_service::agent_for;
use crate::server::Port;
use crate::{connect, expect_reset, expect_text, wait_for};

const PASSWORD: &str = "hunter22";

/// A server that notes all that it receives.
struct Recorder {
    address: SocketAddr,
    received: Arc<Mutex<String>>,
}

impl Recorder {
    /// Starts a server that answers each message with the result of `answer`.
    fn start(answer: impl Fn(&str) -> Vec<u8> + Send + Sync + 'static) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let (address, received) = (listener.local_addr().unwrap(), Arc::default());
        let shared: (_, Arc<Mutex<String>>) = (Arc::new(answer), Arc::clone(&received));
        thread::spawn(move || {
            for mut stream in listener.incoming().flatten() {
                let ((answer, received), mut buffer) = (shared.clone(), [0; 4096]);
                thread::spawn(move || {
                    while let Ok(length @ 1..) = stream.read(&mut buffer) {
                        let message = String::from_utf8_lossy(&buffer[..length]);
                        received.lock().unwrap().push_str(&message);
                        let _ = stream.write_all(&answer(&message));
                    }
                });
            }
        });
        Self { address, received }
    }

    fn has(&self, text: &str) -> bool {
        self.received.lock().unwrap().contains(text)
    }
}

fn http(status: &str, body: &str) -> Vec<u8> {
    let length = body.len();
    format!("HTTP/1.1 {status}\r\nContent-Length: {length}\r\n\r\n{body}").into()
}

/// Starts a web server that belongs to no cluster.
fn stranger() -> Recorder {
    Recorder::start(|_| http("404 Not Found", ""))
}

/// Starts a Redis with a password. `info` is its answer to `INFO` after the login.
fn protected_redis(info: String) -> Recorder {
    thread_local!(static HAS_LOGIN: std::cell::Cell<bool> = const { std::cell::Cell::new(false) });
    Recorder::start(move |command| {
        if command.contains(PASSWORD) {
            HAS_LOGIN.set(true);
            return b"+OK\r\n".into();
        }
        match HAS_LOGIN.get() {
            true => format!("${}\r\n{info}\r\n", info.len()).into(),
            false => b"-NOAUTH Authentication required.\r\n".into(),
        }
    })
}

/// Starts a primary that names these replicas.
fn primary_of(replicas: &[&Recorder]) -> Recorder {
    let lines = replicas.iter().enumerate().map(|(index, replica)| {
        let port = replica.address.port();
        format!("slave{index}:ip=127.0.0.1,port={port},state=online\r\n")
    });
    protected_redis(format!("role:master\r\n{}", lines.collect::<String>()))
}

fn replica() -> Recorder {
    protected_redis("role:slave\r\nmaster_link_status:up\r\n".to_owned())
}

/// Starts a PostgreSQL without TLS that asks for the password in plain text, and rejects it.
fn plain_postgresql() -> Recorder {
    Recorder::start(|message| match message.as_bytes() {
        [0, 0, 0, 8, ..] => b"N".into(),
        [0, ..] => b"R\0\0\0\x08\0\0\0\x03".into(),
        _ => b"E\0\0\0\x13C28P01\0Mwrong\0\0".into(),
    })
}

fn wait_for_text_in_status(agent: &Agent, text: &str) -> String {
    wait_for(text, || {
        let status = String::from_utf8(agent.output(&["status"]).stdout).unwrap();
        status.contains(text).then_some(status)
    })
}

#[test]
fn a_server_without_tls_is_refused_if_tls_was_asked_for() {
    let (node, received) = redis("role:master\r\n");
    let agent = Agent::new(&[], "");
    for command in ["init", "run"] {
        for arguments in [
            format!("rediss://:{PASSWORD}@{node}"),
            format!("rediss://{node}"),
            format!("redis://{node} --ca-file ca.pem"),
            format!("redis://:{PASSWORD}@{node} --ca-file ca.pem"),
        ] {
            let arguments: Vec<_> = [command].into_iter().chain(arguments.split(' ')).collect();
            let error = agent.error(&arguments);
            assert!(error.contains("does not use TLS"), "{error}");
        }
    }
    assert!(!received.try_iter().any(|text| text.contains(PASSWORD)));
}

#[test]
fn the_password_of_a_url_does_not_stay_in_the_command_line() {
    let server = primary_of(&[]);
    let (mut agent, _read_port) = agent_for(format!("redis://lb:{PASSWORD}@{}", server.address));
    agent.run();
    assert!(server.has(PASSWORD));
    let expected = format!(
        "\0run\0redis://lb:xxxxxxxx@{}\0--listen-port=",
        server.address
    );
    assert!(
        agent.command_line().contains(&expected),
        "{}",
        agent.command_line()
    );
}

#[test]
fn postgresql_gets_no_plain_password_with_a_new_file() {
    let (server, mut agent) = (plain_postgresql(), Agent::new(&[], ""));
    let url = format!("postgresql://lb:{PASSWORD}@{}", server.address);
    let file = agent.lb(&["init", &url]);
    let pool = file.lines().skip_while(|line| *line != "[pool.db]").skip(1);
    let pool: Vec<_> = pool.take_while(|line| !line.is_empty()).collect();
    agent.configure_pool(&pool.join("\n"));
    agent.spawn();
    wait_for_text_in_status(&agent, "password not sent");
    assert!(!server.has(PASSWORD));
}

#[test]
fn postgresql_only_gets_a_plain_password_if_the_file_allows_it() {
    for (key, result, is_sent) in [
        ("", "allow_cleartext = true", false),
        ("login.allow_cleartext = true", "password rejected", true),
    ] {
        let (server, mut agent) = (plain_postgresql(), Agent::new(&[], ""));
        agent.configure_pool(&format!(
            "system = 'postgresql'\nserver = '{}'\nlogin.password = '{PASSWORD}'\n{key}",
            server.address
        ));
        agent.spawn();
        wait_for_text_in_status(&agent, result);
        assert_eq!(server.has(PASSWORD), is_sent);
    }
}

#[test]
fn a_restart_fails_its_check_only_if_a_server_asks_for_a_plain_password() {
    let (_server, agent) = leader_and_agent();
    let (plain, pid) = (plain_postgresql(), agent.pid().to_string());
    let silent = TcpListener::bind("127.0.0.1:0").unwrap();
    let closed = Port::new();
    let port = plain.address.port();
    for (system, host, port, is_allowed, passes) in [
        ("postgresql", "127.0.0.1", port, false, false),
        ("postgresql", "localhost", port, false, false),
        // Only the question for the sessions has the login.
        ("patroni", "127.0.0.1", port, false, false),
        (
            "postgresql",
            "127.0.0.1",
            silent.local_addr().unwrap().port(),
            false,
            true,
        ),
        (
            "postgresql",
            "127.0.0.1",
            closed.address.port(),
            false,
            true,
        ),
        ("postgresql", "127.0.0.1", port, true, true),
    ] {
        let server = format!("{host}:{port}");
        let (check_port, key) = match system {
            "patroni" => (closed.address.port(), "sessions.login"),
            _ => (port, "login"),
        };
        agent.configure_pool(&format!(
            "system = '{system}'
            server = '{server}'
            check.port = {check_port}
            {key} = {{ password = '{PASSWORD}', allow_cleartext = {is_allowed} }}"
        ));
        let output = agent.output(&["check", "--restart", &pid]);
        assert_eq!(
            output.status.success(),
            passes,
            "{system}, {server}: {output:?}"
        );
        let error = String::from_utf8(output.stderr).unwrap();
        assert_eq!(
            error.contains(&format!("add allow_cleartext = true to `{key}`")),
            !passes,
            "{error}"
        );
        assert_eq!(plain.has(PASSWORD), is_allowed);
    }
}

#[test]
fn init_writes_and_logs_in_to_no_address_that_it_does_not_recognize() {
    let (stranger, sibling) = (stranger(), replica());
    let primary = primary_of(&[&stranger, &sibling]);
    let first = protected_redis(format!(
        "role:slave\r\nmaster_link_status:up\r\nmaster_host:127.0.0.1\r\nmaster_port:{}\r\n",
        primary.address.port()
    ));
    let agent = Agent::new(&[], "");
    for given in [&first, &primary] {
        let file = agent.lb(&["init", &format!("redis://:{PASSWORD}@{}", given.address)]);
        let is_in_file = |server: &Recorder| file.contains(&format!("{}\"", server.address));
        assert!(is_in_file(&primary) && is_in_file(&sibling), "{file}");
        assert!(!is_in_file(&stranger), "{file}");
    }
    let sentinel = protected_redis(format!("master0:address={}\r\n", stranger.address));
    let error = agent.error(&["init", &format!("redis://:{PASSWORD}@{}", sentinel.address)]);
    assert!(error.contains("recognized"), "{error}");
    assert!(stranger.has("INFO") && !stranger.has(PASSWORD));
}

#[test]
fn a_discovered_redis_gets_the_password_and_another_program_does_not() {
    let (stranger, replica, mut agent) = (stranger(), replica(), Agent::new(&[], ""));
    let primary = primary_of(&[&stranger, &replica]);
    let pool = |servers: &str| {
        format!(
            "system = 'redis'\nserver = [{servers}]\nlogin.password = '{PASSWORD}'
            discover = {{ query = 'INFO replication', regex = 'ip=([^,]+),port=(\\d+)', address = '{{}}', interval = '100ms' }}"
        )
    };
    agent.configure_pool(&pool(&format!("'{}'", primary.address)));
    agent.spawn();
    wait_for_text_in_status(&agent, "that is recognized");
    wait_for("the login", || replica.has(PASSWORD).then_some(()));
    assert!(!stranger.has(PASSWORD));
    agent.configure_pool(&pool(&format!(
        "'{}', '{}'",
        primary.address, stranger.address
    )));
    agent.lb(&["reload"]);
    wait_for("the login", || stranger.has(PASSWORD).then_some(()));
}

#[test]
fn a_listed_member_gets_the_token_and_another_web_server_does_not() {
    let node = |state: &'static str, members: Arc<Mutex<String>>| {
        Recorder::start(move |request| match request.contains(PASSWORD) {
            true => {
                let nodes = members.lock().unwrap();
                let store = format!(r#""raft": {{"state": "{state}"}}, "nodes": [{nodes}]"#);
                http("200 OK", &format!(r#"{{"store": {{{store}}}}}"#))
            }
            false => http("401 Unauthorized", ""),
        })
    };
    let members = Arc::<Mutex<String>>::default();
    let [leader, follower] = ["Leader", "Follower"].map(|state| node(state, Arc::clone(&members)));
    let (stranger, mut agent) = (stranger(), Agent::new(&[], ""));
    let entries = [&leader, &follower, &stranger]
        .map(|member| format!(r#"{{"addr": "{}"}}"#, member.address));
    *members.lock().unwrap() = entries.join(",");
    agent.write_readable("token", PASSWORD);
    let url = format!("rqlite://{}", leader.address);
    let file = agent.lb(&["init", &url, "--token-file", "token"]);
    let is_in_file = |server: &Recorder| file.contains(&format!("{}\"", server.address));
    assert!(is_in_file(&follower) && !is_in_file(&stranger), "{file}");
    follower.received.lock().unwrap().clear();
    agent.configure_pool(&format!(
        "system = 'rqlite'\nserver = '{}'\nlogin.token_file = {:?}",
        leader.address,
        agent.path("token")
    ));
    agent.spawn();
    wait_for_text_in_status(&agent, "that is recognized");
    wait_for("the token", || follower.has(PASSWORD).then_some(()));
    assert!(!stranger.has(PASSWORD));
}

#[test]
fn a_rejected_password_stops_the_writes_after_a_countdown_that_outlasts_the_agent() {
    let is_rejected = Arc::new(AtomicBool::new(false));
    let servers = ["role:master", "role:slave\r\nmaster_link_status:up"].map(|info| {
        let is_rejected = Arc::clone(&is_rejected);
        Recorder::start(move |command| match command {
            "SET" => b"+OK\r\n".into(),
            _ if is_rejected.load(Ordering::Relaxed) => {
                b"-NOAUTH Authentication required.\r\n".into()
            }
            _ => format!("${}\r\n{info}\r\n", info.len()).into(),
        })
    });
    let mut agent = Agent::new(&[], "");
    let configure = |agent: &Agent, timeout: &str| {
        agent.configure_pool(&format!(
            "system = 'redis'\nserver = ['{}', '{}']\nrole.sentinel = false
            check.timeout = '60s'\ncheck.unchecked_timeout = '{timeout}'",
            servers[0].address, servers[1].address
        ));
    };
    let write = |mut client: &std::net::TcpStream| {
        client.write_all(b"SET").unwrap();
        expect_text(client, "+OK\r\n");
    };
    configure(&agent, "1h");
    agent.run();
    wait_for_text_in_status(&agent, "leader");
    let client = connect(agent.address());
    is_rejected.store(true, Ordering::Relaxed);
    wait_for_text_in_status(&agent, "writes of p stop in 59m");
    write(&client);

    configure(&agent, "1s");
    agent.lb(&["reload"]);
    expect_reset(&client);
    agent.stop(rustix::process::Signal::TERM);
    configure(&agent, "1h");
    agent.spawn();
    wait_for_text_in_status(&agent, "writes of p stop in");
    let status: lb_api::Status = agent.query("status");
    let elapsed_ms = 3_600_000 - status.pools[0].writes_stop_in_ms.unwrap();
    assert!(elapsed_ms > status.uptime_ms, "the time has started again");

    configure(&agent, "1s");
    agent.lb(&["reload"]);
    wait_for_text_in_status(&agent, "writes of p have stopped");
    agent.wait_for_targets(&[]);
    is_rejected.store(false, Ordering::Relaxed);
    agent.wait_for_status("the writes", |status| {
        !status.services[0].targets.is_empty()
    });
    write(&connect(agent.address()));
}
