//! Tests the error messages for invalid configurations. Most cases are in `config_refusals.txt`.

use std::fs;
use std::path::Path;
use std::time::Duration;

use lb_config::{Config, LoadError};
use nix::time::ClockId;
use proptest::prelude::*;

/// A valid configuration. Each case replaces one part of it.
const VALID: &str = r#"interface = "eth0"
hook = "xdp-native"
[limits]
connections = 1000
[snat]
address = "10.0.0.5"
ports = "1024-32767"
[pool.kv]
check = { type = "http", port = 10001, interval = "100ms", timeout = "100ms" }
role = { leader = "/primary", replica = "/replica" }
server = [
  { name = "n1", address = "10.0.0.11:8081" },
  { name = "n2", address = "10.0.0.12:8081" },
]
[service.kv-write]
listen = "10.0.0.100:8080"
pool = "kv"
route = "leader"
[service.kv-read]
listen = "10.0.0.100:8081"
pool = "kv"
route = "replicas"
algorithm = "maglev"
"#;

/// A case in `config_refusals.txt`.
#[derive(Debug, Default)]
struct Case {
    title: String,
    old: String,
    new: String,
    problems: Vec<String>,
}

#[test]
fn every_case_has_its_error_message() {
    let mut mismatches = Vec::new();
    let cases = cases();
    assert!(cases.len() >= 175, "only {} cases were found", cases.len());
    for case in cases {
        assert_eq!(VALID.matches(&case.old).count(), 1, "{case:?}");
        assert!(!case.problems.is_empty(), "{case:?}");
        let found = problems(&VALID.replace(&case.old, &case.new));
        if found != case.problems {
            let title = case.title;
            mismatches.push(format!(
                "{title}:\n  expected {:#?}\n  found {found:#?}",
                case.problems
            ));
        }
    }
    assert!(mismatches.is_empty(), "{}", mismatches.join("\n"));
}

#[test]
fn the_base_text_of_the_cases_is_valid() {
    assert_eq!(problems(VALID), [""; 0]);
}

#[test]
fn all_problems_are_listed_in_file_order() {
    let text = VALID
        .replace("connections = 1000", "connections = \"many\"")
        .replace("\"10.0.0.11:8081\"", "\"10.0.0.11\"")
        .replace("route = \"leader\"", "route = \"leadr\"")
        .replace("algorithm", "algoritm");
    assert_eq!(
        problems(&text),
        [
            r#"4:15: connections: expected an integer, found a string"#,
            r#"12:28: address: "10.0.0.11" has no port; write "10.0.0.11:PORT""#,
            r#"18:9: route: unknown value "leadr"; did you mean "leader"?"#,
            r#"23:1: unknown key "algoritm" in service "kv-read"; did you mean "algorithm"?"#,
        ]
    );
}

#[test]
fn an_empty_file_is_refused() {
    let reason = "1:1: no service is defined; add [service.NAME] with listen, pool and route, or let `lb init HOST` write the file";
    assert_eq!(problems(""), [reason]);
    assert_eq!(problems("# nothing yet\n"), [reason]);
}

#[test]
fn the_maximum_number_of_services_fits_the_slot_table() {
    for algorithm in ["maglev", "round-robin"] {
        let route = format!("route = \"any\"\nalgorithm = \"{algorithm}\"");
        assert_eq!(problems(&config_with_many(1024, &route, 31)), [""; 0]);
    }
}

#[test]
fn too_many_snat_addresses_are_rejected() {
    let list = |count: u8| {
        let addresses: Vec<String> = (1..=count)
            .map(|host| format!("\"10.9.0.{host}\""))
            .collect();
        let list = format!("addresses = [{}]", addresses.join(", "));
        problems(&VALID.replace("address = \"10.0.0.5\"", &list))
    };
    assert_eq!(list(64), [""; 0]);
    assert_eq!(
        list(65),
        ["6:13: addresses: 65 are too many; write at most 64"]
    );
}

#[test]
fn too_many_rules_are_rejected() {
    let deny = |count: usize| {
        let prefixes = (0..count).map(|net| format!("\"10.{}.{}.0/24\"", net / 256, net % 256));
        let prefixes: Vec<String> = prefixes.collect();
        let list = format!("deny = [{}]\nroute = \"leader\"", prefixes.join(", "));
        let text = VALID.replace("route = \"leader\"", &list);
        problems(&text.replace("algorithm", "allow = \"192.0.2.0/24\"\nalgorithm"))
    };
    assert_eq!(deny(1023), [""; 0]);
    assert_eq!(
        deny(1024),
        [
            "20:10: too many rules: 1025 up to this service, but the maximum is 1024; use fewer \
             prefixes in allow and deny"
        ]
    );
}

