//! Tests that an imported file has the traffic of the original, or says what is different.

use lb_config::{Config, ConnectionAction, LocalClients, Mode, Protocol, Route};
use lb_import::{ImportOptions, InputFile, import};

/// The result of an import without options.
struct Imported {
    text: String,
    warnings: Vec<String>,
    config: Config,
}

#[track_caller]
fn convert(text: &str) -> Imported {
    let input = InputFile {
        path: "a".into(),
        bytes: text.into(),
    };
    let result = import(vec![input], &ImportOptions::default()).unwrap();
    let warnings = result.warnings.into_iter().map(|warning| warning.message);
    Imported {
        config: parse(&result.text),
        text: result.text,
        warnings: warnings.collect(),
    }
}

#[track_caller]
fn parse(text: &str) -> Config {
    Config::parse(text).unwrap_or_else(|problems| panic!("{problems:?}\n{text}"))
}

impl Imported {
    /// Checks that there is one warning for each of these texts, and no other.
    #[track_caller]
    fn expect_warnings(&self, expected: &[&str]) -> &Self {
        let mut pairs = self.warnings.iter().zip(expected);
        let is_expected = pairs.all(|(warning, expected)| warning.contains(expected));
        assert!(
            is_expected && self.warnings.len() == expected.len(),
            "expected {expected:?}:\n{}",
            self.text
        );
        self
    }

    #[track_caller]
    fn expect_text(&self, expected: &[&str]) -> &Self {
        for expected in expected {
            assert!(self.text.contains(expected), "{expected}:\n{}", self.text);
        }
        self
    }

    fn listeners(&self) -> Vec<String> {
        let services = self.config.services.values();
        services.map(|service| service.listen.to_string()).collect()
    }

    fn protocols(&self) -> Vec<Option<Protocol>> {
        let pools = self.config.pools.values();
        pools.map(|pool| pool.check.kind.protocol()).collect()
    }
}

/// Returns a section with two servers, which have these options.
fn listen(name: &str, bind: &str, lines: &str, [first, second]: [&str; 2]) -> String {
    format!(
        "listen {name}\n bind {bind}\n {lines}\n server a 10.0.0.1:5432 check {first}\n \
         server b 10.0.0.2:5432 check {second}\n"
    )
}

fn haproxy(lines: &str) -> String {
    listen("db", "*:5000", lines, ["", ""])
}

/// Returns a section that requests this path from Patroni, and has `shutdown-sessions`.
fn patroni(name: &str, port: u16, path: &str, options: [&str; 2]) -> String {
    let lines = format!(
        "option httpchk OPTIONS {path}\n default-server port 8008 on-marked-down shutdown-sessions"
    );
    listen(name, &format!(":{port}"), &lines, options)
}

fn nginx(upstream: &str, server: &str) -> String {
    format!(
        "stream {{ upstream db {{ server 10.0.0.1:80; {upstream} }}\n\
         server {{ proxy_pass db; {server} }} }}\n"
    )
}

fn keepalived(common: &str, check: &str) -> String {
    format!(
        "virtual_server 10.0.0.100 80 {{\n lb_kind DR\n {common}\n real_server 10.0.0.1 80 {{\n \
         HTTP_GET {{\n {check}\n }}\n }}\n}}\n"
    )
}

#[test]
fn wildcards_and_loopback_addresses_are_kept() {
    let imported = convert(&haproxy("bind :6000-6001\n bind 127.0.0.1:7000"));
    imported
        .expect_warnings(&[])
        .expect_text(&["\"*:5000\"", "\"*:6000-6001\""]);
    assert!(imported.listeners().contains(&"127.0.0.1:7000".to_owned()));
    let local = convert(&nginx("", "listen 127.0.0.1:80;"));
    assert_eq!(local.expect_warnings(&[]).listeners(), ["127.0.0.1:80"]);
    for imported in [imported, local] {
        assert_eq!(imported.config.cgroup, LocalClients::SameNetwork);
        assert!(!imported.text.contains("interface"), "{}", imported.text);
    }
}

