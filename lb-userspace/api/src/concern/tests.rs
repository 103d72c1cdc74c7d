//! Messages for the operator in typical situations.

use serde_json::{Value, json};

use super::*;

fn server(name: &str, state: &str, check: Value) -> Value {
    json!({
        "name": name, "address": "10.0.0.1:80", "check_address": "10.0.0.1:8008",
        "state": state, "role": "replica", "term": 3, "check": check, "since_ms": 5,
    })
}

fn ok() -> Value {
    json!({ "code": "L7OK", "detail": "200 OK", "took_ms": 1, "ago_ms": 1 })
}

fn refused() -> Value {
    json!({ "code": "L4CON", "detail": "Connection refused", "took_ms": 1, "ago_ms": 1 })
}

/// Returns a status with the pool `kv` and a write service. `change` sets `leader` and `problem` of
/// the pool. Its other keys replace fields of the status.
fn status(servers: Value, change: Value) -> Status {
    let has_leader = change["leader"].is_string();
    let mut status = json!({
        "services": [{
            "name": "kv-write", "listen": "10.0.0.9:80", "route": "leader",
            "algorithm": "maglev", "pool": "kv", "targets": [],
            "state": if has_leader { "serving" } else { "no-target" },
        }],
        "pools": [{
            "name": "kv", "leader": change["leader"], "term": 3,
            "problem": change["problem"], "servers": servers,
        }],
    });
    for (key, value) in change.as_object().unwrap() {
        if !["leader", "problem"].contains(&&key[..]) {
            status[key] = value.clone();
        }
    }
    crate::sample::status(status)
}

fn verdict_stats(reason: &str, packets: u64) -> VerdictStats {
    VerdictStats {
        reason: reason.to_owned(),
        action: "reset".to_owned(),
        packets,
        bytes: 0,
    }
}

fn table(used_percent: u64, refuses: bool) -> TableStats {
    TableStats {
        flows: 0,
        flows_max: 200,
        pending: 0,
        pending_max: 200,
        used_percent,
        sweep_us: 0,
        refuses,
    }
}

fn texts(status: &Status) -> Vec<String> {
    let concerns = status.concerns(&table(0, false), &[], &[]);
    let items = concerns.into_iter();
    items
        .map(|concern| format!("{}: {} {}", concern.urgency, concern.what, concern.mend))
        .collect()
}

#[test]
fn a_healthy_cluster_has_no_concerns() {
    let servers = json!([server("n1", "UP", ok()), server("n2", "DOWN", Value::Null)]);
    assert_eq!(texts(&status(servers, json!({ "leader": "n1" }))), [""; 0]);
}

#[test]
fn a_leader_is_not_missed_in_a_pool_of_its_replicas() {
    let mut status = status(json!([server("n1", "UP", ok())]), json!({ "leader": "n1" }));
    let check = json!({ "code": "L7STS", "detail": "503", "took_ms": 1, "ago_ms": 1 });
    let replicas = json!({ "name": "read", "servers": [server("n1", "DOWN", check)] });
    status
        .pools
        .extend(crate::sample::status(json!({ "pools": [replicas] })).pools);
    assert_eq!(texts(&status), [""; 0]);
    status.pools[1].servers[0].check_address.set_port(9);
    assert_eq!(texts(&status).len(), 1);
}