#[test]
fn too_many_targets_are_rejected() {
    let problems = problems(&config_with_many(33, "route = \"leader\"", 1000));
    assert_eq!(
        problems,
        [
            "1134:10: too many targets: 33000 up to this service, but the maximum is 32767; use \
             fewer services, or fewer servers in their pools"
        ]
    );
}

#[test]
fn too_many_services_are_rejected() {
    let problems = problems(&config_with_many(4097, "route = \"leader\"", 1));
    assert_eq!(
        problems,
        ["16390:10: too many services: 4097, but the maximum is 4096; use fewer services"]
    );
}

#[test]
fn another_route_for_reads_needs_a_service_and_targets_of_its_own() {
    let problems = |ports: u16, servers: u8, reads: &str| {
        let servers = Vec::from_iter((1..=servers).map(|it| format!("10.0.0.{it}")));
        problems(&format!(
            "pool.p = {{ system = 'raft', server = {servers:?} }}
            [service.s]
            listen = '10.0.1.1:1-{ports}'
            pool = 'p'
            mode = 'http'
            route = 'leader'
            reads = '{reads}'"
        ))
        .concat()
    };
    assert_eq!(problems(4096, 7, "leader"), "");
    assert_eq!(problems(2048, 7, "replicas-first"), "");
    for (ports, servers, expected) in [(2049, 1, "services: 4098"), (2048, 8, "targets: 32768")] {
        let found = problems(ports, servers, "replicas-first");
        assert!(found.contains(expected), "{found}");
        assert!(found.ends_with("`reads` counts twice"), "{found}");
    }
}

#[test]
fn an_unreadable_file_is_named_in_the_error() {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().display();
    let missing = directory.path().join("missing.toml");
    assert_eq!(
        load_error(&missing),
        format!(
            "{path}/missing.toml: no such file; create it, or select another one with --config"
        )
    );
    assert_eq!(
        load_error(directory.path()),
        format!("{path}: this is a directory; select a file")
    );
    let binary = directory.path().join("binary.toml");
    fs::write(&binary, b"interface = \"eth0\"\n# \xff\n").unwrap();
    assert_eq!(
        load_error(&binary),
        format!("{path}/binary.toml:2:3: byte 0xff is not UTF-8; save the file as UTF-8")
    );
    let wrong = directory.path().join("wrong.toml");
    fs::write(&wrong, VALID.replace("hook", "hok").replace("\"n2\"", "2")).unwrap();
    assert_eq!(
        load_error(&wrong),
        format!(
            "{path}/wrong.toml:2:1: unknown key \"hok\" in the file; did you mean \"hook\"?\n\
             {path}/wrong.toml:13:12: name: expected a string in quotes, found an integer"
        )
    );
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(2000))]

    /// An arbitrary change of a valid file gives a valid file, or problems with valid positions.
    #[test]
    fn a_corrupted_file_does_not_panic(
        position in 0..VALID.len(),
        removed in 0..40_usize,
        inserted in "[\\[\\]{}=\",.\\\\ \nab0é\u{feff}-]{0,6}",
    ) {
        let end = (position + removed).min(VALID.len());
        let text = format!("{}{inserted}{}", &VALID[..position], &VALID[end..]);
        if let Err(problems) = Config::parse(&text) {
            prop_assert!(!problems.is_empty());
            for problem in problems {
                prop_assert!(problem.line <= text.lines().count() + 1, "{:?}", problem);
                prop_assert!(problem.column >= 1 && !problem.message.is_empty());
            }
        }
    }
}

#[test]
fn deeply_nested_tables_are_rejected() {
    let text = format!("pool = {}", "[".repeat(100_000));
    assert!(!problems(&text).is_empty());
}

#[test]
fn a_byte_order_mark_and_crlf_are_accepted() {
    let text = format!("\u{feff}{}", VALID.replace('\n', "\r\n"));
    assert_eq!(problems(&text), [""; 0]);
}

fn load_error(path: &Path) -> String {
    let error: LoadError = Config::load(path).expect_err("the file was accepted");
    error.to_string()
}

fn problems(text: &str) -> Vec<String> {
    let problems = Config::parse(text).err().unwrap_or_default();
    let lines = problems.iter().map(|problem| {
        let (line, column) = (problem.line, problem.column);
        format!("{line}:{column}: {}", problem.message)
    });
    lines.collect()
}

