//! Handshakes with the port of a service.

use std::os::unix::fs::symlink;
use std::sync::Arc;
use std::time::{Duration, SystemTime};
use std::{fs, thread};

use lb_api::HandshakeFailure;
use lb_tls::rustls::crypto::CryptoProvider;
use lb_tls::rustls::{ClientConfig, Connection, HandshakeKind, NamedGroup, version};
use lb_tls::{Failure, Port, Verifier, crypto_provider, read_certificates};
use rcgen::date_time_ymd;

use crate::site::{Failed, Site, concerns, connect, port, wait_for};

fn create_site(client_cas: Option<&str>) -> Site {
    let mut site = Site::new();
    site.issue("port", "localhost");
    site.set_port("port", None, client_cas);
    site
}

pub fn is_resumed(client: &ClientConfig, port: &Port) -> bool {
    let [_, server] = connect(client, port).unwrap();
    server.handshake_kind() == Some(HandshakeKind::Resumed)
}

#[test]
fn a_client_that_only_offers_http_1_0_is_served() {
    let site = create_site(None);
    let mut client = site.client(None);
    client.alpn_protocols = vec![b"http/1.0".to_vec()];
    let [_, server] = connect(&client, &port(&site.start())).unwrap();
    assert_eq!(server.alpn_protocol(), Some(&b"http/1.0"[..]));
}

#[test]
fn the_port_selects_the_version_of_http_and_a_cheap_key_exchange() {
    let site = create_site(None);
    let (port, mut client) = (port(&site.start()), site.client(None));
    let group = |it: &Connection| it.negotiated_key_exchange_group().unwrap().name();
    client.alpn_protocols = vec![b"h2".to_vec(), b"http/1.1".to_vec()];
    let [_, server] = connect(&client, &port).unwrap();
    assert_eq!(server.alpn_protocol(), Some(&b"http/1.1"[..]));
    assert_eq!(group(&server), NamedGroup::X25519MLKEM768);

    // Like OpenSSL 3.0, the first client offers X25519, P-256 and P-384. The second one begins with P-384.
    let cases = [(1, NamedGroup::X25519), (3, NamedGroup::secp384r1)];
    let versions = [&version::TLS12, &version::TLS13];
    for ((first, expected), version) in cases
        .into_iter()
        .flat_map(|case| versions.map(|it| (case, it)))
    {
        let mut provider = CryptoProvider::clone(&crypto_provider());
        provider.kx_groups.drain(..first);
        let client = ClientConfig::builder_with_provider(Arc::new(provider))
            .with_protocol_versions(&[version])
            .unwrap()
            .dangerous()
            .with_custom_certificate_verifier(Arc::new(Verifier::new(&site.tls(None)).unwrap()))
            .with_no_client_auth();
        let [_, server] = connect(&client, &port).unwrap();
        assert_eq!(group(&server), expected);
        assert_eq!(server.handshake_kind(), Some(HandshakeKind::Full));
        assert!(is_resumed(&client, &port));
    }
}

#[test]
fn failed_clients_are_counted_by_cause_also_after_a_reload() {
    let (mut site, other) = (create_site(Some("ca")), Site::new());
    other.issue("client", "client");
    site.write("stranger", &other.read("client"));
    site.issue_with("expired", "client", |it| {
        it.not_after = date_time_ymd(2020, 2, 3)
    });
    let mut services = site.start();
    for (certificate, expected) in [
        (None, "10.0.0.9: it has sent no certificate"),
        (Some("stranger"), "is not in `client_ca_file`"),
        (Some("expired"), "expired on 2020-02-03"),
    ] {
        let Err(Failed::Server(error)) = connect(&site.client(certificate), &port(&services))
        else {
            panic!("{certificate:?} is not rejected");
        };
        port(&services).count_failure([10, 0, 0, 9].into(), Failure::Tls(&error));
        assert!(
            concerns(&services).contains(expected),
            "{}",
            concerns(&services)
        );
    }
    site.set_port("port", None, None);
    services.replace(site.start());
    assert!(connect(&site.client(None), &port(&services)).is_ok());
    let causes = [
        HandshakeFailure::NoCertificate,
        HandshakeFailure::Untrusted,
        HandshakeFailure::Expired,
    ];
    assert_eq!(
        services.report().status.handshakes[0].failed,
        causes.map(|cause| (cause, 1)).into()
    );
}

#[test]
fn tickets_survive_a_reload_but_not_a_new_ca() {
    let (mut site, other) = (create_site(None), Site::new());
    site.write("clients", &site.read("ca"));
    site.issue("client", "client");
    site.set_port("port", None, Some("clients"));
    let (mut services, client) = (site.start(), site.client(Some("client")));
    assert!(!is_resumed(&client, &port(&services)));
    services.replace(site.start());
    let port = port(&services);
    assert!(is_resumed(&client, &port));
    let [_, server] = connect(&client, &port).unwrap();
    assert!(server.peer_certificates().is_some());

    site.write("clients", &other.read("ca"));
    wait_for("the rejection", || connect(&client, &port).is_err());
}

#[test]
fn resumption_ends_when_the_certificate_of_the_client_expires() {
    let site = create_site(Some("ca"));
    let port = port(&site.start());
    // The first handshake of a process can be slow.
    assert!(connect(&site.client(None), &port).is_err());
    let end = SystemTime::now() + Duration::from_secs(4);
    site.issue_with("client", "client", |it| it.not_after = end.into());
    let client = site.client(Some("client"));
    assert!(!is_resumed(&client, &port));
    assert!(is_resumed(&client, &port));
    thread::sleep(Duration::from_secs(5));
    assert!(connect(&client, &port).is_err());
}

#[test]
fn a_renewed_pair_is_served_once_it_is_complete_and_valid() {
    let mut site = create_site(None);
    let point_to = |site: &Site, link: &str, name: &str| {
        symlink(name, site.file("new").path).unwrap();
        fs::rename(site.file("new").path, site.file(link).path).unwrap();
    };
    site.issue("second", "localhost");
    site.issue_with("expired", "localhost", |it| {
        it.not_after = date_time_ymd(2020, 2, 3)
    });
    point_to(&site, "certificate", "port");
    point_to(&site, "key", "port");
    site.set_port("certificate", Some("key"), None);
    let services = site.start();
    let is_served = |name| {
        let [client, _] = connect(&site.client(None), &port(&services)).unwrap();
        client.peer_certificates().unwrap() == read_certificates(&site.file(name)).unwrap()
    };
    for (link, warning) in [
        ("certificate", "is not the private key"),
        ("key", "expired on 2020-02-03"),
    ] {
        point_to(&site, link, "expired");
        wait_for(warning, || concerns(&services).contains(warning));
        assert!(
            concerns(&services).starts_with("The previous tls.certificate of s is still in use")
        );
        assert!(is_served("port"));
    }
    point_to(&site, "certificate", "second");
    point_to(&site, "key", "second");
    wait_for("the new certificate", || is_served("second"));
    assert_eq!(concerns(&services), "");
}
