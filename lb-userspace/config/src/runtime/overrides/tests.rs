//! Tests for overrides.

use super::*;
use crate::model::{ResolvedAddresses, ResolvedHosts};

const FILE: &str = r#"
    [pool.kv]
    check = { type = "tcp" }
    server = [
        { name = "n1", address = "10.0.0.11:80" },
        { name = "n2", address = "10.0.0.12:80", weight = 3 },
    ]
    [service.s]
    listen = "10.0.0.100:80"
    pool = "kv"
    route = "any"
"#;

fn file() -> Config {
    Config::parse(FILE).unwrap()
}

fn clock() -> Clock {
    Clock::for_test()
}

fn name(server: &str) -> ServerKey {
    ("kv".into(), server.into())
}

fn weight(server: &str, weight: u32) -> Change {
    let (pool, server) = name(server);
    Change::Weight {
        pool,
        server,
        weight,
    }
}

fn state(server: &str, state: AdminState) -> Change {
    let (pool, server) = name(server);
    Change::State {
        pool,
        server,
        state,
        deadline_ms: Some(5000),
    }
}

fn add(server: &str, address: &str) -> Change {
    let (pool, server) = name(server);
    Change::Add {
        pool,
        server,
        address: address.parse().unwrap(),
        weight: Some(2),
        check_port: Some(81),
        max_connections: None,
    }
}

fn remove(server: &str) -> Change {
    let (pool, server) = name(server);
    Change::Remove { pool, server }
}

fn clear(server: Option<&str>) -> Change {
    Change::Clear {
        pool: server.map(|_| "kv".into()),
        server: server.map(ServerName::from),
    }
}

fn overrides_with(changes: impl IntoIterator<Item = Change>) -> Overrides {
    let mut overrides = Overrides::default();
    for change in changes {
        overrides.apply_change(&file(), change, clock()).unwrap();
    }
    overrides
}

fn describe(overrides: &Overrides) -> Vec<String> {
    let all = overrides.iter();
    all.map(|((pool, server), server_override)| format!("{pool}/{server}: {server_override}"))
        .collect()
}

#[test]
fn overrides_change_the_configuration() {
    let overrides = overrides_with([
        weight("n1", 5),
        state("n1", AdminState::Drain),
        state("n2", AdminState::Maint),
        add("n3", "10.0.0.13:80"),
    ]);
    let clock = clock();
    let config = overrides.apply(&file(), clock);
    let [n1, n2, n3] = &config.pools["kv"].servers[..] else {
        panic!("not three servers");
    };
    assert_eq!((n1.weight, n2.weight, n3.weight), (5, 3, 2));
    let Drain { since, deadline } = n1.drain.unwrap();
    assert!(since <= clock.now && clock.now - since < Duration::from_secs(60));
    assert_eq!(deadline, Some(Duration::from_secs(5)));
    let states = [n1, n2, n3].map(|server| server.admin);
    assert_eq!(
        states,
        [AdminState::Drain, AdminState::Maint, AdminState::Ready]
    );
    assert_eq!(n3.check_address.to_string(), "10.0.0.13:81");
    let expected = [
        "kv/n1: weight 5, drain within 5s",
        "kv/n2: maint",
        "kv/n3: added, 10.0.0.13:80, weight 2",
    ];
    assert_eq!(describe(&overrides), expected);
    let json = serde_json::to_string(&overrides).unwrap();
    let read: Overrides = serde_json::from_str(&json).unwrap();
    assert_eq!(read, overrides, "{json}");
}

#[test]
fn clear_restores_the_settings_of_the_file() {
    let all = [
        weight("n1", 5),
        state("n1", AdminState::Maint),
        remove("n2"),
        add("n3", "10.0.0.13:80"),
    ];
    for changes in [
        vec![clear(None)],
        vec![clear(Some("n1")), clear(Some("n2")), clear(Some("n3"))],
    ] {
        let mut overrides = overrides_with(all.clone());
        assert_eq!(
            overrides.apply(&file(), clock()).pools["kv"].servers.len(),
            2
        );
        for change in changes {
            overrides.apply_change(&file(), change, clock()).unwrap();
        }
        assert!(overrides.is_empty());
        assert_eq!(overrides.apply(&file(), clock()), file());
    }
    // `ready` only removes the state.
    let overrides = overrides_with([
        weight("n1", 5),
        state("n1", AdminState::Maint),
        state("n1", AdminState::Ready),
    ]);
    assert_eq!(describe(&overrides), ["kv/n1: weight 5"]);
    // Removing an added server removes its override.
    assert!(overrides_with([add("n3", "10.0.0.13:80"), remove("n3")]).is_empty());
}

#[test]
fn the_weight_of_the_file_removes_the_override_of_the_weight() {
    assert!(overrides_with([weight("n2", 5), weight("n2", 3)]).is_empty());
    let maint = state("n2", AdminState::Maint);
    let overrides = overrides_with([maint, weight("n2", 5), weight("n2", 3)]);
    assert_eq!(describe(&overrides), ["kv/n2: maint"]);
    // An added server has no weight in the file.
    let mut overrides = overrides_with([add("n3", "db.example:80")]);
    let before = overrides.clone();
    let file = overrides.add_host_names(&file());
    let addresses = ResolvedAddresses::default().update(&["10.0.0.13:80".parse().unwrap()].into());
    let host = file.pools["kv"].host_servers[0].host.clone();
    let file = file.resolve_hosts(&[(host, addresses)].into());
    overrides
        .apply_change(&file, weight("n3", 2), clock())
        .unwrap();
    assert_eq!(overrides, before);
}

