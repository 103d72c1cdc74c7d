//! Checks that log in: what they do to the server. `tests/it/examples` has the real servers.

use std::fs;
use std::sync::atomic::{AtomicUsize, Ordering};

use parking_lot::Mutex;

use super::*;

/// A Redis server that requires the password `right`.
#[derive(Default)]
struct FakeRedis {
    logins: AtomicUsize,
    /// The answer to the next `AUTH` with the right password, instead of `+OK`.
    refusal: Mutex<Option<&'static str>>,
    /// While this is locked, logins wait.
    gate: tokio::sync::Mutex<()>,
    /// While this is locked, queries wait.
    table: tokio::sync::Mutex<()>,
    /// If set, the next command ends its connection.
    closes: Mutex<bool>,
}

impl FakeRedis {
    async fn start() -> (Arc<Self>, SocketAddr) {
        let server = Arc::new(Self::default());
        let shared = Arc::clone(&server);
        (
            server,
            serve(move |stream| Arc::clone(&shared).session(stream)).await,
        )
    }

    async fn session(self: Arc<Self>, mut stream: TcpStream) {
        let mut buffer = [0; 256];
        while let Ok(length @ 1..) = stream.read(&mut buffer).await {
            let command = String::from_utf8_lossy(&buffer[..length]);
            if std::mem::take(&mut *self.closes.lock()) {
                return;
            }
            let answer = if command.contains("AUTH") {
                self.logins.fetch_add(1, Ordering::Relaxed);
                drop(self.gate.lock().await);
                match command.contains("right") {
                    true => self.refusal.lock().take().unwrap_or("+OK").to_owned(),
                    false => format!("-WRONGPASS {}", command.replace("\r\n", " ")),
                }
            } else if command.contains("replication") {
                drop(self.table.lock().await);
                "$35\r\nrole:master\r\nmaster_repl_offset:7\r\n".to_owned()
            } else {
                "-NOPERM no permissions".to_owned()
            };
            let _ = stream.write_all(format!("{answer}\r\n").as_bytes()).await;
        }
    }

    fn logins(&self) -> usize {
        self.logins.load(Ordering::Relaxed)
    }
}

