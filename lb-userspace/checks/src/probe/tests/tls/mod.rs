//! Checks over TLS: verification of certificates, client certificates, and messages about TLS
//! errors.

mod agents_and_watches;
mod authority;
mod files;
mod grpc;

use std::path::Path;

use authority::{Authority, Identity, start_tls_server, write_file};
use lb_config::{FileReference, Header, HeaderSource, Host, Pattern, Tls, parse_header_value};
use rcgen::date_time_ymd;
use tempfile::tempdir;
use tokio_rustls::rustls::HandshakeKind;

use super::*;

/// Long enough for a handshake on a busy machine.
const TEST_TIMEOUT: Duration = Duration::from_secs(30);
const OK_RESPONSE: &str = "HTTP/1.1 200 OK\r\nContent-Length: 2\r\n\r\nup";

fn tls_pool(address: SocketAddr, tls: Tls) -> Pool {
    let mut pool = pool(address, CheckKind::http_get(Some("/readyz".into())), None);
    pool.check.timeout = TEST_TIMEOUT;
    pool.check.tls = Some(tls);
    pool
}

fn trust_ca_file(file: FileReference) -> Tls {
    Tls {
        ca_file: Some(file),
        ..Tls::default()
    }
}

#[track_caller]
fn assert_outcome(report: &CheckReport, outcome: Outcome, code: &str, detail: &str) {
    let found = (report.outcome, report.outcome.code().word());
    assert_eq!(found, (outcome, code), "{report:?}");
    assert!(report.detail.contains(detail), "{report:?}");
}

#[tokio::test]
async fn server_certificates_are_verified() {
    let directory = tempdir().unwrap();
    let path = directory.path();
    let authority = Authority::new("ours");
    let trusted = || trust_ca_file(authority.file(path));
    let expired = |parameters: &mut rcgen::CertificateParams| {
        parameters.not_before = date_time_ymd(2019, 1, 1);
        parameters.not_after = date_time_ymd(2020, 2, 3);
    };
    let self_signed = Identity::self_signed("pg1");
    let self_signed_file = write_file(path, "pg1.pem", &self_signed.certificate.pem());
    let unverified = Tls {
        verify: false,
        ..Tls::default()
    };
    let (good, bad) = ((Outcome::Answered, "L7OK"), (Outcome::TlsFailed, "L6RSP"));
    let host_names = ["127.0.0.1"];
    let table = [
        (
            authority.issue(&host_names),
            trusted(),
            good,
            "200 OK at /readyz",
        ),
        (
            authority.issue(&["db1", "db1.example.com"]),
            trusted(),
            bad,
            "its certificate is for db1, db1.example.com, not for 127.0.0.1: set `server_name`",
        ),
        (
            authority.issue(&["n1.example.com"]),
            Tls {
                server_name: Some("{name}.example.com".into()),
                ..trusted()
            },
            good,
            "",
        ),
        (
            authority.issue_with(&host_names, |it| {
                it.subject_alt_names =
                    vec![rcgen::SanType::URI("spiffe://test/n1".try_into().unwrap())];
            }),
            Tls {
                server_name: Some("spiffe://test/{name}".into()),
                ..trusted()
            },
            good,
            "",
        ),
        (
            authority.issue_with(&host_names, expired),
            trusted(),
            bad,
            "its certificate expired on 2020-02-03",
        ),
        (
            Authority::new("theirs").issue(&host_names),
            trusted(),
            bad,
            "the issuer of its certificate is not trusted",
        ),
        (
            Identity::self_signed("pg2"),
            trusted(),
            bad,
            "or to the server's own if it is self-signed",
        ),
        (self_signed, trust_ca_file(self_signed_file), good, ""),
        (
            authority.issue_with(&["db1"], expired),
            unverified,
            good,
            "",
        ),
    ];
    for (identity, tls, (outcome, code), detail) in table {
        let server = start_tls_server(&identity, None, OK_RESPONSE).await;
        let report = check(&tls_pool(server.address, tls)).await;
        assert_outcome(&report, outcome, code, detail);
    }
}

#[tokio::test]
async fn a_configured_client_certificate_is_sent() {
    let directory = tempdir().unwrap();
    let path = directory.path();
    let authority = Authority::new("ours");
    let server = start_tls_server(
        &authority.issue(&["127.0.0.1"]),
        Some(&authority),
        OK_RESPONSE,
    )
    .await;
    let mut tls = trust_ca_file(authority.file(path));
    let report = check(&tls_pool(server.address, tls.clone())).await;
    let missing_message = "it requires a client certificate: set `certificate` and `key`";
    assert_outcome(&report, Outcome::TlsFailed, "L6RSP", missing_message);

    let Identity { certificate, key } = authority.issue(&["lb1"]);
    tls.certificate = Some(write_file(path, "lb.pem", &certificate.pem()));
    tls.key = Some(write_file(path, "lb.key", &key.serialize_pem()));
    let report = check(&tls_pool(server.address, tls.clone())).await;
    assert_outcome(&report, Outcome::Answered, "L7OK", "");

    let other_identity = Authority::new("theirs").issue(&["lb1"]);
    tls.certificate = Some(write_file(
        path,
        "lb.pem",
        &other_identity.certificate.pem(),
    ));
    tls.key = Some(write_file(
        path,
        "lb.key",
        &other_identity.key.serialize_pem(),
    ));
    let report = check(&tls_pool(server.address, tls)).await;
    let rejected_message = "it rejected the client certificate";
    assert_outcome(&report, Outcome::TlsFailed, "L6RSP", rejected_message);
}