/// Returns a configuration with `services` services and one pool of `servers` servers.
fn config_with_many(services: u16, route: &str, servers: u16) -> String {
    let mut text = String::from(
        "[pool.p]\ncheck = { type = \"http\" }\n\
         role = { leader = \"/leader\", replica = \"/replica\" }\nserver = [\n",
    );
    for server in 1..=servers {
        text += &format!("{{ name = \"n{server}\", address = \"10.0.0.1:{server}\" }},");
        text += if servers > 1 { "\n" } else { "" };
    }
    text += "]\n";
    for service in 1..=services {
        text +=
            &format!("[service.s{service:04}]\nlisten = \"10.1.0.1:{service}\"\npool = \"p\"\n");
        text += &format!("{route}\n");
    }
    text
}

/// Reads the cases: a line with `#` begins a case, lines with `-` and `+` are a diff of [`VALID`],
/// and each line with `!` is an expected problem.
fn cases() -> Vec<Case> {
    let table = include_str!("config_refusals.txt");
    let (_, table) = table.split_once("\n## ").expect("no section");
    let mut cases: Vec<Case> = Vec::new();
    for line in table.lines() {
        if let Some(title) = line.strip_prefix("# ") {
            let title = title.to_owned();
            cases.push(Case {
                title,
                ..Case::default()
            });
            continue;
        }
        let Some(case) = cases.last_mut() else {
            continue;
        };
        match line.split_at_checked(2) {
            Some(("- ", old)) => case.old += &format!("{old}\n"),
            Some(("+ ", new)) => case.new += &format!("{new}\n"),
            Some(("! ", problem)) => case.problems.push(problem.to_owned()),
            Some(("##", _)) | None => {}
            Some(_) => panic!("{line:?} is no line of the table"),
        }
    }
    cases
}

/// Returns a configuration with ten thousand servers. `server` gets the index of a server and
/// returns the TOML keys and values of that server.
fn large_config(server: impl Fn(usize) -> String) -> String {
    let mut text = String::new();
    for pool in 0..10 {
        text += &format!("[pool.p{pool}]\ncheck = {{ type = \"tcp\" }}\nserver = [\n");
        let servers = (0..1000).map(|number| pool * 1000 + number);
        text.extend(servers.map(|number| format!("  {{ {} }},\n", server(number))));
        text += "]\n";
    }
    text + "[service.s]\nlisten = \"10.99.0.1:80\"\npool = \"p0\"\nroute = \"any\"\n"
}

fn numbered_server(number: usize) -> String {
    let (block, host) = (number / 250, number % 250 + 1);
    format!("name = \"n{number}\", address = \"10.1.{block}.{host}:80\"")
}

/// Returns the CPU time of this thread, which a busy machine hardly changes.
fn cpu_time() -> Duration {
    ClockId::CLOCK_THREAD_CPUTIME_ID.now().unwrap().into()
}

#[test]
fn an_invalid_large_file_is_rejected_quickly() {
    let timed = |text: &str| {
        let start = cpu_time();
        let problems = Config::parse(text).err().unwrap_or_default();
        (cpu_time() - start, problems.len())
    };
    let valid = large_config(numbered_server);
    let (valid_duration, problems) = timed(&valid);
    assert_eq!(problems, 0);
    let unknown = large_config(|number| numbered_server(number) + ", adress = 1");
    let service = |number| {
        format!(
            "[service.x{number}]\nlisten = \"10.99.0.2:80\"\npool = \"x{number}\"\nroute = \"any\"\n\
             [pool.y{number}]\nserver = []\n"
        )
    };
    let services: String = (0..10_000).map(service).collect();
    let interfaces = format!("interface = [{}]\n", "\"eth0\",".repeat(10_000));
    let table = [
        ("unknown keys", unknown.clone()),
        ("all of them in one line", unknown.replace("},\n", "},")),
        (
            "one name",
            large_config(|n| numbered_server(n).replace(&format!("n{n}\""), "n\"")),
        ),
        (
            "no commas",
            large_config(|n| numbered_server(n).replace(", ", " ")),
        ),
        (
            "keys twice",
            large_config(|n| numbered_server(n) + ", name = \"x\""),
        ),
        ("unknown pools", valid.clone() + &services),
        ("a list that repeats itself", interfaces + &valid),
        (
            "a long key",
            format!("{} = 1\n{valid}", "x".repeat(1 << 20)),
        ),
        ("open brackets", valid.clone() + &"x = [\n".repeat(10_000)),
    ];
    for (what, text) in table {
        let (took, problems) = timed(&text);
        println!("{what}: {problems} problems in {took:?}, {valid_duration:?} without");
        assert!(problems > 0, "{what}");
        let size = text.len().div_ceil(valid.len()) as u32;
        assert!(
            took < 10 * size * valid_duration,
            "{what}: {took:?}, {valid_duration:?} for the valid file"
        );
    }
}