#[test]
fn clients_keep_their_address_families() {
    let (ipv4, ipv6) = ("0.0.0.0:80", "[::]:80");
    let haproxy = |bind, server| format!("listen a\n bind {bind}\n server a {server}:81\n");
    let nginx =
        |listen, server| format!("stream {{ server {{ {listen} proxy_pass {server}:81; }} }}");
    for server in ["10.0.0.1", "[fd00::1]", "db"] {
        for (text, listeners) in [
            (haproxy(":::80 v4v6", server), &[ipv4, ipv6][..]),
            (haproxy("ipv6@:80", server), &[ipv4, ipv6]),
            (haproxy(":80\n bind :::80 v6only", server), &[ipv4, ipv6]),
            (haproxy(":::80 v6only", server), &[ipv6]),
            (haproxy("*:80", server), &[ipv4]),
            (nginx("listen 80; listen [::]:80;", server), &[ipv4, ipv6]),
            (nginx("listen [::]:80 ipv6only=off;", server), &[ipv4, ipv6]),
            (nginx("listen [::]:80;", server), &[ipv6]),
        ] {
            let mut found = convert(&text).expect_warnings(&[]).listeners();
            found.sort();
            assert_eq!(found, listeners, "{text}");
        }
    }
    let both = keepalived("", "") + &keepalived("", "").replace("10.0.0.100", "fd00::100");
    convert(&both).expect_warnings(&["IPv6 clients cannot"]);
    // The same host names can have a pool for each family.
    let two_pools = haproxy(":80", "db") + &haproxy(":::80 v6only", "db").replace("n a", "n b");
    assert_eq!(
        convert(&two_pools).expect_warnings(&[]).listeners(),
        [ipv4, ipv6]
    );
}

#[test]
fn the_proxy_serves_loopback_servers_and_listeners_of_the_other_family() {
    let haproxy = |bind, server| format!("listen a\n bind {bind}\n server a {server}:81\n");
    let nginx =
        |listen, server| format!("stream {{ server {{ {listen} proxy_pass {server}:81; }} }}");
    let (nat, proxy) = (Mode::Nat, Mode::Proxy);
    let both = "10.0.0.9:80\n bind [fd00::9]:80";
    for (text, expected) in [
        (haproxy(":80", "127.0.0.1"), vec![proxy]),
        (haproxy(":80", "localhost"), vec![proxy]),
        (haproxy("10.0.0.9:80", "[fd00::1]"), vec![proxy]),
        (haproxy(both, "10.0.0.1"), vec![nat, proxy]),
        (nginx("listen 80;", "localhost"), vec![proxy]),
        (nginx("listen [fd00::9]:80;", "10.0.0.1"), vec![proxy]),
    ] {
        let imported = convert(&text);
        let services = imported.expect_warnings(&[]).config.services.values();
        let modes: Vec<Mode> = services.map(|service| service.mode).collect();
        assert_eq!(modes, expected, "{text}");
    }
    let chain = haproxy(":80", "127.0.0.1") + "listen b\n bind :81\n server b 10.0.0.1:82\n";
    let imported = convert(&chain);
    imported.expect_warnings(&["is a listener of this file"]);
    assert_eq!(imported.listeners(), ["0.0.0.0:81"]);
}

#[test]
fn ports_for_probes_are_reported() {
    for lines in [
        "mode http\n monitor-uri /alive",
        "mode http\n stats enable\n monitor-uri /alive",
        "mode http\n http-request return status 200",
        "mode health",
    ] {
        let text = format!("{}frontend probes\n bind :8888\n {lines}\n", haproxy(""));
        convert(&text).expect_warnings(&["`/healthz` or `/readyz` of `[web]`"]);
    }
    convert(&haproxy("mode http\n monitor-uri /alive")).expect_warnings(&["requests", "/healthz"]);
    convert(&haproxy("monitor-uri /alive")).expect_warnings(&[]);
}

