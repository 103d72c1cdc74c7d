//! Tests what the import concludes about a cluster, and that scripts for HAProxy keep their effect.

use lb_config::{AdminState, Config, ConnectionAction, Evidence, Route, UncheckedTimeout};
use lb_import::{ImportOptions, ImportResult, InputFile, import};

const SOCKET: &str = "global\n stats socket /run/a.sock level admin\n";

fn convert_with(text: &str, options: &ImportOptions) -> (Config, ImportResult) {
    let input = InputFile {
        path: "a".into(),
        bytes: text.into(),
    };
    let result = import(vec![input], options).unwrap();
    let config = Config::parse(&result.text);
    (
        config.unwrap_or_else(|problems| panic!("{problems:?}\n{}", result.text)),
        result,
    )
}

fn convert(text: &str, improve: bool) -> (Config, ImportResult) {
    convert_with(
        text,
        &ImportOptions {
            improve,
            ..ImportOptions::default()
        },
    )
}

/// Returns a section with two servers.
fn section(lines: &str) -> String {
    format!("{lines}\n server a 10.0.0.1:81 check\n server b 10.0.0.2:81 check\n")
}

fn patroni(name: &str, port: u16, options: &str) -> String {
    section(&format!(
        "listen {name}\n bind :{port}\n option httpchk /{name}\n default-server port 8008 {options}"
    ))
}

#[test]
fn a_separate_pool_for_replicas_recognizes_the_leader() {
    for (global, options) in [(SOCKET, ""), ("", "maxconn 9")] {
        let text = global.to_owned() + &patroni("primary", 1, "") + &patroni("replica", 2, options);
        for improve in [false, true] {
            let (config, _) = convert(&text, improve);
            assert!(config.pools["replica"].role.is_some());
            assert_eq!(config.services["replica"].route, Route::Replicas);
        }
    }
}

#[test]
fn improving_keeps_the_sessions_that_disable_server_keeps() {
    for (global, options, expected) in [
        (SOCKET, "", Some(ConnectionAction::Keep)),
        (SOCKET, "on-marked-down shutdown-sessions", None),
        ("", "", None),
    ] {
        let (config, _) = convert(&(global.to_owned() + &patroni("primary", 1, options)), true);
        let service = &config.services["primary"];
        assert_eq!(
            (service.on_down, service.on_change),
            (expected, ConnectionAction::Reset)
        );
    }
}

#[test]
fn servers_without_clients_are_imported() {
    let lines = "listen db\n bind :1\n server placeholder 10.0.0.1:81 disabled
        server c 10.0.0.3:81 check disabled\n server d 10.0.0.4:81 check weight 0";
    let (config, _) = convert(&section(lines), false);
    let servers = config.pools["db"].servers.iter();
    assert_eq!(
        Vec::from_iter(servers.map(|it| (it.name.as_str(), it.disabled, it.weight))),
        [
            ("c", true, 1),
            ("d", false, 0),
            ("a", false, 1),
            ("b", false, 1)
        ]
    );
}

#[test]
fn a_tracked_section_without_clients_passes_on_its_state_but_no_commands() {
    let text = "backend checks\n server a 10.0.0.1:81 check disabled
        listen db\n bind :1\n server x 10.0.0.1:82 track checks/a\n";
    let (config, result) = convert(&format!("{SOCKET}{text}"), false);
    assert_eq!(config.pools["db"].servers[0].admin, AdminState::Maint);
    assert!(result.text.contains("Let the scripts name db/SERVER"));
    let dangling = result.text.replace("disabled = true", "track = 'checks/a'");
    assert!(
        Config::parse(&dangling).unwrap_err()[0]
            .message
            .contains("cannot track")
    );
}

#[test]
fn comments_have_no_marks_of_the_manual() {
    let tables: toml::Table = include_str!("../directives.toml").parse().unwrap();
    for row in tables.values().flat_map(|rows| rows.as_array().unwrap()) {
        let text = |key| {
            row.get(key)
                .and_then(toml::Value::as_str)
                .unwrap_or_default()
        };
        assert!(
            text("effect") == "converted" || !text("remark").contains("**"),
            "{row}"
        );
    }
}

