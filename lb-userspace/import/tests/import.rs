//! Tests `lb import`.

use std::fs;
use std::path::{Path, PathBuf};

use lb_config::Config;
use lb_import::{ImportError, ImportOptions, ImportResult, InputFile, import};

/// Returns the configuration files of other load balancers in `tests/import`. The expected result
/// for each file is in the `.toml` file with the same name.
fn files() -> Vec<PathBuf> {
    let directory = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/import");
    let entries = fs::read_dir(directory).unwrap();
    let paths = entries.map(|entry| entry.unwrap().path());
    let inputs = paths.filter(|path| path.extension().is_some_and(|end| end != "toml"));
    inputs.collect()
}

fn options() -> ImportOptions {
    ImportOptions {
        interfaces: vec!["eth0".to_owned()],
        addresses: vec!["10.0.0.100".parse().unwrap()],
        ..ImportOptions::default()
    }
}

fn input(path: &Path, bytes: &[u8]) -> InputFile {
    InputFile {
        path: path.to_owned(),
        bytes: bytes.to_owned(),
    }
}

fn import_bytes(path: &Path, bytes: &[u8]) -> ImportResult {
    import(vec![input(path, bytes)], &options()).unwrap()
}

#[test]
fn imported_files_match_the_expected_toml() {
    let files = files();
    assert!(!files.is_empty());
    for path in files {
        let ImportResult { text, warnings, .. } = import_bytes(&path, &fs::read(&path).unwrap());
        let expected = fs::read_to_string(path.with_extension("toml")).unwrap_or_default();
        assert_eq!(text, expected, "{}:\n{text}", path.display());
        // Every difference that clients or servers notice is marked with `!`.
        let marked = text.lines().filter(|line| line.starts_with("# ! "));
        assert_eq!(marked.count(), warnings.len(), "{warnings:?}");
        let config = Config::parse(&text).unwrap();
        assert_eq!(Config::parse(&config.to_string()).unwrap(), config);
    }
}

#[test]
fn encoding_line_endings_and_case_do_not_matter() {
    for path in files() {
        let bytes = fs::read(&path).unwrap();
        let text = String::from_utf8(bytes.clone()).unwrap();
        let expected = import_bytes(&path, &bytes).text;
        let with_bom = format!("\u{feff}{text}");
        let variants = [
            text.replace('\n', "\r\n").into_bytes(),
            with_bom.clone().into_bytes(),
            with_bom.encode_utf16().flat_map(u16::to_le_bytes).collect(),
            text.replace("    ", "\u{a0}\t").into_bytes(),
        ];
        for (number, bytes) in variants.iter().enumerate() {
            let found = import_bytes(&path, bytes).text;
            assert_eq!(found, expected, "{}, {number}", path.display());
        }
    }
    let capitals = "LISTEN a\n BIND 10.0.0.9:80\n SERVER s 10.0.0.1:80 CHECK\n";
    let expected = capitals.to_ascii_lowercase();
    let text = |text: &str| import_bytes(Path::new("a"), text.as_bytes()).text;
    assert_eq!(text(capitals), text(&expected));
}

#[test]
fn import_errors_explain_the_fix() {
    let refusal = |text: &str| {
        let inputs = vec![input(Path::new("a"), text.as_bytes())];
        import(inputs, &options()).unwrap_err().error
    };
    let without_address = refusal("listen a\n bind :::80 v6only\n server s [fd00::1]:80\n");
    assert_eq!(without_address.line(), Some(2));
    assert!(
        without_address
            .to_string()
            .contains("has no address for IPv6")
    );
    assert!(without_address.to_string().contains("--address"));
    assert_eq!(refusal("[pool.a]\n"), ImportError::AlreadyToml);
    assert_eq!(refusal("Dear all,\n"), ImportError::UnknownFormat);
    assert_eq!(refusal("\0\u{1}"), ImportError::UnknownFormat);
}