#[test]
fn the_global_limit_applies_to_all_services_together() {
    let limits = |total: u32| {
        let other = listen("other", ":5001", "maxconn 50", ["", ""]);
        let imported = convert(&format!("global\n maxconn {total}\n{}{other}", haproxy("")));
        let config = &imported.expect_warnings(&[]).config;
        let own = ["db", "other"].map(|name| config.services[name].max_connections);
        assert_eq!(imported.text.matches("on_full = \"drop\"").count(), 2);
        (
            config.limits.max_connections,
            config.limits.connections,
            own,
        )
    };
    let table = lb_config::Limits::default().connections;
    assert_eq!(limits(100), (Some(100), table, [None, Some(50)]));
    assert_eq!(limits(50), (Some(50), table, [None, None]));
    assert_eq!(limits(500_000), (Some(500_000), 500_000, [None, Some(50)]));
    convert(&haproxy("maxconn 9")).expect_text(&["each address has this limit"]);
}

#[test]
fn kinds_of_replicas_are_services_of_one_pool() {
    let paths = [
        "/primary",
        "/replica?lag=1MB",
        "/sync",
        "/replica?tag_zone=a",
        "/replica",
    ];
    let sections = (5000..).zip(paths);
    let sections = sections.map(|(port, path)| patroni(&format!("s{port}"), port, path, ["", ""]));
    let sections: Vec<String> = sections.collect();
    // The second file has no section for the leader.
    for sections in [&sections[..], &sections[1..]] {
        let imported = convert(&sections.concat());
        assert_eq!(imported.expect_warnings(&[]).config.pools.len(), 1);
        for (port, path) in (5001..).zip(&paths[1..4]) {
            let service = &imported.config.services[&*format!("s{port}")];
            assert_eq!(service.route, Route::Replicas);
            imported.expect_text(&[&format!("route = \"replicas\"\nreplica = \"{path}\"")]);
        }
        // The pool's own test must not exclude a server that a service accepts.
        imported.expect_text(&["replica = \"/replica\""]);
        assert_eq!(imported.config.services["s5004"].replica, None);
    }
    let other_program = convert(&sections[1..3].concat().replace("8008", "9200"));
    assert_eq!(other_program.config.pools.len(), 2);
}

#[test]
fn a_system_does_not_add_its_defaults_to_the_traffic() {
    let redis =
        "option tcp-check\n tcp-check send info\\r\\n\n tcp-check expect string role:master";
    let mongo = "option external-check\n external-check command mongo-primary";
    for (system, text) in [
        ("patroni", patroni("db", 5000, "/primary", ["", ""])),
        ("redis", haproxy(redis)),
        ("mongodb", haproxy(mongo)),
    ] {
        let imported = convert(&text);
        imported.expect_text(&[&format!("system = \"{system}\"")]);
        let (pool, service) = (
            &imported.config.pools["db"],
            &imported.config.services["db"],
        );
        let (check, role) = (&pool.check, pool.role.as_ref().unwrap());
        let times = [check.interval, check.fast_interval, check.timeout];
        assert_eq!(times.map(|time| time.as_millis()), [2000; 3], "{system}");
        assert_eq!(
            (check.rise, check.fall, check.connect_timeout),
            (2, 3, None)
        );
        assert!(pool.discover.is_none() && role.max_lag.is_none());
        assert_eq!(service.queue_timeout.as_secs(), 3, "{system}");
        assert_eq!(service.idle_timeout.as_secs(), 7 * 24 * 3600);
    }
}

#[test]
fn clients_wait_for_as_long_as_in_haproxy() {
    use lb_config::QueueWhen::{Full, Unavailable};
    for (lines, options, timeout_ms, when, interval_ms) in [
        ("", "", 3000, Unavailable, 500),
        (
            "retries 10\n timeout connect 200ms",
            "",
            2000,
            Unavailable,
            500,
        ),
        ("retries 0", "", 0, Unavailable, 2000),
        ("timeout queue 1m", "maxconn 9", 3000, Unavailable, 500),
        ("timeout queue 1s", "maxconn 9", 3000, Unavailable, 500),
        (
            "retries 0\n timeout queue 1m",
            "maxconn 9",
            60_000,
            Full,
            2000,
        ),
    ] {
        let section = patroni("db", 5000, "/primary", [options, ""]);
        let config = convert(&format!("{section}\n {lines}\n")).config;
        let service = &config.services["db"];
        assert_eq!(
            (service.queue_timeout.as_millis(), service.queue_when),
            (timeout_ms, when),
            "{lines}"
        );
        if timeout_ms > 0 {
            assert_eq!(
                config.pools["db"].check.queue_interval.as_millis(),
                interval_ms,
                "{lines}"
            );
        }
    }
}

