//! Tests which files of HAProxy get `mode = "http"`, and the settings of such a service.

use std::time::Duration;

use lb_config::{Algorithm, Config, Evidence, ForwardedFor, Mode, Route, Service};
use lb_import::{ImportOptions, InputFile, import, import_directly};

const SERVERS: &str = "server a 10.0.0.1:81 check port 91\n server b 10.0.0.2:81 check port 91";
/// Rules that split the methods exactly as `lb` does.
const RULES: &str = "use_backend read if { method GET HEAD OPTIONS }\n default_backend write";

/// Returns a file with these lines in its frontend, and in its backends for writes and reads.
fn file(frontend: &str, write: &str, read: &str) -> String {
    format!(
        "defaults\n mode http\nfrontend kv\n bind *:8080\n {frontend}
        backend write\n option httpchk GET /primary\n {write}\n {SERVERS}
        backend read\n {read}\n {SERVERS}\n"
    )
}

fn inputs(text: &str) -> Vec<InputFile> {
    let (path, bytes) = ("a".into(), text.into());
    vec![InputFile { path, bytes }]
}

struct Imported {
    text: String,
    warnings: String,
    service: Service,
}

#[track_caller]
fn convert_with(text: &str, options: &ImportOptions) -> Imported {
    let result = import(inputs(text), options).unwrap();
    let config = Config::parse(&result.text);
    let config = config.unwrap_or_else(|problems| panic!("{problems:?}\n{}", result.text));
    Imported {
        warnings: Vec::from_iter(result.warnings.into_iter().map(|it| it.message)).join("\n"),
        service: config.services.into_values().next().unwrap(),
        text: result.text,
    }
}

#[track_caller]
fn convert(text: &str) -> Imported {
    convert_with(text, &ImportOptions::default())
}

#[track_caller]
fn improve(text: &str) -> Imported {
    let options = ImportOptions {
        improve: true,
        ..ImportOptions::default()
    };
    convert_with(text, &options)
}

#[test]
fn each_spelling_selects_the_mode_and_names_the_methods_that_move() {
    let rare = "write gets PATCH, all rare methods.";
    for (rules, moved) in [
        (RULES, ""),
        (
            "use_backend write unless METH_GET || METH_OPTIONS\n default_backend read",
            "",
        ),
        (
            "use_backend write if !METH_GET ! METH_OPTIONS\n default_backend read",
            "",
        ),
        (
            "use_backend write if !{ method -i -m str get head options }\n default_backend read",
            "",
        ),
        (
            "acl r method GET\n acl r method HEAD OPTIONS\n use_backend read if r\n use_backend write",
            "",
        ),
        (
            "acl w method POST PUT DELETE\n use_backend write if w\n default_backend read",
            rare,
        ),
        (
            "acl w method POST PUT DELETE\n use_backend read unless w\n default_backend write",
            rare,
        ),
        (
            "use_backend write if METH_POST or METH_PUT\n use_backend write if METH_DELETE\n default_backend read",
            rare,
        ),
        (
            "use_backend read if METH_GET\n default_backend write",
            "HAProxy, backend read gets OPTIONS.",
        ),
        (
            "use_backend read if METH_GET !METH_HEAD\n default_backend write",
            "read gets HEAD, OPTIONS.",
        ),
        (
            "use_backend read if { method GET HEAD OPTIONS PROPFIND }\n default_backend write",
            "write gets PROPFIND.",
        ),
        (
            "use_backend read if METH_GET\n use_backend write if METH_PUT",
            "refuses OPTIONS, POST, PATCH, DELETE, all rare methods,",
        ),
    ] {
        let Imported {
            text,
            warnings,
            service,
        } = convert(&file(rules, "", ""));
        let routes = (service.mode, service.route, service.reads);
        assert_eq!(
            routes,
            (Mode::Http, Route::Leader, Some(Route::Any)),
            "{rules}\n{text}"
        );
        assert!(warnings.contains(moved), "{rules}\n{text}");
        assert_eq!(
            warnings.lines().count(),
            usize::from(!moved.is_empty()),
            "{rules}\n{text}"
        );
        assert!(!text.contains("no service uses it"), "{text}");
    }
}

