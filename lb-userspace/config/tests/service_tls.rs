//! Tests `tls` and `server_tls` of a service. Their errors are in `config_refusals.txt`.

use std::path::Path;
use std::sync::Arc;

use lb_config::toml_text::Writer;
use lb_config::{Alpn, Config, FileReference, PortTls, ServerTls, ServiceKeys, Tls};

const CHECKS: &str = "check = { type = 'tcp', tls = { ca_file = '/ca', server_name = 'db', \
                      certificate = '/root', key = '/root.key' } }";
const VERIFIED: &str = "tls = { certificate = '/api', client_ca_file = '/clients' }";

/// Returns a file with the pool `p` and its service `s`.
fn write_file(pool: &str, service: &str) -> String {
    format!(
        "[pool.p]\nserver = '10.0.0.1:443'\n{pool}
        [service.s]\nlisten = '10.0.0.9:443'\npool = 'p'\nroute = 'any'\nmode = 'http'\n{service}"
    )
}

/// Returns the configuration of [`write_file`], after testing that printing loses nothing.
fn parse(pool: &str, service: &str) -> Config {
    let config = Config::parse(&write_file(pool, service)).unwrap();
    let printed = Config::parse(&config.to_string()).unwrap();
    assert_eq!(printed.services, config.services, "{config}");
    config
}

fn server_tls(pool: &str, service: &str) -> ServerTls {
    let config = parse(pool, service);
    ServerTls::clone(config.services["s"].server_tls.as_ref().unwrap())
}

fn file(path: &str) -> FileReference {
    Path::new(path).into()
}

#[test]
fn a_port_prefers_http_1_unless_the_file_has_another_order() {
    let port = |keys: &str| parse("", keys).services["s"].tls.clone().unwrap();
    let expected = PortTls {
        certificate: file("/api"),
        key: None,
        client_ca_file: Some(file("/clients")),
        client_crl_file: None,
        alpn: vec![Alpn::Http1, Alpn::Http2],
    };
    assert_eq!(*port(VERIFIED), expected);
    let own = port("tls = { certificate = '/api', key = '/key', alpn = ['h2', 'http/1.1'] }");
    assert_eq!(own.alpn, [Alpn::Http2, Alpn::Http1]);
    assert_eq!(own.key, Some(file("/key")));
}

#[test]
fn requests_only_inherit_how_the_checks_recognize_a_server() {
    let inherited = Tls {
        ca_file: Some(file("/ca")),
        server_name: Some("db".to_owned()),
        ..Tls::default()
    };
    assert_eq!(server_tls(CHECKS, "server_tls = true").tls, inherited);
    assert_eq!(server_tls(CHECKS, "server_tls = {}").tls, inherited);
    let unverified = "check = { type = 'tcp', tls.verify = false }";
    for pool in ["", unverified] {
        assert_eq!(server_tls(pool, "server_tls = true"), ServerTls::default());
    }
    let config = parse("", "server_tls = false");
    assert_eq!(config.services["s"].server_tls, None);
}

#[test]
fn a_table_replaces_inherited_values() {
    let keys = "server_tls = { ca_file = '/own-ca', server_name = 'api', certificate = '/own' }";
    let expected = Tls {
        ca_file: Some(file("/own-ca")),
        server_name: Some("api".to_owned()),
        certificate: Some(file("/own")),
        ..Tls::default()
    };
    let own = server_tls(CHECKS, &format!("{VERIFIED}\n{keys}"));
    assert_eq!((own.tls, own.admit_anyone), (expected, false));
    let unverified = server_tls(CHECKS, "server_tls.verify = false").tls;
    assert_eq!((unverified.verify, unverified.ca_file), (false, None));
    let keys = "server_tls = { certificate = '/own', admit_anyone = true }";
    assert!(server_tls(CHECKS, keys).admit_anyone);
}

#[test]
fn etcd_and_vault_refuse_what_would_lend_rights() {
    for (system, expected) in [
        ("etcd", (true, false)),
        ("vault", (false, true)),
        ("openbao", (false, true)),
        ("consul", (false, false)),
    ] {
        for keys in ["server_tls = true", "server_tls.ca_file = '/ca'"] {
            let own = server_tls(&format!("system = '{system}'"), keys);
            let found = (own.refuses_common_name, own.refuses_certificate_login);
            assert_eq!(found, expected, "{system}");
        }
    }
    let config = parse("system = 'etcd'", "");
    assert_eq!(config.services["s"].server_tls, None);
}

