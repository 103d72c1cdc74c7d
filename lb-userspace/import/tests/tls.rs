//! Tests the conversion of `ssl` in the `bind` and `server` lines of HAProxy.

use std::fs;
use std::path::Path;

use lb_config::{Alpn, Config, FileReference, Mode, PortTls, Route, Service, Tls};
use lb_import::{ImportOptions, InputFile, import, import_directly};

const PORT: &str = "ssl crt /site.pem";
const VERIFIED_PORT: &str = "ssl crt /site.pem verify required ca-file /clients.pem";
const SERVER: &str = "ssl verify required ca-file /ca.pem verifyhost db";
/// The lines about TLS in Debian's haproxy.cfg.
const DEBIAN: &str = "global
    ca-base /etc/ssl/certs
    crt-base /etc/ssl/private
    ssl-default-bind-ciphers ECDHE-ECDSA-AES128-GCM-SHA256:ECDHE-RSA-AES128-GCM-SHA256:ECDHE-ECDSA-AES256-GCM-SHA384:ECDHE-RSA-AES256-GCM-SHA384:ECDHE-ECDSA-CHACHA20-POLY1305:ECDHE-RSA-CHACHA20-POLY1305:DHE-RSA-AES128-GCM-SHA256:DHE-RSA-AES256-GCM-SHA384
    ssl-default-bind-ciphersuites TLS_AES_128_GCM_SHA256:TLS_AES_256_GCM_SHA384:TLS_CHACHA20_POLY1305_SHA256
    ssl-default-bind-options ssl-min-ver TLSv1.2 no-tls-tickets
";

/// Returns a section with these options for its port and its two servers, and further `lines`.
fn listen(bind: &str, servers: &str, lines: &str) -> String {
    format!(
        "listen api\n mode http\n bind *:443 {bind}\n default-server {servers}
        server a 10.0.0.1:81\n server b 10.0.0.2:81\n {lines}\n"
    )
}

/// What an operator has to do with a result.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Outcome {
    Exact,
    /// `lb run` takes the haproxy.cfg, with warnings.
    Runs,
    /// The result is valid, but `lb run` refuses the haproxy.cfg.
    NeedsDecision,
    Invalid,
}

/// Returns the configuration without its guard, after comparing the outcome.
#[track_caller]
fn convert(text: &str, expected: Outcome) -> Config {
    let inputs = || {
        let (path, bytes) = ("a".into(), text.into());
        vec![InputFile { path, bytes }]
    };
    let result = import(inputs(), &ImportOptions::default()).unwrap();
    let outcome = match import_directly(inputs(), [].into()) {
        Ok(direct) if direct.warnings.is_empty() => Outcome::Exact,
        Ok(_) => Outcome::Runs,
        Err(_) if result.guard.is_empty() => Outcome::NeedsDecision,
        Err(_) => Outcome::Invalid,
    };
    assert_eq!(outcome, expected, "{text}\n{}", result.text);
    Config::parse(&result.text).unwrap_or_else(|it| panic!("{it:?}\n{}", result.text))
}

#[track_caller]
fn service(text: &str, expected: Outcome) -> Service {
    let services = convert(text, expected).services;
    services.into_values().next().unwrap()
}

#[track_caller]
fn server_tls(text: &str, expected: Outcome) -> Tls {
    service(text, expected).server_tls.unwrap().tls.clone()
}

fn file(path: impl AsRef<Path>) -> FileReference {
    path.as_ref().into()
}

#[test]
fn the_defaults_of_debian_and_tls_at_both_ends_are_converted() {
    let bind = "ssl crt site.pem verify required ca-file clients.pem crl-file revoked.pem";
    let servers = "ssl ca-file ca.pem verifyhost db crt own.pem";
    let text = format!("{DEBIAN}{}", listen(bind, servers, ""));
    let service = service(&text, Outcome::Runs);
    assert_eq!((service.mode, service.retries), (Mode::Http, 0));
    let port = PortTls {
        certificate: file("/etc/ssl/private/site.pem"),
        key: None,
        client_ca_file: Some(file("/etc/ssl/certs/clients.pem")),
        client_crl_file: Some(file("/etc/ssl/certs/revoked.pem")),
        alpn: vec![Alpn::Http1],
    };
    assert_eq!(*service.tls.unwrap(), port);
    let requests = Tls {
        ca_file: Some(file("/etc/ssl/certs/ca.pem")),
        certificate: Some(file("/etc/ssl/private/own.pem")),
        server_name: Some("db".to_owned()),
        ..Tls::default()
    };
    let servers = service.server_tls.unwrap();
    assert_eq!((&servers.tls, servers.admit_anyone), (&requests, false));
}

