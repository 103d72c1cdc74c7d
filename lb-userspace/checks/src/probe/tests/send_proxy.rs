//! Checks of servers that expect a header of the PROXY protocol.

use lb_config::{ProxyVersion, Tls};

use super::*;

const LOCAL: &[u8] = b"\r\n\r\n\0\r\nQUIT\n\x20\0\0\0";

/// Runs one check of a pool with these keys. Returns the first `length` bytes that the server gets,
/// and the header of version 1 for this connection. `{port}` in the keys is the server's port.
async fn first_bytes(keys: &str, length: usize) -> (Vec<u8>, String) {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let port = listener.local_addr().unwrap().port();
    let keys = keys.replace("{port}", &port.to_string());
    let text = format!(
        "cgroup = \"/test\"
        [pool.p]
        check.timeout = \"30s\"
        {keys}
        [service.s]
        listen = \"10.0.0.100:80\"
        pool = \"p\"
        route = \"any\""
    );
    let config = Config::parse(&text).unwrap();
    let server = async {
        let (mut stream, client) = listener.accept().await.unwrap();
        let line = format!(
            "PROXY TCP4 127.0.0.1 127.0.0.1 {} {port}\r\n",
            client.port()
        );
        let mut bytes = vec![0; if length == 0 { line.len() } else { length }];
        stream.read_exact(&mut bytes).await.unwrap();
        (bytes, line)
    };
    tokio::select! {
        report = check(&config.pools["p"]) => panic!("the check has ended: {report:?}"),
        found = server => found,
    }
}

#[tokio::test]
async fn every_type_of_check_begins_with_the_header() {
    let checks = [
        "check.type = \"tcp\"\ncheck.expect = \"hello\"",
        "check.type = \"http\"\ncheck.path = \"/\"",
        "check.type = \"grpc\"",
        "check.type = \"mysql\"",
        "check.type = \"postgresql\"",
        "check.type = \"redis\"",
        "check.type = \"mongodb\"",
    ];
    for check in checks {
        let keys = |version| {
            format!("server = [\"127.0.0.1:{{port}}\"]\nsend_proxy = \"{version}\"\n{check}")
        };
        let (bytes, line) = first_bytes(&keys("v1"), 0).await;
        assert_eq!(bytes, line.as_bytes(), "{check}");
        assert_eq!(
            first_bytes(&keys("v2"), LOCAL.len()).await.0,
            LOCAL,
            "{check}"
        );
    }
}

#[tokio::test]
async fn a_separate_check_port_gets_the_header_only_on_request() {
    let own_port = "server = [\"127.0.0.1:{port}\"]";
    let other_port = "server = [\"127.0.0.1:1\"]\ncheck.port = {port}\ncheck.service_port = false";
    let table: [(&str, &str, &[u8]); 4] = [
        (other_port, "send_proxy = \"v2\"", b"GET /"),
        (
            other_port,
            "send_proxy = \"v2\"\ncheck.send_proxy = true",
            LOCAL,
        ),
        (other_port, "check.send_proxy = true", b"PROXY TCP4"),
        (
            own_port,
            "send_proxy = \"v2\"\ncheck.send_proxy = false",
            b"GET /",
        ),
    ];
    for (server, keys, expected) in table {
        let keys = format!("{server}\n{keys}\ncheck.type = \"http\"\ncheck.path = \"/\"");
        assert_eq!(
            first_bytes(&keys, expected.len()).await.0,
            expected,
            "{keys}"
        );
    }
}

#[tokio::test]
async fn watches_and_member_lists_send_the_header_before_tls() {
    /// The first bytes of a TLS record with a handshake message.
    const TLS_HANDSHAKE: &[u8] = &[22, 3];
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let mut pool = pool(listener.local_addr().unwrap(), CheckKind::CONNECT, None);
    pool.send_proxy = Some(ProxyVersion::V2);
    pool.check.tls = Some(Tls {
        verify: false,
        ..Tls::default()
    });
    let server = async {
        let (mut stream, _) = listener.accept().await.unwrap();
        let mut bytes = vec![0; LOCAL.len() + TLS_HANDSHAKE.len()];
        stream.read_exact(&mut bytes).await.unwrap();
        bytes
    };
    let peer = peer(&pool);
    let (_, bytes) = tokio::join!(
        peer.connect(crate::probe::connect::Purpose::Request),
        server
    );
    assert_eq!(bytes, [LOCAL, TLS_HANDSHAKE].concat());
}
