//! Tests `system`, and the short forms of servers and listeners.

use std::collections::BTreeMap;
use std::fs;
use std::time::Duration;

use lb_config::{Algorithm, Config, HostLookups, Regex, Route, System};
use serde_json::json;

fn text(pool: &str, service: &str) -> String {
    format!(
        "[pool.db]\n{pool}\n\
         [service.write]\nlisten = \"*:5000\"\npool = \"db\"\nroute = \"leader\"\n{service}"
    )
}

fn parse(system: &str, pool: &str, service: &str) -> Config {
    let pool = format!("system = {system:?}\nserver = [\"10.0.0.1\", \"db2\"]\n{pool}");
    Config::parse(&text(&pool, service)).unwrap_or_else(|problems| panic!("{system}: {problems:?}"))
}

#[test]
fn each_system_expands_to_a_file_with_the_same_meaning() {
    for system in System::all() {
        let route = match system.pool.contains_key("role") || !system.route.is_empty() {
            true => "leader",
            false => "any",
        };
        let pool = format!(
            "system = {:?}\nserver = [\"10.0.0.1\", \"db2\"]",
            system.name
        );
        let config = Config::parse(&text(&pool, "").replace("leader", route));
        let config = config.unwrap_or_else(|problems| panic!("{}: {problems:?}", system.name));
        let printed = config.to_string();
        assert!(!printed.contains("\nsystem ="), "{printed}");
        assert_eq!(Config::parse(&printed), Ok(config), "{printed}");
        assert!(!system.title.is_empty() && system.port().is_some());
        if let Some(search) = &system.init.members {
            Regex::new(&search.regex).unwrap();
        }
        for alias in &system.aliases {
            assert_eq!(System::find(alias).unwrap().name, system.name);
        }
    }
}

#[test]
fn the_time_without_checks_is_limited_if_a_replaced_leader_can_acknowledge_writes() {
    use lb_config::UncheckedTimeout::{After, Off};
    let timeout = |system, keys| parse(system, keys, "").pools["db"].check.unchecked_timeout;
    for system in System::all() {
        let name = system.name.as_str();
        let expected = match name {
            _ if !system.pool.contains_key("role") => continue,
            "mysql" | "patroni" | "postgresql" | "redis" => After(Duration::from_mins(10)),
            _ => Off,
        };
        assert_eq!(timeout(name, ""), expected, "{name}");
        assert_eq!(timeout(name, "check.unchecked_timeout = 'off'"), Off);
        let own = timeout(name, "check.unchecked_timeout = '5s'");
        assert_eq!(own, After(Duration::from_secs(5)), "{name}");
    }
}

