//! Servers with unusual answers, and how checks close their connections.

use std::io;

use lb_config::Pattern;

use super::*;

/// Starts a server that behaves like a script under xinetd: it does not read the request, writes
/// line by line and exits, which resets the connection.
fn script(lines: &'static [&'static str]) -> impl Future<Output = SocketAddr> {
    serve(move |mut stream| async move {
        for line in lines {
            // The client may have closed the connection.
            let _ = stream.write_all(line.as_bytes()).await;
            tokio::time::sleep(Duration::from_millis(3)).await;
        }
    })
}

/// Answer of Percona's clustercheck.
const SYNCED: &[&str] = &[
    "HTTP/1.1 200 OK\r\n",
    "Content-Type: text/plain\r\n",
    "\r\n",
    "Percona XtraDB Cluster Node is synced.\r\n",
    "\r\n",
];

/// Answer of scripts for PostgreSQL that use `echo` without `-n`.
const PRIMARY: &[&str] = &[
    "HTTP/1.1 200 OK\r\n\n",
    "Content-Type: Content-Type: text/plain\r\n\n",
    "\r\n\n",
    "The primary is synced.\n",
];

#[tokio::test]
async fn a_script_that_ignores_the_request_passes() {
    for lines in [SYNCED, PRIMARY, SYNCED, PRIMARY] {
        let address = script(lines).await;
        let report = check_path(address).await;
        assert_is(&report, Outcome::Answered, "L7OK", "200 OK at /health");
        let mut kind = CheckKind::http_get(Some("/".into()));
        let CheckKind::Http { expect_body, .. } = &mut kind else {
            panic!()
        };
        *expect_body = Some(Pattern::Bytes("is synced".into()));
        let report = check(&pool(address, kind, None)).await;
        assert_is(&report, Outcome::Answered, "L7OK", "");
        let kind = CheckKind::Tcp {
            send: b"GET / HTTP/1.0\r\n\r\n".to_vec(),
            expect: Some(Pattern::Bytes("is synced".into())),
        };
        let report = check(&pool(address, kind, None)).await;
        assert_is(&report, Outcome::Answered, "L7OK", "");
    }
}

/// How connections ended, as the server sees it.
type ConnectionEnds = mpsc::Receiver<io::Result<()>>;

/// Starts a server that keeps its connections open for the next request.
async fn server_with_keep_alive(answer: fn(&str) -> &'static str) -> (SocketAddr, ConnectionEnds) {
    let (end_sender, end_receiver) = mpsc::channel(16);
    let address = serve(move |mut stream| {
        let end_sender = end_sender.clone();
        async move {
            let mut request = vec![0; 4096];
            let end = loop {
                match stream.read(&mut request).await {
                    Ok(0) => break Ok(()),
                    Ok(length) => {
                        let response = answer(std::str::from_utf8(&request[..length]).unwrap());
                        stream.write_all(response.as_bytes()).await.unwrap();
                    }
                    Err(error) => break Err(error),
                }
            };
            end_sender.send(end).await.unwrap();
        }
    });
    (address.await, end_receiver)
}

const OK_RESPONSE: &str = "HTTP/1.1 200 OK\r\nContent-Length: 2\r\n\r\n{}";
const UNAVAILABLE_RESPONSE: &str = "HTTP/1.1 503 No\r\nContent-Length: 2\r\n\r\n{}";

#[tokio::test]
async fn no_server_is_reset_while_it_waits_for_the_next_request() {
    let get = || CheckKind::http_get(None);
    let ping = CheckKind::Tcp {
        send: b"PING\r\n".to_vec(),
        expect: Some(Pattern::Bytes("PONG".into())),
    };
    type AnswerFunction = fn(&str) -> &'static str;
    let table: [(&str, CheckKind, Option<RoleCheck>, AnswerFunction); 6] = [
        (
            "a page",
            CheckKind::http_get(Some("/".into())),
            None,
            |_| OK_RESPONSE,
        ),
        ("a leader", get(), Some(roles()), |_| OK_RESPONSE),
        ("a replica", get(), Some(roles()), |request| {
            match request.contains("/replica") {
                true => OK_RESPONSE,
                false => UNAVAILABLE_RESPONSE,
            }
        }),
        ("neither", get(), Some(roles()), |_| UNAVAILABLE_RESPONSE),
        ("no HTTP", ping.clone(), None, |_| "+PONG\r\n"),
        ("another answer", ping, None, |_| "-NOAUTH\r\n"),
    ];
    for (case_name, kind, role, answer) in table {
        let (address, mut end_receiver) = server_with_keep_alive(answer).await;
        check(&pool(address, kind, role)).await;
        let end = tokio::time::timeout(Duration::from_secs(10), end_receiver.recv()).await;
        assert!(matches!(end, Ok(Some(Ok(())))), "{case_name}: {end:?}");
    }
}

#[tokio::test]
async fn the_last_request_has_connection_close() {
    let (requests, mut request_receiver) = mpsc::channel(16);
    let address = serve(move |mut stream| {
        let requests = requests.clone();
        async move {
            let mut request = vec![0; 4096];
            while let Ok(length @ 1..) = stream.read(&mut request).await {
                let text = String::from_utf8_lossy(&request[..length]).into_owned();
                requests.send(text).await.unwrap();
                stream
                    .write_all(UNAVAILABLE_RESPONSE.as_bytes())
                    .await
                    .unwrap();
            }
        }
    });
    check_role(address.await).await;
    let mut next_request_has_close = async || {
        request_receiver
            .recv()
            .await
            .unwrap()
            .contains("\r\nConnection: close\r\n")
    };
    assert_eq!(
        (
            next_request_has_close().await,
            next_request_has_close().await
        ),
        (false, true)
    );
}