#[test]
fn an_imbalance_names_the_extremes_and_the_command() {
    let target = |server, connections| json!({ "id": 1, "server": server, "address": "10.0.0.1:80", "connections": connections });
    let mut status = status(json!([server("n1", "UP", ok())]), json!({ "leader": "n1" }));
    let targets = json!([target("n1", 9), target("n2", 0), target("n3", 20)]);
    status.services[0].targets = serde_json::from_value(targets).unwrap();
    assert_eq!(texts(&status), [""; 0]);
    status.services[0].is_imbalanced = true;
    assert_eq!(
        texts(&status),
        [
            "soon: The connections of kv-write are uneven: n3 has 20, and n2 has 0. \
             `lb rebalance kv-write` evens them out."
        ]
    );
    status.pools[0].may_speak_http = true;
    let targets = json!([target("n2", 0), target("n3", 0)]);
    status.services[0].targets = serde_json::from_value(targets).unwrap();
    let promoted = json!([{
        "id": 2, "service": "kv-write", "server": "n1", "connections": 3, "row": 1, "cause": "", "fate": "",
    }]);
    status.fates = serde_json::from_value(promoted).unwrap();
    assert_eq!(
        texts(&status),
        [
            "note: The connections of kv-write are uneven: n1 has 3, and n2 has 0. \
             `lb rebalance kv-write` evens them out. If the clients speak HTTP, a service with \
             mode = \"http\" spreads each request."
        ]
    );
}

#[test]
fn concerns_are_sorted_by_urgency_without_duplicates() {
    let servers = json!([server("n1", "DOWN", refused()), server("n2", "UP", ok())]);
    let status = status(
        servers,
        json!({
            "problem": "no server claims to lead",
            "problems": ["the interface eth0 is down; `ip link set eth0 up`"],
            "overrides": [{ "pool": "kv", "server": "n2", "what": "weight 5" }],
        }),
    );
    assert_eq!(
        texts(&status),
        [
            "now: Clients cannot reach this balancer. The interface eth0 is down; `ip link set \
             eth0 up`.",
            "now: kv-write rejects new connections: kv has no leader. No server claims to lead. \
             lb uses a new leader as soon as there is one, but promotes no server. If the servers \
             elect it, check that most of them run and can reach each other. If the leader is a \
             server that the file does not name, add it, or set `discover`.",
            "soon: n1 of kv is DOWN: L4CON, Connection refused. No process listens at \
             10.0.0.1:8008: start the server, or check its log.",
            "note: kv/n2 has an override: weight 5. `lb clear kv/n2` removes it.",
        ]
    );
}

#[test]
fn the_fix_names_the_port_that_fails() {
    for code in ["L4CON", "L4TOUT"] {
        let mut servers = json!([
            server("n1", "DOWN", refused()),
            server("n2", "DOWN", refused())
        ]);
        servers[0]["check"]["code"] = code.into();
        servers[0]["check"]["only_service_port_fails"] = true.into();
        let texts = texts(&status(servers, json!({ "leader": "n3" })));
        let names = |name, words| {
            texts
                .iter()
                .any(|it| it.contains(name) && it.contains(words))
        };
        assert!(
            names("n1", "10.0.0.1:80 ") && !names("n1", ":8008"),
            "{texts:?}"
        );
        assert!(names(
            "n1",
            "`ufw limit` needs `check.service_port = false`"
        ));
        assert!(names("n2", ":8008") && !names("n2", "ufw"), "{texts:?}");
    }
}

#[test]
fn servers_with_the_same_problem_are_one_concern() {
    let mut servers: Vec<Value> = (1..=9)
        .map(|id| server(&format!("n{id}"), "DOWN", refused()))
        .collect();
    let changes = json!({ "leader": "n10" });
    assert_eq!(
        texts(&status(json!(servers), changes.clone())),
        [
            "soon: n1, n2, n3 and 6 more of kv are DOWN: L4CON. No process listens at \
             10.0.0.1:8008, 10.0.0.1:8008, 10.0.0.1:8008 and 6 more: start the servers, or check \
             their logs."
        ]
    );
    servers.truncate(2);
    servers[1]["check"]["code"] = "L4TOUT".into();
    assert_eq!(
        texts(&status(json!(servers), changes)),
        [
            "soon: n1 of kv is DOWN: L4CON, Connection refused. No process listens at \
             10.0.0.1:8008: start the server, or check its log.",
            "soon: n2 of kv is DOWN: L4TOUT, Connection refused. There is no answer from \
             10.0.0.1:8008: check that the host is up, that no firewall blocks the port, and \
             that the server does not hang. A server that hangs stops accepting connections when \
             its queue is full.",
        ]
    );
}

