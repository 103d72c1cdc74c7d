//! Results of checks for each kind of server.

use lb_config::Pattern;

use super::*;

#[tokio::test]
async fn a_port_that_accepts_is_l4ok() {
    let (address, _listener) = hanging_server().await;
    assert_is(&check_tcp(address).await, Outcome::Connected, "L4OK", "");
}

#[tokio::test]
async fn a_closed_port_is_l4con() {
    for report in [
        check_tcp(closed_port().await).await,
        check_role(closed_port().await).await,
    ] {
        assert_is(&report, Outcome::Refused, "L4CON", "connection refused");
    }
}

/// With a full accept queue, the kernel drops SYNs, as if the host were down.
#[tokio::test]
async fn a_host_that_does_not_answer_is_l4tout() {
    let socket = tokio::net::TcpSocket::new_v4().unwrap();
    socket.bind("127.0.0.1:0".parse().unwrap()).unwrap();
    let listener = socket.listen(1).unwrap();
    let address = listener.local_addr().unwrap();
    let mut queued_connections = Vec::new();
    for _ in 0..4 {
        let connect = tokio::time::timeout(Duration::from_millis(50), TcpStream::connect(address));
        queued_connections.push(connect.await);
    }
    assert_is(
        &check_tcp(address).await,
        Outcome::ConnectTimeout,
        "L4TOUT",
        "no connection within 1s",
    );
    // A long timeout for the answer does not delay this result.
    let mut pool = pool(address, CheckKind::http_get(Some("/".into())), None);
    pool.check.timeout = 100 * TIMEOUT;
    pool.check.connect_timeout = Some(TIMEOUT);
    let report = check(&pool).await;
    assert_is(&report, Outcome::ConnectTimeout, "L4TOUT", "within 1s");
    assert!(report.took < pool.check.timeout, "{report:?}");
}

#[tokio::test]
async fn a_server_that_accepts_and_says_nothing_is_l7tout() {
    let (address, _listener) = hanging_server().await;
    for report in [check_path(address).await, check_role(address).await] {
        assert_is(
            &report,
            Outcome::AnswerTimeout,
            "L7TOUT",
            "no complete answer within 1s",
        );
        assert_eq!(report.role, None);
    }
}

