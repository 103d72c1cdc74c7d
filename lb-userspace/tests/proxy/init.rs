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
                    let is_login = buffer[..length].windows(4).any(|word| word == b"AUTH");
                    let _ = stream.write_all(match () {
                        () if buffer.starts_with(b"SUBSCRIBE") => b"-NOPERM no such channel\r\n",
                        () if is_login && answer.contains("master0:") => {
                            b"-ERR AUTH <password> called without any password configured\r\n"
                        }
                        () => answer.as_bytes(),
                    });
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
    for login in ["", ":of-the-primary@"] {
        let file = Agent::new(&[], "").lb(&["init", &format!("redis://{login}{sentinel}")]);
        assert!(
            file.contains(&format!("server = [\"{primary}\"]")),
            "{file}"
        );
    }
}

#[test]
fn the_file_for_a_private_server_only_allows_private_clients() {
    let url = format!("redis://{}", redis("role:master\r\n").0);
    for (options, count) in [(&[][..], 2), (&["--allow", "all"], 0)] {
        let file = Agent::new(&[], "").lb(&[&["init", &url], options].concat());
        assert_eq!(
            file.matches("\nallow = \"private\"\n").count(),
            count,
            "{file}"
        );
    }
}

/// Starts a server that answers each request of HTTP with the JSON for its path.
fn json_server(address: &str, page: impl Fn(&str) -> String + Send + 'static) -> SocketAddr {
    let listener = TcpListener::bind(address).unwrap();
    let address = listener.local_addr().unwrap();
    thread::spawn(move || {
        for mut stream in listener.incoming().flatten() {
            let mut buffer = [0; 4096];
            let length = stream.read(&mut buffer).unwrap_or(0);
            let request = String::from_utf8_lossy(&buffer[..length]);
            let body = page(request.split(' ').nth(1).unwrap_or_default());
            let head = format!("HTTP/1.0 200 OK\r\ncontent-length: {}\r\n\r\n", body.len());
            let _ = stream.write_all((head + &body).as_bytes());
        }
    });
    address
}

#[test]
fn the_networks_from_which_consul_accepts_writes_become_the_clients() {
    let consul = json_server("127.0.0.1:0", |_| {
        r#"{"Config":{"Datacenter":"dc1","NodeID":"a"},"DebugConfig":{"AllowWriteHTTPFrom":["10.9.0.0/24"]},
            "Stats":{"raft":{"state":"Leader","term":"2","applied_index":"9"}}}"#
            .to_owned()
    });
    let file = Agent::new(&[], "").lb(&["init", &format!("consul://{consul}"), "--http=8080"]);
    let allow = "\nallow = [\"10.9.0.0/24\", \"127.0.0.1/32\"]\n";
    assert_eq!(file.matches(allow).count(), 3, "{file}");
    assert!(file.contains("allow_write_http_from"), "{file}");
}

#[test]
fn a_server_that_no_member_list_names_comes_with_the_advice_to_name_all() {
    let standby = json_server("127.0.0.1:0", |path| match path {
        "/v1/sys/leader" => r#"{"leader_address":"http://127.0.0.2:8200"}"#.to_owned(),
        _ => r#"{"standby":true,"sealed":false,"cluster_id":"a"}"#.to_owned(),
    });
    json_server(&format!("127.0.0.2:{}", standby.port()), |_| {
        r#"{"standby":false,"sealed":false,"cluster_id":"a"}"#.to_owned()
    });
    let (file, report) =
        crate::own_service::http_option::run_init(&[format!("vault://{standby}")], &[]);
    assert!(report.contains("name all servers"), "{file}{report}");
}

#[test]
fn a_sentinel_whose_primary_is_dead_gives_no_file() {
    let dead = crate::server::Port::new();
    let (sentinel, _) = redis(&format!(
        "master0:name=m,status=ok,address={},slaves=2\r\n",
        dead.address
    ));
    let error = Agent::new(&[], "").error(&["init", &format!("redis://{sentinel}")]);
    assert!(error.contains("refused"), "{error}");
}

#[test]
fn a_partner_that_accepts_writes_beside_the_named_leader_is_left_out() {
    for (role, is_added) in [("master", false), ("slave\r\nmaster_link_status:up", true)] {
        let (partner, _) = redis(&format!("role:{role}\r\n"));
        let (primary, _) = redis(&format!(
            "role:master\r\nslave0:ip=127.0.0.1,port={}\r\n",
            partner.port()
        ));
        let file = Agent::new(&[], "").lb(&["init", &format!("redis://{primary}")]);
        assert_eq!(file.contains(&partner.to_string()), is_added, "{file}");
    }
}

#[test]
fn a_writable_replica_alone_does_not_show_the_leader() {
    let (source, _) = redis("role:master\r\n");
    let (host, port) = (source.ip(), source.port());
    let (replica, _) = redis(&format!(
        "role:master\r\nmaster_host:{host}\r\nmaster_link_status:up\r\nmaster_port:{port}\r\n"
    ));
    let error = Agent::new(&[], "").error(&["init", &format!("redis://{replica}")]);
    assert!(error.contains("name all servers"), "{error}");
}

