//! Handshakes of a service with its servers.

use std::net::SocketAddr;
use std::sync::Arc;

use lb_api::HandshakeFailure;
use lb_config::{Alpn, Tls};
use lb_tls::rustls::{Connection, Error, HandshakeKind};
use lb_tls::{Failure, Port, Servers};
use rcgen::{DnType, SanType};

use crate::site::{Failed, Site, concerns, port, servers, shake_hands, wait_for};

fn address(host: u8) -> SocketAddr {
    SocketAddr::from(([10, 0, 0, host], 8443))
}

/// Returns a server with a certificate for `host`.
fn start_server(site: &mut Site, host: &str, client_cas: Option<&str>) -> Arc<Port> {
    site.issue(host, host);
    site.set_port(host, None, client_cas);
    let server = port(&site.start());
    site.service().tls = None;
    server
}

fn connect(servers: &Servers, host: u8, server: &Port) -> Result<[Connection; 2], Failed> {
    shake_hands(
        servers.connect(address(host), Alpn::Http2).unwrap(),
        server.accept(&[]).unwrap(),
    )
}

#[test]
fn a_server_needs_its_own_name_and_a_failure_names_it() {
    let mut site = Site::new();
    let by_address = start_server(&mut site, "10.0.0.11", None);
    let by_name = start_server(&mut site, "n1.test", None);
    site.set_servers(site.tls(None), false);
    let mut services = site.start();
    let [_, server] = connect(&servers(&services), 11, &by_address).unwrap();
    assert_eq!(server.alpn_protocol(), Some(&b"h2"[..]));
    let [_, server] = connect(&servers(&services), 11, &by_address).unwrap();
    assert_eq!(server.handshake_kind(), Some(HandshakeKind::Resumed));
    assert!(connect(&servers(&services), 12, &by_address).is_err());

    let server_name = Some("{name}.test".to_owned());
    site.set_servers(
        Tls {
            server_name,
            ..site.tls(None)
        },
        false,
    );
    services.replace(site.start());
    services.set_servers(&site.config);
    let servers = servers(&services);
    assert!(connect(&servers, 11, &by_name).is_ok());
    let Err(Failed::Client(error)) = connect(&servers, 12, &by_name) else {
        panic!("the name of another server is accepted");
    };
    servers.count_failure(address(12), Failure::Tls(&error));
    assert_eq!(
        concerns(&services),
        "TLS from s to n2 fails, so requests cannot go there: its certificate is for n1.test, not for \
         n2.test: set `server_name` in server_tls.\n"
    );

    // A new address, as from DNS.
    site.config.pools.values_mut().next().unwrap().servers[1].address = address(13);
    services.set_servers(&site.config);
    assert!(servers.connect(address(12), Alpn::Http1).is_err());
    servers.count_success(address(13));
    assert_eq!(concerns(&services), "");
    let counts = &services.report().status.handshakes[1];
    assert_eq!(
        (counts.completed, &counts.failed),
        (1, &[(HandshakeFailure::WrongName, 1)].into())
    );
}

#[test]
fn requests_do_not_use_the_certificate_of_the_checks() {
    let mut site = Site::new();
    let server = start_server(&mut site, "10.0.0.11", Some("ca"));
    site.issue("checks", "lb");
    let of_checks = site.tls(Some("checks"));
    site.config.pools.values_mut().next().unwrap().check.tls = Some(of_checks);
    site.set_servers(site.tls(None), false);
    let result = connect(&servers(&site.start()), 11, &server);
    assert!(
        matches!(result, Err(Failed::Server(Error::NoCertificatesPresented))),
        "{result:?}"
    );
}

#[test]
fn only_new_files_that_obey_the_rules_change_the_version() {
    let mut site = Site::new();
    let server = start_server(&mut site, "10.0.0.11", Some("ca"));
    site.issue("own", "lb");
    site.write("servers", &site.read("ca"));
    let ca_file = Some(site.file("servers"));
    site.set_servers(
        Tls {
            ca_file,
            ..site.tls(Some("own"))
        },
        true,
    );
    let mut services = site.start();
    let first = servers(&services).version();
    assert_ne!(servers(&site.start()).version(), first);
    services.replace(site.start());
    let servers = servers(&services);
    assert_eq!(servers.version(), first);
    let seen = || {
        let [_, server] = connect(&servers, 11, &server).unwrap();
        server.peer_certificates().unwrap().to_vec()
    };
    let old = seen();

    site.issue_with("own", "lb", |it| {
        it.distinguished_name.push(DnType::CommonName, "root")
    });
    wait_for("the warning", || concerns(&services).contains("CN=root"));
    assert_eq!((servers.version(), seen()), (first, old.clone()));

    site.issue("own", "lb");
    wait_for("the new certificate", || servers.version() != first);
    assert_ne!(seen(), old);

    let second = servers.version();
    site.write("servers", &Site::new().read("ca"));
    wait_for("the new CA", || servers.version() != second);
    assert!(connect(&servers, 11, &server).is_err());
}

#[test]
fn a_server_can_be_verified_by_a_uri() {
    let (mut site, other) = (Site::new(), Site::new());
    let with_uri = |it: &mut rcgen::CertificateParams| {
        it.subject_alt_names = vec![SanType::URI("spiffe://test/n1".try_into().unwrap())];
    };
    site.issue_with("own", "unused", with_uri);
    other.issue_with("own", "unused", with_uri);
    site.write("foreign", &other.read("own"));
    let [own, foreign] = ["own", "foreign"].map(|name| {
        site.set_port(name, None, None);
        port(&site.start())
    });
    let by_address = start_server(&mut site, "10.0.0.11", None);
    let server_name = Some("spiffe://test/{name}".to_owned());
    site.set_servers(
        Tls {
            server_name,
            ..site.tls(None)
        },
        false,
    );
    let services = site.start();
    let servers = servers(&services);
    assert!(connect(&servers, 11, &foreign).is_err());
    assert!(connect(&servers, 11, &by_address).is_err());
    assert!(connect(&servers, 11, &own).is_ok());
    let Err(Failed::Client(error)) = connect(&servers, 12, &own) else {
        panic!("the URI of another server is accepted");
    };
    servers.count_failure(address(12), Failure::Tls(&error));
    assert!(concerns(&services).contains("is for spiffe://test/n1, not for spiffe://test/n2"));
}