/// Writes `files` to a temporary directory and imports `arguments`, which are paths relative to
/// that directory.
fn import_files(files: &[(&str, &str)], arguments: &[&str]) -> ImportResult {
    let directory = tempfile::tempdir().unwrap();
    for (name, text) in files {
        let path = directory.path().join(name);
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        fs::write(path, text).unwrap();
    }
    let paths = arguments.iter().map(|name| directory.path().join(name));
    let inputs = paths.flat_map(|path| InputFile::read(&path).unwrap());
    import(inputs.collect(), &options()).unwrap()
}

/// Returns the services and the addresses of their servers.
fn services(result: &ImportResult) -> Vec<String> {
    let config = Config::parse(&result.text).unwrap();
    let services = config.services.values().map(|service| {
        let servers = config.pools[&service.pool].servers.iter();
        let servers: Vec<String> = servers.map(|server| server.address.to_string()).collect();
        format!("{} {}", service.listen, servers.join(" "))
    });
    services.collect()
}

#[test]
fn haproxy_files_are_read_in_alphabetical_order() {
    let files = [
        (
            "conf.d/20-pg.cfg",
            "listen pg\n bind :5432\n server a 10.0.0.1:5432\n balance uri\n",
        ),
        ("conf.d/10-defaults.cfg", "defaults\n timeout client 1h"),
        (
            "conf.d/.hidden.cfg",
            "listen a\n bind :1\n server a 10.0.0.1:1\n",
        ),
        ("conf.d/README", "These are words."),
        ("haproxy.cfg", "global\n maxconn 2000\n"),
    ];
    let result = import_files(&files, &["haproxy.cfg", "conf.d"]);
    assert_eq!(services(&result), ["10.0.0.100:5432 10.0.0.1:5432"]);
    assert!(
        result.text.contains("idle_timeout = \"1h\""),
        "{}",
        result.text
    );
    let [warning] = &result.warnings[..] else {
        panic!("{:?}", result.warnings)
    };
    assert!(warning.location.path.ends_with("conf.d/20-pg.cfg"));
    assert_eq!(warning.location.line, Some(4));
    assert!(
        result.text.contains("20-pg.cfg:4, balance uri: "),
        "{}",
        result.text
    );
}

#[test]
fn included_files_are_read() {
    const MAIN: &str = "include /etc/nginx/modules-enabled/*.conf;\nstream {\n\
                        include /etc/nginx/stream.d/*.conf;\n}\n";
    const SERVER: &str = "server {\n listen 80;\n proxy_pass 10.0.0.1:80;\n include lib/acl;\n}\n";
    let files = [
        ("nginx/nginx.conf", MAIN),
        ("nginx/stream.d/a.conf", SERVER),
        ("nginx/lib/acl", "deny 10.9.0.0/16;\n"),
    ];
    for arguments in [
        &["nginx"][..],
        &["nginx/nginx.conf"],
        &["nginx/nginx.conf", "nginx/stream.d"],
    ] {
        let result = import_files(&files, arguments);
        assert_eq!(result.warnings, []);
        assert_eq!(services(&result), ["10.0.0.100:80 10.0.0.1:80"]);
        assert!(
            result.text.contains("deny = [\"10.9.0.0/16\"]"),
            "{}",
            result.text
        );
    }

    // Included files are also found if the user has copied all files to one directory.
    let files = [("nginx.conf", MAIN), ("a.conf", SERVER), ("acl", "")];
    let result = import_files(&files, &["nginx.conf", "a.conf", "acl"]);
    assert_eq!(result.warnings, []);
    assert_eq!(services(&result).len(), 1);

    let result = import_files(&files[..1], &["nginx.conf"]);
    assert!(
        result.warnings[0]
            .message
            .contains("give it to `lb import`")
    );

    let files = [
        (
            "keepalived.conf",
            "global_defs {\n}\ninclude conf.d/*.conf\n",
        ),
        ("conf.d/a.conf", "include b\n"),
        (
            "conf.d/b",
            "virtual_server 10.0.0.100 80 {\n lb_kind DR\n real_server 10.0.0.1 80 {\n }\n}\n",
        ),
    ];
    let result = import_files(&files, &["keepalived.conf"]);
    assert_eq!(services(&result), ["10.0.0.100:80 10.0.0.1:80"]);
}