#[test]
fn every_check_code_has_its_own_fix() {
    let fixes = [
        ("L4CON", None, None, "No process listens at"),
        (
            "L4CON",
            Some("network"),
            None,
            "check the routes and the firewalls",
        ),
        ("L4TOUT", None, None, "There is no answer from"),
        ("L6RSP", None, None, "Its last check shows"),
        ("L6TOUT", None, None, "does not finish the TLS handshake"),
        ("L7TOUT", None, None, "does not answer"),
        ("L7RSP", Some("no-role"), None, "cannot serve in this state"),
        ("L7RSP", None, None, "send it the same request"),
        ("L7RSP", None, Some(403), "or `headers`"),
        ("L7STS", None, Some(401), "or `headers`"),
        ("L7RSP", None, Some(404), "does not know this path"),
    ];
    for (code, cause, http_status, fix) in fixes {
        let check = json!({
            "code": code, "cause": cause, "http_status": http_status,
            "detail": "", "took_ms": 1, "ago_ms": 1,
        });
        let mut servers = vec![server("n1", "DOWN", check)];
        for _ in 0..2 {
            let messages = texts(&status(json!(servers), json!({ "leader": "n9" })));
            assert!(
                messages.len() == 1 && messages[0].contains(fix),
                "{code}: {messages:?}"
            );
            servers.push(servers[0].clone());
        }
    }
}

#[test]
fn a_hanging_server_is_not_reported_as_a_network_problem() {
    let mut servers = json!([
        server("n1", "DOWN", refused()),
        server("n2", "DOWN", refused())
    ]);
    for server in servers.as_array_mut().unwrap() {
        server["check"]["code"] = "L4TOUT".into();
    }
    servers[0]["first_failure"] = refused();
    servers[0]["first_failure"]["code"] = "L7TOUT".into();
    let messages = texts(&status(servers, json!({ "leader": "n3" })));
    assert!(
        messages[0].starts_with("soon: n2 of kv is DOWN: L4TOUT, "),
        "{messages:?}"
    );
    assert_eq!(
        messages[1],
        "soon: n1 of kv is DOWN: L4TOUT, Connection refused; first failure: L7TOUT. At first, an \
         open connection got no answer, and now 10.0.0.1:8008 accepts none: either the host or its \
         network is down, or the server hangs with a full accept queue."
    );
}

#[test]
fn a_server_without_a_majority_is_not_reported_as_broken() {
    let mut servers = json!([server("n1", "DOWN", refused()), server("n2", "DOWN", ok())]);
    for (code, http_status, cause, is_healthy) in [
        ("L7STS", Some(503), Some("no-role"), true),
        ("L7STS", Some(403), Some("no-role"), false),
        ("L7RSP", Some(200), Some("no-role"), true),
        ("L7RSP", Some(503), Some("no-role"), false),
        ("L7RSP", None, None, false),
    ] {
        servers[1]["check"]["code"] = code.into();
        servers[1]["check"]["http_status"] = http_status.into();
        servers[1]["check"]["cause"] = cause.into();
        let mut status = status(servers.clone(), json!({}));
        status.pools[0].has_roles = true;
        let expected = "soon: n2 of kv answers, but reports no role. If its cluster votes, \
                        this is normal without a majority: fix the other servers first.";
        assert_eq!(
            texts(&status).last().unwrap() == expected,
            is_healthy,
            "{code} {http_status:?}"
        );
        status.pools[0].leader = Some("n3".into());
        assert!(!texts(&status).concat().contains("reports no role"));
    }
}