#[test]
fn the_search_continues_below_each_named_host() {
    let info = |role, replica: Option<SocketAddr>| {
        let replica = replica.map(|it| format!("slave0:ip=127.0.0.1,port={}\r\n", it.port()));
        redis(&format!("role:{role}\r\n{}", replica.unwrap_or_default())).0
    };
    let last = info("slave\r\nmaster_link_status:up", None);
    let middle = info("slave\r\nmaster_link_status:up", Some(last));
    let first = info("master", Some(middle));
    let file = Agent::new(&[], "").lb(&["init", &format!("redis://{first},{middle}")]);
    assert!(file.contains(&last.to_string()), "{file}");
}

#[test]
fn a_restarted_replica_with_data_is_the_last_resort() {
    let cut_off = "role:slave\r\nmaster_link_status:down\r\nmaster_link_down_since_seconds:-1\r\n";
    let [(full, _), (empty, _)] =
        ["db0:keys=1,expires=0\r\n", ""].map(|keys| redis(&format!("{cut_off}{keys}")));
    let mut agent = Agent::new(&[], "");
    agent.configure_pool(&format!("system = 'redis'\nserver = ['{full}', '{empty}']"));
    agent.spawn();
    wait_for("both results", || {
        let status = String::from_utf8(agent.output(&["status"]).stdout).unwrap();
        let has = |server: SocketAddr, word| {
            status
                .lines()
                .any(|it| it.contains(&server.to_string()) && it.contains(word))
        };
        (has(full, "last resort") && has(empty, "L7RSP")).then_some(())
    });
}

#[test]
fn redis_cluster_is_refused_by_name() {
    let (node, _) = redis("role:master\r\nredis_mode:cluster\r\n");
    let error = Agent::new(&[], "").error(&["init", &format!("redis://{node}")]);
    assert!(error.contains("Redis Cluster"), "{error}");
    for role in ["master", "slave\r\nmaster_link_down_since_seconds:-1"] {
        let (node, _) = redis(&format!("role:{role}\r\ndb0:keys=1,expires=0\r\n"));
        Agent::new(&[], "").lb(&["init", &format!("redis://{node}")]);
    }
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

/// Starts a Patroni on `ip` that only lists itself. All have the same scope, like the groups of Citus.
fn patroni(ip: &str, system_identifier: u32, role: &'static str) -> SocketAddr {
    patroni_with(ip, system_identifier, role, true)
}

fn patroni_with(
    ip: &str,
    system_identifier: u32,
    role: &'static str,
    has_list: bool,
) -> SocketAddr {
    let listener = TcpListener::bind((ip, 0)).unwrap();
    let api = listener.local_addr().unwrap();
    let body = serde_json::json!({
        "role": role, "database_system_identifier": system_identifier, "patroni": { "scope": "s", "name": ip },

        "members": [{ "name": ip, "host": ip, "port": api.port(), "api_url": format!("http://{api}") }],
    });
    thread::spawn(move || {
        for mut stream in listener.incoming().flatten() {
            let mut request = [0; 4096];
            if stream.read(&mut request).is_ok() {
                let passes = if request.starts_with(b"GET /cluster ") {
                    has_list
                } else {
                    role == "primary"
                };
                let status = if passes { "200 OK" } else { "503 Unavailable" };
                let _ = stream.write_all(format!("HTTP/1.0 {status}\r\n\r\n{body}").as_bytes());
            }
        }
    });
    api
}

#[test]
fn hosts_of_two_groups_of_citus_are_not_one_pool() {
    for has_list in [true, false] {
        let [coordinator, worker] = [("127.0.0.21", 1), ("127.0.0.22", 2)]
            .map(|(ip, id)| patroni_with(ip, id, "primary", has_list));
        let agent = Agent::new(&[], "");
        let error = agent.error(&["init", &format!("patroni://{worker},{coordinator}")]);
        assert!(error.contains("belongs to another cluster"), "{error}");
        let file = agent.lb(&["init", &format!("patroni://{coordinator}")]);
        assert!(file.contains("127.0.0.21"), "{file}");
    }
}

#[test]
fn a_named_server_that_answers_stays_although_the_list_lacks_its_address() {
    let [listed, other] = ["127.0.0.24", "127.0.0.25"].map(|ip| patroni(ip, 1, "primary"));
    let file = Agent::new(&[], "").lb(&["init", &format!("patroni://{listed},{other}")]);
    assert!(
        file.contains("127.0.0.24") && file.contains("127.0.0.25"),
        "{file}"
    );
}

#[test]
fn patroni_is_recognized_although_its_check_fails() {
    let api = patroni("127.0.0.23", 1, "standby_leader");
    let file = Agent::new(&[], "").lb(&["init", &api.to_string()]);
    assert!(file.contains("system = \"patroni\""), "{file}");
}
