//! Checks of the type `grpc`, and HTTP checks of a port that only speaks HTTP/2.

use std::pin::pin;
use std::sync::atomic::{AtomicUsize, Ordering::SeqCst};

use bytes::Bytes;
use http_body_util::{BodyExt as _, Full};
use hyper::body::Incoming;
use hyper::server::conn::http2;
use hyper::service::service_fn;
use hyper::{HeaderMap, Request, Response};
use hyper_util::rt::{TokioExecutor, TokioIo};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::sync::Notify;

use super::*;

/// Serves a health service in which the name of a service is its answer: the number of a
/// `ServingStatus`, or `code-N`. The whole server is SERVING. If `says_goaway`, it does so in the first call.
pub(super) async fn serve_health(
    stream: impl AsyncRead + AsyncWrite + Unpin + Send + 'static,
    says_goaway: bool,
) {
    let called = Arc::new(Notify::new());
    let service = service_fn(|request: Request<Incoming>| {
        let called = Arc::clone(&called);
        async move {
            let (head, body) = request.into_parts();
            assert_eq!(head.uri.path(), "/grpc.health.v1.Health/Check");
            assert_eq!(head.headers["content-type"], "application/grpc");
            assert_eq!(head.headers["te"], "trailers");
            let body = body.collect().await.unwrap().to_bytes();
            called.notify_one();
            let name = str::from_utf8(body.get(7..).unwrap_or(b"1")).unwrap();
            let token = head.headers.get("x-token").map(|it| it.to_str().unwrap());
            let (mut response, mut trailers) = (Response::builder(), HeaderMap::new());
            let mut message = Vec::new();
            match (name, name.strip_prefix("code-")) {
                ("hang", _) => std::future::pending().await,
                ("page", _) => response = response.status(404),
                ("long", _) => message = vec![0; 100_000],
                (_, Some(code)) => {
                    let text = format!("no%20way%0A{}", token.unwrap_or_default());
                    response = response
                        .header("grpc-status", code)
                        .header("grpc-message", text);
                }
                _ => {
                    message = vec![0, 0, 0, 0, 2, 8, name.parse().unwrap()];
                    response = response.header("cluster_id", "c1");
                    trailers.insert("x-raft-term", 7.into());
                    trailers.insert("x-raft-last-applied", 42.into());
                    trailers.insert("grpc-status", 0.into());
                }
            }
            let trailers = std::future::ready((!trailers.is_empty()).then_some(Ok(trailers)));
            response.body(Full::new(Bytes::from(message)).with_trailers(trailers))
        }
    });
    let builder = http2::Builder::new(TokioExecutor::new());
    let mut connection = pin!(builder.serve_connection(TokioIo::new(stream), service));
    tokio::select! {
        _ = &mut connection => return,
        () = called.notified(), if says_goaway => connection.as_mut().graceful_shutdown(),
    }
    let _ = connection.await;
}

pub(super) fn grpc_pool(address: SocketAddr, keys: &str) -> Pool {
    let text = format!("server = '{address}'\ncheck.type = 'grpc'\n{keys}");
    let mut pool = Pool::from_keys("kv", text.parse().unwrap()).unwrap();
    pool.check.timeout = Duration::from_secs(30);
    pool
}

pub(super) async fn health_server() -> SocketAddr {
    serve(|stream| serve_health(stream, false)).await
}

#[tokio::test]
async fn each_answer_of_the_health_service_is_explained() {
    let address = health_server().await;
    for (service, outcome, code, detail) in [
        ("", Outcome::Answered, "L7OK", "SERVING"),
        ("2", Outcome::UnexpectedStatus, "L7STS", "NOT_SERVING for 2"),
        ("0", Outcome::UnexpectedStatus, "L7STS", "UNKNOWN for 0"),
        (
            "3",
            Outcome::UnknownService,
            "L7STS",
            "does not know this name",
        ),
        ("code-5", Outcome::UnknownService, "L7STS", "NOT_FOUND"),
        (
            "code-12",
            Outcome::UnknownService,
            "L7STS",
            "lacks the health service",
        ),
        (
            "code-14",
            Outcome::UnexpectedStatus,
            "L7STS",
            "UNAVAILABLE for code-14 (\"no way\")",
        ),
        ("code-16", Outcome::LoginRequired, "L7AUTH", "`login`"),
        ("code-0", Outcome::InvalidAnswer, "L7RSP", "no message"),
        (
            "page",
            Outcome::InvalidAnswer,
            "L7RSP",
            "404 Not Found has no gRPC status",
        ),
        (
            "long",
            Outcome::InvalidAnswer,
            "L7RSP",
            "more than 16384 bytes",
        ),
    ] {
        let report = check(&grpc_pool(address, &format!("check.service = '{service}'"))).await;
        assert_is(&report, outcome, code, detail);
    }
}