#[test]
fn a_file_that_includes_itself_is_an_error() {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("nginx.conf");
    fs::write(&path, "stream {\n include *.conf;\n}\n").unwrap();
    let error = import(InputFile::read(&path).unwrap(), &options()).unwrap_err();
    assert_eq!(error.error, ImportError::IncludesItself { line: 2 });
    assert_eq!(error.location.line, Some(2));
}

/// Imports `text`. Returns the warnings, and the output without comments.
fn import_text(text: &str) -> (Vec<String>, String) {
    let result = import_bytes(Path::new("a"), text.as_bytes());
    Config::parse(&result.text).unwrap();
    let warnings = result.warnings.into_iter().map(|warning| warning.message);
    let lines = result.text.lines().filter(|line| !line.starts_with('#'));
    (warnings.collect(), lines.collect::<Vec<_>>().join("\n"))
}

/// Checks that the output for `text` contains `expected`, and that there are no warnings.
#[track_caller]
fn expect_import(text: &str, expected: &[&str]) {
    let (warnings, output) = import_text(text);
    assert!(warnings.is_empty(), "{warnings:#?}");
    for expected in expected {
        assert!(
            output.contains(expected),
            "{expected} is missing:\n{output}"
        );
    }
}

/// Checks that the only warning for `text` contains `expected`.
#[track_caller]
fn expect_warning(text: &str, expected: &str) {
    let (warnings, output) = import_text(text);
    let is_expected = |warning: &String| warning.contains(expected);
    assert!(
        warnings.len() == 1 && warnings.iter().all(is_expected),
        "{warnings:#?}\n{output}"
    );
}

/// Returns an `nginx.conf` with these directives in `stream` and in its server.
fn nginx(common: &str, server: &str) -> String {
    format!(
        "stream {{ {common}\n upstream a {{ server 10.0.0.1:80; server 10.0.0.2:80; }}\n \
         server {{ listen 80; proxy_pass a; {server} }} }}\n"
    )
}

#[test]
fn nginx_blocks_replace_inherited_directives() {
    let common =
        "allow 10.0.0.0/8; deny all; proxy_protocol on; limit_conn_zone $remote_addr zone=c:1m;";
    let server_directives =
        "allow 10.1.0.0/16; deny 10.1.1.1; deny all; proxy_protocol off; limit_conn c 5;";
    let text = nginx(common, server_directives);
    expect_import(
        &text,
        &[
            "allow = [\"10.1.0.0/16\"]\n",
            "source = { connections = 5 }",
        ],
    );
    let inherited = nginx("deny 10.9.0.0/16;", "");
    expect_import(&inherited, &["deny = [\"10.9.0.0/16\"]"]);
}

#[test]
fn nginx_failures_have_the_defaults_of_nginx() {
    let defaults = [
        "error_limit = 1\n",
        "error_window = \"10s\"",
        "open_time = \"10s\"",
        "on_down = \"keep\"",
    ];
    expect_import(&nginx("", ""), &defaults);
    let text = "upstream a { server 10.0.0.1:80 max_fails=3 fail_timeout=30s;\n\
                server 10.0.0.3:80 max_fails=3 fail_timeout=30s; }\n\
                server { listen 80; proxy_pass a; }\n";
    expect_import(
        text,
        &[
            "error_limit = 3\n",
            "error_window = \"30s\"",
            "open_time = \"30s\"",
        ],
    );
    let backup = "max_fails=3; server 10.0.0.2:80 backup";
    for other in ["max_fails=0", backup] {
        let (_, output) = import_text(&text.replace("max_fails=3", other));
        assert!(!output.contains("observe"), "{output}");
    }
}