#[test]
fn a_port_that_verifies_clients_names_those_that_lb_refuses() {
    let (path, bytes) = ("a".into(), listen(VERIFIED_PORT, "", "").into());
    let result = import(vec![InputFile { path, bytes }], &ImportOptions::default());
    assert!(
        result
            .unwrap()
            .text
            .contains("refuses clients with X.509 v1")
    );
    let unverified = listen(&format!("{PORT} crl-file /crl.pem"), "", "");
    let port = service(&unverified, Outcome::Exact).tls.unwrap();
    assert_eq!(port.client_crl_file, None);
}

#[test]
fn each_end_can_have_tls_alone() {
    let port = service(&listen(PORT, "", ""), Outcome::Exact);
    assert!(port.tls.is_some() && port.server_tls.is_none());
    let servers = service(&listen("", SERVER, ""), Outcome::Exact);
    assert!(servers.tls.is_none() && servers.server_tls.is_some());
    let reset = listen(PORT, &format!("{SERVER} no-ssl"), "");
    assert_eq!(service(&reset, Outcome::Exact).server_tls, None);
    let unverified = listen(&format!("{PORT} ca-file /a verify none"), "", "");
    let port = service(&unverified, Outcome::Exact).tls.unwrap();
    assert_eq!(port.client_ca_file, None);
}

#[test]
fn tls_without_the_mode_is_invalid() {
    for (bind, servers) in [(PORT, ""), ("", SERVER)] {
        for lines in [
            "mode tcp",
            "option redis-check\n server c 10.0.0.3:81 check",
        ] {
            let service = service(&listen(bind, servers, lines), Outcome::Invalid);
            assert_eq!(service.mode, Mode::Nat);
        }
    }
    let translated = listen(&format!("{PORT} alpn http/1.1"), "proto h2", "");
    convert(&translated, Outcome::Invalid);
}

#[test]
fn a_port_that_cannot_be_kept_is_invalid_and_stays_closed() {
    for bind in [
        "ssl",
        "ssl crt /a.pem crt /b.pem",
        "ssl crt /certificates/",
        "ssl crt /etc",
        "ssl crt @store/site",
        "ssl crt-list /list",
        "ssl crt /a.pem crt-list /list",
        "ssl crt /a.pem strict-sni",
    ] {
        let service = service(&listen(bind, "", ""), Outcome::Invalid);
        assert!(service.tls.is_some(), "{bind}");
    }
    for options in [
        "verify optional ca-file /ca.pem",
        "verify required",
        "verify required ca-file @system-ca",
        "verify required ca-file /ca.pem ca-verify-file /root.pem",
    ] {
        let text = listen(&format!("{PORT} {options}"), "", "");
        let port = service(&text, Outcome::Invalid).tls.unwrap();
        assert!(port.client_ca_file.is_some(), "{options}");
    }
    let twice = listen(PORT, "", &format!("bind *:443 {VERIFIED_PORT}"));
    convert(&twice, Outcome::Invalid);
}

#[test]
fn only_restrictions_that_lb_would_weaken_are_invalid() {
    use Outcome::{Exact, Invalid, Runs};
    for (option, expected) in [
        (
            "ssl-min-ver TLSv1.2 no-sslv3 no-tlsv11 no-tls-tickets",
            Exact,
        ),
        ("ssl-min-ver TLSv1.0", Runs),
        ("ssl-min-ver TLSv1.3", Invalid),
        ("force-tlsv13", Invalid),
        ("no-tlsv12", Invalid),
        ("ciphers PROFILE=SYSTEM", Exact),
        ("ciphers HIGH:!aNULL:!MD5:!RSA", Exact),
        ("ciphers ECDH+AESGCM:DH+AESGCM:RSA+AES:!aNULL", Runs),
        ("ciphers ECDHE-RSA-AES256-GCM-SHA384", Invalid),
        ("ciphers HIGH:!AES128", Invalid),
        ("ciphers HIGH:-AES128", Invalid),
        ("ciphers DEFAULT:@SECLEVEL=2", Exact),
        ("ciphers DEFAULT:@SECLEVEL=3", Invalid),
        ("ciphersuites TLS_AES_256_GCM_SHA384", Invalid),
        ("curves X25519:prime256v1:secp384r1", Exact),
        ("curves secp384r1", Invalid),
        ("sigalgs ECDSA+SHA384", Invalid),
    ] {
        let is_list = ["ciphers", "curves", "sigalgs"].map(|it| option.starts_with(it));
        let global = |side: &str| match is_list.contains(&true) {
            true => format!("global\n ssl-default-{side}-{option}"),
            false => format!("global\n ssl-default-{side}-options {option}"),
        };
        convert(&listen(&format!("{PORT} {option}"), "", ""), expected);
        convert(&listen("", &format!("{SERVER} {option}"), ""), expected);
        convert(&listen(PORT, "", &global("bind")), expected);
        convert(&listen("", SERVER, &global("server")), expected);
        // The defaults of the other end have no effect.
        convert(&listen(PORT, "", &global("server")), Exact);
        convert(&listen("", SERVER, &global("bind")), Exact);
    }
    let global = "global\n ssl-default-bind-options ssl-min-ver TLSv1.3";
    let own = format!("{PORT} ssl-min-ver TLSv1.2");
    convert(&listen(&own, "", global), Exact);
    convert(&listen(PORT, "", "global\n ssl-security-level 3"), Invalid);
}