#[tokio::test]
async fn headers_are_metadata_and_are_not_quoted() {
    let keys = "check.service = 'code-7'\ncheck.headers = { x-token = 'very-secret' }";
    let report = check(&grpc_pool(health_server().await, keys)).await;
    assert_is(&report, Outcome::LoginRequired, "L7AUTH", "\"no way\\n…\"");
}

#[tokio::test]
async fn a_role_is_a_service_that_is_serving() {
    let address = health_server().await;
    let follows = "role.follower_status = 'NOT_SERVING'";
    let (leader, replica) = (Some((Role::Leader, Some(7))), Some((Role::Replica, None)));
    for (service, keys, outcome, role) in [
        ("", "", Outcome::Answered, leader),
        ("", "check.service = '2'", Outcome::UnexpectedStatus, leader),
        ("2", "", Outcome::LastResort, replica),
        ("2", follows, Outcome::Answered, replica),
        (
            "2",
            "role.replica.service = '1'",
            Outcome::Answered,
            Some((Role::Replica, Some(7))),
        ),
        (
            "2",
            "role.replica.service = '02'",
            Outcome::UnexpectedStatus,
            Some((Role::Unknown, Some(7))),
        ),
        ("code-14", follows, Outcome::UnexpectedStatus, None),
        ("code-5", follows, Outcome::UnknownService, None),
    ] {
        let keys = format!("system = 'raft'\nrole.leader.service = '{service}'\n{keys}");
        let report = check(&grpc_pool(address, &keys)).await;
        let found = report.role.as_ref().map(|it| (it.role, it.term));
        assert_eq!(
            (report.outcome, found),
            (outcome, role),
            "{keys}: {report:?}"
        );
        assert_eq!(report.identity.cluster.as_deref(), role.map(|_| "c1"));
    }
}

/// Returns how many connections eight checks have opened, when all of them have ended.
async fn count_connections(keys: &str, says_goaway: bool, outcome: Outcome) -> usize {
    let opened = Arc::new(AtomicUsize::new(0));
    let (counter, (closing, mut closed)) = (Arc::clone(&opened), mpsc::unbounded_channel());
    let address = serve(move |stream| {
        counter.fetch_add(1, SeqCst);
        let closing = closing.clone();
        async move {
            serve_health(stream, says_goaway).await;
            let _ = closing.send(());
        }
    });
    let mut pool = grpc_pool(address.await, keys);
    pool.check.interval = Duration::from_millis(1);
    if outcome.is_timeout() {
        pool.check.timeout = Duration::from_millis(100);
    }
    let settings = Arc::new(CheckSettings::new(&pool).with_any_timer_delay());
    let mut check = Check::new(&pool.servers[0], peer(&pool), &settings);
    check.allow_keeping(true);
    for _ in 0..8 {
        let report = check.run().await;
        assert_eq!(report.outcome, outcome, "{report:?}");
    }
    drop(check);
    for _ in 0..opened.load(SeqCst) {
        let end = tokio::time::timeout(Duration::from_secs(30), closed.recv());
        end.await.expect("a connection stays open");
    }
    opened.load(SeqCst)
}

#[tokio::test]
async fn a_grpc_connection_serves_five_checks_and_goaway_fails_none() {
    for (keys, says_goaway, outcome, count) in [
        ("", false, Outcome::Answered, 2),
        ("", true, Outcome::Answered, 8),
        ("check.keep_alive = false", false, Outcome::Answered, 8),
        ("check.service = '2'", false, Outcome::UnexpectedStatus, 8),
        ("check.service = 'hang'", false, Outcome::AnswerTimeout, 8),
    ] {
        assert_eq!(
            count_connections(keys, says_goaway, outcome).await,
            count,
            "{keys}"
        );
    }
}

#[tokio::test]
async fn a_port_with_the_other_version_of_http_is_named() {
    let settings = b"\0\0\x06\x04\0\0\0\0\0\0\x05\0\0\x40\0";
    let report = check_path(server_with_answer(*settings, AfterAnswer::Close).await).await;
    assert_is(
        &report,
        Outcome::OnlyHttp2,
        "L7RSP",
        "only speaks HTTP/2, as gRPC does",
    );
    let answers: [(&[u8], _, _); 4] = [
        (
            b"HTTP/1.1 400 Bad Request\r\n\r\n",
            Outcome::InvalidAnswer,
            "speaks HTTP/1",
        ),
        (
            b"-ERR unknown command\r\n",
            Outcome::InvalidAnswer,
            "not HTTP/2: \"-ERR unknown",
        ),
        (
            b"\x15\x03\x03\0\x02\x02\x32",
            Outcome::InvalidAnswer,
            "it uses TLS: set `tls = true`",
        ),
        (b"", Outcome::Closed, "if it uses TLS"),
    ];
    for (answer, outcome, detail) in answers {
        let address = server_with_answer(answer, AfterAnswer::Close).await;
        assert_is(
            &check(&grpc_pool(address, "")).await,
            outcome,
            "L7RSP",
            detail,
        );
    }
}