#[test]
fn keepalives_select_the_proxy() {
    let haproxy = |lines| section(&format!("listen db\n bind :1\n {lines}"));
    let nginx = |lines| format!("stream {{ server {{ {lines}; proxy_pass 10.0.0.1:81; }} }}");
    for (text, is_proxied) in [
        (haproxy("option tcpka"), true),
        (haproxy("option clitcpka"), true),
        (haproxy("option srvtcpka"), true),
        (haproxy("option srvtcpka\n no option srvtcpka"), false),
        (haproxy("option tcpka\n timeout client 50s"), false),
        (nginx("listen 1 so_keepalive=on"), true),
        (nginx("listen 1 so_keepalive=off"), false),
        (nginx("listen 1; proxy_socket_keepalive on"), true),
    ] {
        let (config, result) = convert(&text, false);
        let mode = config.services.values().next().unwrap().mode;
        assert_eq!(mode == lb_config::Mode::Proxy, is_proxied, "{text}");
        assert_eq!(result.warnings, []);
    }
}

#[test]
fn a_leader_check_is_recognized_or_can_be_declared() {
    let declared = ImportOptions {
        leader_checks: vec!["db".to_owned()],
        ..ImportOptions::default()
    };
    for (check, is_known) in [
        (
            "tcp-check\n tcp-check expect string 'master is running'",
            true,
        ),
        ("tcp-check\n tcp-check expect string 'is running'", false),
        ("httpchk /v1/sys/health", true),
        ("httpchk /v1/sys/health?standbyok=true", false),
        (
            "httpchk /v1/sys/health\n http-check expect status 200,429",
            false,
        ),
        ("httpchk /api/leader-check", true),
        (
            "httpchk GET /ws/v1/cluster/info\n http-check expect string ACTIVE",
            true,
        ),
        ("httpchk GET /ws/v1/cluster/info", false),
        ("httpchk GET /\n http-check expect status 200", false),
    ] {
        let text = section(&format!("listen db\n bind :1\n option {check}"));
        let (config, result) = convert(&text, true);
        let (service, remarks) = (&config.services["db"], result.remarks.concat());
        assert_eq!(service.route == Route::Leader, is_known, "{check}");
        assert_eq!(
            service.on_change == ConnectionAction::Reset,
            is_known,
            "{check}"
        );
        assert_eq!(remarks.contains("--leader-check db"), !is_known, "{check}");
        assert!(remarks.contains("Its system is unknown"));
        assert_eq!(
            convert_with(&text, &declared).0.services["db"].route,
            Route::Leader
        );
    }
    for (name, expected) in [("db", "must expect a text"), ("other", "no pool")] {
        let (_, result) = convert_with(&section(&format!("listen {name}\n bind :1")), &declared);
        assert!(result.warnings[0].message.contains(expected));
    }
}

#[test]
fn a_check_of_keepalived_can_be_declared() {
    let text = "virtual_server 10.0.0.9 80 {\n real_server 10.0.0.1 80 {\n HTTP_GET {\n }\n }\n}\n";
    let options = ImportOptions {
        leader_checks: convert(text, false)
            .0
            .pools
            .keys()
            .map(ToString::to_string)
            .collect(),
        ..ImportOptions::default()
    };
    let (config, _) = convert_with(text, &options);
    assert_eq!(
        config.services.values().next().unwrap().route,
        Route::Leader
    );
}

#[test]
fn the_votes_of_sentinels_name_the_primary() {
    let votes = r"backend votes
        option tcp-check
        tcp-check send SENTINEL\ get-master-addr-by-name\ cache\r\n
        tcp-check expect string 10.0.0.1";
    let redis = r"listen db
        bind :1
        option tcp-check
        tcp-check send info\ replication\r\n
        tcp-check expect string role:master
        use-server a if { srv_is_up(a) } { nbsrv(votes) ge 2 }";
    for improve in [false, true] {
        let (_, result) = convert(&(section(votes) + &section(redis)), improve);
        assert!(result.text.contains("sentinel = \"cache\""));
        assert!(
            result.warnings.iter().all(|it| it.is_minor),
            "{}",
            result.text
        );
    }
}

