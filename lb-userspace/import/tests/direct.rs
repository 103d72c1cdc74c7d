//! Tests which files of HAProxy the agent accepts as its configuration, and its web port.

use lb_import::{DirectImport, InputFile, Warning, import_directly};

const BACKEND: &str = "
resolvers docker
    nameserver dns 127.0.0.11:53
backend web
    server-template web 5 web:80 check resolvers docker init-addr none
";

/// Converts `sections`, which begin in line 1, with a backend `web`.
fn convert(sections: &str) -> Result<DirectImport, Vec<Warning>> {
    let file = InputFile {
        path: "haproxy.cfg".into(),
        bytes: format!("{sections}{BACKEND}").into_bytes(),
    };
    import_directly(vec![file], [("SECRET".into(), "s3".into())].into())
}

/// Converts a frontend for HTTP with `line` as line 5, and with more `sections`.
fn convert_frontend(line: &str, sections: &str) -> Result<DirectImport, Vec<Warning>> {
    let frontend = "frontend http\nbind *:80\nmode http\ndefault_backend web";
    convert(&format!("{frontend}\n{line}\n{sections}"))
}

fn lines(warnings: &[Warning]) -> Vec<usize> {
    warnings.iter().filter_map(|it| it.location.line).collect()
}

#[test]
fn dockers_name_server_is_no_difference() {
    let result = convert("frontend tcp\nbind *:80\ndefault_backend web").unwrap();
    assert_eq!(result.warnings, []);
    assert_eq!(result.web_address, None);
    assert!(result.text.contains("\"web:80\""), "{}", result.text);
}

#[test]
fn minor_differences_are_reported() {
    for line in [
        "compression algo gzip",
        "stats uri /stats",
        "use_backend page if { path /stats }",
    ] {
        let result = convert_frontend(line, "backend page\nmode http\nstats enable").unwrap();
        assert_eq!(lines(&result.warnings), [3, 5], "{line}");
    }
}

#[test]
fn a_line_that_selects_servers_or_clients_rejects_the_file() {
    for line in [
        "use_backend api if { path_beg /api }",
        "http-request deny if { path /admin }",
        "http-request auth",
        "http-request set-header Authorization secret",
        "redirect scheme https",
        "bind *:443 ssl crt /site.pem crt /shop.pem",
        "tcp-request content reject if { req.ssl_sni -i a }",
        "timeout client 3o",
        "bnd *:81",
    ] {
        let obstacles = convert_frontend(line, "backend api\nserver a api:80").unwrap_err();
        assert_eq!(lines(&obstacles), [5], "{line}");
    }
}

#[test]
fn a_file_without_a_service_is_rejected() {
    assert!(convert("frontend probes\nbind :81\nmode http\nmonitor-uri /ok").is_err());
    let bytes = b"stream { server { listen 80; proxy_pass 10.0.0.1:80; } }".to_vec();
    let path = "nginx.conf".into();
    let obstacles = import_directly(vec![InputFile { path, bytes }], [].into()).unwrap_err();
    assert!(
        obstacles[0]
            .message
            .contains("not a configuration of HAProxy")
    );
}

#[test]
fn the_web_port_replaces_the_section_with_the_statistics() {
    let sections = "frontend metrics\nbind :9101\nhttp-request use-service prometheus-exporter
        listen stats\nbind :7000\nmode http\nstats uri /ha?stats\nstats auth \"admin:$SECRET\"
        monitor-uri /ok\noption forwardfor\nacl local src 127.0.0.1";
    let result = convert_frontend("", sections).unwrap();
    assert_eq!(result.web_address, "0.0.0.0:7000".parse().ok());
    assert_eq!(result.page.path.as_deref(), Some("/ha"));
    assert_eq!(result.page.probe_path.as_deref(), Some("/ok"));
    assert_eq!(result.page.logins, ["admin:s3"]);
    assert!(!result.page.has_public_metrics);
    assert_eq!(lines(&result.warnings), [3, 7]);
}

#[test]
fn statistics_stay_protected() {
    let in_backend = "frontend stats\nbind :7000\ndefault_backend page
        backend page\nstats enable\nstats auth a:b";
    for (line, sections) in [("stats auth a:b", ""), ("", in_backend)] {
        assert_eq!(
            convert_frontend(line, sections).unwrap().page.logins,
            ["a:b"]
        );
    }
    for rule in [
        "stats http-request auth unless { http_auth(users) }",
        "http-request deny unless { src 10.0.0.0/8 }",
        "tcp-request connection reject unless { src 10.0.0.0/8 }",
        "bind :7001 ssl crt /site.pem",
        "bind :7001 interface eth1",
        "http-request return status 403 if { path /haproxy }",
        "http-request redirect location /login unless { src 10.0.0.0/8 }",
        "http-request use-service prometheus-exporter if { src 10.0.0.0/8 }",
        "xyzzy on",
    ] {
        let section = format!("listen stats\nbind :7000\nstats enable\n{rule}");
        let result = convert_frontend("", &section).unwrap();
        assert_eq!(result.web_address, "127.0.0.1:7000".parse().ok(), "{rule}");
        assert!(lines(&result.warnings).contains(&9), "{rule}");
    }
}

#[test]
fn the_guess_of_a_single_leader_is_reported() {
    let listen = "listen redis\nbind *:6379\noption tcp-check\n\
        tcp-check send \"info replication\\r\\n\"\ntcp-check expect string role:master\n\
        server a 10.0.0.1:6379 check\nserver b 10.0.0.2:6379 check";
    let remarks = convert(listen).unwrap().remarks;
    assert!(remarks[0].contains("looks for one leader"), "{remarks:?}");
}

#[test]
fn a_cluster_admits_the_public_clients_that_haproxy_admits() {
    for check in ["GET /primary", "GET /leader"] {
        for (rule, others) in [
            ("", None),
            (
                "tcp-request connection reject if { src 10.9.0.14 }",
                Some(lb_config::Access::Allow),
            ),
            (
                "tcp-request connection reject unless { src 10.9.0.14 }",
                Some(lb_config::Access::Deny),
            ),
        ] {
            let text = format!(
                "listen a\n bind *:5000\n option httpchk {check}\n {rule}
                server a 10.0.0.1:81 check port 8008\n server b 10.0.0.2:81 check port 8008\n"
            );
            let (path, bytes) = ("a".into(), text.into());
            let inputs = vec![lb_import::InputFile { path, bytes }];
            let text = lb_import::import_directly(inputs, [].into()).unwrap().text;
            let config = lb_config::Config::parse(&text).unwrap();
            assert!(config.pools["a"].role.is_some(), "{text}");
            let rules = &config.services["a"].rules;
            assert!(!rules.is_default, "{text}");
            assert_eq!(rules.default_access(), others, "{text}");
        }
    }
}
