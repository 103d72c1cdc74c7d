//! Results for the content of answers: bodies, JSON, and protocols other than HTTP.

use lb_config::{
    Condition, Expected, Extractor, JsonTest, Method, Pattern, Regex, RolePage, RoleRequest,
    RoleSource,
};

use super::*;

fn text(text: &str) -> Option<Pattern> {
    Some(Pattern::Bytes(text.into()))
}

fn regex(text: &str) -> Option<Pattern> {
    Some(Pattern::Regex(Regex::new(text).unwrap()))
}

fn equals(pointer: &str, value: &str) -> JsonTest {
    JsonTest {
        pointer: pointer.into(),
        expected: Expected::OneOf(vec![value.into()]),
    }
}

fn page(body: Option<Pattern>, json: Option<JsonTest>) -> CheckKind {
    CheckKind::Http {
        method: Method::Get,
        path: Some("/health".into()),
        expect_status: vec![StatusRange::SUCCESS],
        expect_body: body,
        json,
    }
}

const JSON: &[Page] = &[(
    "GET /health ",
    "200 OK",
    "",
    r#"{"status":"passing","checks":{"disk":"ok"}}"#,
)];

#[tokio::test]
async fn a_body_has_to_match_the_expectation() {
    let address = pages(JSON, AfterAnswer::Hang).await;
    let table = [
        (
            page(text("passing"), None),
            Outcome::Answered,
            "200 OK at /health",
        ),
        (
            page(text("failing"), None),
            Outcome::UnexpectedContent,
            "the body does not contain the expected text",
        ),
        (
            page(regex(r#""disk":\s*"ok""#), None),
            Outcome::Answered,
            "",
        ),
        (
            page(regex("^ok"), None),
            Outcome::UnexpectedContent,
            "the body does not contain the expected text",
        ),
        (
            page(None, Some(equals("/checks/disk", "ok"))),
            Outcome::Answered,
            "",
        ),
        (
            page(None, Some(equals("/checks/disk", "full"))),
            Outcome::UnexpectedContent,
            "/checks/disk is \"ok\"",
        ),
        (
            page(None, Some(equals("/none", "ok"))),
            Outcome::UnexpectedContent,
            "/none is missing",
        ),
    ];
    for (kind, outcome, detail) in table {
        let report = check(&pool(address, kind, None)).await;
        let code = if outcome == Outcome::UnexpectedContent {
            "L7RSP"
        } else {
            "L7OK"
        };
        assert_is(&report, outcome, code, detail);
    }
}

#[tokio::test]
async fn only_the_start_of_a_long_body_is_checked() {
    let address = serve(|mut stream| async move {
        request(&mut stream).await;
        let head = "HTTP/1.1 200 OK\r\nContent-Length: 99999999\r\n\r\n{\"early\":1";
        stream.write_all(head.as_bytes()).await.unwrap();
        while stream.write_all(&[b' '; 4096]).await.is_ok() {}
    })
    .await;
    let report = check(&pool(address, page(text("early"), None), None)).await;
    assert_is(&report, Outcome::Answered, "L7OK", "");
    let report = check(&pool(address, page(text("late"), None), None)).await;
    assert_is(
        &report,
        Outcome::UnexpectedContent,
        "L7RSP",
        "only its first 4194304 bytes are read",
    );
    let json = page(None, Some(equals("/early", "1")));
    let report = check(&pool(address, json, None)).await;
    assert_is(
        &report,
        Outcome::UnexpectedContent,
        "L7RSP",
        "bytes are read), but the body is not JSON",
    );
}

#[tokio::test]
async fn a_head_request_needs_no_body() {
    let address = serve(|mut stream| async move {
        let Some(line) = request(&mut stream).await else {
            return;
        };
        let status = if line.starts_with("HEAD /health ") {
            "200 OK"
        } else {
            "405 No"
        };
        // The length of the body that a GET request would return.
        let answer = format!("HTTP/1.1 {status}\r\nContent-Length: 1000\r\n\r\n");
        stream.write_all(answer.as_bytes()).await.unwrap();
        std::future::pending::<()>().await;
    })
    .await;
    let mut kind = page(None, None);
    let CheckKind::Http { method, .. } = &mut kind else {
        panic!()
    };
    *method = Method::Head;
    let report = check(&pool(address, kind, None)).await;
    assert_is(&report, Outcome::Answered, "L7OK", "200 OK at /health");
}

fn redis() -> CheckKind {
    CheckKind::Tcp {
        send: b"INFO replication\r\n".to_vec(),
        expect: text("repl_backlog_histlen:"),
    }
}

fn redis_roles() -> RoleCheck {
    let contains = |pattern: Option<Pattern>| Condition::Contains(pattern.unwrap());
    RoleCheck {
        source: RoleSource::Answer {
            page: None,
            leader: contains(text("role:master")),
            replica: Some(contains(regex("role:slave[^$]*master_link_status:up"))),
        },
        lag: Some(Extractor::Regex(
            Regex::new("master_last_io_seconds_ago:(\\d+)").unwrap(),
        )),
        ..RoleCheck::from_paths("/", "/")
    }
}

/// Starts a server that sends a shortened answer of Redis 7, either at once or in small pieces.
fn redis_server(role: &'static str, in_pieces: bool) -> impl Future<Output = SocketAddr> {
    serve(move |mut stream| async move {
        let mut request = [0; 18];
        stream.read_exact(&mut request).await.unwrap();
        assert_eq!(&request, b"INFO replication\r\n");
        let answer = format!("$99\r\n# Replication\r\n{role}repl_backlog_histlen:0\r\n\r\n");
        let size = if in_pieces { 7 } else { answer.len() };
        for piece in answer.as_bytes().chunks(size) {
            stream.write_all(piece).await.unwrap();
            tokio::task::yield_now().await;
        }
        std::future::pending::<()>().await;
    })
}

#[tokio::test]
async fn redis_reports_its_role_and_lag() {
    let replica = "role:slave\r\nmaster_link_status:up\r\nmaster_last_io_seconds_ago:4\r\n";
    let disconnected_replica =
        "role:slave\r\nmaster_link_status:down\r\nmaster_last_io_seconds_ago:-1\r\n";
    for in_pieces in [false, true] {
        let table = [
            ("role:master\r\n", Outcome::Answered, Role::Leader, None),
            (replica, Outcome::Answered, Role::Replica, Some(4)),
            (
                disconnected_replica,
                Outcome::UnexpectedContent,
                Role::Unknown,
                None,
            ),
        ];
        for (role_lines, outcome, role, lag) in table {
            let address = redis_server(role_lines, in_pieces).await;
            let mut pool = pool(address, redis(), Some(redis_roles()));
            // Small pieces take some time on a busy machine.
            pool.check.timeout = 10 * TIMEOUT;
            let report = check(&pool).await;
            assert_eq!(report.outcome, outcome, "{report:?}");
            let role_report = report.role.unwrap();
            assert_eq!(
                (role_report.role, role_report.lag),
                (role, lag),
                "{role_lines}"
            );
        }
    }
}

#[tokio::test]
async fn unexpected_tcp_answers_are_described() {
    let closing_server = serve(|mut stream| async move {
        stream.write_all(b"-ERR unknown\r\n").await.unwrap();
        let mut request = [0; 18];
        let _ = stream.read_exact(&mut request).await;
    });
    let report = check(&pool(closing_server.await, redis(), None)).await;
    let detail = "answered \"-ERR unknown\", and closed the connection";
    assert_is(&report, Outcome::UnexpectedContent, "L7RSP", detail);

    let endless_server =
        serve(|mut stream| async move { while stream.write_all(&[b'x'; 4096]).await.is_ok() {} });
    let report = check(&pool(endless_server.await, redis(), None)).await;
    assert_is(
        &report,
        Outcome::UnexpectedContent,
        "L7RSP",
        "not in the first 16384 bytes",
    );

    let server_with_password = serve(|mut stream| async move {
        let answer = b"-NOAUTH \x1b[1mAuthentication required.\r\n";
        stream.write_all(answer).await.unwrap();
        std::future::pending::<()>().await;
    });
    let report = check(&pool(server_with_password.await, redis(), None)).await;
    let detail = "answered \"-NOAUTH \\u{1b}[1mAuthentication required.\"";
    assert_is(&report, Outcome::UnexpectedContent, "L7RSP", detail);

    let (silent_server, _listener) = hanging_server().await;
    let report = check(&pool(silent_server, redis(), None)).await;
    assert_is(&report, Outcome::AnswerTimeout, "L7TOUT", "");

    let slow_server = serve(|mut stream| async move {
        while stream.write_all(b"x").await.is_ok() {
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    });
    let report = check(&pool(slow_server.await, redis(), None)).await;
    assert_is(
        &report,
        Outcome::UnexpectedContent,
        "L7RSP",
        "answered \"xx",
    );
    let report = check(&pool(closed_port().await, redis(), None)).await;
    assert_is(&report, Outcome::Refused, "L4CON", "");
}

/// etcd is asked with POST. A member is the leader if the reported leader is its own ID.
#[tokio::test]
async fn a_post_request_finds_the_role_and_the_term() {
    const LEADER: &str =
        r#"{"header":{"member_id":"77","raft_term":"5"},"leader":"77","raftTerm":"5"}"#;
    const FOLLOWER: &str =
        r#"{"header":{"member_id":"78","raft_term":"5"},"leader":"77","raftTerm":"5"}"#;
    const WITHOUT_LEADER: &str = r#"{"header":{"member_id":"79"},"error":"no leader"}"#;
    const LEARNER: &str =
        r#"{"header":{"member_id":"80"},"leader":"77","raftTerm":"5","isLearner":true}"#;
    // The answer of etcd 3.6 and later if authentication is enabled.
    const UNAUTHENTICATED: &str =
        r#"{"code":3,"message":"etcdserver: user name is empty","details":[]}"#;
    let leader = |expected| {
        Condition::Json(JsonTest {
            pointer: "/leader".into(),
            expected,
        })
    };
    let member = || "/header/member_id".to_owned();
    let role = RoleCheck {
        source: RoleSource::Answer {
            page: Some(RoleRequest {
                path: "/v3/maintenance/status".into(),
                post: Some("{}".into()),
            }),
            leader: leader(Expected::SameAs(member())),
            replica: Some(Condition::Unless {
                condition: Box::new(leader(Expected::DiffersFrom(member()))),
                unless: Box::new(Condition::Json(equals("/isLearner", "true"))),
            }),
        },
        term: Some(Extractor::Pointer("/raftTerm".into())),
        node: Some(Extractor::Pointer(member())),
        ..RoleCheck::from_paths("/", "/")
    };
    let table = [
        (LEADER, Outcome::Answered, Role::Leader, Some(5)),
        (FOLLOWER, Outcome::Answered, Role::Replica, Some(5)),
        (
            WITHOUT_LEADER,
            Outcome::UnexpectedContent,
            Role::Unknown,
            None,
        ),
        (LEARNER, Outcome::UnexpectedContent, Role::Unknown, Some(5)),
        (
            UNAUTHENTICATED,
            Outcome::UnexpectedContent,
            Role::Unknown,
            None,
        ),
    ];
    for (body, outcome, expected, term) in table {
        let address = server_for_post(body).await;
        let report = check(&pool(
            address,
            CheckKind::http_get(None),
            Some(role.clone()),
        ))
        .await;
        assert_eq!(report.outcome, outcome, "{report:?}");
        let role_report = report.role.unwrap();
        assert_eq!(
            (role_report.role, role_report.term),
            (expected, term),
            "{body}"
        );
        let quotes_error = report.detail.contains("etcdserver: user name is empty");
        assert_eq!(quotes_error, body == UNAUTHENTICATED, "{}", report.detail);
    }
}

/// Patroni returns 200 at /primary as soon as it has the lock. PostgreSQL may still be read-only
/// then.
#[tokio::test]
async fn a_role_page_can_require_a_condition() {
    const PROMOTING: &[Page] = &[
        (
            "GET /primary ",
            "200 OK",
            "",
            r#"{"role":"replica","timeline":3}"#,
        ),
        (
            "GET /replica ",
            "200 OK",
            "",
            r#"{"role":"replica","timeline":3}"#,
        ),
    ];
    const LAGGING: &[Page] = &[("GET /primary ", "200 OK", "", r#"{"role":"replica"}"#)];
    const PRIMARY: &[Page] = &[(
        "GET /primary ",
        "200 OK",
        "",
        r#"{"role":"master","timeline":4}"#,
    )];
    const DEMOTED: &[Page] = &[("GET /primary ", "503 No", "", r#"{"role":"master"}"#)];
    let is_primary = Condition::Json(JsonTest {
        pointer: "/role".into(),
        expected: Expected::OneOf(vec!["primary".into(), "master".into()]),
    });
    let role = RoleCheck {
        source: RoleSource::Paths {
            leader: RolePage {
                path: "/primary".into(),
                condition: Some(is_primary),
            },
            replica: Some(RolePage::new("/replica")),
        },
        term: Some(Extractor::Pointer("/timeline".into())),
        ..RoleCheck::from_paths("/", "/")
    };
    let no_role_detail = "200 OK at /primary, but /role is \"replica\", 404 Not Found at /replica";
    let table = [
        (PROMOTING, Role::Replica, Some(3), "200 OK at /replica"),
        (LAGGING, Role::Unknown, None, no_role_detail),
        (PRIMARY, Role::Leader, Some(4), "200 OK at /primary"),
        (
            DEMOTED,
            Role::Unknown,
            None,
            "503 Service Unavailable at /primary, 404",
        ),
    ];
    for (answers, expected, term, detail) in table {
        let address = pages(answers, AfterAnswer::Hang).await;
        let report = check(&pool(
            address,
            CheckKind::http_get(None),
            Some(role.clone()),
        ))
        .await;
        assert!(report.detail.starts_with(detail), "{report:?}");
        let role_report = report.role.unwrap();
        assert_eq!(
            (role_report.role, role_report.term),
            (expected, term),
            "{detail}"
        );
    }
}

/// An answer that meets both conditions is ambiguous.
#[tokio::test]
async fn an_answer_for_both_roles_has_no_role() {
    const BOTH: &[Page] = &[("GET /s ", "200 OK", "", "leader, and replica")];
    let contains = |word| Condition::Contains(text(word).unwrap());
    let role = RoleCheck {
        source: RoleSource::Answer {
            page: Some(RoleRequest {
                path: "/s".into(),
                post: None,
            }),
            leader: contains("leader"),
            replica: Some(contains("replica")),
        },
        ..RoleCheck::from_paths("/", "/")
    };
    let address = pages(BOTH, AfterAnswer::Hang).await;
    let report = check(&pool(address, CheckKind::http_get(None), Some(role))).await;
    assert_is(
        &report,
        Outcome::UnexpectedContent,
        "L7RSP",
        "reports neither leader nor replica: \"leader, and replica\"",
    );
    assert_eq!(report.role.unwrap().role, Role::Unknown);
}

fn server_for_post(body: &'static str) -> impl Future<Output = SocketAddr> {
    serve(move |mut stream| async move {
        let line = request(&mut stream).await.unwrap();
        assert!(line.starts_with("POST /v3/maintenance/status "), "{line}");
        let mut request_body = [0; 2];
        stream.read_exact(&mut request_body).await.unwrap();
        assert_eq!(&request_body, b"{}");
        let length = body.len();
        let answer = format!("HTTP/1.1 200 OK\r\nContent-Length: {length}\r\n\r\n{body}");
        stream.write_all(answer.as_bytes()).await.unwrap();
        std::future::pending::<()>().await;
    })
}

#[tokio::test]
async fn the_service_port_has_to_accept_too() {
    const HEALTHY_PAGES: &[Page] = &[("GET /health ", "200 OK", "", "")];
    let health = pages(HEALTHY_PAGES, AfterAnswer::Hang).await;
    let (service, _listener) = hanging_server().await;
    let run_check = async |service: SocketAddr, probes_service_port: bool| {
        let mut pool = pool(health, page(None, None), None);
        pool.servers[0].address = service;
        pool.check.service_port = probes_service_port;
        check(&pool).await
    };
    assert_is(
        &run_check(service, true).await,
        Outcome::Answered,
        "L7OK",
        "",
    );
    let closed_address = closed_port().await;
    let detail = format!("service port {}: connection refused", closed_address.port());
    let report = run_check(closed_address, true).await;
    assert_is(&report, Outcome::Refused, "L4CON", &detail);
    assert!(report.only_service_port_fails);
    assert_is(
        &run_check(closed_address, false).await,
        Outcome::Answered,
        "L7OK",
        "",
    );
}

#[tokio::test]
async fn the_role_is_reported_if_the_service_port_refuses() {
    const LEADER_PAGES: &[Page] = &[("GET /primary ", "200 OK", "", r#"{"term":7}"#)];
    let mut pool = pool(
        pages(LEADER_PAGES, AfterAnswer::Hang).await,
        CheckKind::http_get(None),
        Some(roles()),
    );
    pool.servers[0].address = closed_port().await;
    let report = check(&pool).await;
    assert_eq!(report.outcome, Outcome::Refused);
    assert_eq!(report.role.unwrap().role, Role::Leader);
}

/// The program that answers the checks may have failed while the server works.
#[tokio::test]
async fn the_service_port_is_always_probed_if_the_check_port_refuses() {
    let (service, _listener) = hanging_server().await;
    let closed_service_address = closed_port().await;
    for probes_service_port in [true, false] {
        let check_address = closed_port().await;
        let mut pool = pool(check_address, CheckKind::http_get(None), Some(roles()));
        pool.check.service_port = probes_service_port;
        pool.servers[0].address = service;
        let report = check(&pool).await;
        let detail = format!(
            "connection refused at port {}, service port {} accepts connections",
            check_address.port(),
            service.port()
        );
        assert_is(&report, Outcome::Refused, "L4CON", &detail);
        assert_eq!(report.service, Some(Outcome::Connected));
        pool.servers[0].address = closed_service_address;
        assert!(!check(&pool).await.only_service_port_fails);
        let report = check(&pool).await;
        assert_is(&report, Outcome::Refused, "L4CON", "connection refused");
        assert_eq!(report.service, Some(Outcome::Refused));
    }
}
