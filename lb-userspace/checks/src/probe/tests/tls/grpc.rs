//! gRPC with TLS.

use tokio_rustls::TlsAcceptor;

use super::authority::server_config;
use super::*;
use crate::probe::tests::grpc::{grpc_pool, serve_health};

/// Starts a server that closes a connection whose client has not asked for HTTP/2, as grpc-go does.
async fn start_server(authority: &Authority, clients: Option<&Authority>) -> SocketAddr {
    let mut config = server_config(&authority.issue(&["127.0.0.1"]), clients);
    config.alpn_protocols = vec![b"h2".to_vec()];
    let acceptor = TlsAcceptor::from(Arc::new(config));
    serve(move |stream| {
        let handshake = acceptor.accept(stream);
        async move {
            if let Ok(stream) = handshake.await
                && stream.get_ref().1.alpn_protocol().is_some()
            {
                serve_health(stream, false).await;
            }
        }
    })
    .await
}

#[tokio::test]
async fn only_a_grpc_check_asks_for_http2() {
    let (directory, authority) = (tempdir().unwrap(), Authority::new("ours"));
    let tls = trust_ca_file(authority.file(directory.path()));
    let with_tls = |address| {
        let mut pool = grpc_pool(address, "");
        pool.check.tls = Some(tls.clone());
        pool
    };
    let address = start_server(&authority, None).await;
    assert_outcome(
        &check(&with_tls(address)).await,
        Outcome::Answered,
        "L7OK",
        "SERVING",
    );
    let report = check(&tls_pool(address, tls.clone())).await;
    assert_outcome(
        &report,
        Outcome::Closed,
        "L7RSP",
        "if it only speaks HTTP/2",
    );

    let report = check(&with_tls(start_server(&authority, Some(&authority)).await)).await;
    assert_outcome(
        &report,
        Outcome::TlsFailed,
        "L6RSP",
        "requires a client certificate",
    );
}

#[tokio::test]
async fn a_question_for_the_position_has_the_tls_of_the_check() {
    let (directory, authority) = (tempdir().unwrap(), Authority::new("ours"));
    for (issuer, applied) in [(&authority, Some(42)), (&Authority::new("other"), None)] {
        let mut pool = grpc_pool(
            start_server(issuer, None).await,
            "role.leader.service = '1'",
        );
        pool.check.tls = Some(trust_ca_file(authority.file(directory.path())));
        let (questioner, _thread) = crate::probe::tests::questions::start(&pool);
        assert_eq!(questioner.ask(Role::Leader).await.applied, applied);
    }
}