#[test]
fn timeout_queue_only_applies_to_full_servers() {
    for (lines, options, expected_seconds) in [
        ("timeout queue 1m", "maxconn 9", Some(60)),
        ("timeout queue 1s", "maxconn 9", None),
        ("timeout queue 1m", "", None),
    ] {
        let section = patroni("db", 5000, "/primary", [options, ""]);
        let config = convert(&format!("{section}\n {lines}\n")).config;
        let timeout = config.services["db"].full_queue_timeout;
        assert_eq!(timeout.map(|time| time.as_secs()), expected_seconds);
    }
}

#[test]
fn a_timeout_queue_that_is_shorter_than_the_retries_has_a_note() {
    let cases: [(_, _, &[&str]); 4] = [
        ("timeout queue 1s", "maxconn 9", &["instead of 1s"]),
        ("timeout queue 3s", "maxconn 9", &[]),
        ("timeout queue 1s\n retries 0", "maxconn 9", &[]),
        ("timeout queue 1s", "", &[]),
    ];
    for (lines, options, expected) in cases {
        let section = patroni("db", 5000, "/primary", [options, ""]);
        convert(&format!("{section}\n {lines}\n")).expect_warnings(expected);
    }
}

#[test]
fn guesses_have_a_comment_with_a_valid_alternative() {
    let imported = convert(&patroni("db", 5000, "/primary", ["", ""]));
    imported.expect_warnings(&[]).expect_text(&[
        "the servers run Patroni",
        "write `leader = \"/primary\"` in `role`",
        "`lb accept db/SERVER`",
        "write `term = false` in `role`",
        "add `path = \"/primary\"` to `check`, write `role = false`",
    ]);
    let with_role = |role: &str| {
        let keys = format!("\nrole = {role}\nserver = [");
        imported.text.replace("\nserver = [", &keys)
    };
    let config = parse(&with_role("{ leader = \"/primary\", term = false }"));
    assert_eq!(config.pools["db"].role.as_ref().unwrap().term, None);
    let text = with_role("false").replace("service_port", "path = \"/primary\"\nservice_port");
    let config = parse(&text.replace("route = \"leader\"", "route = \"any\""));
    assert!(config.pools["db"].role.is_none());

    let script = convert(&haproxy("option httpchk GET /master"));
    script.expect_text(&["looks for one leader", "remove `role`"]);
    assert!(!script.text.contains("Patroni") && !script.text.contains("term"));
    let any_status =
        patroni("db", 5000, "/primary", ["", ""]) + " http-check expect status 200,503";
    for text in [any_status, patroni("db", 5000, "/health", ["", ""])] {
        assert_eq!(convert(&text).config.services["db"].route, Route::Any);
    }
}

