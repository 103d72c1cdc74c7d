//! `server_tls`.

use bytes::Bytes;
use tokio_rustls::{TlsAcceptor, TlsConnector};

use super::super::http2::{read_body, run, to_async};
use super::*;

const SERVERS: &str = "server_tls.ca_file = 'DIR/ca.pem'\n";
const OWN: &str = "server_tls.certificate = 'DIR/own.pem'\nserver_tls.admit_anyone = true\n";

#[test]
fn a_write_only_reaches_a_server_that_both_ends_trust() {
    let site = Site::<1>::start(&format!("{TO_LEADER}{SERVERS}{OWN}retries = 0"));
    let (authority, other) = (&site.authority, Authority::new());
    let (client, start) = (ask(&site.agent, PUT), Instant::now());
    // In TLS 1.3, the second server only refuses after `lb` has sent the request.
    for (own, clients) in [(&other, authority), (authority, &other)] {
        let error = try_read(own.accept(site.servers[0].accept(), Some(clients))).unwrap_err();
        assert_eq!(error.kind(), std::io::ErrorKind::InvalidData, "{error}");
    }
    let mut server = authority.accept(site.servers[0].accept(), Some(authority));
    assert_eq!(read(&mut server), PUT);
    // Each rejection pauses the handshakes with that server.
    assert!(start.elapsed() >= Duration::from_secs(2));
    assert_eq!(server.conn.alpn_protocol(), Some(&b"http/1.1"[..]));
    send(&mut server, OK);
    expect_status(&client, 200);
}

#[test]
fn an_end_without_an_alert_proves_nothing_about_a_write_and_ends_an_answer() {
    let site = Site::<1>::start(&format!("{TO_LEADER}{SERVERS}"));
    let client = ask(&site.agent, PUT);
    read(site.authority.accept(site.servers[0].accept(), None));
    assert!(expect_status(&client, 502).contains(r#""may_be_applied":true"#));

    send(&client, GET);
    let mut server = site.authority.accept(site.servers[0].accept(), None);
    read(&mut server);
    send(&mut server, "HTTP/1.1 200 OK\r\n\r\nrow");
    drop(server);
    assert!(
        try_read_until(&client, "0\r\n\r\n")
            .unwrap()
            .contains("row")
    );
}

#[test]
fn a_connection_is_kept_until_the_certificate_of_the_service_changes() {
    let site = Site::<1>::start(&format!("{TO_LEADER}{SERVERS}{OWN}"));
    let client = ask(&site.agent, GET);
    let mut first = site.authority.accept(site.servers[0].accept(), None);
    let answer = |server: &mut certificates::ServerStream| {
        read(&mut *server);
        send(server, OK_AND_KEEP);
        expect_status(&client, 200);
    };
    answer(&mut first);
    send(&client, GET);
    answer(&mut first);
    site.configure(&format!("{TO_LEADER}{SERVERS}"));
    site.agent.lb(&["reload"]);
    send(&client, GET);
    answer(&mut site.authority.accept(site.servers[0].accept(), None));
}

#[test]
fn a_redirect_to_https_at_another_server_is_a_refusal() {
    let site = Site::<2>::start(&format!("{TO_LEADER}{SERVERS}"));
    let client = ask(&site.agent, PUT);
    let location = format!("location: https://{}/kv\r\n", site.servers[1].address());
    for answer in [&failure(307, &location, ""), OK] {
        let mut server = site.authority.accept(site.servers[0].accept(), None);
        read(&mut server);
        send(&mut server, answer);
    }
    expect_status(&client, 200);
}

#[test]
fn a_stream_passes_with_tls_at_both_ends() {
    let site = Site::<1>::start(
        &format!("{TO_LEADER}{PORT}{VERIFIED}{SERVERS}{OWN}")
            .replace("server_tls.admit_anyone = true", ""),
    );
    let (authority, own) = (&site.authority, site.authority.issue());
    let body = Bytes::from(large_put(3 << 20));
    run(async {
        let connector = TlsConnector::from(authority.client_config(Some(&own), &["h2"]));
        let stream = connector.connect(
            "127.0.0.1".try_into().unwrap(),
            to_async(connect(site.agent.address())),
        );
        let (mut sender, connection) = h2::client::handshake(stream.await.unwrap()).await.unwrap();
        tokio::spawn(connection);
        let request = http::Request::post("https://kv/").header("client_cert", "forged");
        let (response, mut upload) = sender
            .send_request(request.body(()).unwrap(), false)
            .unwrap();
        upload.send_data(body.clone(), true).unwrap();

        let accept = |clients| {
            TlsAcceptor::from(authority.server_config(Some(clients)))
                .accept(to_async(site.servers[0].accept()))
        };
        let other = Authority::new();
        assert!(accept(&other).await.is_err());
        let mut server = h2::server::handshake(accept(authority).await.unwrap())
            .await
            .unwrap();
        let (mut request, mut respond) = server.accept().await.unwrap().unwrap();
        tokio::spawn(async move { server.accept().await.map(drop) });
        let certificate = format!(":{}:", BASE64_STANDARD.encode(&own.der));
        assert_eq!(Vec::from_iter(request.headers().values()), [&certificate]);
        let received = read_body(request.body_mut()).await.unwrap();
        let mut download = respond
            .send_response(http::Response::new(()), false)
            .unwrap();
        download.send_data(Bytes::from(received), true).unwrap();
        assert!(read_body(response.await.unwrap().body_mut()).await.unwrap() == body);
    });
}

#[test]
fn no_client_logs_in_to_vault_with_the_certificate_of_lb() {
    let site = Site::<1>::start(TO_LEADER);
    let (server, listen, own) = (
        site.servers[0].address(),
        site.agent.address(),
        site.agent.path("own.pem"),
    );
    site.agent.write_file(&format!(
        "hook = 'none'\nweb.listen = 'none'\npool.p = {{ system = 'vault', server = '{server}' }}
        [service.s]\nlisten = '{listen}'\npool = 'p'\n{TO_LEADER}
        server_tls = {{ ca_file = {:?}, certificate = {own:?}, admit_anyone = true, has_no_rights = true }}",
        site.agent.path("ca.pem")
    ));
    site.agent.lb(&["reload"]);
    let client = ask(&site.agent, &PUT.replace("/kv", "/v1/auth/cert/login"));
    let answer = expect_status(&client, 403);
    assert!(answer.contains("layer 4") && answer.contains(r#""errors":["#));
}