#[test]
fn the_entry_for_reads_has_no_port() {
    let keys = format!("{VERIFIED}\nserver_tls = true\nreads = 'replicas-first'");
    let config = parse("system = 'raft'", &keys).expand_reads();
    let service = &config.services["s"];
    let reads = config.reads_of(service).unwrap();
    assert_eq!(
        (&reads.tls, &reads.server_tls),
        (&None, &service.server_tls)
    );
}

#[test]
fn programs_write_no_defaults() {
    let keys = ServiceKeys {
        tls: Some(Arc::new(PortTls {
            certificate: file("/api"),
            key: None,
            client_ca_file: None,
            client_crl_file: None,
            alpn: Vec::new(),
        })),
        server_tls: Some(Arc::default()),
        ..ServiceKeys::default()
    };
    assert_eq!(
        Writer::format(&["service", "s"], &keys),
        "[service.s]\ntls = { certificate = \"/api\" }\nserver_tls = true\n"
    );
}

#[test]
fn a_service_that_passes_a_forged_client_cert_causes_a_warning() {
    let with_certificate = "server_tls.certificate = '/own'";
    let http = "pool = 'p'\nmode = 'http'";
    for (own, other, is_warned) in [
        ("", "pool = 'p'", true),
        ("", http, true),
        ("", "pool = 'same'", true),
        ("server_tls = true", "pool = 'p'", true),
        (with_certificate, http, true),
        (with_certificate, "pool = 'p'", false),
        ("", "pool = 'other'", false),
        ("", "pool = 'p'\nserver_port = 80", false),
        ("", &format!("{http}\ntls.certificate = '/api'"), false),
        ("", &format!("{http}\nserver_tls = true"), false),
    ] {
        let rest = format!(
            "{own}\n[service.t]\nlisten = '10.0.0.9:80'\n{other}
            [pool.same]\nserver = '10.0.0.1:443'\n[pool.other]\nserver = '10.0.0.2:443'"
        );
        let warnings = parse("", &format!("{VERIFIED}\n{rest}")).tls_warnings();
        assert_eq!(warnings.len(), usize::from(is_warned), "{own} {other}");
        let start = "the clients of t reach the servers of s without a certificate";
        assert!(warnings.iter().all(|it| it.starts_with(start)));
        let unverified = parse(
            "",
            &format!("tls.certificate = '/api'\n{}", &rest[own.len()..]),
        );
        assert_eq!(unverified.tls_warnings(), [""; 0]);
    }
}

#[test]
fn plain_requests_to_the_port_of_checks_with_tls_cause_a_warning() {
    let pool = format!("{CHECKS}\n").replace("type =", "port = 8443, type =");
    let warnings = |keys| parse(&pool, keys).tls_warnings();
    assert_eq!(
        warnings("server_port = 8443"),
        [
            "the checks of pool p use TLS at the port to which s sends plain HTTP; add server_tls = true"
        ]
    );
    for keys in [
        "",
        "server_port = 80",
        "server_port = 8443\nserver_tls = true",
    ] {
        assert_eq!(warnings(keys), [""; 0], "{keys}");
    }
}

#[test]
fn vault_only_sees_a_certificate_that_is_confirmed_to_have_no_rights() {
    let own = format!("{VERIFIED}\nserver_tls.certificate = '/own'");
    for (pool, keys) in [
        ("system = 'vault'", ""),
        ("system = 'openbao'", "server_tls.admit_anyone = true"),
        (
            "system = 'vault'",
            "server_tls.refuse_certificate_login = false",
        ),
        ("", "server_tls.refuse_certificate_login = true"),
    ] {
        let problems = Config::parse(&write_file(pool, &format!("{own}\n{keys}"))).unwrap_err();
        let message = &problems[0].message;
        assert!(
            message.contains("any mount") && message.contains("layer 4"),
            "{message}"
        );
    }
    let confirmed = format!("{own}\nserver_tls.has_no_rights = true");
    assert!(server_tls("system = 'vault'", &confirmed).refuses_certificate_login);
}

#[test]
fn server_name_can_be_a_uri() {
    let tls = server_tls("", "server_tls.server_name = 'spiffe://test/{name}'").tls;
    assert_eq!(tls.server_uri(), Some("spiffe://test/{name}"));
    assert_eq!(tls.server_name_for("n1"), None);
}