#[test]
fn connections_are_only_reset_if_haproxy_resets_them() {
    use ConnectionAction::{Keep, Reset};
    const ON_UP: &str = "on-marked-up shutdown-backup-sessions";
    let on_backup = format!("backup {ON_UP}");
    let reads = |options| patroni("db", 5001, "/replica", options);
    let with_leader = |options| patroni("write", 5000, "/primary", options) + &reads(options);
    let unchecked = haproxy("default-server on-marked-down shutdown-sessions").replace("check", "");
    for (text, expected) in [
        (with_leader(["", ""]), (Reset, Reset)),
        (reads(["", "backup"]), (Reset, Keep)),
        (with_leader(["", "backup"]), (Reset, Keep)),
        (with_leader(["", ""]) + " balance first", (Reset, Keep)),
        (reads([ON_UP, "backup"]), (Reset, Reset)),
        (reads(["", &on_backup]), (Reset, Keep)),
        (reads([ON_UP, ""]) + " balance first", (Reset, Keep)),
        (unchecked, (Keep, Keep)),
    ] {
        let imported = convert(&text);
        let service = &imported.expect_warnings(&[]).config.services["db"];
        let default = (service.route == lb_config::Route::Any).then_some(Reset);
        let on_down = service.on_down.or(default).unwrap();
        assert_eq!((on_down, service.on_change), expected, "{text}");
    }
    let two_backups = reads([ON_UP, "backup"]) + " server c 10.0.0.3:5432 check backup";
    convert(&two_backups).expect_warnings(&["even if that server is a backup"]);
    convert(&(reads(["", ""]) + " http-check disable-on-404")).expect_warnings(&["are reset"]);
    let with_name = convert(&nginx("server db.example.com:80;", "listen 80;"));
    with_name.expect_text(&["drain_timeout = \"1day\""]);
}

#[test]
fn a_fallback_section_keeps_its_connections_and_its_servers() {
    let text = |preferred: &str, fallback: &str| {
        let backend = |name, path| {
            let section = patroni(name, 1, path, ["", ""]);
            section.replace("listen", "backend").replace("bind :1", "")
        };
        "frontend db\n bind :80\n use_backend a if { nbsrv(a) gt 0 }\n default_backend b\n"
            .to_owned()
            + &backend("a", preferred)
            + &backend("b", fallback)
    };
    let imported = convert(&text("/replica", "/primary"));
    let service = &imported
        .expect_warnings(&["becomes the leader"])
        .config
        .services["db"];
    assert_eq!(
        (service.route, service.on_change),
        (Route::ReplicasFirst, ConnectionAction::Keep)
    );
    let imported = convert(&text("/sync", "/async"));
    let service = &imported
        .expect_warnings(&["are the last resort"])
        .config
        .services["db"];
    assert_ne!(service.route, Route::ReplicasFirst);
    convert(&text("/sync", "/read-only")).expect_warnings(&["becomes", "only reach the leader"]);
}

#[test]
fn checks_log_in_if_the_same_servers_pass() {
    let steps = |steps: &str| {
        let steps = steps.split(", ").map(|step| format!("\n tcp-check {step}"));
        format!("option tcp-check{}", steps.collect::<String>())
    };
    let auth = "send 'AUTH lb pw'\\r\\n, expect string +OK";
    let info = |role: &str| format!("send info\\ replication\\r\\n, expect string {role}");
    let master = info("role:master");
    // The user `pg`, and `select pg_is_in_recovery();`.
    let postgres = "send-binary 0000001100030000757365720070670000, expect binary 52, \
        send-binary 510000002073656c6563742070675f69735f696e5f7265636f7665727928293b00, \
        expect binary 44, expect binary 0000000b, expect binary 66";
    let (mysql, redis) = (Some(Protocol::Mysql), Some(Protocol::Redis));
    for (lines, protocol, expected) in [
        (
            "option mysql-check user a".to_owned(),
            mysql,
            "user = \"a\"",
        ),
        ("option mysql-check user a post-80".to_owned(), None, "hex"),
        ("option mysql-check".to_owned(), None, "regex"),
        (
            "option mysql-check user a\n default-server check-ssl".to_owned(),
            None,
            "hex",
        ),
        (
            "option pgsql-check user a".to_owned(),
            None,
            "passes without a login",
        ),
        ("option redis-check".to_owned(), redis, "route = \"any\""),
        (
            steps(&format!("{auth}, {master}")),
            redis,
            "user = \"lb\", password = \"pw\"",
        ),
        (
            steps(&info("role:slave")),
            redis,
            "expect = { pointer = \"/role\", equals = \"slave\" }",
        ),
        (
            steps(&format!("send AUTH\\ pw\\r\\n, {master}")),
            None,
            "AUTH pw",
        ),
        (
            steps(&format!("{master}, expect string connected_slaves:2")),
            None,
            "slaves:2",
        ),
        (
            steps(postgres),
            Some(Protocol::Postgresql),
            "user = \"pg\", database = \"pg\"",
        ),
        (
            steps(&format!("{postgres}, expect string 15.4")),
            None,
            "hex",
        ),
    ] {
        let imported = convert(&haproxy(&lines));
        imported.expect_warnings(&[]).expect_text(&[expected]);
        assert_eq!(imported.protocols(), [protocol], "{lines}");
    }
    let both = |password: &str| {
        let auth = auth.replace("pw", password);
        let reads = steps(&format!("{auth}, {}", info("role:slave")));
        listen("read", ":5001", &reads, ["", ""])
    };
    let writes = haproxy(&steps(&format!("{auth}, {master}")));
    assert_eq!(
        convert(&(writes.clone() + &both("other")))
            .protocols()
            .len(),
        2
    );
    let merged = convert(&(writes + &both("pw")));
    assert_eq!(merged.protocols(), [redis]);
    // Unlike the system's condition, `role:slave` also accepts a replica without a primary.
    merged.expect_text(&["replica = { pointer = \"/role\", equals = \"slave\" }"]);
    // The check itself does not ask for one of the roles.
    assert!(!merged.text.contains("expect = "), "{}", merged.text);
}

