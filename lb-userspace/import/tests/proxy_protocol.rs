//! Tests the conversion of the PROXY protocol's settings.

use std::path::PathBuf;

use lb_config::{Config, Mode, Pool, ProxyVersion};
use lb_import::{ImportOptions, InputFile, import};

/// Returns the configuration for `text`, and the warnings.
fn convert(text: &str) -> (Config, Vec<String>) {
    let directory = tempfile::tempdir().unwrap();
    let path: PathBuf = directory.path().join("file");
    std::fs::write(&path, text).unwrap();
    let result = import(InputFile::read(&path).unwrap(), &ImportOptions::default()).unwrap();
    let warnings = result.warnings.into_iter().map(|warning| warning.message);
    (Config::parse(&result.text).unwrap(), warnings.collect())
}

fn haproxy(bind: &str, lines: &str) -> (Config, Vec<String>) {
    convert(&format!(
        "defaults\n mode tcp\n timeout client 1h\n timeout server 1h\n\
         listen db\n bind 10.0.0.100:80 {bind}\n option httpchk GET /health\n{lines}\n"
    ))
}

fn pool_at(config: &Config, port: u16) -> &Pool {
    let mut services = config.services.values();
    let service = services.find(|service| service.listen.port() == port);
    &config.pools[&service.unwrap().pool]
}

#[test]
fn clients_and_checks_send_the_same_headers_as_in_haproxy() {
    let (v1, v2) = (Some(ProxyVersion::V1), Some(ProxyVersion::V2));
    let table = [
        ("", "send-proxy", v1, v1),
        ("send-proxy-v2", "", v2, v2),
        ("send-proxy-v2", "no-send-proxy-v2", None, None),
        ("", "send-proxy-v2 port 81", v2, None),
        ("check-send-proxy", "send-proxy-v2 port 81", v2, v2),
        ("", "check-send-proxy", None, v1),
    ];
    for (defaults, options, clients, checks) in table {
        let lines = format!("default-server check {defaults}\nserver a 10.0.0.1:80 {options}");
        let (config, warnings) = haproxy("", &lines);
        assert!(warnings.is_empty(), "{lines}: {warnings:?}");
        let pool = pool_at(&config, 80);
        let found = (pool.send_proxy, pool.check_proxy_version(&pool.servers[0]));
        assert_eq!(found, (clients, checks), "{lines}");
    }
    let (_, warnings) = haproxy(
        "",
        "server a 10.0.0.1:80 check send-proxy\nserver b 10.0.0.2:80 check",
    );
    assert!(
        warnings.concat().contains("of the first server"),
        "{warnings:?}"
    );
}

#[test]
fn a_listener_that_accepts_headers_uses_the_proxy() {
    let nginx =
        "stream { server { listen 10.0.0.100:80 proxy_protocol; proxy_pass 10.0.0.1:80; } }";
    let server = "server a 10.0.0.1:80 check";
    for (config, warnings) in [haproxy("accept-proxy", server), convert(nginx)] {
        assert!(warnings.is_empty(), "{warnings:?}");
        let service = config.services.values().next().unwrap();
        assert_eq!(service.mode, Mode::Proxy);
        assert!(service.expects_proxy_header([192, 0, 2, 1].into()));
    }
    let rules = format!("tcp-request connection reject unless {{ src 10.0.0.0/8 }}\n{server}");
    let (_, warnings) = haproxy("accept-proxy", &rules);
    assert!(
        warnings.concat().contains("address in the header"),
        "{warnings:?}"
    );
}

#[test]
fn an_upstream_of_nginx_can_be_used_with_and_without_the_header() {
    let (config, warnings) = convert(
        "stream { upstream a { server 10.0.0.1:80; }
            server { listen 10.0.0.100:80; proxy_pass a; proxy_protocol on; }
            server { listen 10.0.0.100:90; proxy_pass a; } }",
    );
    assert!(warnings.is_empty(), "{warnings:?}");
    let versions = [80, 90].map(|port| pool_at(&config, port).send_proxy);
    assert_eq!(versions, [Some(ProxyVersion::V1), None]);
}