#[test]
fn invalid_overrides_are_rejected() {
    let error_of = |before: &[Change], change: Change| {
        let mut overrides = overrides_with(before.iter().cloned());
        let unchanged = overrides.clone();
        let error = overrides
            .apply_change(&file(), change, clock())
            .unwrap_err();
        assert_eq!(overrides, unchanged);
        error
    };
    let table = [
        (weight("n9", 1), "pool kv has no server n9; known: n1, n2"),
        (weight("n1", 257), "weight: 257 is out of range"),
        (add("n1", "10.0.0.13:80"), "already has a server n1"),
        (
            add("n3", "10.0.0.11:80"),
            "server n1 of pool kv already has the address 10.0.0.11:80",
        ),
        (
            add("n3", "10.0.0.100:81"),
            "10.0.0.100 is the VIP of service s",
        ),
        (
            add("n3", "[fd00::1]:80"),
            "which has another address family",
        ),
        (add("n3", "127.0.0.1:80"), "is a loopback address"),
        (add("-3", "10.0.0.13:80"), "-3"),
        (remove("n9"), "pool kv has no server n9"),
        (clear(Some("n9")), "pool kv has no server n9"),
    ];
    for (change, reason) in table {
        let error = error_of(&[], change);
        assert!(error.contains(reason), "{error}");
    }
    let last = error_of(&[remove("n1")], remove("n2"));
    assert!(last.contains("the last server of its pool"), "{last}");
    let removed = error_of(&[remove("n1")], add("n1", "10.0.0.13:80"));
    assert!(removed.contains("`lb clear kv/n1`"), "{removed}");
    let earlier_changes = [remove("n1"), add("n3", "10.0.0.11:80")];
    let address_error = error_of(&earlier_changes, clear(Some("n1")));
    assert!(
        address_error.contains("kv/n3 would not be valid any more"),
        "{address_error}"
    );
}

#[test]
fn overrides_that_do_not_fit_a_new_file_are_removed() {
    let all = [
        weight("n1", 5),
        weight("n2", 5),
        add("n3", "10.0.0.13:80"),
        add("n4", "10.0.0.14:80"),
    ];
    let mut overrides = overrides_with(all);
    let new_file = FILE
        .replace("\"n2\"", "\"n4\"")
        .replace("10.0.0.12", "10.0.0.13");
    let removed = overrides.remove_invalid(&Config::parse(&new_file).unwrap());
    let names: Vec<&str> = removed.iter().map(|((_, name), _)| name.as_str()).collect();
    assert_eq!(names, ["n2", "n3", "n4"], "{removed:?}");
    assert_eq!(describe(&overrides), ["kv/n1: weight 5"]);
    assert_eq!(overrides.remove_invalid(&file()), []);
}

#[test]
fn an_added_server_may_have_a_host_name() {
    let mut overrides = overrides_with([add("db", "DB.example:80")]);
    assert_eq!(
        describe(&overrides),
        ["kv/db: added, db.example:80, weight 2"]
    );
    let json = serde_json::to_string(&overrides).unwrap();
    assert_eq!(
        serde_json::from_str::<Overrides>(&json).unwrap(),
        overrides,
        "{json}"
    );
    let with_host_names = overrides.add_host_names(&file());
    let found = ["10.0.0.13:80", "10.0.0.14:80"].map(|address| address.parse().unwrap());
    let addresses = ResolvedAddresses::default().update(&found.into());
    let answers = ResolvedHosts::from([(
        with_host_names.pools["kv"].host_servers[0].host.clone(),
        addresses,
    )]);
    let base = with_host_names.resolve_hosts(&answers);
    assert_eq!(overrides.clone().remove_invalid(&base), []);
    let config = overrides.apply(&base, clock());
    let servers = config.pools["kv"].servers.iter();
    let servers: Vec<String> = servers
        .map(|server| format!("{} {} {}", server.name, server.check_address, server.weight))
        .collect();
    let expected = [
        "n1 10.0.0.11:80 1",
        "n2 10.0.0.12:80 3",
        "db 10.0.0.13:81 2",
        "db.2 10.0.0.14:81 2",
    ];
    assert_eq!(servers, expected);
    for (change, reason) in [
        (add("db", "other.example:80"), "already has a server db"),
        (
            add("n3", "db.example:80"),
            "server db of pool kv already has the address db.example:80",
        ),
    ] {
        let error = overrides.apply_change(&base, change, clock()).unwrap_err();
        assert!(error.contains(reason), "{error}");
    }
    // An unresolved server can be removed, too.
    overrides
        .apply_change(&with_host_names, remove("db"), clock())
        .unwrap();
    assert!(overrides.is_empty());
}

#[test]
fn a_step_of_the_system_clock_does_not_move_the_start_of_a_drain() {
    let (start, time) = (clock(), Duration::from_secs(7));
    let mut drained = Overrides::default();
    let change = state("n1", AdminState::Drain);
    drained.apply_change(&file(), change, start).unwrap();
    let current = serde_json::to_string(&drained).unwrap();
    // `overrides.json` of 27bc59c4.
    let released = r#"[{"pool": "kv", "server": "n1",
        "state": {"drain": {"since_unix_ms": 1800000000000, "deadline_ms": null}}}]"#;
    for (json, step_before_load) in [(&current[..], 1), (&current, -1), (released, 0)] {
        let mut overrides: Overrides = serde_json::from_str(json).unwrap();
        overrides.anchor(start.after(time).stepped(step_before_load));
        for hours in [-2, 2] {
            let config = overrides.apply(&file(), start.after(time * 2).stepped(hours));
            let drain = config.pools["kv"].servers[0].drain.unwrap();
            assert_eq!(drain.since, start.now, "{json}");
        }
    }
}
