//! Tests of the web server, with different clients and an agent that gives fixed answers.

use std::fs;
use std::sync::Arc;

use lb_config::Certificate;
use rcgen::{CertifiedKey, generate_simple_self_signed};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::task::JoinHandle;
use tokio::time::timeout;
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;
use tokio_rustls::rustls::pki_types::ServerName;
use tokio_rustls::rustls::{ClientConfig, RootCertStore};

use super::*;
use crate::operator::connections::ClientLimits;
use crate::operator::snapshot::tests::snapshot;

const TEST_TIMEOUT: Duration = Duration::from_secs(30);

/// Starts an agent with fixed answers and returns the channel for its queries.
fn scripted_agent() -> mpsc::Sender<Query> {
    let (queries, mut query_receiver) = mpsc::channel(16);
    tokio::spawn(async move {
        while let Some(query) = query_receiver.recv().await {
            if let Query::Snapshot(answer) = query {
                drop(answer.send(Ok(snapshot())));
            }
        }
    });
    queries
}

/// Opens a port and serves it until the returned task is aborted.
async fn open_port(
    web: Web,
    set_limits: impl FnOnce(&mut ClientLimits),
) -> (std::net::SocketAddr, JoinHandle<()>) {
    let mut listener = WebListener::open(&web, ([127, 0, 0, 1], 0).into())
        .await
        .unwrap();
    set_limits(&mut listener.limits);
    manual::install_for_tests();
    let queries = scripted_agent();
    let state = AppState::new(queries, History::default());
    let routes = routes::router(state, listener.rules.subscribe());
    (listener.address(), tokio::spawn(listener.serve(routes)))
}

/// Sends a request and returns everything that comes back until the connection is closed.
async fn send_request(address: std::net::SocketAddr, request: &str) -> String {
    let mut stream = TcpStream::connect(address).await.unwrap();
    // The server may reject the request before it is complete.
    let _ = stream.write_all(request.as_bytes()).await;
    read_answer(&mut stream).await
}

async fn read_answer(stream: &mut (impl AsyncReadExt + Unpin)) -> String {
    let mut answer = Vec::new();
    let read = timeout(TEST_TIMEOUT, stream.read_to_end(&mut answer)).await;
    // Ignore a read error: the server may end the connection with a reset.
    let _ = read.expect("the port closes the connection");
    String::from_utf8(answer).unwrap()
}

fn get_request(path: &str) -> String {
    format!("GET {path} HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\n\r\n")
}

#[tokio::test]
async fn every_path_has_its_answer() {
    let (address, _server) = open_port(Web::default(), |_| {}).await;
    let table = [
        ("/healthz", "200 OK", "ok\n"),
        ("/readyz", "200 OK", "ready\n"),
        (
            "/readyz?service=web",
            "503 Service Unavailable",
            "not ready: service \"web\" has no target\n",
        ),
        ("/readyz?verbose", "400 Bad Request", "known: service=NAME"),
        ("/v1/status", "200 OK", "\"code\":\"L7STS\""),
        ("/v1/stats", "200 OK", "\"flows_max\":2"),
        ("/v1/events", "200 OK", "{\"events\":[]}"),
        (
            "/v1/events?since=1",
            "400 Bad Request",
            "known: pool, after",
        ),
        ("/nothing", "404 Not Found", "/v1/status"),
        ("/;csv", "200 OK", "# pxname,"),
        ("/;csv;norefresh", "200 OK", "# pxname,"),
        ("/stats;csv", "200 OK", "# pxname,"),
        ("/?stats;csv", "200 OK", "# pxname,"),
        ("/haproxy?stats;csv", "200 OK", "# pxname,"),
        // This path needs no token, so it must not return statistics.
        ("/healthz?stats;csv", "200 OK", "ok\n"),
        ("/stats", "307 Temporary Redirect", "location: /"),
        ("/history", "200 OK", "[]"),
        (
            "/manual/README.md",
            "200 OK",
            "<a href=\"reference/cli.md\">",
        ),
        (
            "/manual/reference/cli.md",
            "200 OK",
            "href=\"../../page/manual.css\"",
        ),
        ("/manual", "307 Temporary Redirect", "location: manual/"),
        ("/manual/", "200 OK", "<a href=\"reference/cli.md\">"),
        (
            "/manual/guides/monitoring.md",
            "200 OK",
            "<title>Monitoring · ",
        ),
        (
            "/manual/guides/figures/failover.svg",
            "200 OK",
            "image/svg+xml",
        ),
        (
            "/manual/../Cargo.toml",
            "404 Not Found",
            "href=\"../README.md\">the list",
        ),
        ("/manual/nothing", "404 Not Found", "No such page</h1>"),
    ];
    for (path, status, body) in table {
        let answer = send_request(address, &get_request(path)).await;
        assert!(
            answer.starts_with(&format!("HTTP/1.1 {status}\r\n")),
            "{path}: {answer}"
        );
        assert!(answer.contains(body), "{path}: {answer}");
        assert!(
            answer.contains("x-content-type-options: nosniff"),
            "{answer}"
        );
    }
    let posted = send_request(address, &get_request("/v1/status").replace("GET", "POST")).await;
    assert!(posted.starts_with("HTTP/1.1 403"), "{posted}");
}