#[test]
fn lagging_servers_are_the_last_resort_if_a_fallback_accepts_them() {
    for (rule, default) in [
        ("stale if { nbsrv(fresh) lt 2 }", "fresh"),
        ("stale if { nbsrv(fresh) le 1 }", "fresh"),
        ("fresh if { nbsrv(fresh) ge 2 }", "stale"),
    ] {
        for (fresh, stale, is_kept) in [
            ("/low-lag", "/any-lag", true),
            ("/replica?lag=1MB", "/replica", true),
            ("/low-lag", "/other\n http-check expect string ok", false),
        ] {
            let text =
                format!("frontend f\n bind :1\n use_backend {rule}\n default_backend {default}\n")
                    + &section(&format!("backend fresh\n option httpchk {fresh}"))
                    + &section(&format!("backend stale\n option httpchk {stale}"));
            let (config, result) = convert(&text, false);
            assert_eq!(
                config.pools["fresh"].check.last_resort_path.as_deref() == Some(stale),
                is_kept,
                "{text}"
            );
            assert_eq!(result.text.contains("clients are refused"), !is_kept);
            assert!(result.warnings[0].message.contains("does not count"));
            let backends = result.running.backends.values().flatten();
            assert_eq!(
                Vec::from_iter(backends.map(|it| (&*it.name, it.servers_min))),
                [("fresh", 2), ("stale", 1)]
            );
        }
    }
}

#[test]
fn a_fallback_with_more_servers_adds_them_as_backups() {
    let own =
        "listen db\n bind :1\n use_backend all if { nbsrv eq 0 }\n server a 10.0.0.1:81 check\n";
    let text = own.to_owned() + &section("backend all");
    let (config, _) = convert(&text, false);
    assert_eq!(
        Vec::from_iter(config.pools["db"].servers.iter().map(|it| it.backup)),
        [false, true]
    );
    let (_, by_client) = convert(&text.replace("nbsrv eq 0", "src 10.0.0.7"), false);
    assert!(by_client.running.backends.is_empty());
}

fn tcp_check(steps: &str) -> String {
    section(&format!("listen db\n bind :1\n option tcp-check\n{steps}"))
}

const REDIS_ROLE: &str =
    " tcp-check send \"info replication\\r\\n\"\n tcp-check expect string role:master\n";

/// The user `pg`, `select pg_is_in_recovery();`, and a row with `f`.
const POSTGRES_ROLE: &str = " tcp-check send-binary 0000001100030000757365720070670000
    tcp-check send-binary 510000002073656c6563742070675f69735f696e5f7265636f7665727928293b00
    tcp-check expect binary 440000000b00010000000166\n";

#[test]
fn without_timelines_two_primaries_of_postgresql_get_no_writes() {
    for (improve, expected) in [(false, Evidence::Election), (true, Evidence::Claim)] {
        let (config, result) = convert(&tcp_check(POSTGRES_ROLE), improve);
        let role = config.pools["db"].role.as_ref().unwrap();
        assert_eq!(role.evidence, expected, "{}", result.text);
    }
}

#[test]
fn a_limit_of_lag_that_the_original_lacks_does_not_stop_all_reads() {
    // A row with `t`.
    let replica = POSTGRES_ROLE.replace("0166\n", "0174\n");
    let readers = section(&format!(
        "listen read\n bind :2\n option tcp-check\n{replica}"
    ));
    let text = tcp_check(POSTGRES_ROLE) + &readers;
    for (improve, expected) in [(false, Route::Replicas), (true, Route::ReplicasFirst)] {
        let (config, result) = convert(&text, improve);
        assert_eq!(config.services["read"].route, expected, "{}", result.text);
        // Without `--improve`, the advice names it.
        assert!(result.text.contains("route = \"replicas-first\""));
    }
}