#[test]
fn the_own_servers_of_a_listen_section_can_get_the_reads() {
    let text = format!(
        "defaults\n mode http\nlisten kv\n bind *:8080\n use_backend write unless METH_GET\n {SERVERS}
        backend write\n option httpchk GET /primary\n {SERVERS}"
    );
    assert_eq!(convert(&text).service.reads, Some(Route::Any));
}

#[test]
fn other_files_stay_at_layer_4() {
    let plain = file(RULES, "", "");
    let with_rule = |rule: &str| file(&format!("{rule}\n default_backend read"), "", "");
    for text in [
        plain.replace("mode http", "mode tcp"),
        // The port of Patroni.
        plain.replace("port 91", "port 8008"),
        plain.replace("*:8080", "*:8080 proto h2"),
        file(RULES, "default-server proto h2", "").replace("*:8080", "*:8080 proto h1"),
        file(RULES, "", "server c 10.0.0.3:81 check"),
        with_rule("use_backend write if METH_POST { path_beg /kv }"),
        with_rule("acl w method POST\n acl w path /kv\n use_backend write if w"),
        with_rule("use_backend write if { method -m reg ^P }"),
        with_rule("use_backend write if { method POST"),
        with_rule("use_backend write if METH_OPTIONS"),
        with_rule("use_backend write if METH_GET"),
        with_rule("use_backend write if METH_POST\n use_backend third if METH_PUT")
            + &format!("backend third\n {SERVERS}"),
    ] {
        let imported = convert(&text);
        assert_eq!(imported.service.mode, Mode::Nat, "{text}");
        assert!(!imported.warnings.is_empty(), "{text}");
    }
}

#[test]
fn the_check_of_the_readers_decides_which_followers_get_reads() {
    let any_status = "follower_status = \"200-599\"";
    let same_path = "option httpchk GET /primary\n http-check expect status 200,503";
    for (check, route, key, warning) in [
        ("", Route::Any, any_status, ""),
        (
            "option httpchk GET /replica",
            Route::Replicas,
            "replica = \"/replica\"",
            "",
        ),
        (
            "option httpchk GET /health",
            Route::Any,
            "replica = \"/health\"",
            "",
        ),
        (
            "option httpchk GET /health\n http-check expect string ok",
            Route::Any,
            "body = \"ok\"",
            "",
        ),
        (same_path, Route::Any, "follower_status = [200, 503]", ""),
        (
            "option httpchk GET /health\n http-check connect port 92",
            Route::Any,
            any_status,
            "its check is not run",
        ),
    ] {
        let Imported {
            text,
            warnings,
            service,
        } = convert(&file(RULES, "", check));
        assert_eq!(service.reads, Some(route), "{text}");
        assert!(text.contains(key) && warnings.contains(warning), "{text}");
        // Only a path for replicas shows that a server is no stale primary, and nothing shows elections.
        let role = Config::parse(&text).unwrap().pools["write"]
            .role
            .clone()
            .unwrap();
        assert_eq!(role.has_follower_status(), route == Route::Any, "{text}");
        assert_eq!(role.evidence, Evidence::Election);
        assert_eq!(warnings.is_empty(), warning.is_empty(), "{text}");
    }
}

#[test]
fn an_unknown_leader_check_also_limits_the_reads_until_it_is_declared() {
    let text = file(RULES, "", "").replace("/primary", "/writable");
    let Imported {
        service, warnings, ..
    } = convert(&text);
    assert_eq!(
        (service.mode, service.route, service.reads),
        (Mode::Http, Route::Any, None)
    );
    assert!(warnings.contains("pass the check of write"), "{warnings}");
    let options = ImportOptions {
        leader_checks: vec!["write".to_owned()],
        ..ImportOptions::default()
    };
    let Imported {
        service, warnings, ..
    } = convert_with(&text, &options);
    assert_eq!(
        (service.route, service.reads, &*warnings),
        (Route::Leader, Some(Route::Any), "")
    );
}

