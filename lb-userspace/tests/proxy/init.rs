//! `lb init` with servers that are not what their port suggests, and files without `-f`.

use std::io::{Read as _, Write as _};
use std::net::{SocketAddr, TcpListener};
use std::sync::mpsc::{self, Receiver};
use std::thread;

use crate::agent::{Agent, TO_LEADER};
use crate::server::{LEADER, Server};
use crate::wait_for;

/// Starts a server that answers each command of Redis with `info`, but allows no subscription.
/// Also returns all that it receives.
pub fn redis(info: &str) -> (SocketAddr, Receiver<String>) {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let (address, (sender, received)) = (listener.local_addr().unwrap(), mpsc::channel());
    let answer = format!("${}\r\n{info}\r\n", info.len());
    thread::spawn(move || {
        for mut stream in listener.incoming().flatten() {
            let (answer, sender, mut buffer) = (answer.clone(), sender.clone(), [0; 4096]);
            thread::spawn(move || {
                while let Ok(length @ 1..) = stream.read(&mut buffer) {
                    let _ = sender.send(String::from_utf8_lossy(&buffer[..length]).into_owned());
                    let _ = match buffer.starts_with(b"SUBSCRIBE") {
                        true => stream.write_all(b"-NOPERM no such channel\r\n"),
                        false => stream.write_all(answer.as_bytes()),
                    };
                }
            });
        }
    });
    (address, received)
}

#[test]
fn a_sentinel_leads_to_its_primary() {
    let (primary, _) = redis("role:master\r\n");
    let (sentinel, _) = redis(&format!(
        "master0:name=m,status=ok,address={primary},slaves=0\r\n"
    ));
    let file = Agent::new(&[], "").lb(&["init", &format!("redis://{sentinel}")]);
    assert!(
        file.contains(&format!("server = [\"{primary}\"]")),
        "{file}"
    );
}

#[test]
fn redis_cluster_is_refused_by_name() {
    let (node, _) = redis("role:master\r\nredis_mode:cluster\r\n");
    let error = Agent::new(&[], "").error(&["init", &format!("redis://{node}")]);
    assert!(error.contains("Redis Cluster"), "{error}");
}

#[test]
fn a_file_needs_no_option() {
    let server = Server::new(LEADER);
    let mut agent = Agent::new(&[&server], TO_LEADER);
    assert!(agent.lb(&["check", "lb.toml"]).contains("lb.toml: valid"));
    agent.source_option = "--log-format=text";
    agent.run();
    agent.wait_for_targets(&["n1"]);
}

#[test]
fn a_user_that_cannot_hear_the_sentinels_is_reported() {
    let ((node, _), mut agent) = (redis("role:master\r\n"), Agent::new(&[], ""));
    agent.configure_pool(&format!("system = 'redis'\nserver = '{node}'"));
    agent.run();
    wait_for("the warning", || {
        let has_fix = |text: String| text.contains("NOPERM") && text.contains("+subscribe");
        (has_fix(agent.lb(&["status"])) && has_fix(agent.log())).then_some(())
    });
}

/// Starts a Patroni on `ip`. All have the same scope, like the groups of Citus.
fn patroni(ip: &str, system_identifier: u32, role: &'static str) -> SocketAddr {
    let listener = TcpListener::bind((ip, 0)).unwrap();
    let api = listener.local_addr().unwrap();
    let body = serde_json::json!({
        "role": role, "database_system_identifier": system_identifier, "patroni": { "scope": "s" },
        "members": [{ "name": "n", "host": ip, "port": api.port(), "api_url": format!("http://{api}") }],
    });
    thread::spawn(move || {
        for mut stream in listener.incoming().flatten() {
            let mut request = [0; 4096];
            if stream.read(&mut request).is_ok() {
                let passes = role == "primary" || request.starts_with(b"GET /cluster ");
                let status = if passes { "200 OK" } else { "503 Unavailable" };
                let _ = stream.write_all(format!("HTTP/1.0 {status}\r\n\r\n{body}").as_bytes());
            }
        }
    });
    api
}

#[test]
fn hosts_of_two_groups_of_citus_are_not_one_pool() {
    let (coordinator, worker) = (
        patroni("127.0.0.21", 1, "primary"),
        patroni("127.0.0.22", 2, "primary"),
    );
    let agent = Agent::new(&[], "");
    let error = agent.error(&["init", &format!("patroni://{worker},{coordinator}")]);
    assert!(error.contains("belongs to another cluster"), "{error}");
    let file = agent.lb(&["init", &format!("patroni://{coordinator}")]);
    assert!(file.contains(&coordinator.to_string()), "{file}");
}

#[test]
fn patroni_is_recognized_although_its_check_fails() {
    let api = patroni("127.0.0.23", 1, "standby_leader");
    let file = Agent::new(&[], "").lb(&["init", &api.to_string()]);
    assert!(file.contains("system = \"patroni\""), "{file}");
}