#[tokio::test]
async fn malformed_and_huge_requests_are_rejected() {
    let time_limit = Duration::from_millis(200);
    let (address, _server) = open_port(Web::default(), |limits| limits.timeout = time_limit).await;
    let garbage = [
        "\r\n\r\n\r\n",
        "\u{16}\u{3}\u{1}\r\n\r\n",
        "GET\r\n\r\n",
        "GET / HTTP/9\r\n\r\n",
    ];
    for request in garbage {
        let answer = send_request(address, request).await;
        assert!(
            answer.is_empty() || answer.starts_with("HTTP/1.1 400"),
            "{answer}"
        );
    }
    let long = get_request(&format!("/{}", "a".repeat(1 << 20)));
    let answer = send_request(address, &long).await;
    assert!(
        answer.is_empty() || answer.starts_with("HTTP/1.1 4"),
        "{answer}"
    );
    let body = "a".repeat(8 << 20);
    let length = 1_u64 << 40;
    let huge =
        format!("POST / HTTP/1.1\r\nHost: localhost\r\nContent-Length: {length}\r\n\r\n{body}");
    let answer = send_request(address, &huge).await;
    assert!(
        answer.is_empty() || answer.starts_with("HTTP/1.1 403"),
        "{answer}"
    );
    assert!(
        send_request(address, &get_request("/healthz"))
            .await
            .ends_with("ok\n")
    );
}

#[tokio::test]
async fn silent_clients_are_disconnected() {
    let (address, _server) = open_port(Web::default(), |limits| {
        limits.connections = 4;
        limits.timeout = Duration::from_millis(200);
    })
    .await;
    let mut clients = Vec::new();
    for _ in 0..20 {
        let mut stream = TcpStream::connect(address).await.unwrap();
        stream
            .write_all(b"GET /healthz HTTP/1.1\r\nHost")
            .await
            .unwrap();
        clients.push(stream);
    }
    let answered = timeout(
        TEST_TIMEOUT,
        send_request(address, &get_request("/healthz")),
    )
    .await;
    assert!(answered.unwrap().ends_with("ok\n"));
    // The server has closed these connections, not the client.
    for stream in &mut clients {
        assert!(!read_answer(stream).await.contains("200 OK"));
    }
}

/// Connects as a client that only trusts `cert`.
async fn connect_with_tls(address: SocketAddr, cert: &rcgen::Certificate) -> TlsStream<TcpStream> {
    let mut roots = RootCertStore::empty();
    roots.add(cert.der().clone()).unwrap();
    // The client uses the same crypto provider as the web server.
    let provider = Arc::new(tokio_rustls::rustls::crypto::aws_lc_rs::default_provider());
    let config = ClientConfig::builder_with_provider(provider)
        .with_safe_default_protocol_versions()
        .unwrap()
        .with_root_certificates(roots)
        .with_no_client_auth();
    let stream = TcpStream::connect(address).await.unwrap();
    let name = ServerName::try_from("localhost").unwrap();
    let connected = TlsConnector::from(Arc::new(config))
        .connect(name, stream)
        .await;
    connected.unwrap()
}