#[test]
fn nginx_variables_and_http_are_only_reported_if_they_matter() {
    expect_import(
        &nginx(
            "map $a $b { default 1; }",
            "set $x 10.0.0.9:80; proxy_pass $x;",
        ),
        &["10.0.0.9:80"],
    );
    let http = |inner: &str| format!("http {{ include mime.types; {inner} }}\n{}", nginx("", ""));
    expect_import(&http("sendfile on;"), &[]);
    expect_warning(
        &http("server { listen 81; }"),
        "keep nginx for these servers",
    );
    let site = format!("{}server {{ listen 81; location / {{ }} }}", nginx("", ""));
    expect_warning(&site, "keep nginx for it");
    expect_import(
        "upstream a { server 10.0.0.1:80 weight=2; server 10.0.0.1:80; }\n\
                   server { listen 80; proxy_pass a; }\n",
        &["weight = 3"],
    );
}

#[test]
fn values_out_of_range_are_limited() {
    let text = "upstream a { server 10.0.0.1:80 weight=1000; server 10.0.0.2:80 weight=500; }\n\
                server { listen 80; proxy_pass a; }\n";
    expect_import(text, &["weight = 256", "weight = 128"]);
    let text = nginx("", "proxy_timeout 365d;");
    expect_warning(
        &text,
        "idle_timeout: out of the range of `lb`: 7days is used",
    );
}

/// Returns a `keepalived.conf` with these lines in its virtual server and in its first server.
fn keepalived(common: &str, server: &str) -> String {
    format!(
        "virtual_server 10.0.0.100 80 {{\n lb_kind DR\n{common}\n real_server 10.0.0.1 80 {{\n\
         {server}\n }}\n}}\n"
    )
}

#[test]
fn keepalived_checks_have_the_defaults_of_keepalived() {
    let common = [
        "interval = \"1m\"",
        "timeout = \"5s\"",
        "rise = 1",
        "fall = 2",
    ];
    expect_import(&keepalived("", "TCP_CHECK {\n}"), &common);
    expect_import(
        &keepalived("", "TCP_CHECK {\n}"),
        &["fast_interval = \"1s\""],
    );
    expect_import(
        &keepalived("", "HTTP_GET {\n}"),
        &["fast_interval = \"3s\""],
    );
    let settings = "delay_loop 6\n retry 3\n virtualhost a.example\n quorum 1";
    let expected = [
        "interval = \"6s\"",
        "fall = 4",
        "headers = { Host = \"a.example\" }",
    ];
    expect_import(&keepalived(settings, "HTTP_GET {\n}"), &expected);
}

#[test]
fn keepalived_can_check_another_port() {
    let check = "HTTP_GET {\n connect_port 8080\n}";
    let expected = ["check_port = 8080", "service_port = false"];
    expect_import(&keepalived("", check), &expected);
    let (_, output) = import_text(&keepalived("", &format!("{check}\nTCP_CHECK {{\n}}")));
    assert!(
        output.contains("check_port = 8080") && !output.contains("service_port"),
        "{output}"
    );
    let check_of_own_address = "TCP_CHECK {\n connect_ip 10.0.0.1\n connect_port 80\n}";
    expect_import(
        &keepalived("", check_of_own_address),
        &["address = \"10.0.0.1:80\" }"],
    );
    let two_checks = format!("{check}\n{check}");
    expect_warning(
        &keepalived("", &two_checks),
        "the last of these health checks",
    );
}