#[test]
fn a_lost_majority_is_one_message_with_its_effects_and_its_fix() {
    let no_role = json!({
        "code": "L7STS", "cause": "no-role", "http_status": 503, "detail": "", "took_ms": 1, "ago_ms": 1,
    });
    let servers = json!([
        server("n1", "DOWN", refused()),
        server("n2", "DOWN", refused()),
        server("n3", "DOWN", no_role),
    ]);
    let problem = "only 1 of 3 servers answers, which is no majority";
    let mut status = status(servers, json!({ "problem": problem }));
    status.pools[0].has_roles = true;
    status.pools[0].missing_voters = vec!["n1".into(), "n2".into()];
    status.services.push(ServiceStatus {
        name: "api".into(),
        mode: Mode::Http,
        ..status.services[0].clone()
    });
    let cause = "kv has no leader, and has lost its majority. Only 1 of 3 servers answers, which is no \
                 majority. n1 and n2 are DOWN: L4CON. No process listens at 10.0.0.1:8008 and \
                 10.0.0.1:8008: start the servers, or check their logs.";
    let effects = "kv-write rejects new connections; api rejects new requests";
    assert_eq!(texts(&status), [format!("now: {effects}: {cause}")]);
    assert_eq!(
        status.headline().unwrap(),
        "kv has no leader and no majority; n1 and n2 cannot serve"
    );
    status.services.clear();
    assert_eq!(texts(&status), [format!("soon: {cause}")]);
    // This is a second cause.
    let check = status.pools[0].servers[2].check.as_mut().unwrap();
    check.http_status = Some(403);
    assert!(texts(&status)[1].contains("expects credentials"));
}

#[test]
fn a_full_and_a_nearly_full_table_are_reported() {
    let status = status(json!([]), json!({ "leader": "n1" }));
    let summaries = |percent, refuses| {
        let concerns = status.concerns(&table(percent, refuses), &[], &[]);
        let summaries: Vec<String> = concerns.into_iter().map(|concern| concern.what).collect();
        summaries.join(" ")
    };
    assert_eq!(summaries(89, false), "");
    assert_eq!(summaries(90, false), "The connection table is 90 % full.");
    assert_eq!(
        summaries(100, true),
        "New connections are rejected: the connection table is full."
    );
    // The fix depends on whether the connections are open or closed.
    let fix = &status.concerns(&table(100, true), &[], &[])[0].mend;
    assert!(fix.contains("`source.connections`") && fix.contains("`source.rate`"));
}

#[test]
fn a_reached_limit_is_reported_while_connections_are_rejected() {
    let status = status(json!([]), json!({ "leader": "n1" }));
    let [before, after] = [5, 6].map(|packets| verdict_stats("service_full", packets));
    let concerns =
        |current| status.concerns(&table(0, false), &[current], std::slice::from_ref(&before));
    assert_eq!(concerns(before.clone()), []);
    assert_eq!(
        concerns(after)[0].what,
        "New connections are rejected: a service has reached its limit."
    );
}

#[test]
fn a_paused_service_is_shown_with_its_remaining_time() {
    let servers = json!([server("n1", "UP", ok())]);
    let mut status = status(servers, json!({ "problem": "no server claims to lead" }));
    let service = &mut status.services[0];
    (service.state, service.resumes_in_ms) = (ServiceState::Paused, Some(64_100));
    let texts = texts(&status);
    assert_eq!(
        texts[0],
        "soon: kv-write is paused for another 1m 5s: new connections wait. `lb resume kv-write` \
         ends the pause."
    );
    assert!(texts[1].starts_with("soon: kv has no leader."), "{texts:?}");
}

#[test]
fn the_fix_for_a_service_without_a_server_is_not_repeated() {
    let servers = json!([server("n1", "DOWN", refused())]);
    assert_eq!(
        texts(&status(
            servers,
            json!({ "problem": "no server claims to lead" })
        )),
        [
            "now: kv-write rejects new connections: no server of kv is UP. No process listens at \
             10.0.0.1:8008: start the server, or check its log."
        ]
    );
}