#[test]
fn a_single_pointer_to_the_members_is_printed_as_a_string() {
    for (system, line) in [
        ("patroni", r#"list = "/members""#),
        ("consul", r#"list = """#),
        ("mongodb", r#"list = ["/hosts", "/passives"]"#),
    ] {
        let printed = parse(system, "", "").to_string();
        assert!(printed.contains(line), "{system}: {printed}");
    }
}

/// Returns `read_paths` and `write_paths` of a service in the mode `http`.
fn http_paths(system: &str, keys: &str) -> (Vec<String>, Vec<String>) {
    // Without `server_port`, the mode rejects a pool whose checks need TLS.
    let keys = format!("mode = \"http\"\nserver_port = 80\n{keys}");
    let config = parse(system, "", &keys);
    let service = config.services.values().next().unwrap();
    (service.read_paths.clone(), service.write_paths.clone())
}

#[test]
fn a_system_with_an_http_api_names_its_reads() {
    for (system, reads, writes) in [
        ("consul", &[][..], &["/v1/agent", "/v1/event"][..]),
        ("nomad", &[], &["/"]),
        ("vault", &[], &["/"]),
        ("rqlite", &["/db/query"], &["/status", "/debug"]),
        ("raft", &[], &[]),
        ("raft-node", &[], &[]),
        ("d-engine", &[], &[]),
    ] {
        let (read_paths, write_paths) = http_paths(system, "");
        assert_eq!(read_paths, reads, "{system}");
        assert_eq!(write_paths, writes, "{system}");
    }
    let (_, own) = http_paths("nomad", "write_paths = \"/v1/client\"");
    assert_eq!(own, ["/v1/client"]);

    // Only the checks of Patroni speak HTTP, and not its clients.
    for system in System::all().iter().filter(|it| it.name != "patroni") {
        let check = system.pool.get("check").and_then(|it| it.get("type"));
        let speaks_http = matches!(check.and_then(|it| it.as_str()), Some("http" | "https"));
        let has_table = system.text.contains("\n[http]\n#");
        assert_eq!(has_table, speaks_http, "{}", system.name);
    }
}

#[test]
fn only_a_redirect_of_vault_is_no_refusal() {
    for (system, expected) in [("vault", false), ("openbao", false), ("raft", true)] {
        let config = parse(system, "", "mode = \"http\"\nserver_port = 80");
        let service = config.services.values().next().unwrap();
        assert_eq!(service.redirect_is_refusal, expected, "{system}");
    }
}

#[test]
fn only_known_servers_share_connections_after_a_body() {
    let known = ["consul", "etcd", "nomad", "raft-node", "rqlite", "vault"];
    for system in known.into_iter().chain(["raft", "d-engine"]) {
        let config = parse(system, "", "mode = \"http\"\nserver_port = 80");
        let service = config.services.values().next().unwrap();
        assert_eq!(
            service.server_reads_bodies,
            known.contains(&system),
            "{system}"
        );
    }
}

#[test]
fn the_reads_of_etcd_are_the_same_in_grpc_and_json() {
    let (reads, _) = http_paths("etcd", "");
    let is_read = |path: &str| {
        let mut prefixes = reads.iter();
        prefixes.any(|prefix| format!("{path}/").starts_with(&format!("{prefix}/")))
    };
    for (method, path, expected) in [
        ("KV/Range", "kv/range", true),
        ("Watch/Watch", "watch", true),
        ("Lease/LeaseTimeToLive", "lease/timetolive", true),
        ("KV/Put", "kv/put", false),
        ("KV/DeleteRange", "kv/deleterange", false),
        ("KV/Txn", "kv/txn", false),
        ("Lease/LeaseKeepAlive", "lease/keepalive", false),
        ("Lease/LeaseRevoke", "kv/lease/revoke", false),
        ("Auth/Authenticate", "auth/authenticate", false),
        // `etcdctl move-leader` needs an endpoint whose status is that of the leader.
        ("Maintenance/Status", "maintenance/status", false),
    ] {
        for path in [format!("/etcdserverpb.{method}"), format!("/v3/{path}")] {
            assert_eq!(is_read(&path), expected, "{path}");
        }
    }
    assert!(is_read("/v3electionpb.Election/Observe") && is_read("/v3/election/observe"));
    assert!(!is_read("/v3electionpb.Election/Campaign") && !is_read("/v3lockpb.Lock/Lock"));
}

#[test]
fn the_manual_lists_each_system() {
    let manual = include_str!("../../../docs/reference/systems.md");
    for system in System::all() {
        let row = format!("| `{}` |", system.name);
        assert!(manual.contains(&row), "{row}");
    }
}

/// The chart cannot read the files of the systems, because Helm only reads files inside of a chart.
#[test]
fn the_helm_chart_lists_each_system_and_alias_with_its_port() {
    let mut ports = BTreeMap::new();
    for system in System::all() {
        for name in system.aliases.iter().chain([&system.name]) {
            ports.insert(name.as_str(), system.port().unwrap());
        }
    }

    let file = include_str!("../../../deploy/helm/lb/ports.yaml");
    let listed: Vec<&str> = file.lines().filter(|line| !line.starts_with('#')).collect();
    let lines = ports.iter().map(|(name, port)| format!("{name}: {port}"));
    assert_eq!(listed, Vec::from_iter(lines), "deploy/helm/lb/ports.yaml");

    let schema = include_str!("../../../deploy/helm/lb/values.schema.json");
    let schema: serde_json::Value = serde_json::from_str(schema).unwrap();
    // The empty name is for a chart with a whole lb.toml.
    let names: Vec<&str> = [""].into_iter().chain(ports.into_keys()).collect();
    assert_eq!(
        schema["properties"]["system"]["enum"],
        json!(names),
        "deploy/helm/lb/values.schema.json"
    );
}

#[test]
fn only_a_pool_with_a_system_or_sessions_closes_connections_by_default() {
    use lb_config::QuietTime::{After, Auto, Off};
    let without_system = |pool: &str, keys| {
        let text =
            text(&format!("server = [\"10.0.0.1:80\"]\n{pool}"), keys).replace("leader", "any");
        Config::parse(&text).unwrap()
    };
    for (config, expected) in [
        (parse("patroni", "", ""), Auto),
        (parse("patroni", "", "quiet_time = \"0s\""), Off),
        (without_system("", ""), Off),
        (without_system("sessions.type = \"redis\"", ""), Auto),
        (without_system("", "quiet_time = \"auto\""), Auto),
        (
            without_system("", "quiet_time = \"1s\""),
            After(Duration::from_secs(1)),
        ),
    ] {
        assert_eq!(config.services["write"].quiet_time, expected);
    }
}

#[test]
fn only_redis_loses_writes_in_a_switchover() {
    let loses = |config: Config| {
        config
            .pools
            .values()
            .all(|it| it.loses_writes_in_switchover())
    };
    assert!(loses(parse("redis", "", "")) && loses(parse("valkey", "", "")));
    assert!(!loses(parse("patroni", "", "")) && !loses(parse("raft", "", "")));
    let imported = r#"server = "10.0.0.1:6379"
        check = { type = "tcp", send = "PING\r\ninfo replication\r\n", expect = "role:" }
        role.leader.body = "role:master""#;
    assert!(loses(Config::parse(&text(imported, "")).unwrap()));
}

#[test]
fn readers_are_only_reset_for_a_limit_in_the_file() {
    use lb_config::ConnectionAction::{Move, MoveIdle};
    for (keys, expected) in [("", MoveIdle), ("role.max_lag = 16777216", Move)] {
        let pool = format!("system = \"postgresql\"\nserver = [\"10.0.0.1\"]\n{keys}");
        let config = Config::parse(&text(&pool, "").replace("leader", "replicas")).unwrap();
        assert_eq!(config.services["write"].on_change, expected);
    }
}

#[test]
fn a_higher_max_lag_replaces_the_limit_of_the_system_and_resets_no_reader() {
    use lb_config::ConnectionAction::{Move, MoveIdle};
    let own_path = "role.max_lag = 104857600\nrole.replica = '/replica?lag=1GB'";
    for (system, keys, path, on_change) in [
        (
            "patroni",
            "role.max_lag = 104857600",
            "/replica?lag=104857600",
            MoveIdle,
        ),
        ("patroni", "role.max_lag = 1000", "/replica?lag=16MB", Move),
        ("patroni", own_path, "/replica?lag=1GB", Move),
        ("postgresql", "role.max_lag = 104857600", "", MoveIdle),
    ] {
        let pool = format!("system = '{system}'\nserver = ['10.0.0.1']\n{keys}");
        let config = Config::parse(&text(&pool, "").replace("leader", "replicas")).unwrap();
        assert_eq!(config.services["write"].on_change, on_change, "{pool}");
        let role = config.pools.values().next().unwrap().role.as_ref().unwrap();
        assert!(role.max_lag.is_some());
        let found = match &role.source {
            lb_config::RoleSource::Paths { replica, .. } => replica.as_ref().unwrap().path.as_str(),
            _ => "",
        };
        assert_eq!(found, path, "{pool}");
    }
}

#[test]
fn the_question_for_the_sessions_has_the_login_of_the_checks_or_its_own() {
    let user = |system, keys| {
        let config = parse(system, keys, "");
        let question = config.pools.values().next().unwrap().session_question();
        question.map(|check| check.login.and_then(|login| login.user))
    };
    let both = "login.user = \"a\"\nsessions.login.user = \"b\"";
    assert_eq!(user("redis", ""), Ok(None));
    assert_eq!(user("galera", "login.user = \"a\""), Ok(Some("a".into())));
    assert_eq!(user("patroni", both), Ok(Some("b".into())));
    assert!(user("patroni", "").unwrap_err().contains("sessions.login"));
    assert!(user("etcd", "").is_err() && user("redis", "sessions = false").is_err());
}

#[test]
fn single_keys_replace_or_remove_those_of_the_system() {
    let default = parse("patroni", "", "");
    assert_eq!(
        default.services["write"].queue_timeout,
        Duration::from_secs(60)
    );
    assert!(default.pools["db"].discover.is_some());
    let pool = "port = 6432\ndiscover = false\ncheck.interval = \"10ms\"\n\
                role = { term = false, leader = \"/master\" }";
    let config = parse("patroni", pool, "queue_timeout = \"1s\"");
    let (pool, service) = (&config.pools["db"], &config.services["write"]);
    let server = &pool.servers[0];
    assert_eq!(
        (server.address.port(), server.check_address.port()),
        (6432, 8008)
    );
    assert_eq!(
        (&pool.discover, &pool.role.as_ref().unwrap().term),
        (&None, &None)
    );
    assert_eq!(pool.check.queue_interval, Duration::from_millis(10));
    assert!(
        config
            .to_string()
            .contains("leader = \"/master\"\nreplica = \"/replica?lag=16MB\"")
    );
    assert_eq!(service.queue_timeout, Duration::from_secs(1));
    assert_eq!(service.idle_timeout, default.services["write"].idle_timeout);
}

#[test]
fn tls_settings_make_tls_required_and_verified() {
    let tls = |keys| {
        parse("postgresql", keys, "").pools["db"]
            .check
            .tls
            .clone()
            .map(|tls| (tls.required, tls.verify))
    };
    assert_eq!(tls(""), Some((false, false)));
    assert_eq!(tls("check.tls.ca_file = \"/ca.pem\""), Some((true, true)));
    assert_eq!(tls("check.tls = false"), None);
}

#[test]
fn the_leader_of_galera_is_one_node_at_a_time() {
    let config = parse("galera", "discover = false", "");
    let write = &config.services["write"];
    assert_eq!(
        (write.route, write.algorithm, write.failback),
        (Route::Any, Algorithm::First, false)
    );
}

#[test]
fn a_system_can_be_a_file_of_the_operator() {
    let file = tempfile::NamedTempFile::new().unwrap();
    let path = file.path().to_str().unwrap();
    let system =
        "[pool]\nport = 99\ncheck.type = \"http\"\nrole = { leader = \"/a\", replica = \"/b\" }\n";
    fs::write(path, system).unwrap();
    assert_eq!(
        parse(path, "", "").pools["db"].servers[0].address.port(),
        99
    );
    fs::write(path, format!("{system}[services]\n")).unwrap();
    let problems = Config::parse(&text(&format!("system = {path:?}"), "")).unwrap_err();
    assert!(
        problems[0]
            .message
            .contains("line 5: unknown field `services`"),
        "{problems:?}"
    );
}

#[test]
fn servers_are_named_after_their_hosts() {
    let long = format!("{}.example", "a".repeat(60));
    let pool = format!(
        "port = 80\nserver = [\"fd00::1\", \"[fd00::2]\", \"[fd00::2]:81\", \"DB.example.\", \
         \"_pg._tcp.example\", \"{long}\", {{ address = \"db3\", weight = 2 }}]"
    );
    let config = Config::parse(&text(&pool, "").replace("leader", "any")).unwrap();
    let pool = &config.pools["db"];
    let hosts = pool.host_servers.iter().map(|servers| &servers.template);
    let names: Vec<&str> = pool
        .servers
        .iter()
        .chain(hosts)
        .map(|server| server.name.as_str())
        .collect();
    let expected = [
        "fd00--1",
        "fd00--2-80",
        "fd00--2-81",
        "db.example",
        "pg._tcp.example",
        &long[..63],
        "db3",
    ];
    assert_eq!(names, expected);
    assert_eq!(config.services["write"].listen.to_string(), "[::]:5000");
}

#[test]
fn members_get_the_port_of_the_configured_server_if_the_list_has_another() {
    let addresses = |system, pool, answer: serde_json::Value| {
        let pool = &parse(system, pool, "").pools["db"];
        let (discover, server) = (pool.discover.as_ref().unwrap(), pool.servers[0].address);
        let members = discover.parse_members(&pool.check, server, &answer, &HostLookups::new());
        let members = members.unwrap().members.into_iter();
        members
            .map(|member| {
                format!(
                    "{} {} {}",
                    member.name,
                    member.address,
                    member.check_address.port()
                )
            })
            .collect::<Vec<_>>()
    };
    let consul = addresses("consul", "", json!(["10.0.0.1:8300", "10.0.0.2:8300"]));
    assert_eq!(
        consul,
        ["10.0.0.1 10.0.0.1:8500 8500", "10.0.0.2 10.0.0.2:8500 8500"]
    );
    let member = |n| json!({ "name": format!("pg{n}"), "host": format!("10.0.0.{n}"), "port": 5432, "api_url": format!("https://10.0.0.{n}:800{n}/patroni") });
    let pgbouncer = addresses(
        "patroni",
        "port = 6432",
        json!({ "members": [member(1), member(2)] }),
    );
    assert_eq!(
        pgbouncer,
        ["pg1 10.0.0.1:6432 8001", "pg2 10.0.0.2:6432 8002"]
    );
    let mongodb = addresses(
        "mongodb",
        "",
        json!({ "hosts": ["10.0.0.1:27017"], "passives": ["10.0.0.2:1"] }),
    );
    assert_eq!(
        mongodb,
        ["10.0.0.1 10.0.0.1:27017 27017", "10.0.0.2 10.0.0.2:1 1"]
    );
}

#[test]
fn a_report_has_no_password() {
    let file = tempfile::NamedTempFile::new().unwrap();
    let pool = "system = \"redis\"\nserver = \"db1\"\nlogin.password = \"hunter22\"";
    fs::write(&file, text(pool, "")).unwrap();
    let report = Config::load_without_secrets(file.path()).unwrap();
    assert!(report.contains("password = \"…\""), "{report}");
    assert!(!format!("{:?}", Config::load(file.path())).contains("hunter22"));
}

#[test]
fn errors_name_the_fix() {
    for (pool, service, expected) in [
        (
            "system = \"patrony\"",
            "",
            "system: unknown value \"patrony\"; did you mean \"patroni\"?",
        ),
        (
            "system = \"patroni\"\ncheck.type = \"tcp\"",
            "",
            "(the system sets this key; `KEY = false` removes a default)",
        ),
        (
            "system = \"mongodb\"\nlogin.user = \"lb\"",
            "",
            "MongoDB reports its role without a login",
        ),
        (
            "system = \"zookeeper\"\nlogin.user = \"lb\"",
            "",
            "a tcp check cannot log in",
        ),
        (
            "system = \"consul\"\nlogin.password_file = \"/a\"",
            "",
            "needs user and password_file, or token_file",
        ),
        (
            "system = \"mysql\"\nlogin.token_file = \"/a\"",
            "",
            "token_file: only for http checks",
        ),
        (
            "system = \"mysql\"\nlogin = { password = \"a\", password_file = \"/a\" }",
            "",
            "password: not allowed together",
        ),
        (
            "system = \"redis\"\nlogin.allow_cleartext = false",
            "",
            "allow_cleartext: only for PostgreSQL",
        ),
        (
            "system = \"mysql\"\ncheck.query = \" \"",
            "",
            "the query is empty",
        ),
        (
            "system = \"mysql\"\ncheck.path = \"/\"",
            "",
            "path: not allowed in a mysql check",
        ),
        (
            "system = \"redis\"\ncheck.tls.required = false",
            "",
            "only PostgreSQL and MySQL can decline TLS",
        ),
        (
            "system = \"patroni\"",
            "replica = \"/sync\"",
            "replica: no effect with this route",
        ),
        (
            "system = \"patroni\"",
            "mode = \"dsr\"",
            "mode \"dsr\" needs a specific address",
        ),
        (
            "system = \"patroni\"",
            "[web]\nlisten = \"127.0.0.1:5000\"",
            "already listens on 127.0.0.1:5000",
        ),
        (
            "system = \"patroni\"",
            "[limits]\nmax_connections = 200000",
            "also set connections = 200000",
        ),
    ] {
        let problems =
            Config::parse(&text(&format!("server = \"db1\"\n{pool}"), service)).unwrap_err();
        assert!(
            problems
                .iter()
                .any(|problem| problem.message.contains(expected)),
            "{expected}: {problems:?}"
        );
    }
}

#[test]
fn a_condition_for_a_raft_leader_needs_no_word_about_replicas() {
    let condition = "role = { path = '/status', leader = { pointer = '/leads', equals = true } }";
    for (keys, finds_replicas) in [(condition, false), ("role.leader = '/leads'", true)] {
        let role = parse("raft", keys, "").pools["db"].role.clone().unwrap();
        assert_eq!(role.finds_replicas(), finds_replicas, "{keys}");
    }
    let etcd = parse("etcd", condition, "").pools["db"].role.clone();
    assert!(etcd.unwrap().finds_replicas());
    // Patroni's replicas would all be DOWN.
    let pool = format!("system = 'patroni'\nserver = 'db1'\n{condition}");
    assert!(Config::parse(&text(&pool, "")).is_err());
}

#[test]
fn only_a_pool_without_a_choice_of_routes_needs_no_route() {
    for (keys, route) in [
        ("", Some(Route::Any)),
        ("system = 'galera'", None),
        ("system = 'raft'", None),
    ] {
        let file = text(&format!("server = '10.0.0.1:4222'\n{keys}"), "");
        let config = Config::parse(&file.replace("route = \"leader\"", "")).ok();
        assert_eq!(config.map(|it| it.services["write"].route), route, "{keys}");
    }
}

#[test]
fn waiting_clients_cause_at_most_15_connections_a_second_to_a_host() {
    // One connection for the service port, and one for each path if the server only knows HTTP/1.0.
    for (system, connections) in [
        ("patroni", 3),
        ("raft", 3),
        ("d-engine", 2),
        ("zookeeper", 1),
    ] {
        let check = &parse(system, "", "").pools["db"].check;
        let shortest = check.fast_interval.min(check.queue_interval);
        assert!(
            shortest * 15 >= Duration::from_secs(connections),
            "{system}"
        );
    }
}

#[test]
fn shorter_intervals_in_the_file_replace_those_of_the_system() {
    for (keys, fast_ms, queue_ms) in [
        ("interval = '5s'", 400, 400),
        ("interval = '200ms'", 200, 200),
        ("fast_interval = '50ms'", 50, 50),
        ("queue_interval = '20ms'", 400, 20),
    ] {
        let check = &parse("patroni", &format!("check.{keys}"), "").pools["db"].check;
        let found = [check.fast_interval, check.queue_interval].map(|time| time.as_millis());
        assert_eq!(found, [fast_ms, queue_ms], "{keys}");
    }
    let pool = "system = 'patroni'\nserver = 'db1'\ncheck.fast_interval = '2s'";
    let problems = Config::parse(&text(pool, "")).unwrap_err();
    assert!(problems[0].message.contains("longer than the interval"));
}

#[test]
fn an_idle_connection_lasts_a_day_unless_the_file_or_the_mode_says_otherwise() {
    const DAY: u64 = 86_400;
    for (system, keys, expected) in [
        ("raft", "", (DAY, 350)),
        ("consul", "", (DAY, 900)),
        ("patroni", "", (DAY, DAY)),
        ("consul", "mode = 'dsr'", (900, 900)),
        ("raft", "mode = 'ipip'", (350, 350)),
        ("consul", "idle_timeout = '1h'", (3600, 3600)),
        ("consul", "idle_timeout = '1m'", (60, 60)),
        ("consul", "idle_timeout = false", (DAY, 350)),
        ("consul", "min_idle_timeout = '1m'", (DAY, 60)),
        ("consul", "min_idle_timeout = '2days'", (2 * DAY, 2 * DAY)),
    ] {
        let text = format!(
            "interface = 'eth0'\n[pool.p]\nsystem = '{system}'\nserver = '10.0.0.1:80'\n\
             [service.s]\nlisten = '10.0.0.9:80'\npool = 'p'\nroute = 'any'\n{keys}"
        );
        let config = Config::parse(&text).unwrap();
        let service = &config.services["s"];
        let found = (service.idle_timeout, service.min_idle_timeout);
        assert_eq!((found.0.as_secs(), found.1.as_secs()), expected, "{text}");
    }
}