#[test]
fn keepalived_prefers_the_server_with_the_highest_weight() {
    let text = "$RS=real_server 10.0.0\nvirtual_server 10.0.0.100 80 {\n lb_kind DR\n lb_algo fo\n\
                ${RS}.1 80 {\n weight 1\n }\n ${RS}.2 80 {\n weight 200\n }\n \
                ${RS}.3 80 {\n weight 9\n }\n}\n";
    expect_import(text, &["algorithm = \"first\""]);
    let config = Config::parse(&import_bytes(Path::new("a"), text.as_bytes()).text).unwrap();
    let servers = config.pools.values().flat_map(|pool| &pool.servers);
    let servers: Vec<String> = servers.map(|server| server.name.to_string()).collect();
    assert_eq!(servers, ["10.0.0.2", "10.0.0.3", "10.0.0.1"]);
}

/// Returns a `haproxy.cfg` with these sections.
fn haproxy(sections: &str) -> String {
    format!("defaults\n mode tcp\n timeout client 1h\n timeout server 1h\n{sections}")
}

#[test]
fn haproxy_servers_can_use_the_check_of_another_section() {
    let text = haproxy(
        "backend checks\n option httpchk GET /health\n server a 10.0.0.1:80 check port 8080\n \
         server b 10.0.0.2:80 check port 8080\nlisten db\n bind :5432\n \
         server x 10.0.0.1:5432 track checks/a\n server y 10.0.0.2:5432 track checks/b\n",
    );
    let expected = ["path = \"/health\"", "port = 8080", "service_port = false"];
    expect_import(&text, &expected);
    let other_host = text.replace("10.0.0.2:5432", "10.0.0.3:5432");
    let (warnings, _) = import_text(&other_host);
    assert_eq!(warnings.len(), 2, "{warnings:?}");
}

#[test]
fn haproxy_sections_for_statistics_are_not_services() {
    let text = haproxy(
        "frontend pages\n bind :80\n default_backend pages\nbackend pages\n stats uri /\n\
         listen db\n bind :5432\n redispatch\n server a 10.0.0.1:5432 check addr 10.0.0.1\n",
    );
    let imported = import_bytes(Path::new("a"), text.as_bytes());
    assert_eq!(services(&imported), ["10.0.0.100:5432 10.0.0.1:5432"]);
    let (warnings, _) = import_text(&text);
    assert_eq!(warnings.len(), 1, "{warnings:?}");
    assert!(warnings[0].contains("statistics and metrics move"));
}

/// Returns a `haproxy.cfg` with these lines in a frontend and in a backend of the same name.
fn frontend_and_backend(frontend: &str, backend: &str) -> String {
    haproxy(&format!(
        "frontend db\n bind :80\n default_backend db\n{frontend}\n\
         backend db\n server a 10.0.0.1:80 check\n{backend}\n"
    ))
}

#[test]
fn an_unchecked_server_gets_the_check_port_of_the_others() {
    let section = "listen db\n bind :80\n option httpchk\n server a 10.0.0.1:80 check port 9200\n server b 10.0.0.2:80 backup\n";
    let (_, output) = import_text(&haproxy(section));
    assert!(
        output.contains("\nport = 9200") && !output.contains("check_port"),
        "{output}"
    );
}

#[test]
fn addresses_in_a_file_are_copied() {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("ok.lst");
    let rule = format!(
        "bind :80\n tcp-request connection reject if !{{ src -f {} 10.3.0.0/16 }}",
        path.display()
    );
    let text = frontend_and_backend(&rule, "");
    assert!(import_text(&text).0[0].contains("cannot be read"));
    fs::write(&path, "# office\r\n10.1.0.0/16\r\n\r\n 10.2.0.7\r\n").unwrap();
    expect_import(&text, &["allow", "10.1.0.0/16", "10.2.0.7", "10.3.0.0/16"]);
    fs::write(&path, "# nobody\n").unwrap();
    expect_import(&text.replace("10.3.0.0/16", ""), &["allow"]);
}

#[test]
fn an_unchecked_server_is_used_as_soon_as_it_is_back() {
    let text = haproxy("listen db\n bind :80\n server a 10.0.0.1:80\n");
    expect_import(&text, &["rise = 1", "down_interval = \"100ms\""]);
}