#[test]
fn servers_that_cannot_be_checked_are_reported_with_the_reason_and_not_as_down() {
    let reason = "lb has reached its limit of 256 open files; raise it (LimitNOFILE=)";
    let check = json!({ "code": "SOCKERR", "detail": reason, "took_ms": 0, "ago_ms": 1 });
    let servers = json!([
        server("n1", "UP", check.clone()),
        server("n2", "DOWN", check),
        server("n3", "UP", ok()),
    ]);
    let status = status(servers, json!({ "leader": "n1" }));
    assert_eq!(
        texts(&status),
        ["soon: lb cannot check n1 and n2 of kv: lb has reached its \
             limit of 256 open files; raise it (LimitNOFILE=). The cause is on this host, so \
             servers keep their state and their role."]
    );
}

#[test]
fn servers_without_a_first_check_are_reported_as_down() {
    let check = json!({ "code": "SOCKERR", "detail": "no CAs", "took_ms": 0, "ago_ms": 1 });
    let texts = texts(&status(json!([server("n1", "DOWN", check)]), json!({})));
    assert!(
        texts[1].ends_with("Servers are DOWN until their checks pass."),
        "{texts:?}"
    );
}

#[test]
fn the_effects_of_an_interface_that_is_down_are_not_reported() {
    let problem = "the interface eth0 is down";
    let check = json!({ "code": "SOCKERR", "detail": problem, "took_ms": 0, "ago_ms": 1 });
    let mut server = server("n1", "UP", check);
    server["unreachable"] = "the host has no route to it".into();
    assert_eq!(
        texts(&status(json!([server]), json!({ "problems": [problem] }))),
        ["now: Clients cannot reach this balancer. The interface eth0 is down."]
    );
}

#[test]
fn a_follower_that_is_down_is_only_a_problem_without_a_leader() {
    for (http_status, fix) in [(404, "does not know this path"), (429, "does not lead")] {
        let check = json!({
            "code": "L7STS", "cause": "not-leader", "http_status": http_status,
            "detail": "", "took_ms": 1, "ago_ms": 1,
        });
        let servers = json!([server("n2", "DOWN", check)]);
        let healthy = texts(&status(servers.clone(), json!({ "leader": "n1" }))).concat();
        assert!(
            healthy.starts_with("note: n2 of kv is a follower."),
            "{healthy}"
        );
        let broken = texts(&status(servers, json!({}))).concat();
        assert!(
            broken.starts_with("now: ") && broken.contains(fix),
            "{broken}"
        );
    }
}

#[test]
fn the_remaining_connections_of_a_wildcard_are_one_warning_unless_they_are_harmless() {
    for (is_harmless, start) in [
        (true, "note: kv/n2 keeps 4 connections of read."),
        (
            false,
            "soon: kv/n2 no longer suits read, but keeps 4 connections",
        ),
    ] {
        let moving = ["read", "read@127.0.0.1"].map(|service| {
            json!({
                "id": 1, "service": service, "pool": "kv", "server": "n2",
                "connections": 2, "sessions": {}, "is_harmless": is_harmless,
            })
        });
        let texts = texts(&status(
            json!([]),
            json!({ "leader": "n1", "moving": moving }),
        ));
        assert!(texts.len() == 1 && texts[0].starts_with(start), "{texts:?}");
    }
}

#[test]
fn the_headline_groups_servers_by_their_problem_and_accepts_codes_of_later_releases() {
    let down = |name, code: &str| {
        let check = json!({ "code": code, "detail": "", "took_ms": 1, "ago_ms": 1 });
        server(name, "DOWN", check)
    };
    let servers = json!([
        server("n1", "UP", ok()),
        down("n2", "L4TOUT"),
        down("n3", "L6RSP"),
        down("n4", "L7TOUT"),
        down("n5", "L7NEW"),
    ]);
    let mut status = status(servers, json!({}));
    status.pools[0].has_roles = true;
    assert_eq!(
        status.headline().unwrap(),
        "kv has no leader; n3 cannot be checked; n5 cannot serve; n2 and n4 do not answer"
    );
}
