//! A server that exchanges the login for a token, as etcd does.

use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};

use super::*;

#[tokio::test]
async fn the_check_logs_in_once_and_again_when_its_token_has_ended() {
    static LOGINS: AtomicUsize = AtomicUsize::new(0);
    static VALID: AtomicUsize = AtomicUsize::new(1);
    let address = serve(|mut stream| async move {
        let mut buffer = [0; 2048];
        while let Ok(length @ 1..) = stream.read(&mut buffer).await {
            let request = String::from_utf8_lossy(&buffer[..length]);
            let is_login = request.starts_with("POST /v3/auth/authenticate ");
            let (status, body) =
                match request.contains(&format!("authorization: t{}\r\n", VALID.load(Relaxed))) {
                    _ if is_login
                        && request.contains(r#""password":"se\"cret""#)
                        && !request.contains("Basic") =>
                    {
                        (
                            200,
                            format!(r#"{{"token":"t{}"}}"#, LOGINS.fetch_add(1, Relaxed) + 1),
                        )
                    }
                    true => (
                        200,
                        r#"{"leader":"7","header":{"member_id":"7"}}"#.to_owned(),
                    ),
                    false => (
                        401,
                        r#"{"error":"etcdserver: invalid auth token"}"#.to_owned(),
                    ),
                };
            let answer = format!(
                "HTTP/1.1 {status} X\r\nContent-Length: {}\r\n\r\n{body}",
                body.len()
            );
            stream.write_all(answer.as_bytes()).await.unwrap();
        }
    })
    .await;
    let text = format!(
        r#"service.s = {{ listen = "127.0.0.1:1", pool = "p", route = "leader", mode = "proxy" }}
        pool.p = {{ system = "etcd", server = "{address}", login = {{ user = "root", password = 'se"cret' }}, check.timeout = "20s" }}"#
    );
    let pool = Config::parse(&text).unwrap().pools.pop_first().unwrap().1;
    let peer = peer(&pool);
    let leads =
        async || check_at(&pool, peer.clone()).await.role.map(|it| it.role) == Some(Role::Leader);
    assert!(leads().await && leads().await);
    assert_eq!(LOGINS.load(Relaxed), 1);
    VALID.store(2, Relaxed);
    let deadline = Instant::now() + Duration::from_secs(30);
    while !leads().await {
        assert!(Instant::now() < deadline);
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
    assert_eq!(LOGINS.load(Relaxed), 2);
}