#[test]
fn a_fallback_may_have_another_interval() {
    let text = haproxy(
        "frontend f\n bind :80\n use_backend b if { nbsrv(a) lt 1 }\n default_backend a\nbackend a\n server a 10.0.0.1:80 check inter 300\nbackend b\n server b 10.0.0.2:80 check\n",
    );
    expect_import(&text, &["backup = true"]);
}

#[test]
fn a_fallback_keeps_its_order_or_says_so() {
    let text = |common: &str, main: &str, spare: &str| {
        haproxy(&format!(
            "frontend f\n bind :80\n use_backend b if {{ nbsrv(a) lt 1 }}\n default_backend a\nbackend a\n {common}\n server a 10.0.0.1:80 check\n {main}\nbackend b\n {common}\n server c 10.0.0.3:80 check {spare}\n server b 10.0.0.2:80 check\n"
        ))
    };
    expect_import(&text("", "", ""), &["round-robin"]);
    let (_, output) = import_text(&text("", "", "backup"));
    assert!(
        output.contains("\"first\"") && output.find("10.0.0.2") < output.find("10.0.0.3"),
        "{output}"
    );
    expect_warning(
        &text("", "server d 10.0.0.4:80 check", "backup"),
        "equal backups",
    );
    let (_, output) = import_text(&text("option httpchk GET /primary", "", ""));
    assert!(
        output.contains("10.0.0.2") && output.contains("route = \"leader\""),
        "{output}"
    );
    expect_warning(
        &haproxy(
            "listen db\n bind :80\n balance first\n server a 10.0.0.1:80 check id 7\n server b 10.0.0.2:80 check id 1\n",
        ),
        "lowest `id`",
    );
}

#[test]
fn the_statistics_say_nothing_about_a_listener_with_ignored_rules() {
    for (rule, is_known) in [
        ("", true),
        ("use-server a if { srv_is_up(a) }", false),
        ("use_backend db if { srv_is_up(db/a) }", false),
    ] {
        let text = haproxy(&format!(
            "frontend f\n bind :80\n default_backend db\nlisten db\n bind :81\n {rule}\n default_backend db\n server a 10.0.0.1:80 check\n"
        ));
        let result = import_bytes(Path::new("a"), text.as_bytes());
        assert_eq!(result.running.backends.len() == 2, is_known, "{rule}");
    }
}

#[test]
fn haproxy_port_ranges_can_use_all_services() {
    let text = frontend_and_backend("bind :30000-32767", "");
    expect_import(&text, &["10.0.0.100:30000-32767"]);
    expect_warning(&text.replace("32767", "40000"), "supports 4096 services");
}

#[test]
fn haproxy_disabled_backends_get_no_connections() {
    let disabled = "backend old\n disabled\n server b 10.0.0.2:80 check";
    for rule in [
        "bind :81\n use_backend old if { dst_port 81 }",
        "use_backend old if { nbsrv(old) gt 0 }",
    ] {
        let text = frontend_and_backend(rule, disabled);
        let result = import_bytes(Path::new("a"), text.as_bytes());
        assert_eq!(services(&result), ["10.0.0.100:80 10.0.0.1:80"]);
    }
}

#[test]
fn haproxy_disabled_servers_decide_no_setting_of_their_pool() {
    let (_, output) = import_text(
        "listen a\n bind 10.0.0.100:80\n server old 10.0.0.1:80 disabled\n\
         server slot 127.0.0.1:80 disabled\n server new 10.0.0.2:80 check send-proxy\n",
    );
    assert!(
        output.contains("send_proxy = ") && output.contains("disabled = true"),
        "{output}"
    );
    assert!(!output.contains("mode = "), "{output}");
}

