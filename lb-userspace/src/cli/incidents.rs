//! Typical incidents: the first line of `lb status` and `lb top` names the cause and the next step.
//! The web page shows the same message.

use lb_api::{Stats, Status};
use serde_json::{Value, json};

use super::{status, top};

/// A test case: the name of the incident, the changes to a healthy status as JSON pointers with
/// values, the expected beginning of the first line, and the next step that this line must contain.
type Incident = (
    &'static str,
    Vec<(&'static str, Value)>,
    &'static str,
    &'static str,
);

/// Returns the status of a healthy cluster. n1 is the leader.
fn healthy() -> Value {
    let server = |name: &str, role| {
        json!({
            "name": name, "address": "10.0.0.11:5432", "check_address": "10.0.0.11:8008",
            "state": "UP", "role": role, "term": 7, "since_ms": 125_000,
            "check": { "code": "L7OK", "detail": "200 OK", "took_ms": 2, "ago_ms": 40 },
        })
    };
    json!({
        "version": "0.2.0", "interface": "eth0", "hook": "tc", "pid": 1, "uptime_ms": 12_000_000,
        "services": [{
            "name": "db-write", "listen": "10.0.0.100:5432", "route": "leader",
            "algorithm": "maglev", "pool": "db", "state": "serving",
            "targets": [{ "id": 1, "server": "n1", "address": "10.0.0.11:5432", "connections": 3 }],
        }],
        "pools": [{
            "name": "db", "leader": "n1", "term": 7, "problem": null, "has_roles": true,
            "servers": [server("n1", "leader"), server("n2", "replica")],
        }],
    })
}

fn stats(table_is_full: bool) -> Stats {
    let stats = json!({
        "verdicts": [], "services": [], "targets": [],
        "table": { "flows": 6, "flows_max": 1000, "pending_max": 1000, "refuses": table_is_full },
    });
    lb_api::sample::stats(stats)
}

const STATE: &str = "/services/0/state";
const LEADER: &str = "/pools/0/leader";
const PROBLEM: &str = "/pools/0/problem";
const N1_STATE: &str = "/pools/0/servers/0/state";
const N1_CHECK: &str = "/pools/0/servers/0/check";
const N2_STATE: &str = "/pools/0/servers/1/state";
const N2_CHECK: &str = "/pools/0/servers/1/check";

fn failed_connection(cause: &str, detail: &str) -> Value {
    let mut check = check("L4CON", detail);
    check["cause"] = cause.into();
    check
}

fn check(code: &str, detail: &str) -> Value {
    json!({ "code": code, "detail": detail, "took_ms": 2, "ago_ms": 40 })
}

#[test]
fn the_first_line_names_the_cause_and_the_next_step() {
    let no_target = || (STATE, json!("no-target"));
    let no_leader = || {
        [
            no_target(),
            (LEADER, Value::Null),
            (PROBLEM, json!("no server claims to lead")),
        ]
    };
    let both_servers_down = |code: &str, detail: &str| {
        let check = check(code, detail);
        let down = [(N1_STATE, json!("DOWN")), (N2_STATE, json!("DOWN"))];
        let checks = [(N1_CHECK, check.clone()), (N2_CHECK, check)];
        [&no_leader()[..], &down, &checks].concat()
    };
    let check_port = "connection refused at port 8008, service port 5432 accepts connections";
    let no_files = "lb has reached its limit of 1024 open files; raise it (LimitNOFILE=)";
    let no_ca = "this host has no trusted CAs: install ca-certificates, or set ca_file in tls";
    let no_route = "Network is unreachable (os error 101)";
    let interface_down = "the interface eth0 is down; run `ip link set eth0 up`";
    let incidents: &[Incident] = &[
        (
            "the program that answers the leader's checks has stopped",
            [
                &no_leader()[..],
                &[
                    (N1_STATE, json!("DOWN")),
                    (N1_CHECK, failed_connection("only-check-port", check_port)),
                ],
            ]
            .concat(),
            "problem: db-write rejects new connections: n1 of db runs, but its check port refuses \
             connections.",
            "Start the program that answers at 10.0.0.11:8008",
        ),
        (
            "an operator has drained the leader",
            vec![
                no_target(),
                (N1_STATE, json!("DRAIN")),
                (
                    "/overrides",
                    json!([{ "pool": "db", "server": "n1", "what": "drain" }]),
                ),
            ],
            "problem: db-write rejects new connections: n1, the leader of db, is in state DRAIN.",
            "`lb set db/n1 state ready` ends this.",
        ),
        (
            "this host has no free file descriptors",
            both_servers_down("SOCKERR", no_files),
            "problem: db-write rejects new connections: no server of db is UP.",
            "lb cannot check the servers: lb has reached its limit of 1024 open files; raise it",
        ),
        (
            "this host has no CA certificates",
            both_servers_down("SOCKERR", no_ca),
            "problem: db-write rejects new connections: no server of db is UP.",
            "lb cannot check the servers: this host has no trusted CAs: install ca-certificates",
        ),
        (
            "the network interface of this host is down",
            [
                &both_servers_down("L4CON", no_route)[..],
                &[("/problems", json!([interface_down]))],
            ]
            .concat(),
            "problem: Clients cannot reach this balancer.",
            "The interface eth0 is down; run `ip link set eth0 up`.",
        ),
        (
            "all servers have stopped",
            both_servers_down("L4CON", "connection refused"),
            "problem: db-write rejects new connections: no server of db is UP.",
            "No process listens at 10.0.0.11:8008 and 10.0.0.11:8008: start the servers",
        ),
        (
            "a reload has failed",
            vec![(
                "/reload_error",
                json!("/etc/lb/lb.toml:7:51: route: did you mean \"any\"?"),
            )],
            "warning: The last reload failed: /etc/lb/lb.toml:7:51: route: did you mean \"any\"? Correct",
            "Correct the file, and run `lb reload`.",
        ),
        (
            "an operator has paused the service",
            vec![
                (STATE, json!("paused")),
                ("/services/0/resumes_in_ms", json!(24_000)),
            ],
            "warning: db-write is paused for another 24s: new connections wait.",
            "`lb resume db-write` ends the pause.",
        ),
        (
            "the connection table is full",
            vec![],
            "problem: New connections are rejected: the connection table is full.",
            "`lb reset ADDRESS` ends those of one client",
        ),
    ];
    let page = include_str!("../../../docs/guides/troubleshooting.md");
    for (name, changes, cause, next_step) in incidents {
        assert!(
            page.contains(&format!("| {name} |")),
            "{name} is not documented"
        );
        let mut value = healthy();
        for (pointer, new) in changes {
            match value.pointer_mut(pointer) {
                Some(old) => *old = new.clone(),
                None => {
                    let (parent, key) = pointer.rsplit_once('/').unwrap();
                    value.pointer_mut(parent).unwrap()[key] = new.clone();
                }
            }
        }
        let mut status: Status = lb_api::sample::status(value);
        let stats = stats(*name == "the connection table is full");
        status.table_full = stats.table.refuses;
        status.concerns = status.concerns(&stats.table, &[], &[]);
        for concern in &status.concerns {
            assert!(concern.manual.contains(".md#"), "{name}: {concern:?}");
        }
        let mut printed = Vec::new();
        status::print(&status, &mut printed).unwrap();
        let printed = String::from_utf8(printed).unwrap();
        let first = printed.lines().nth(1).unwrap();
        assert!(first.starts_with(cause), "{name}: {first}");
        assert!(first.contains(next_step), "{name}: {first}");

        let table_is_full = status.table_full;
        let screen = top::tests::lines(status, stats);
        let screen: Vec<&str> = screen[1..].iter().map(|line| line.trim()).collect();
        let screen = screen.join(" ");
        let (_, message) = first.split_once(": ").unwrap();
        assert!(
            screen.starts_with(&format!("! {message}")),
            "{name}: {screen}"
        );
        for view in [&printed, &screen] {
            assert_eq!(view.contains("table-full"), table_is_full, "{name}: {view}");
        }
    }
}