#[test]
fn a_separate_key_is_found() {
    let folder = tempfile::tempdir().unwrap();
    let path = |name: &str| folder.path().join(name);
    for (name, text) in [
        ("a.crt", ""),
        ("a.crt.key", ""),
        ("a.key", ""),
        ("both.pem", "-----BEGIN EC PRIVATE KEY-----"),
        ("both.pem.key", ""),
        ("bundle.pem.rsa", ""),
    ] {
        fs::write(path(name), text).unwrap();
    }
    let global = format!("global\n crt-base {}\n", folder.path().display());
    for (name, line, key) in [
        ("a.crt", "", Some("a.crt.key")),
        ("a.crt", "ssl-load-extra-del-ext", Some("a.key")),
        ("both.pem", "", None),
    ] {
        let bind = format!("ssl crt {name} verify required ca-file /clients.pem");
        let servers = format!("{SERVER} crt {name}");
        let text = listen(&bind, &servers, &format!("{global}{line}"));
        let service = service(&text, Outcome::Runs);
        let key = key.map(|name| file(path(name)));
        assert_eq!(service.tls.unwrap().key, key);
        assert_eq!(service.server_tls.unwrap().tls.key, key);
    }
    convert(&listen("ssl crt bundle.pem", "", &global), Outcome::Invalid);
}

#[test]
fn a_port_offers_the_versions_that_its_servers_speak() {
    use Alpn::{Http1, Http2};
    let both = "ssl verify none alpn h2,http/1.1";
    for (bind, servers, outcome, alpn) in [
        ("alpn h2,http/1.1", "", Outcome::Exact, &[Http1][..]),
        ("alpn h2,http/1.1", both, Outcome::Exact, &[Http1, Http2]),
        ("", both, Outcome::Exact, &[Http1, Http2]),
        ("alpn http/1.1", both, Outcome::Exact, &[Http1]),
        ("no-alpn", both, Outcome::Exact, &[Http1]),
        ("proto h2", both, Outcome::Exact, &[Http2]),
        (
            "alpn http/1.1,h2",
            "proto h2",
            Outcome::Runs,
            &[Http2, Http1],
        ),
        (
            "",
            "ssl verify none alpn h2",
            Outcome::Runs,
            &[Http2, Http1],
        ),
    ] {
        let text = listen(&format!("{PORT} {bind}"), servers, "");
        assert_eq!(service(&text, outcome).tls.unwrap().alpn, alpn, "{text}");
    }
}

#[test]
fn servers_are_verified_unless_the_file_says_otherwise() {
    let none = "global\n ssl-server-verify none";
    for (servers, lines, verify) in [
        ("ssl verify none ca-file /ca.pem", "", false),
        ("ssl", none, false),
        (SERVER, none, true),
        ("ssl verifyhost db", "", true),
    ] {
        let tls = server_tls(&listen("", servers, lines), Outcome::Exact);
        assert_eq!(tls.verify, verify, "{servers}");
    }
    let system = listen("", "ssl ca-file @system-ca verifyhost db", "");
    assert_eq!(server_tls(&system, Outcome::Exact).ca_file, None);
}

#[test]
fn the_name_for_a_server_is_fixed() {
    for (options, outcome, name) in [
        ("sni str(api)", Outcome::Exact, Some("api")),
        ("check check-sni status", Outcome::Exact, Some("db")),
        ("verify none", Outcome::Exact, None),
        ("no-verifyhost", Outcome::NeedsDecision, None),
        ("sni req.hdr(host)", Outcome::NeedsDecision, Some("db")),
    ] {
        let tls = server_tls(&listen("", &format!("{SERVER} {options}"), ""), outcome);
        assert_eq!(tls.server_name.as_deref(), name, "{options}");
    }
    let named = listen("", SERVER, "")
        .replace(".1:81", ".1:81 verifyhost a.example")
        .replace(".2:81", ".2:81 verifyhost b.example");
    let name = server_tls(&named, Outcome::Exact).server_name;
    assert_eq!(name.as_deref(), Some("{name}.example"));
    convert(&named.replace("b.example", "other"), Outcome::Invalid);
}