#[test]
fn haproxy_http_rules_can_allow_clients() {
    let rules = "mode http\n http-request allow if { src 10.0.0.0/8 }\n http-request deny";
    let (_, output) = import_text(&frontend_and_backend(rules, "mode http"));
    assert!(output.contains("allow = [\"10.0.0.0/8\"]"), "{output}");
    assert!(!output.contains("deny"), "{output}");
}

#[test]
fn haproxy_clients_have_to_pass_all_rule_sets() {
    let allow = "tcp-request connection accept if { src 10.0.0.0/8 }\n\
                 tcp-request connection reject\n";
    let deny = "tcp-request content reject if { src 10.9.0.0/16 }";
    let expected = ["allow = [\"10.0.0.0/8\"]", "deny = [\"10.9.0.0/16\"]"];
    expect_import(
        &frontend_and_backend(&format!("{allow}{deny}"), ""),
        &expected,
    );
    expect_import(&frontend_and_backend(allow, deny), &expected);
}

#[test]
fn haproxy_conditions_can_have_alternatives() {
    let rule = "acl a src 10.1.0.1\n tcp-request connection reject unless a || { src 10.2.0.1 }";
    expect_import(
        &frontend_and_backend(rule, ""),
        &["allow = [\"10.1.0.1", "10.2.0.1"],
    );
    let rule = "use_backend web if { dst_port 80 443 }";
    let text = frontend_and_backend(rule, "backend web\n balance\n server b 10.0.0.2:80");
    expect_import(&text, &["10.0.0.2:80"]);
}

#[test]
fn haproxy_prefixes_can_have_a_netmask() {
    let rule = "tcp-request connection reject if { src 10.0.0.0/255.0.0.0 }";
    expect_import(&frontend_and_backend(rule, ""), &["10.0.0.0/8"]);
}

#[test]
fn haproxy_exceptions_from_client_limits_are_reported() {
    let limit = "tcp-request connection reject if { src_conn_cur ge 10 }";
    for action in ["accept if", "track-sc0 src unless"] {
        let rules = format!("tcp-request connection {action} {{ src 10.0.0.9 }}\n{limit}");
        expect_warning(&frontend_and_backend(&rules, ""), "without exceptions");
    }
    let rule = format!("{limit} !{{ src 10.0.0.9 }}");
    expect_warning(&frontend_and_backend(&rule, ""), "can only check");
}

#[test]
fn haproxy_clients_get_the_lowest_of_their_limits() {
    let rules = "tcp-request connection reject if { src_conn_cur ge 5 }\n\
                 tcp-request content reject if { src_conn_cur ge 9 }";
    expect_import(&frontend_and_backend(rules, ""), &["connections = 5"]);
}

#[test]
fn haproxy_frontends_and_backends_can_share_a_name() {
    let lines = "stick-table type ip size 1k expire 5m\n stick on src\n\
                 listen other\n bind :81\n server x 10.0.0.1:81 track db/a";
    expect_import(&frontend_and_backend("", lines), &["affinity = \"5m\""]);
}

#[test]
fn haproxy_connect_steps_replace_the_check_port_of_servers() {
    let lines = "option tcp-check\n tcp-check connect port 81\n server b 10.0.0.2:80 check port 82";
    let (_, output) = import_text(&frontend_and_backend("", lines));
    assert!(
        output.contains("port = 81") && !output.contains("82"),
        "{output}"
    );
}

#[test]
fn haproxy_differences_are_reported() {
    let resets = "server b 10.0.0.2:80 check on-marked-down shutdown-sessions";
    let source = "listen b\n bind :81\n source 10.0.0.8\n server b 10.0.0.2:80";
    for (frontend, backend, expected) in [
        ("", "mode http", "connections, not requests"),
        ("", resets, "every server that is DOWN"),
        ("", source, "the same source addresses"),
        ("", "balance first\n stick on src", "one server at a time"),
        (
            "",
            "stick-table type ip size 1k\n stick on src if LOCALHOST",
            "ignores the condition",
        ),
        ("", "global\n maxconnrate 10", "the rate of each client"),
        ("bind :90 interface eth1", "", "all interfaces"),
        ("bind :90\n maxconn 10", "", "each address and port"),
        ("bind :90", "server b 10.0.0.2:80 maxconn 9", "each address"),
        ("maxconn 10000000", "", "out of the range"),
    ] {
        expect_warning(&frontend_and_backend(frontend, backend), expected);
    }
}