#[test]
fn the_readers_keep_their_algorithm_and_weights() {
    let imported = convert(&file(
        RULES,
        "balance first",
        "balance leastconn\n default-server weight 7",
    ));
    assert_eq!(imported.service.algorithm, Algorithm::LeastConnections);
    assert_eq!(imported.text.matches("weight = 7").count(), 2);
    let sticky = convert(&file(RULES, "", "balance source"));
    assert_eq!(sticky.service.algorithm, Algorithm::SourceHash);
    // This weight would also stop the writes.
    let unused = convert(&file(RULES, "", "default-server weight 0"));
    assert!(!unused.text.contains("weight = 0") && unused.warnings.contains("those of write"));
    assert!(import_directly(inputs(&file(RULES, "", "balance uri")), [].into()).is_ok());
}

#[test]
fn the_longest_timeout_of_the_servers_limits_the_answer() {
    for (write, read, seconds, has_warning) in [
        ("30s", "30s", Some(30), false),
        ("30s", "1m", Some(60), true),
        ("30s", "0", None, true),
        ("9d", "9d", Some(86_400), true),
    ] {
        let [write, read] = [write, read].map(|time| format!("timeout server {time}"));
        let Imported {
            text,
            warnings,
            service,
        } = convert(&file(
            &format!("timeout client 10s\n {RULES}"),
            &write,
            &read,
        ));
        assert_eq!(
            service.answer_timeout,
            seconds.map(Duration::from_secs),
            "{text}"
        );
        assert_eq!(!warnings.is_empty(), has_warning, "{text}");
    }
}

#[test]
fn requests_outlast_an_election_unless_the_file_has_no_retries() {
    let patient = convert(&file(RULES, "", "")).service;
    assert_eq!(patient.queue_timeout, Service::HTTP_QUEUE_TIMEOUT);
    let strict = convert(&file(RULES, "retries 0", "")).service;
    assert_eq!((strict.queue_timeout, strict.retries), (Duration::ZERO, 0));
}

#[test]
fn settings_that_need_the_proxy_keep_the_mode() {
    let text = file(&format!("maxconn 100\n option tcpka\n {RULES}"), "", "")
        .replace("*:8080", "127.0.0.1:8080 accept-proxy")
        .replace("10.0.0.", "127.0.0.");
    let direct = import_directly(inputs(&text), [].into()).unwrap();
    let service = &Config::parse(&direct.text).unwrap().services["kv"];
    assert_eq!(
        (service.mode, service.max_connections),
        (Mode::Http, Some(100))
    );
}

#[test]
fn an_access_rule_of_the_readers_is_not_lost() {
    let rule = "http-request deny unless { src 10.0.0.0/8 }";
    let runs = |write, read| import_directly(inputs(&file(RULES, write, read)), [].into()).is_ok();
    assert!(runs(rule, rule) && !runs("", rule));
    assert!(!runs("", "http-request deny if { path /secret }"));
    assert!(
        convert(&file(RULES, rule, ""))
            .warnings
            .contains("same access rules")
    );
}

/// Returns a section in `mode http` with these lines.
fn listen(lines: &str) -> String {
    format!("listen kv\n bind *:80\n mode http\n {lines}\n {SERVERS}")
}