#[tokio::test]
async fn with_a_certificate_only_tls_is_accepted() {
    let directory = tempfile::tempdir().unwrap();
    let CertifiedKey { cert, signing_key } =
        generate_simple_self_signed(["localhost".to_owned()]).unwrap();
    // Certificate and key in one file, as HAProxy uses them.
    let file = directory.path().join("lb.pem");
    fs::write(&file, cert.pem() + &signing_key.serialize_pem()).unwrap();
    let certificate = Some(Certificate {
        chain: file.as_path().into(),
        key: file.as_path().into(),
    });
    let web = Web {
        certificate,
        ..Web::default()
    };
    let (address, _server) = open_port(web, |_| {}).await;
    let plain = send_request(address, &get_request("/healthz")).await;
    assert!(!plain.contains("HTTP"), "{plain}");

    let mut stream = connect_with_tls(address, &cert).await;
    stream
        .write_all(get_request("/healthz").as_bytes())
        .await
        .unwrap();
    assert!(read_answer(&mut stream).await.ends_with("ok\n"));
}

#[tokio::test]
async fn a_port_that_is_taken_is_opened_once_it_is_free() {
    let other_program = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let address = other_program.local_addr().unwrap();
    let web = Web {
        listen: Some(address),
        ..Web::default()
    };
    let error = WebListener::open(&web, address).await.err().unwrap();
    assert!(error.starts_with("the port is in use"), "{error}");
    let web_server = WebServer::start(scripted_agent(), History::default()).unwrap();
    web_server.configure(&web);
    drop(other_program);
    let answered = async {
        loop {
            if TcpStream::connect(address).await.is_ok() {
                return send_request(address, &get_request("/healthz")).await;
            }
            sleep(Duration::from_millis(20)).await;
        }
    };
    assert!(
        timeout(TEST_TIMEOUT, answered)
            .await
            .unwrap()
            .ends_with("ok\n")
    );
    // A configuration without `listen` closes the port.
    web_server.configure(&Web {
        listen: None,
        ..web
    });
    let closed = async {
        while TcpStream::connect(address).await.is_ok() {
            sleep(Duration::from_millis(20)).await;
        }
    };
    timeout(TEST_TIMEOUT, closed).await.unwrap();
}

#[tokio::test]
async fn a_reload_keeps_requests_and_replaces_the_certificate_and_the_access_rules() {
    let directory = tempfile::tempdir().unwrap();
    let file = directory.path().join("lb.pem");
    let renew = || {
        let CertifiedKey { cert, signing_key } =
            generate_simple_self_signed(["localhost".to_owned()]).unwrap();
        fs::write(&file, cert.pem() + &signing_key.serialize_pem()).unwrap();
        cert
    };
    let first_certificate = renew();
    let free_port = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let address = free_port.local_addr().unwrap();
    drop(free_port);
    let web = Web {
        listen: Some(address),
        hosts: vec!["old.example".to_owned()],
        certificate: Some(Certificate {
            chain: file.as_path().into(),
            key: file.as_path().into(),
        }),
        ..Web::default()
    };
    let web_server = WebServer::start(scripted_agent(), History::default()).unwrap();
    web_server.configure(&web);
    let opened = async {
        while TcpStream::connect(address).await.is_err() {
            sleep(Duration::from_millis(20)).await;
        }
    };
    timeout(TEST_TIMEOUT, opened).await.unwrap();
    let request = get_request("/v1/status").replace("localhost", "old.example");
    let (start, rest) = request.as_bytes().split_at(10);
    let mut unfinished = connect_with_tls(address, &first_certificate).await;
    unfinished.write_all(start).await.unwrap();
    let mut page = connect_with_tls(address, &first_certificate).await;
    let updates = get_request("/live");
    page.write_all(updates.as_bytes()).await.unwrap();
    page.read_u8().await.unwrap();

    let second_certificate = renew();
    web_server.configure(&Web {
        hosts: Vec::new(),
        ..web
    });
    // The updates end when the new rules apply.
    read_answer(&mut page).await;
    unfinished.write_all(rest).await.unwrap();
    let answer = read_answer(&mut unfinished).await;
    assert!(answer.starts_with("HTTP/1.1 421"), "{answer}");
    connect_with_tls(address, &second_certificate).await;
}
