//! Tests what the import concludes about a cluster, and that scripts for HAProxy keep their effect.

use lb_config::{AdminState, Config, ConnectionAction, Route};
use lb_import::{ImportOptions, ImportResult, InputFile, import};

const SOCKET: &str = "global\n stats socket /run/a.sock level admin\n";

fn convert_with(text: &str, options: &ImportOptions) -> (Config, ImportResult) {
    let input = InputFile {
        path: "a".into(),
        bytes: text.into(),
    };
    let result = import(vec![input], options).unwrap();
    let config = Config::parse(&result.text);
    (
        config.unwrap_or_else(|problems| panic!("{problems:?}\n{}", result.text)),
        result,
    )
}

fn convert(text: &str, improve: bool) -> (Config, ImportResult) {
    convert_with(
        text,
        &ImportOptions {
            improve,
            ..ImportOptions::default()
        },
    )
}

/// Returns a section with two servers.
fn section(lines: &str) -> String {
    format!("{lines}\n server a 10.0.0.1:81 check\n server b 10.0.0.2:81 check\n")
}

fn patroni(name: &str, port: u16, options: &str) -> String {
    section(&format!(
        "listen {name}\n bind :{port}\n option httpchk /{name}\n default-server port 8008 {options}"
    ))
}

#[test]
fn a_separate_pool_for_replicas_recognizes_the_leader() {
    for (global, options) in [(SOCKET, ""), ("", "maxconn 9")] {
        let text = global.to_owned() + &patroni("primary", 1, "") + &patroni("replica", 2, options);
        for improve in [false, true] {
            let (config, _) = convert(&text, improve);
            assert!(config.pools["replica"].role.is_some());
            assert_eq!(config.services["replica"].route, Route::Replicas);
        }
    }
}

#[test]
fn improving_keeps_the_sessions_that_disable_server_keeps() {
    for (global, options, expected) in [
        (SOCKET, "", Some(ConnectionAction::Keep)),
        (SOCKET, "on-marked-down shutdown-sessions", None),
        ("", "", None),
    ] {
        let (config, _) = convert(&(global.to_owned() + &patroni("primary", 1, options)), true);
        let service = &config.services["primary"];
        assert_eq!(
            (service.on_down, service.on_change),
            (expected, ConnectionAction::Reset)
        );
    }
}

#[test]
fn servers_without_clients_are_imported() {
    let lines = "listen db\n bind :1\n server placeholder 10.0.0.1:81 disabled
        server c 10.0.0.3:81 check disabled\n server d 10.0.0.4:81 check weight 0";
    let (config, _) = convert(&section(lines), false);
    let servers = config.pools["db"].servers.iter();
    assert_eq!(
        Vec::from_iter(servers.map(|it| (it.name.as_str(), it.disabled, it.weight))),
        [
            ("c", true, 1),
            ("d", false, 0),
            ("a", false, 1),
            ("b", false, 1)
        ]
    );
}

#[test]
fn a_tracked_section_without_clients_passes_on_its_state_but_no_commands() {
    let text = "backend checks\n server a 10.0.0.1:81 check disabled
        listen db\n bind :1\n server x 10.0.0.1:82 track checks/a\n";
    let (config, result) = convert(&format!("{SOCKET}{text}"), false);
    assert_eq!(config.pools["db"].servers[0].admin, AdminState::Maint);
    assert!(result.text.contains("Let the scripts name db/SERVER"));
    let dangling = result.text.replace("disabled = true", "track = 'checks/a'");
    assert!(
        Config::parse(&dangling).unwrap_err()[0]
            .message
            .contains("cannot track")
    );
}

#[test]
fn comments_have_no_marks_of_the_manual() {
    let tables: toml::Table = include_str!("../directives.toml").parse().unwrap();
    for row in tables.values().flat_map(|rows| rows.as_array().unwrap()) {
        let text = |key| {
            row.get(key)
                .and_then(toml::Value::as_str)
                .unwrap_or_default()
        };
        assert!(
            text("effect") == "converted" || !text("remark").contains("**"),
            "{row}"
        );
    }
}

#[test]
fn keepalives_select_the_proxy() {
    let haproxy = |lines| section(&format!("listen db\n bind :1\n {lines}"));
    let nginx = |lines| format!("stream {{ server {{ {lines}; proxy_pass 10.0.0.1:81; }} }}");
    for (text, is_proxied) in [
        (haproxy("option tcpka"), true),
        (haproxy("option clitcpka"), true),
        (haproxy("option srvtcpka"), true),
        (haproxy("option srvtcpka\n no option srvtcpka"), false),
        (haproxy("option tcpka\n timeout client 50s"), false),
        (nginx("listen 1 so_keepalive=on"), true),
        (nginx("listen 1 so_keepalive=off"), false),
        (nginx("listen 1; proxy_socket_keepalive on"), true),
    ] {
        let (config, result) = convert(&text, false);
        let mode = config.services.values().next().unwrap().mode;
        assert_eq!(mode == lb_config::Mode::Proxy, is_proxied, "{text}");
        assert_eq!(result.warnings, []);
    }
}