#[test]
fn scripts_and_votes_have_a_remark_about_clients() {
    let script = convert(&haproxy(
        "option external-check\n external-check command /bin/ask",
    ));
    script.expect_warnings(&["clients also reach servers that the script rejects"]);
    script.expect_text(&["`system = \"patroni\"` or `\"postgresql\"`"]);
    let script = keepalived("", "").replace("HTTP_GET", "MISC_CHECK");
    convert(&script).expect_warnings(&["clients also reach servers"]);
    let votes = |name: &str| {
        format!(
            "backend {name}\n option tcp-check\n \
             tcp-check send SENTINEL\\ get-master-addr-by-name\\ cache\\r\\n\n \
             tcp-check expect string 10.0.0.1\n server s 10.0.0.1:26379 check\n"
        )
    };
    let text = votes("x") + &votes("y") + &haproxy("use-server a if { nbsrv(x) ge 2 }");
    convert(&text).expect_warnings(&["`sentinel = \"cache\"`", "clients reach any server"]);
}

#[test]
fn mistyped_values_are_reported() {
    let server = |options| format!("server c 10.0.0.3:5432 check {options}");
    let options = [
        "port 80o8",
        "port 0",
        "inter 3S",
        "fall",
        "weight 300",
        "maxqueue x",
        "observe layer",
        "on-error markdown",
        "verify no",
        "on-marked-down shutdown-session",
        "on-marked-up shutdown-sessions",
        "agent-check",
        "no-chek",
    ];
    let lines = [
        "mode tpc",
        "log /dev/log local9",
        "log /dev/log local0 information",
        "stick on src table other",
        "option tcp-check\n tcp-check expect string role: master",
        "retries three",
        "maxconn 10k",
        "maxconn 10 000",
        "timeout clinet 30m",
        "timeout http-request 1x",
        "balance leastcon",
        "no option redispach",
        "source 10.0.0.300",
        "stick-table type ip size 1k expire 30min",
        "server-template s many db:80",
        "option mysql-check usr lb",
        "option httpchk\n http-check expect status 2000",
        "option httpchk\n http-check send url",
        "option tcp-check\n tcp-check connect port x",
        "option tcp-check\n tcp-check send info replication",
        "bind :81 maxconn 1k",
        "bind :81 v4v7",
        "bind :81 :82",
        "global\n maxconn 4k",
        "global\n maxcon 4000",
    ];
    let lines = options
        .map(server)
        .into_iter()
        .chain(lines.map(String::from));
    let haproxy_files = lines.map(|line| haproxy("") + &line);
    let servers = [
        "weight=x",
        "weight=0",
        "max_conns=-1",
        "max_fails",
        "fail_timeout=10sec",
    ];
    let servers = servers.map(|option| format!("server 10.0.0.2:80 {option};"));
    let upstreams = ["least_conn\n server 10.0.0.2:80;", "random tow;"].map(String::from);
    let upstreams = servers
        .into_iter()
        .chain(upstreams)
        .map(|line| nginx(&line, "listen 80;"));
    let blocks = [
        "proxy_timeout 10min;",
        "proxy_timeout 1h\n deny all;",
        "proxy_next_upstream of;",
        "proxy_next_upstrem off;",
        "proxy_next_upstream_tries x;",
        "proxy_bind 10.0.0;",
        "listen 8o;",
        "listen 81 ipv6only=no;",
    ];
    let blocks = blocks.map(|line| nginx("", &format!("listen 80; {line}")));
    let common = [
        "lb_algo rrr",
        "protocol TPC",
        "delay_loop 6s",
        "persistence_timeout 5m",
        "weight x",
    ];
    let checks = [
        "connect_port http",
        "retry many",
        "url {\n status_code 20\n }",
    ];
    let common = common.map(|line| keepalived(line, ""));
    let checks = checks.map(|line| keepalived("", line));
    let files = haproxy_files
        .chain(upstreams)
        .chain(blocks)
        .chain(common)
        .chain(checks);
    for text in files.chain([nginx("", "listen 80;") + "straem { }"]) {
        let imported = convert(&text);
        let names_fix = |it: &String| it.contains("import again") || it.contains("does not know");
        let is_reported = imported.warnings.len() == 1 && imported.warnings.iter().all(names_fix);
        assert!(is_reported, "{text}\n{}", imported.text);
    }
}