#[tokio::test]
async fn later_checks_resume_the_tls_session() {
    let directory = tempdir().unwrap();
    let authority = Authority::new("ours");
    let server = start_tls_server(&authority.issue(&["127.0.0.1"]), None, OK_RESPONSE).await;
    let mut pool = tls_pool(
        server.address,
        trust_ca_file(authority.file(directory.path())),
    );
    let peer = peer(&pool);
    for _ in 0..5 {
        assert!(check_at(&pool, peer.clone()).await.outcome.passed());
    }
    let kinds = std::mem::take(&mut *server.handshakes.lock().unwrap());
    let resumed = [HandshakeKind::Resumed; 4];
    assert_eq!((kinds[0], &kinds[1..]), (HandshakeKind::Full, &resumed[..]));

    // A check that sends nothing also resumes the session, because the session ticket is read while
    // the connection is closed.
    pool.check.kind = CheckKind::CONNECT;
    let peer = self::peer(&pool);
    let wait_for_resumption = async {
        loop {
            let report = check_at(&pool, peer.clone()).await;
            assert_outcome(&report, Outcome::TlsConnected, "L6OK", "");
            if server
                .handshakes
                .lock()
                .unwrap()
                .contains(&HandshakeKind::Resumed)
            {
                return;
            }
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    };
    tokio::time::timeout(TEST_TIMEOUT, wait_for_resumption)
        .await
        .unwrap();
}

#[tokio::test]
async fn a_full_handshake_follows_after_a_minute_or_a_rejected_certificate_in_the_pool() {
    let directory = tempdir().unwrap();
    let (ours, names) = (Authority::new("ours"), ["127.0.0.1"]);
    let good = start_tls_server(&ours.issue(&names), None, OK_RESPONSE).await;
    let bad = start_tls_server(&Authority::new("theirs").issue(&names), None, OK_RESPONSE).await;
    let tls = trust_ca_file(ours.file(directory.path()));
    let pools = [good.address, bad.address].map(|address| tls_pool(address, tls.clone()));
    let credentials = PoolCredentials::new(&pools[0]);
    let peers = (pools.each_ref()).map(|it| credentials.to_server(it, &it.servers[0], ports()));
    let certificate = async |index: usize| {
        let report = check_at(&pools[index], peers[index].clone()).await;
        report.certificate.unwrap()
    };
    let first = certificate(0).await;
    assert!(first.expiry.is_some_and(|it| !it.expires_soon));
    assert_eq!(certificate(0).await, first);

    peers[0].age_sessions(Duration::from_mins(1));
    assert!(certificate(0).await.verified_at > first.verified_at);

    let since = certificate(1).await.rejected_since;
    let third = certificate(0).await;
    assert!(since.is_some() && third.verified_at > since);
    assert_eq!(certificate(1).await.rejected_since, since);
    assert_eq!(certificate(0).await, third);
}

#[tokio::test]
async fn servers_without_tls_and_silent_servers_are_distinguished() {
    let unverified = || Tls {
        verify: false,
        ..Tls::default()
    };
    let plain = serve(|mut stream| async move {
        let _ = stream.read(&mut [0; 64]).await;
        let _ = stream.write_all(b"HTTP/1.1 400 Bad Request\r\n\r\n").await;
        let _ = stream.read(&mut [0; 4096]).await;
    });
    let report = check(&tls_pool(plain.await, unverified())).await;
    let expected = "the server does not use TLS";
    assert_outcome(&report, Outcome::TlsFailed, "L6RSP", expected);

    let (silent, _listener) = hanging_server().await;
    let mut pool = tls_pool(silent, unverified());
    pool.check.timeout = TIMEOUT;
    let report = check(&pool).await;
    let expected = "no TLS handshake within 1s";
    assert_outcome(&report, Outcome::TlsTimeout, "L6TOUT", expected);
}

#[tokio::test]
async fn tcp_checks_work_over_tls() {
    let directory = tempdir().unwrap();
    let authority = Authority::new("ours");
    let server = start_tls_server(&authority.issue(&["127.0.0.1"]), None, "+PONG\r\n").await;
    let mut pool = tls_pool(
        server.address,
        trust_ca_file(authority.file(directory.path())),
    );
    for (expect, outcome) in [
        ("PONG", Outcome::Answered),
        ("PANG", Outcome::UnexpectedContent),
    ] {
        pool.check.timeout = Duration::from_secs(2);
        pool.check.kind = CheckKind::Tcp {
            send: b"PING\n\n".to_vec(),
            expect: Some(Pattern::Bytes(expect.into())),
        };
        let report = check(&pool).await;
        assert_eq!(report.outcome, outcome, "{report:?}");
    }
}

fn header(name: &'static str, value: HeaderSource) -> Header {
    let name = hyper::header::HeaderName::from_static(name);
    Header { name, value }
}

fn token(path: &Path, text: &str) -> HeaderSource {
    HeaderSource::File {
        prefix: "Bearer ".into(),
        file: write_file(path, "token", text),
    }
}

#[tokio::test]
async fn headers_from_files_are_sent_and_not_shown() {
    let directory = tempdir().unwrap();
    let authority = Authority::new("ours");
    // A page that repeats the request's token.
    let page = "HTTP/1.1 200 OK\r\nContent-Length: 28\r\n\r\nno policy for first-secret.\n";
    let server = start_tls_server(&authority.issue(&["127.0.0.1"]), None, page).await;
    let mut pool = tls_pool(
        server.address,
        trust_ca_file(authority.file(directory.path())),
    );
    pool.check.headers = vec![
        header("authorization", token(directory.path(), "first-secret\n")),
        header(
            "host",
            HeaderSource::Literal(parse_header_value("kv.example.com").unwrap()),
        ),
    ];
    if let CheckKind::Http { expect_body, .. } = &mut pool.check.kind {
        *expect_body = Some(Pattern::Bytes(b"sealed".into()));
    }
    let peer = peer(&pool);
    let report = check_at(&pool, peer.clone()).await;
    assert_outcome(
        &report,
        Outcome::UnexpectedContent,
        "L7RSP",
        "no policy for …",
    );
    for shown in [
        format!("{report:?}"),
        format!("{pool:?}"),
        format!("{peer:?}"),
    ] {
        assert!(!shown.contains("first-secret"), "{shown}");
    }
    let request = server.requests.lock().unwrap().remove(0);
    assert!(
        request.contains("authorization: Bearer first-secret\r\n"),
        "{request}"
    );
    assert!(request.contains("host: kv.example.com\r\n"), "{request}");
    assert!(!request.contains("Host: 127"), "{request}");

    token(directory.path(), "second-secret\n");
    let wait_for_new_token = async {
        loop {
            check_at(&pool, peer.clone()).await;
            let request = server.requests.lock().unwrap().pop();
            if request.is_some_and(|request| request.contains("Bearer second-secret\r\n")) {
                return;
            }
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
    };
    tokio::time::timeout(TEST_TIMEOUT, wait_for_new_token)
        .await
        .unwrap();
}

#[tokio::test]
async fn a_missing_file_is_an_error_of_this_host() {
    let directory = tempdir().unwrap();
    let path = directory.path();
    let address = pages(&[("GET /readyz ", "200 OK", "", "")], AfterAnswer::Close).await;
    let mut pool = tls_pool(address, Tls::default());
    pool.check.tls = None;
    pool.check.headers = vec![header("x-vault-token", token(path, "secret"))];
    std::fs::remove_file(path.join("token")).unwrap();
    let peer = peer(&pool);
    let report = check_at(&pool, peer.clone()).await;
    let expected = "token does not exist";
    assert_outcome(&report, Outcome::NotChecked, "SOCKERR", expected);
    token(path, "secret");
    let wait_for_success = async {
        while !check_at(&pool, peer.clone()).await.outcome.passed() {
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
    };
    tokio::time::timeout(TEST_TIMEOUT, wait_for_success)
        .await
        .unwrap();
}

#[tokio::test]
async fn the_certificate_has_to_match_the_host_name() {
    let directory = tempdir().unwrap();
    let authority = Authority::new("ours");
    let tls = trust_ca_file(authority.file(directory.path()));
    for (certificate_name, code) in [("db1.example.com", "L7OK"), ("127.0.0.1", "L6RSP")] {
        let server =
            start_tls_server(&authority.issue(&[certificate_name]), None, OK_RESPONSE).await;
        let mut pool = tls_pool(server.address, tls.clone());
        let host = Host::parse("db1.example.com.:443").unwrap();
        pool.servers[0].host = Some(host);
        let report = check(&pool).await;
        assert_eq!(report.outcome.code().word(), code, "{report:?}");
    }
}

#[tokio::test]
async fn the_header_host_has_the_name_of_the_handshake() {
    let directory = tempdir().unwrap();
    let authority = Authority::new("ours");
    let certificate = authority.issue(&["db1.example.com", "kv.example.com", "127.0.0.1"]);
    for (host, server_name, expected) in [
        (None, None, "127.0.0.1"),
        (Some("db1.example.com.:443"), None, "db1.example.com"),
        (None, Some("kv.example.com"), "kv.example.com"),
    ] {
        let server = start_tls_server(&certificate, None, OK_RESPONSE).await;
        let mut tls = trust_ca_file(authority.file(directory.path()));
        tls.server_name = server_name.map(Into::into);
        let mut pool = tls_pool(server.address, tls);
        pool.servers[0].host = host.map(|host| Host::parse(host).unwrap());
        check(&pool).await;
        let request = server.requests.lock().unwrap().remove(0);
        let line = format!("Host: {expected}:{}\r\n", server.address.port());
        assert!(request.contains(&line), "{request}");
    }
}