#[test]
fn a_line_for_the_clients_address_selects_the_mode() {
    use ForwardedFor::{Append, IfNone, Replace};
    let option = "option forwardfor";
    let excepted = "option forwardfor except 127.0.0.0/8";
    let if_none = "option forwardfor if-none";
    let set = "http-request set-header X-Forwarded-For %[src]";
    let delete = "http-request del-header x-forwarded-for";
    for (frontend, backend, rule, has_exception) in [
        (option, "", Append, false),
        (
            "",
            "option forwardfor header X-Forwarded-For",
            Append,
            false,
        ),
        (
            "http-request add-header X-Forwarded-For %[src]",
            "",
            Append,
            false,
        ),
        (excepted, option, Append, true),
        (if_none, "", IfNone, false),
        (if_none, option, Append, false),
        (&format!("{option}\n {if_none}"), "", IfNone, false),
        (set, "", Replace, false),
        (excepted, set, Replace, false),
        (delete, if_none, Replace, false),
    ] {
        let Imported {
            text,
            warnings,
            service,
        } = convert(&format!(
            "defaults\n mode http\nfrontend kv\n bind *:80\n default_backend kv\n {frontend}
            backend kv\n {backend}\n {SERVERS}"
        ));
        assert_eq!(
            (service.mode, service.forwarded_for, &*warnings),
            (Mode::Http, rule, ""),
            "{text}"
        );
        assert_eq!(
            !service.forwarded_for_except.is_empty(),
            has_exception,
            "{text}"
        );
    }
    for lines in [
        "",
        "option forwardfor header X-Real-IP",
        "option forwardfor\n mode tcp",
        "mode tcp\n default-server ssl verify none",
    ] {
        assert_eq!(improve(&listen(lines)).service.mode, Mode::Nat, "{lines}");
    }
    // Reads and writes get the stricter rule.
    let split = convert(&file(RULES, excepted, set)).service;
    assert_eq!(
        (split.forwarded_for, split.forwarded_for_except),
        (Replace, Vec::new())
    );
}

#[test]
fn only_a_split_by_the_method_repeats_requests() {
    assert_eq!(
        convert(&file(RULES, "", "")).service.retries,
        Service::RETRIES
    );
    for text in [
        listen("option forwardfor\n retries 2"),
        with_protocols("proto h2", "proto h2"),
    ] {
        let service = improve(&text).service;
        assert_eq!(
            (service.retries, service.queue_timeout),
            (0, Service::HTTP_QUEUE_TIMEOUT)
        );
    }
}

#[test]
fn the_longest_timeout_ends_idle_connections() {
    for (lines, seconds) in [
        ("timeout server 30s", 30),
        ("timeout server 1s", 2),
        ("timeout server 30s\n timeout tunnel 5s", 30),
        ("timeout server 30s\n timeout tunnel 1h", 3600),
        ("", 7 * 86_400),
        ("timeout server 30s\n mode tcp", 2),
    ] {
        for option in ["", "option forwardfor"] {
            let service =
                convert(&listen(&format!("{option}\n timeout client 2s\n {lines}"))).service;
            assert_eq!(service.idle_timeout.as_secs(), seconds, "{lines}");
        }
    }
}

#[test]
fn a_cookie_becomes_a_hash_of_the_address() {
    let cookie = "cookie ID insert";
    for text in [
        listen(cookie),
        listen(&format!("{cookie}\n option forwardfor")),
        file(RULES, "", cookie),
    ] {
        let imported = convert(&text);
        assert_eq!(imported.service.algorithm, Algorithm::SourceHash, "{text}");
        assert!(imported.warnings.contains("sets no cookie: `source-hash`"));
        assert!(import_directly(inputs(&text), [].into()).is_ok());
    }
    let in_tcp = convert(&listen(&format!("{cookie}\n mode tcp")));
    assert_eq!(in_tcp.service.algorithm, Algorithm::RoundRobin);
}

/// Returns a section with these options in its `bind` line, and for its servers.
fn with_protocols(bind: &str, servers: &str) -> String {
    format!("listen kv\n bind *:80 {bind}\n mode http\n default-server {servers}\n {SERVERS}")
}

#[test]
fn http2_at_both_ends_can_get_the_mode() {
    let text = with_protocols("proto h2", "proto h2");
    let plain = convert(&text);
    assert_eq!(plain.service.mode, Mode::Nat);
    assert!(plain.warnings.contains("--improve"), "{}", plain.warnings);
    let improved = improve(&text);
    assert_eq!(improved.service.mode, Mode::Http);
    assert_eq!(improved.warnings, "");

    let servers = "default-server proto h2 check-proto h1";
    let split = convert(&file(RULES, servers, servers).replace("*:8080", "*:8080 proto h2"));
    assert_eq!((split.service.mode, &*split.warnings), (Mode::Http, ""));
}