#[test]
fn a_port_for_writes_and_reads_goes_to_the_leader() {
    let file = |other: &str| {
        convert(&format!(
            "frontend kv\n bind *:8080\n acl changes method POST PUT DELETE
        use_backend one if changes\n default_backend all
        backend one\n option httpchk GET /primary
        server a 10.0.0.1:81 check port 91\n server b 10.0.0.2:81 check port 91
        backend all\n server b {other}:81 check"
        ))
    };
    let same_cluster = file("10.0.0.2");
    same_cluster.expect_warnings(&["add a service at a second port"]);
    assert_eq!(same_cluster.config.services["kv"].route, Route::Leader);
    file("10.0.0.9").expect_warnings(&["the rule is ignored"]);
}

#[test]
fn improving_leaves_the_defaults_of_the_system_on() {
    let text = patroni("write", 5000, "/primary", ["", ""]);
    let import = |improve| {
        let input = lb_import::InputFile {
            path: "haproxy.cfg".into(),
            bytes: text.clone().into_bytes(),
        };
        lb_import::import(
            vec![input],
            &lb_import::ImportOptions {
                improve,
                ..Default::default()
            },
        )
        .unwrap()
    };
    let [plain, improved] = [import(false), import(true)];
    assert!(
        plain
            .remarks
            .concat()
            .contains("may not outlast a failover"),
        "{:?}",
        plain.remarks
    );
    assert!(!improved.remarks.concat().contains("Given up"));
    let [plain, improved] = [plain, improved].map(|it| Config::parse(&it.text).unwrap());
    for (config, is_improved) in [(plain, false), (improved, true)] {
        let (pool, service) = (
            config.pools.values().next().unwrap(),
            config.services.values().next().unwrap(),
        );
        assert_eq!(
            [pool.discover.is_some(), service.queue_timeout.as_secs() > 3],
            [is_improved; 2]
        );
    }
}

#[test]
fn a_header_after_the_version_is_sent() {
    let check = "option httpchk\n http-check send meth GET uri /h ver HTTP/1.1\\r\\nX-Check:\\ yes";
    convert(&haproxy(check)).expect_text(&["X-Check"]);
}

#[test]
fn clients_leave_a_former_leader_in_each_mode() {
    for mode in ["tcp", "http"] {
        let imported = convert(&haproxy(&format!(
            "mode {mode}\n option httpchk GET /primary"
        )));
        assert_eq!(
            imported.config.services["db"].on_change,
            ConnectionAction::Reset,
            "{mode}"
        );
        assert!(!imported.text.contains("/replica"), "{}", imported.text);
    }
}