#[tokio::test]
async fn a_body_that_does_not_end_in_time_is_l7tout() {
    let address = serve(|mut stream| async move {
        request(&mut stream).await;
        stream
            .write_all(b"HTTP/1.1 200 OK\r\nContent-Length: 100\r\n\r\n")
            .await
            .unwrap();
        while stream.write_all(b"x").await.is_ok() {
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    })
    .await;
    assert_is(
        &check_role(address).await,
        Outcome::AnswerTimeout,
        "L7TOUT",
        "",
    );
}

#[tokio::test]
async fn a_slow_status_line_is_l7tout() {
    let address = serve(|mut stream| async move {
        request(&mut stream).await;
        for byte in b"HTTP/1.1 200 OK\r\n\r\n".iter().cycle() {
            if stream.write_all(&[*byte]).await.is_err() {
                return;
            }
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
    })
    .await;
    assert_is(
        &check_path(address).await,
        Outcome::AnswerTimeout,
        "L7TOUT",
        "",
    );
}

#[tokio::test]
async fn an_invalid_http_answer_is_l7rsp() {
    for (garbage, shown) in [
        ("SSH-2.0-OpenSSH_9.2\r\n", "SSH-2.0-OpenSSH_9.2"),
        ("\0\0\x1b[2J", "\\u{0}\\u{0}\\u{1b}[2J"),
        ("HTTP/1.1 abc OK\r\n\r\n", "HTTP/1.1 abc OK"),
    ] {
        let address = server_with_answer(garbage, AfterAnswer::Hang).await;
        assert_is(
            &check_path(address).await,
            Outcome::InvalidAnswer,
            "L7RSP",
            &format!("the answer is not HTTP: \"{shown}\""),
        );
    }
}

#[tokio::test]
async fn an_endless_header_is_l7rsp() {
    let header = format!(
        "HTTP/1.1 200 OK\r\nX-Filler: {}\r\n\r\n",
        "x".repeat(1 << 20)
    );
    let address = server_with_answer(header, AfterAnswer::Hang).await;
    let report = check_path(address).await;
    assert_is(
        &report,
        Outcome::InvalidAnswer,
        "L7RSP",
        "the answer's header has more than 16384 bytes or 100 lines",
    );
}

#[tokio::test]
async fn a_connection_that_is_closed_in_the_middle_is_l7rsp() {
    let cases = [
        ("", Outcome::Closed, "without an answer"),
        (
            "HTTP/1.1 20",
            Outcome::InvalidAnswer,
            "before the end of its answer: \"HTTP/1.1 20\"",
        ),
    ];
    for (partial_answer, outcome, detail) in cases {
        let address = server_with_answer(partial_answer, AfterAnswer::Close).await;
        assert_is(&check_path(address).await, outcome, "L7RSP", detail);
    }
}

#[tokio::test]
async fn a_check_of_the_status_needs_no_complete_body() {
    for answer in [
        "HTTP/1.1 200 OK\r\nContent-Length: 10\r\n\r\nhalf",
        "HTTP/1.1 200 OK\r\n\r\nok",
    ] {
        for end in [AfterAnswer::Close, AfterAnswer::Hang] {
            let report = check_path(server_with_answer(answer, end).await).await;
            assert_is(&report, Outcome::Answered, "L7OK", "200 OK");
        }
    }
}

#[tokio::test]
async fn a_plain_check_of_a_tls_server_is_explained() {
    let (alert, silence) = ("\u{15}\u{3}\u{1}\0\u{2}\u{2}F", "");
    let tcp_check = || CheckKind::Tcp {
        send: b"PING\r\n\r\n".to_vec(),
        expect: Some(Pattern::Bytes(b"+PONG".to_vec())),
    };
    let http_check = || CheckKind::http_get(Some("/health".into()));
    let table = [
        (alert, http_check(), "it uses TLS: set `type = \"https\"`"),
        (
            silence,
            http_check(),
            "if it uses TLS, set `type = \"https\"`",
        ),
        (alert, tcp_check(), "it uses TLS: set `tls = true`"),
        (silence, tcp_check(), "if it uses TLS, set `tls = true`"),
    ];
    for (answer, kind, fix) in table {
        let address = server_with_answer(answer, AfterAnswer::Close).await;
        let report = check(&pool(address, kind, None)).await;
        assert!(report.detail.ends_with(fix), "{report:?}");
    }
}

#[tokio::test]
async fn a_connection_that_is_reset_is_l7rsp() {
    let address = serve(|mut stream| async move {
        stream.set_zero_linger().unwrap();
        request(&mut stream).await;
    })
    .await;
    assert_is(&check_path(address).await, Outcome::Closed, "L7RSP", "");
}

#[tokio::test]
async fn an_endless_body_is_truncated_and_the_status_is_used() {
    let address = serve(|mut stream| async move {
        request(&mut stream).await;
        stream
            .write_all(b"HTTP/1.1 200 OK\r\nContent-Length: 99999999\r\n\r\n")
            .await
            .unwrap();
        while stream.write_all(&[b'x'; 4096]).await.is_ok() {}
    })
    .await;
    assert_is(
        &check_path(address).await,
        Outcome::Answered,
        "L7OK",
        "200 OK at /health",
    );
}

#[tokio::test]
async fn the_status_determines_the_result_of_a_path_check() {
    let table = [
        ("200 OK", Outcome::Answered, "L7OK"),
        ("204 No Content", Outcome::Answered, "L7OK"),
        ("301 Moved Permanently", Outcome::UnexpectedStatus, "L7STS"),
        ("404 Not Found", Outcome::UnexpectedStatus, "L7STS"),
        (
            "503 Service Unavailable",
            Outcome::UnexpectedStatus,
            "L7STS",
        ),
    ];
    for (status, outcome, code) in table {
        let answer = format!("HTTP/1.1 {status}\r\nContent-Length: 0\r\n\r\n");
        let address = server_with_answer(answer, AfterAnswer::Hang).await;
        assert_is(
            &check_path(address).await,
            outcome,
            code,
            &format!("{status} at /health"),
        );
    }
}

const LEADER: &[Page] = &[(
    "GET /primary ",
    "200 OK",
    "",
    r#"{"id":1,"role":"leader","term":7,"leader":1,"leader_api":"10.0.0.11:8081"}"#,
)];
const REPLICA: &[Page] = &[
    (
        "GET /primary ",
        "503 Service Unavailable",
        "",
        r#"{"id":2,"role":"replica","term":7,"leader":1}"#,
    ),
    (
        "GET /replica?lag=10 ",
        "200 OK",
        "X-Raft-Term: 7\r\nX-Raft-Leader: 1\r\nX-Raft-Node: 2\r\n",
        "",
    ),
];
const NO_ROLE_PAGES: &[Page] = &[
    (
        "GET /primary ",
        "503 Service Unavailable",
        "",
        r#"{"id":3,"term":8}"#,
    ),
    (
        "GET /replica?lag=10 ",
        "503 Service Unavailable",
        "",
        r#"{"id":3,"term":8,"leader":null}"#,
    ),
];
const PATRONI: &[Page] = &[(
    "GET /primary ",
    "200 OK",
    "",
    r#"{"state":"running","role":"primary","timeline":3}"#,
)];

fn role_report(
    role: Role,
    term: Option<u64>,
    leader: Option<&str>,
    node_id: Option<&str>,
) -> Option<RoleReport> {
    let (leader, node_id) = (leader.map(str::to_owned), node_id.map(str::to_owned));
    Some(RoleReport {
        role,
        term,
        leader,
        node_id,
        ..RoleReport::default()
    })
}

/// The result must not depend on whether the server closes the connection after each answer, as
/// Patroni does.
#[tokio::test]
async fn the_first_path_with_status_200_decides_the_role() {
    for after_answer in [AfterAnswer::Hang, AfterAnswer::Close] {
        let report = check_role(pages(LEADER, after_answer).await).await;
        assert_is(&report, Outcome::Answered, "L7OK", "200 OK at /primary");
        assert_eq!(
            report.role,
            role_report(Role::Leader, Some(7), Some("1"), Some("1"))
        );

        let report = check_role(pages(REPLICA, after_answer).await).await;
        assert_is(
            &report,
            Outcome::Answered,
            "L7OK",
            "200 OK at /replica?lag=10",
        );
        assert_eq!(
            report.role,
            role_report(Role::Replica, Some(7), Some("1"), Some("2"))
        );

        let report = check_role(pages(NO_ROLE_PAGES, after_answer).await).await;
        assert_is(
            &report,
            Outcome::UnexpectedStatus,
            "L7STS",
            "503 Service Unavailable at /primary, 503",
        );
        assert_eq!(report.http_status, Some(503));
        assert_eq!(report.cause(), Some(lb_api::CheckCause::NoRole));
        assert_eq!(
            report.role,
            role_report(Role::Unknown, Some(8), None, Some("3"))
        );

        let report = check_role(pages(PATRONI, after_answer).await).await;
        assert_is(&report, Outcome::Answered, "L7OK", "");
        assert_eq!(report.role, role_report(Role::Leader, None, None, None));
    }
}

#[tokio::test]
async fn the_loss_of_the_leader_role_is_reported_even_after_a_timeout() {
    let address = serve(|mut stream| async move {
        request(&mut stream).await;
        stream
            .write_all(b"HTTP/1.1 503 No\r\nContent-Length: 0\r\n\r\n")
            .await
            .unwrap();
        std::future::pending::<()>().await;
    })
    .await;
    let report = check_role(address).await;
    assert_is(&report, Outcome::AnswerTimeout, "L7TOUT", "");
    assert_eq!(report.role, role_report(Role::Unknown, None, None, None));
}

#[tokio::test]
async fn the_check_path_has_to_pass_too() {
    const UNHEALTHY_PAGES: &[Page] = &[
        ("GET /health ", "500 Oh", "", ""),
        ("GET /primary ", "200 OK", "", ""),
    ];
    const HEALTHY_PAGES: &[Page] = &[
        ("GET /health ", "200 OK", "", ""),
        ("GET /primary ", "200 OK", "", ""),
    ];
    for (server_pages, outcome) in [
        (UNHEALTHY_PAGES, Outcome::UnexpectedStatus),
        (HEALTHY_PAGES, Outcome::Answered),
    ] {
        let address = pages(server_pages, AfterAnswer::Hang).await;
        let kind = CheckKind::http_get(Some("/health".into()));
        let report = check(&pool(address, kind, Some(roles()))).await;
        assert_eq!(report.outcome, outcome);
        let role = report.role.unwrap();
        assert_eq!(role.role, Role::Leader);
        assert_eq!(role.fails_check_path, !outcome.passed());
    }
}