#[test]
fn a_translation_between_protocols_is_reported() {
    for (bind, servers, mode, warning) in [
        ("", "proto h2", Mode::Http, "clients with HTTP/1 only work"),
        ("proto h2", "rise 2", Mode::Nat, "not translate to h1:"),
        ("proto h1", "proto h2", Mode::Nat, "not translate to h2:"),
        ("", "proto fcgi", Mode::Nat, "not translate to fcgi:"),
    ] {
        let text = with_protocols(bind, servers);
        let imported = improve(&text);
        assert_eq!(imported.service.mode, mode, "{text}");
        for warnings in [imported.warnings, convert(&text).warnings] {
            assert!(warnings.contains(warning), "{text}\n{warnings}");
        }
    }
}

#[test]
fn an_http_check_has_the_protocol_of_its_server_unless_it_names_another() {
    for (protocol, servers, is_reported) in [
        ("proto h2", "proto h2", true),
        ("proto h2", "proto h2 check-proto h1", false),
        ("", "check-proto h2", true),
    ] {
        let text = with_protocols(protocol, servers) + "\n option httpchk GET /health";
        let warnings = convert(&text).warnings;
        assert_eq!(warnings.contains("type = \"grpc\""), is_reported, "{text}");
    }
}

#[test]
fn the_comments_on_ignored_lines_hold_for_this_mode() {
    let imported = convert(&format!(
        "listen web\n mode http\n bind *:80\n option forwardfor\n option http-keep-alive
        timeout http-request 10s\n {SERVERS}"
    ));
    assert_eq!(imported.service.mode, Mode::Http);
    for directive in ["option http-keep-alive:", "timeout http-request 10s:"] {
        let mut lines = imported.text.lines();
        let comment = lines.find(|line| line.contains(directive)).unwrap();
        assert!(comment.contains("the mode `http`"), "{comment}");
    }
}

#[test]
fn a_dropped_line_is_judged_for_the_mode_of_its_service() {
    let is_marked = |global: &str, bind: &str, line: &str, word: &str| {
        let text = format!(
            "global\n {global}\ndefaults\n mode http\n {line}\nlisten a\n bind :80 {bind}\n {SERVERS}\n"
        );
        assert!(import_directly(inputs(&text), [].into()).is_ok(), "{text}");
        let text = convert(&text).text;
        let notes = Vec::from_iter(text.lines().filter(|it| it.contains(word)));
        assert_eq!(notes.len(), 1, "{text}");
        notes[0].starts_with("# !")
    };
    let (layer_4, http, tls) = ("", "\n option forwardfor", "ssl crt /a.pem");
    for (line, expected) in [
        ("option accept-invalid-http-response", [false, true]),
        ("option accept-invalid-http-request", [false, true]),
        ("http-reuse never", [false, true]),
        ("option prefer-last-server", [false, true]),
        ("default-server max-reuse 0", [false, true]),
        ("default-server pool-max-conn 0", [false, true]),
        ("option http-server-close", [true, true]),
        ("option httpclose", [true, true]),
        ("retry-on all-retryable-errors", [true, true]),
        ("default-server pool-max-conn 10", [false, false]),
        ("http-reuse safe", [false, false]),
        ("option http-keep-alive", [false, false]),
        ("timeout http-request 10s", [false, false]),
        ("errorfile 503 /503.http", [false, false]),
    ] {
        let marks = [layer_4, http].map(|bind| is_marked("", bind, line, line));
        assert_eq!(marks, expected, "{line}");
    }
    let reverted = format!("{http}\n http-reuse always");
    assert!(!is_marked("", &reverted, "http-reuse never", "reuse never"));
    let line = "issuers-chain-path /chains";
    let marks = [layer_4, http, tls].map(|bind| is_marked(line, bind, "", line));
    assert_eq!(marks, [false, false, true]);
}