#[test]
fn no_server_loses_its_protection() {
    for (defaults, own, outcome) in [
        ("", SERVER, Outcome::Invalid),
        ("ssl verify none", SERVER, Outcome::Invalid),
        (SERVER, "ca-file /other.pem", Outcome::Invalid),
        (SERVER, "verify none", Outcome::Invalid),
    ] {
        let text = listen("", defaults, &format!("server c 10.0.0.3:81 {own}"));
        assert!(server_tls(&text, outcome).verify, "{text}");
    }
    let mixed = listen("", "", "server c 10.0.0.3:81 ssl verify none");
    server_tls(&mixed, Outcome::NeedsDecision);

    // A dropped rule sends the requests of the other backend in plain text.
    let other = "use_backend other if { path /a }\nbackend other\n mode http
        default-server ssl verify none\n server a 10.0.0.1:81\n server b 10.0.0.2:81";
    convert(&listen("", "", other), Outcome::Invalid);
    let same = listen("", "ssl verify none", other);
    convert(&same, Outcome::NeedsDecision);
}

#[test]
fn checks_follow_ssl_unless_they_have_their_own_option() {
    for (options, has_tls) in [
        ("", true),
        ("no-check-ssl", false),
        ("port 91", false),
        ("port 91 check-ssl", true),
    ] {
        let text = listen("", &format!("{SERVER} check {options}"), "");
        let config = convert(&text, Outcome::Exact);
        assert_eq!(config.pools["api"].check.tls.is_some(), has_tls, "{text}");
        assert!(config.services["api"].server_tls.is_some());
    }
}

#[test]
fn no_client_gets_the_certificate_for_servers_without_a_decision() {
    let servers = format!("{SERVER} crt /root.pem");
    let lent = service(&listen(PORT, &servers, ""), Outcome::Invalid);
    assert!(lent.server_tls.unwrap().admit_anyone);

    let checked = listen(VERIFIED_PORT, &format!("{servers} check"), "");
    let config = convert(&checked, Outcome::Invalid);
    let checks = config.pools["api"].check.tls.as_ref().unwrap();
    assert_eq!(checks.certificate, Some(file("/root.pem")));
    let requests = config.services["api"].server_tls.as_ref().unwrap();
    assert_eq!(requests.tls.certificate, None);
}

#[test]
fn the_header_for_the_scheme_is_kept_if_lb_sets_it() {
    use Outcome::{Exact, Invalid};
    let option = "option forwardfor";
    for (bind, option, value, outcome) in [
        (PORT, option, "https", Exact),
        (PORT, option, "https if { ssl_fc }", Exact),
        (PORT, option, "%[ssl_fc,iif(https,http)]", Exact),
        (PORT, "", "http if !{ ssl_fc }", Exact),
        ("", option, "https if { ssl_fc }", Exact),
        (PORT, "", "https", Invalid),
        (
            PORT,
            "option forwardfor except 10.0.0.0/8",
            "https",
            Invalid,
        ),
        (PORT, option, "http", Invalid),
        (PORT, option, "https if { path /a }", Invalid),
        ("", option, "https", Invalid),
        ("", option, "http if !{ ssl_fc }", Invalid),
    ] {
        let lines = format!("{option}\n http-request set-header X-Forwarded-Proto {value}");
        convert(&listen(bind, "", &lines), outcome);
    }
}

#[test]
fn the_proxy_protocol_has_no_details_of_tls() {
    convert(&listen(PORT, "send-proxy-v2", ""), Outcome::Exact);
    let with_name = listen(PORT, "send-proxy-v2-ssl-cn", "");
    convert(&with_name, Outcome::NeedsDecision);
}

#[test]
fn reads_and_writes_share_the_tls() {
    let servers = format!("server a 10.0.0.1:81 check {SERVER}");
    let text = format!(
        "defaults\n mode http\nfrontend kv\n bind *:443 {PORT}
        use_backend read if {{ method GET HEAD OPTIONS }}\n default_backend write
        backend write\n option httpchk GET /primary\n {servers}
        backend read\n option httpchk GET /replica\n {servers}"
    );
    let service = service(&text, Outcome::Exact);
    assert_eq!(service.reads, Some(Route::Replicas));
    assert!(service.tls.is_some() && service.server_tls.is_some());
}