#[test]
fn a_pool_of_redis_follows_its_sentinels() {
    // The options decide whether the file is shorter with `system`.
    for options in ["", " default-server inter 250ms rise 1\n", " retries 0\n"] {
        for improve in [false, true] {
            let (config, result) = convert(&tcp_check(&format!("{options}{REDIS_ROLE}")), improve);
            let role = config.pools["db"].role.as_ref().unwrap();
            assert!(role.sentinel.is_some(), "{}", result.text);
            assert!(!result.text.contains("Not protected"), "{}", result.text);
        }
    }
}

#[test]
fn a_protection_that_the_check_cannot_give_is_named() {
    // Without an expected answer to AUTH, the check is imported as bytes.
    let redis = format!(" tcp-check send \"AUTH a\\r\\n\"\n{REDIS_ROLE}");
    for (steps, missing) in [
        (redis.as_str(), "Sentinels are not followed"),
        (POSTGRES_ROLE, "timelines are not compared"),
    ] {
        let (_, result) = convert(&tcp_check(steps), false);
        assert!(result.remarks.concat().contains(missing), "{}", result.text);
        assert!(result.text.contains(missing));
    }
    // The timeline is in the system's query.
    let (_, improved) = convert(&tcp_check(POSTGRES_ROLE), true);
    for text in ["Not protected", "query", "pointer"] {
        assert!(!improved.text.contains(text), "{}", improved.text);
    }
}

#[test]
fn failed_checks_are_spaced_unless_the_system_sets_the_timing() {
    for improve in [false, true] {
        let (config, _) = convert(&patroni("primary", 1, ""), improve);
        assert_eq!(config.pools["primary"].check.space_failures, !improve);
    }
}

#[test]
fn a_pool_of_redis_recognizes_the_second_address_of_a_server() {
    let ping = " tcp-check send PING\\r\\n\n tcp-check expect string +PONG\n";
    for (steps, first_query) in [("", "INFO replication"), (ping, "PING")] {
        for improve in [false, true] {
            let (config, result) = convert(&tcp_check(&format!("{steps}{REDIS_ROLE}")), improve);
            let pool = config.pools.values().next().unwrap();
            let lb_config::CheckKind::Query { query, .. } = &pool.check.kind else {
                panic!("{}", result.text);
            };
            assert_eq!(query[0], first_query);
            assert!(query.contains(&"INFO server".to_owned()), "{query:?}");
            assert!(pool.identity.as_ref().unwrap().server.is_some());
        }
    }
}

#[test]
fn a_wildcard_keeps_its_public_clients() {
    let file = |rule: &str| patroni("primary", 5000, "") + rule;
    for rule in ["", "tcp-request connection reject if { src 10.9.0.0/16 }"] {
        let (_, open) = convert(&file(rule), true);
        assert!(open.text.contains("allow = \"all\""), "{}", open.text);
    }
    for text in [
        file("tcp-request connection reject unless { src 10.9.0.0/16 }"),
        file("").replace(":5000", ":5000 accept-proxy"),
        file("").replace(":5000", "10.0.0.9:5000"),
        section("listen a\n bind :80"),
    ] {
        let (_, result) = convert(&text, true);
        assert!(!result.text.contains("\"all\""), "{}", result.text);
    }
}

#[test]
fn rejected_checks_only_keep_the_leader_if_haproxy_would_go_on() {
    let tls = "check-ssl verify required ca-file /ca.pem";
    let redis = section(
        "listen redis\n bind :6379\n option tcp-check\n tcp-check send AUTH\\ a\\r\\n
        tcp-check expect string +OK\n tcp-check send info\\ replication\\r\\n
        tcp-check expect string role:master",
    );
    for (text, goes_on) in [
        (redis, false),
        (patroni("primary", 1, tls), true),
        (
            patroni("primary", 1, &format!("{tls} verifyhost db")),
            false,
        ),
    ] {
        for improve in [false, true] {
            let (config, result) = convert(&text, improve);
            let limit = config
                .pools
                .values()
                .next()
                .unwrap()
                .check
                .unchecked_timeout;
            assert_eq!(limit == UncheckedTimeout::Off, goes_on, "{}", result.text);
        }
    }
}