pub(super) fn check_of(address: SocketAddr, keys: &str) -> Check {
    let text = format!(
        "cgroup = \"/\"
        service.s = {{ listen = \"127.0.0.1:1\", pool = \"p\", route = \"any\" }}
        [pool.p]
        server = \"{address}\"
        {keys}"
    );
    let pool = Config::parse(&text).unwrap().pools.pop_first().unwrap().1;
    Check::new(
        &pool.servers[0],
        peer(&pool),
        &Arc::new(CheckSettings::new(&pool)),
    )
}

const REDIS: &str = "system = \"redis\"\ncheck.timeout = \"30s\"\n";
const LOGIN: &str = "login.password = \"right\"";

#[tokio::test]
async fn the_connection_is_kept_and_replaced_without_a_failed_check() {
    let (server, address) = FakeRedis::start().await;
    let check = check_of(address, &format!("{REDIS}{LOGIN}"));
    for _ in 0..3 {
        let report = check.run().await;
        assert_is(
            &report,
            Outcome::Answered,
            "L7OK",
            "query 2 is skipped: privilege missing",
        );
        let role = report.role.unwrap();
        assert_eq!((role.role, role.position), (Role::Leader, Some(7)));
    }
    assert_eq!(server.logins(), 1);
    *server.closes.lock() = true;
    assert_is(&check.run().await, Outcome::Answered, "L7OK", "");
    assert_eq!(server.logins(), 2);
}

#[tokio::test]
async fn a_wrong_password_is_rarely_tried_again_until_its_file_changes() {
    let (server, address) = FakeRedis::start().await;
    let file = tempfile::NamedTempFile::new().unwrap();
    fs::write(&file, "hunter22\n").unwrap();
    let check = check_of(
        address,
        &format!("{REDIS}login.password_file = {:?}", file.path()),
    );
    let start = Instant::now();
    for _ in 0..50 {
        let report = check.run().await;
        assert_is(
            &report,
            Outcome::LoginRejected,
            "L7AUTH",
            "password rejected",
        );
        assert!(!report.detail.contains("hunter22"), "{report:?}");
    }
    assert!(server.logins() as u64 <= 1 + start.elapsed().as_secs());
    fs::write(&file, "right\n").unwrap();
    while !check.run().await.outcome.passed() {
        assert!(start.elapsed() < Duration::from_secs(60));
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
}

#[tokio::test]
async fn a_full_server_has_a_result_of_its_own() {
    let (server, address) = FakeRedis::start().await;
    *server.refusal.lock() = Some("-ERR max number of clients reached");
    let report = check_of(address, &format!("{REDIS}{LOGIN}")).run().await;
    assert_is(
        &report,
        Outcome::TooManyConnections,
        "L7FULL",
        "increase maxclients",
    );
}

#[tokio::test]
async fn a_slow_login_continues_after_the_timeout_of_its_check() {
    let (server, address) = FakeRedis::start().await;
    let check = check_of(address, &format!("system = \"redis\"\n{LOGIN}"));
    let gate = server.gate.lock().await;
    while server.logins() == 0 {
        assert!(!check.run().await.outcome.passed());
    }
    assert!(!check.run().await.outcome.passed());
    drop(gate);
    let start = Instant::now();
    while !check.run().await.outcome.passed() {
        assert!(start.elapsed() < Duration::from_secs(60));
    }
    assert_eq!(server.logins(), 1);
}

#[tokio::test]
async fn expect_tests_the_result_of_the_query() {
    let (_server, address) = FakeRedis::start().await;
    let keys = "check = { type = \"redis\", query = \"INFO replication\", timeout = \"30s\", \
                expect = { pointer = \"/role\", equals = \"slave\" } }";
    let report = check_of(address, keys).run().await;
    assert_is(
        &report,
        Outcome::UnexpectedContent,
        "L7RSP",
        "/role is \"master\"",
    );
}

#[tokio::test]
async fn the_text_that_excludes_a_server_is_shown() {
    let (_server, address) = FakeRedis::start().await;
    let keys =
        format!("{REDIS}role.leader = {{ body = \"master\", unless.regex = 'offset\":\"7' }}");
    let report = check_of(address, &keys).run().await;
    assert_is(
        &report,
        Outcome::UnexpectedContent,
        "L7RSP",
        "it has offset\":\"7",
    );
}

#[tokio::test]
async fn answers_of_other_protocols_are_invalid() {
    let deep = "*1\r\n".repeat(10_000);
    for answer in ["HTTP/1.1 400 Bad Request\r\n\r\n".to_owned(), deep] {
        let address = serve(move |mut stream| {
            let answer = answer.clone();
            async move {
                let _ = stream.write_all(answer.as_bytes()).await;
                std::future::pending::<()>().await;
            }
        })
        .await;
        for protocol in lb_config::Protocol::ALL {
            let keys = format!("check = {{ type = \"{protocol}\", timeout = \"30s\" }}");
            assert_is(
                &check_of(address, &keys).run().await,
                Outcome::InvalidAnswer,
                "L7RSP",
                "the answer",
            );
        }
    }
}

#[tokio::test]
async fn an_http_server_that_rejects_the_login_is_not_down() {
    let address = pages(
        &[("GET /status", "401 Unauthorized", "", "")],
        AfterAnswer::Close,
    )
    .await;
    let keys =
        "system = \"rqlite\"\nlogin = { user = \"lb\", password = \"x\" }\ncheck.timeout = \"30s\"";
    let report = check_of(address, keys).run().await;
    assert_is(&report, Outcome::LoginRejected, "L7AUTH", "correct `login`");
    assert_eq!(report.role, None);
}

#[tokio::test]
async fn a_replica_is_asked_for_the_tests_of_the_services() {
    const PAGES: &[Page] = &[
        ("GET /replica", "200 OK", "", r#"{"tags": {"zone": "a"}}"#),
        ("GET /sync", "200 OK", "", ""),
    ];
    let address = pages(PAGES, AfterAnswer::Hang).await;
    let mut keys = format!(
        "system = \"patroni\"\ncheck = {{ port = {}, timeout = \"30s\" }}",
        address.port()
    );
    let zone = |zone| format!("{{ pointer = \"/tags/zone\", equals = \"{zone}\" }}");
    let tests = [
        "\"/sync\"".to_owned(),
        "\"/async\"".to_owned(),
        zone("a"),
        zone("b"),
    ];
    for (port, test) in (2..).zip(tests) {
        keys += &format!(
            "\n[service.s{port}]\nlisten = \"127.0.0.1:{port}\"\npool = \"p\"\nroute = \"replicas\"\nreplica = {test}"
        );
    }
    let passed = check_of(address, &keys)
        .run()
        .await
        .role
        .unwrap()
        .passed_tests;
    let passed = serde_json::to_string(&passed).unwrap();
    assert_eq!(
        passed,
        r#"[{"pointer":"/tags/zone","equals":["a"]},"/sync"]"#
    );
}

#[tokio::test]
async fn queries_that_hang_take_at_most_two_sessions() {
    let (server, address) = FakeRedis::start().await;
    let check = check_of(
        address,
        &format!("system = \"redis\"\ncheck.timeout = \"200ms\"\n{LOGIN}"),
    );
    let lock = server.table.lock().await;
    for _ in 0..8 {
        assert!(!check.run().await.outcome.passed());
    }
    assert!(server.logins() <= 2, "{}", server.logins());
    drop(lock);
    let start = Instant::now();
    while !check.run().await.outcome.passed() {
        assert!(start.elapsed() < Duration::from_secs(20));
    }
}

#[tokio::test]
async fn dead_connections_do_not_count_as_queries_that_hang() {
    let (server, count) = (
        Arc::new(FakeRedis::default()),
        Arc::new(AtomicUsize::new(0)),
    );
    let address = serve(move |stream| {
        let (server, number) = (Arc::clone(&server), count.fetch_add(1, Ordering::Relaxed));
        async move {
            if number < 2 {
                // The socket drops all further packets.
                crate::probe::connect::set_option(&stream, libc::IPPROTO_IP, libc::IP_MINTTL, 255);
                std::future::pending::<()>().await;
            }
            server.session(stream).await;
        }
    })
    .await;
    let check = check_of(address, "system = \"redis\"\ncheck.timeout = \"500ms\"");
    let start = Instant::now();
    while !check.run().await.outcome.passed() {
        assert!(start.elapsed() < Duration::from_secs(20));
    }
}

#[tokio::test]
async fn etcd_is_not_down_if_it_only_rejects_the_certificate() {
    const PAGES: &[Page] = &[(
        "POST",
        "400 Bad Request",
        "",
        "CommonName of client sending a request against gateway will be ignored",
    )];
    let address = pages(PAGES, AfterAnswer::Hang).await;
    let report = check_of(address, "system = \"etcd\"\ncheck.timeout = \"30s\"")
        .run()
        .await;
    assert_is(&report, Outcome::LoginRejected, "L7AUTH", "without a CN");
}

#[tokio::test]
async fn a_vault_node_that_cannot_serve_has_no_role() {
    for (body, role) in [
        (
            r#"{"standby":true,"ha_connection_healthy":true}"#,
            Role::Replica,
        ),
        (
            r#"{"standby":true,"ha_connection_healthy":false}"#,
            Role::Unknown,
        ),
        (
            r#"{"standby":true,"removed_from_cluster":true}"#,
            Role::Unknown,
        ),
        (
            r#"{"standby":false,"replication_dr_mode":"primary"}"#,
            Role::Leader,
        ),
        (
            r#"{"standby":false,"replication_dr_mode":"secondary"}"#,
            Role::Unknown,
        ),
    ] {
        let address =
            server_with_answer(format!("HTTP/1.0 200 OK\r\n\r\n{body}"), AfterAnswer::Close).await;
        let keys = "system = \"vault\"\ncheck = { type = \"http\", timeout = \"30s\" }";
        assert_eq!(
            check_of(address, keys).run().await.role.unwrap().role,
            role,
            "{body}"
        );
    }
}

#[tokio::test]
async fn a_running_standby_leader_is_the_last_resort() {
    for (state, expected) in [
        ("running", (Outcome::LastResort, Role::Replica)),
        ("stopping", (Outcome::UnexpectedStatus, Role::Unknown)),
    ] {
        let body = format!(
            r#"{{"state": "{state}", "role": "standby_leader", "replication": [{{"state": "streaming"}}]}}"#
        );
        let address =
            server_with_answer(format!("HTTP/1.0 503 No\r\n\r\n{body}"), AfterAnswer::Close).await;
        let keys = format!(
            "system = \"patroni\"\ncheck = {{ port = {}, timeout = \"30s\" }}",
            address.port()
        );
        let report = check_of(address, &keys).run().await;
        assert_eq!((report.outcome, report.role.unwrap().role), expected);
    }
}

#[tokio::test]
async fn a_server_that_begins_to_turn_the_checks_away_reports_no_role() {
    for (status, outcome) in [
        (403, Outcome::LoginRequired),
        (429, Outcome::TooManyConnections),
        (500, Outcome::UnexpectedContent),
    ] {
        let count = AtomicUsize::new(0);
        let address = serve(move |mut stream| {
            let answer = match count.fetch_add(1, Ordering::Relaxed) {
                0 => "HTTP/1.0 200 OK\r\n\r\n{\"Stats\":{\"raft\":{\"state\":\"Leader\"}}}"
                    .to_owned(),
                _ => format!("HTTP/1.0 {status} No\r\n\r\n"),
            };
            async move {
                request(&mut stream).await;
                stream.write_all(answer.as_bytes()).await.unwrap();
            }
        });
        let check = check_of(address.await, "system = 'consul'\ncheck.timeout = '30s'");
        assert!(check.run().await.outcome.passed());
        let report = check.run().await;
        assert_eq!(
            (report.outcome, report.role.is_some()),
            (outcome, status == 500)
        );
    }
}

#[tokio::test]
async fn a_server_that_rejects_writes_fails() {
    for (system, key, good, bad) in [
        ("redis", "loading", "0", "1"),
        ("galera", "read_only", "OFF", "NO_LOCK_NO_ADMIN"),
        ("galera", "wsrep_ready", "ON", "OFF"),
    ] {
        let check = check_of(([127, 0, 0, 1], 9).into(), &format!("system = '{system}'"));
        let text = format!(
            "service.s = {{ listen = '127.0.0.1:1', pool = 'p', route = 'any', mode = 'proxy' }}\npool.p = {{ system = '{system}', server = '127.0.0.1' }}"
        );
        let CheckKind::Query { expect, .. } =
            Config::parse(&text).unwrap().pools["p"].check.kind.clone()
        else {
            unreachable!()
        };
        let passes = |value| {
            let results = serde_json::json!({ "role": "master", "wsrep_local_state_comment": "Synced", key: value });
            check
                .check_results(results, expect.as_ref(), &mut check.no_findings())
                .0
                .passed()
        };
        assert!(passes(good) && !passes(bad), "{key}");
    }
}

#[tokio::test]
async fn a_server_that_only_passes_the_second_path_is_the_last_resort() {
    const PAGES: &[Page] = &[
        ("GET /no", "503 No", "", ""),
        ("GET /yes", "200 OK", "", ""),
    ];
    let address = pages(PAGES, AfterAnswer::Hang).await;
    for (first, second, outcome) in [
        ("yes", "no", Outcome::Answered),
        ("no", "yes", Outcome::LastResort),
        ("no", "no", Outcome::UnexpectedStatus),
    ] {
        let keys = format!(
            "check = {{ type = 'http', path = '/{first}', last_resort_path = '/{second}', timeout = '30s' }}"
        );
        assert_eq!(check_of(address, &keys).run().await.outcome, outcome);
    }
}

#[tokio::test]
async fn any_4xx_status_says_that_the_path_for_replicas_is_absent() {
    const PAGES: &[Page] = &[
        ("GET /primary", "503 No", "", ""),
        ("GET /400", "400 No", "", ""),
        ("GET /405", "405 No", "", ""),
        ("GET /503", "503 No", "", ""),
    ];
    let address = pages(PAGES, AfterAnswer::Hang).await;
    for (status, is_absent) in [(400, true), (405, true), (503, false)] {
        let keys = format!(
            "check = {{ type = 'http', timeout = '30s' }}\nrole = {{ leader = '/primary', replica = '/{status}' }}"
        );
        let report = check_of(address, &keys).run().await;
        assert_eq!(report.role.unwrap().may_follow, is_absent, "{status}");
    }
}

#[tokio::test]
async fn without_raft_follower_status_only_presumes_a_replica() {
    const PAGES: &[Page] = &[
        ("GET /primary", "503 No", "", ""),
        ("GET /health", "200 OK", "", ""),
        ("GET /missing", "404 No", "", ""),
    ];
    let address = pages(PAGES, AfterAnswer::Hang).await;
    for (role, passes) in [
        ("follower_status = 503", true),
        ("follower_status = 429", false),
        ("follower_status = 503, replica = '/health'", true),
        ("follower_status = 429, replica = '/health'", false),
        ("follower_status = 503, replica = '/missing'", false),
    ] {
        let keys = format!(
            "check = {{ type = 'http', timeout = '30s' }}\nrole = {{ leader = '/primary', {role} }}"
        );
        let report = check_of(address, &keys).run().await;
        assert_eq!(report.outcome.passed(), passes, "{role}");
        assert!(!passes || report.role.unwrap().may_follow, "{role}");
    }
}

#[tokio::test]
async fn another_banner_than_the_leaders_says_that_a_server_does_not_lead() {
    let address =
        serve(|mut stream| async move { stream.write_all(b"passive").await.unwrap() }).await;
    let keys =
        "check = { type = 'tcp', expect = 'active', timeout = '30s' }\nrole.leader.body = 'active'";
    assert!(check_of(address, keys).run().await.role.unwrap().may_follow);
}

mod endurance {
    use super::*;

    #[tokio::test]
    #[ignore = "takes long: cargo xtask test endurance"]
    async fn an_open_session_does_not_hide_that_logins_hang() {
        let (server, address) = FakeRedis::start().await;
        let check = check_of(address, &format!("{REDIS}{LOGIN}").replace("30s", "10s"));
        let after = async |seconds| {
            tokio::time::sleep(Duration::from_secs(seconds)).await;
            check.run().await
        };
        assert!(check.run().await.outcome.passed());
        let gate = server.gate.lock().await;
        assert!(after(15).await.outcome.passed());
        let report = after(11).await;
        assert_is(&report, Outcome::Answered, "L7OK", "a new login");
        assert!(report.shows_full_server());
        assert_eq!(report.role.unwrap().role, Role::Leader);
        drop(gate);
        let start = Instant::now();
        while check.run().await.shows_full_server() {
            assert!(start.elapsed() < Duration::from_secs(20));
        }
    }
}