#[test]
fn nginx_files_without_a_stream_block_keep_their_common_directives() {
    let text = "deny 10.9.0.0/16;\nserver { listen 80; proxy_pass 10.0.0.1:80; }\n";
    expect_import(text, &["deny = [\"10.9.0.0/16\"]"]);
}

#[test]
fn nginx_name_servers_are_reported_if_servers_have_names() {
    let text = nginx("resolver 10.0.0.53;", "");
    expect_import(&text, &[]);
    let with_name = text.replace("10.0.0.1:80", "db.consul:80 resolve");
    expect_warning(&with_name, "resolv.conf");
}

#[test]
fn nginx_strings_can_have_several_lines() {
    let text = nginx(
        "log_format a '$status\n $protocol';\n deny 10.9.0.0/16;",
        "",
    );
    expect_import(&text, &["deny = [\"10.9.0.0/16\"]"]);
}

#[test]
fn nginx_servers_with_different_failure_limits_are_reported() {
    let text = nginx("", "").replace("10.0.0.1:80", "10.0.0.1:80 max_fails=0");
    expect_warning(&text, "those of the first server");
}

#[test]
fn keepalived_schedulers_keep_their_distribution() {
    for scheduler in ["lb_algo rr", "lb_algo lc"] {
        let (_, output) = import_text(&keepalived(scheduler, "weight 3"));
        assert!(!output.contains("weight"), "{output}");
    }
    expect_import(&keepalived("lb_algo wrr\n weight 3", ""), &["weight = 3"]);
    expect_import(&keepalived("lb_algo mh\n mh-port", ""), &["\"maglev\""]);
}

#[test]
fn keepalived_direct_routing_keeps_the_check_port() {
    let text = keepalived("", "TCP_CHECK {\n connect_port 81\n}").replace(".1 80", ".1 81");
    expect_import(&text, &["10.0.0.1:80", "check_port = 81"]);
}

#[test]
fn keepalived_differences_are_reported() {
    let two_ports = "TCP_CHECK {\n connect_port 81\n}\nHTTP_GET {\n}";
    let other_host = "SMTP_CHECK {\n host {\n connect_ip 10.0.0.9\n}\n}";
    for (common, server, expected) in [
        ("", two_ports, "the last of these health checks"),
        ("", other_host, "connect_ip"),
        ("", "notify_down /bin/failover", "the script is not run"),
        ("sorry_server 10.0.0.9 80", "HTTP_GET {\n}", "if it passes"),
        ("lb_algo fo\n persistence_timeout 9", "", "one server"),
    ] {
        expect_warning(&keepalived(common, server), expected);
    }
}

#[test]
fn an_nginx_server_that_is_also_a_backup_stays_in_use() {
    let text = nginx("", "").replace("10.0.0.1:80", "10.0.0.1:80 backup;\n server 10.0.0.1:80");
    expect_warning(&text, "imported without `backup`");
    assert!(!import_text(&text).1.contains("backup = true"));
}

#[test]
fn an_nginx_server_on_a_unix_socket_is_reported() {
    let text = nginx("", "").replace("10.0.0.1:80", "unix:/run/a.sock;\n server 10.0.0.1:80");
    expect_warning(&text, "only supports TCP ports");
}

#[test]
fn a_haproxy_rate_limit_without_a_stick_table_is_reported() {
    let rules = "tcp-request connection track-sc0 src\n \
                 tcp-request connection reject if { sc0_conn_rate gt 10 }";
    expect_warning(&frontend_and_backend(rules, ""), "no `stick-table`");
}
