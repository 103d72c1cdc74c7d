//! Tests the output and exit codes of commands that need no agent.

use std::fs;
use std::path::Path;
use std::process::{Command, Output};

use serde_json::{Value, json};

fn lb(directory: &Path, arguments: &[&str]) -> Output {
    Command::new(env!("CARGO_BIN_EXE_lb"))
        .args(arguments)
        .current_dir(directory)
        .env_remove("LB_SOCKET")
        .output()
        .unwrap()
}

fn text(bytes: &[u8]) -> &str {
    std::str::from_utf8(bytes).unwrap()
}

fn examples() -> &'static Path {
    Path::new(concat!(env!("CARGO_MANIFEST_DIR"), "/examples"))
}

#[test]
fn check_counts_what_a_valid_file_defines() {
    let output = lb(examples(), &["check", "-f", "raft-kv.toml"]);
    let expected = "raft-kv.toml: valid: 2 services, 1 pool, 3 servers\n";
    assert_eq!(text(&output.stdout), expected);
    assert_eq!(text(&output.stderr), "");
    assert_eq!(output.status.code(), Some(0));
}

#[test]
fn check_lists_every_problem_and_exits_with_1() {
    let directory = tempfile::tempdir().unwrap();
    let valid = fs::read_to_string(examples().join("raft-kv.toml")).unwrap();
    let broken = valid
        .replace("route = \"leader\"", "route = \"primary\"")
        .replace("interval = \"100ms\"", "interval = 100");
    fs::write(directory.path().join("lb.toml"), broken).unwrap();
    let output = lb(directory.path(), &["check", "--config", "lb.toml"]);
    assert_eq!(
        text(&output.stderr),
        "lb.toml:7:51: interval: 100 has no unit; write \"100ms\" or \"100s\"\n\
         lb.toml:18:9: route: unknown value \"primary\"; in lb, it is called \"leader\"\n"
    );
    assert_eq!(text(&output.stdout), "");
    assert_eq!(output.status.code(), Some(1));
}

#[test]
fn check_warns_about_a_missing_token_file() {
    let directory = tempfile::tempdir().unwrap();
    let valid = fs::read_to_string(examples().join("raft-kv.toml")).unwrap();
    let token = directory.path().join("token");
    let headers = format!("headers = {{ X-Vault-Token = {{ file = {token:?} }} }}");
    let with_token_file = valid.replace("type = \"http\"", &format!("type = \"http\", {headers}"));
    fs::write(directory.path().join("lb.toml"), with_token_file).unwrap();
    let check = || lb(directory.path(), &["check", "-f", "lb.toml"]);
    let output = check();
    let why = "does not exist; create it, or set another path";
    let expected = format!("lb.toml: warning: {} {why}\n", token.display());
    assert_eq!(text(&output.stderr), expected);
    assert_eq!(output.status.code(), Some(0));
    fs::write(token, "secret\n").unwrap();
    assert_eq!(text(&check().stderr), "");
}

#[test]
fn run_rejects_an_invalid_file() {
    let directory = tempfile::tempdir().unwrap();
    fs::write(directory.path().join("lb.toml"), "").unwrap();
    let output = lb(directory.path(), &["run", "-f", "lb.toml"]);
    assert_eq!(
        text(&output.stderr),
        "lb.toml:1:1: no service is defined; add [service.NAME] with listen, pool and route, or let `lb init HOST` write the file\n"
    );
    assert_eq!(output.status.code(), Some(1));
}

#[test]
fn check_rejects_the_packaged_file_until_its_example_is_uncommented() {
    let directory = tempfile::tempdir().unwrap();
    let packaged = include_str!("../package/lb.toml");
    let check = |toml: &str| {
        fs::write(directory.path().join("lb.toml"), toml).unwrap();
        lb(directory.path(), &["check", "-f", "lb.toml"])
    };
    let output = check(packaged);
    assert!(
        text(&output.stderr).contains("`lb init HOST`"),
        "{output:?}"
    );
    assert_eq!(output.status.code(), Some(1));
    let lines = packaged
        .lines()
        .filter(|line| !line.starts_with("# ") && !line.starts_with("#:schema "));
    let lines: Vec<&str> = lines.map(|line| line.trim_start_matches('#')).collect();
    // Names without an address would get a warning.
    let output = check(
        &lines
            .join("\n")
            .replace("\"db1\", \"db2\", \"db3\"", "\"10.0.0.1\""),
    );
    assert_eq!((text(&output.stderr), output.status.code()), ("", Some(0)));
}

#[test]
fn check_looks_up_the_names_that_decide_the_default_of_allow() {
    let directory = tempfile::tempdir().unwrap();
    for (server, has_warning) in [("localhost", false), ("db.invalid", true)] {
        let file = format!(
            "pool.p = {{ system = 'patroni', server = '{server}' }}
             service.s = {{ listen = '*:5000', pool = 'p', route = 'leader', mode = 'proxy' }}"
        );
        fs::write(directory.path().join("lb.toml"), file).unwrap();
        let output = lb(directory.path(), &["check", "-f", "lb.toml"]);
        assert!(output.status.success(), "{output:?}");
        let warnings = text(&output.stderr);
        assert_eq!(
            warnings.contains("known to be public"),
            has_warning,
            "{warnings}"
        );
    }
}

#[test]
fn check_prints_json() {
    let directory = tempfile::tempdir().unwrap();
    let check = |toml: &str| {
        fs::write(directory.path().join("lb.toml"), toml).unwrap();
        let output = lb(directory.path(), &["check", "-f", "lb.toml", "--json"]);
        let json: Value = serde_json::from_slice(&output.stdout).unwrap();
        (output.status.code(), json)
    };
    let valid = fs::read_to_string(examples().join("raft-kv.toml")).unwrap();
    let expected = json!({
        "valid": true, "services": 2, "pools": 1, "servers": 3, "errors": [], "warnings": [],
    });
    assert_eq!(check(&valid), (Some(0), expected));
    let (code, json) = check(&valid.replace("interval = \"100ms\"", "interval = 100"));
    let message = "interval: 100 has no unit; write \"100ms\" or \"100s\"";
    let expected = json!([{ "line": 7, "column": 51, "message": message }]);
    assert_eq!((code, &json["errors"]), (Some(1), &expected));
}

#[test]
fn check_also_finds_what_this_host_lacks() {
    let directory = tempfile::tempdir().unwrap();
    let valid = fs::read_to_string(examples().join("raft-kv.toml")).unwrap();
    let with_absent_interface = valid.replace("\"eth0\"", "\"absent0\"");
    fs::write(directory.path().join("lb.toml"), with_absent_interface).unwrap();
    let output = lb(directory.path(), &["check", "-f", "lb.toml"]);
    assert_eq!((text(&output.stderr), output.status.code()), ("", Some(0)));
    let output = lb(directory.path(), &["check", "-f", "lb.toml", "--host"]);
    let why = "lb.toml: there is no interface absent0; there are: ";
    assert!(text(&output.stderr).starts_with(why), "{output:?}");
    assert_eq!(output.status.code(), Some(1));
    let with_absent_cgroup = valid.replace("interface = \"eth0\"", "cgroup = \"/absent\"");
    fs::write(directory.path().join("lb.toml"), with_absent_cgroup).unwrap();
    let output = lb(directory.path(), &["check", "-f", "lb.toml", "--host"]);
    let why = "lb.toml: there is no cgroup /absent; create it with `mkdir ";
    assert!(text(&output.stderr).starts_with(why), "{output:?}");
}

#[test]
fn a_missing_file_is_named_in_the_error() {
    let directory = tempfile::tempdir().unwrap();
    for command in ["check", "run"] {
        let output = lb(directory.path(), &[command, "-f", "lb.toml"]);
        let expected = "lb.toml: no such file; create it, or select another one with --config\n";
        assert_eq!(text(&output.stderr), expected);
        assert_eq!(output.status.code(), Some(1));
    }
}

#[test]
fn an_invalid_command_line_exits_with_2_and_names_the_cause() {
    for (line, cause) in [
        ("init", "not provided:\n  <HOST>"),
        ("init 127.0.0.1 --peers servers", "not provided:\n  --vip"),
        (
            "init 127.0.0.1 --vip 10.0.0.100",
            "not provided:\n  --peers",
        ),
        (
            "init 127.0.0.1 --keepalived",
            "cannot be used with '--keepalived'",
        ),
        (
            "init --keepalived --user lb",
            "'--keepalived' cannot be used",
        ),
        ("init 127.0.0.1 -f lb.toml", "cannot be used with '--config"),
        ("run db1", "expected a URL"),
        ("run patrony://db1", "unknown system \"patrony\""),
        ("run patroni://db1 -f absent.toml", "'[URL]' cannot be used"),
        (
            "run --user lb -f absent.toml",
            "'--user <NAME>' cannot be used",
        ),
        ("", "Usage: lb"),
        ("chek", "similar subcommand exists: 'check'"),
        ("check --file lb.toml", "unexpected argument '--file'"),
        ("flows --limit many", "invalid value 'many'"),
        ("flows --service a&c", "not a valid name"),
        (
            "run --interface far-too-long-a-name",
            "not a valid interface name",
        ),
    ] {
        let output = lb(examples(), &Vec::from_iter(line.split_whitespace()));
        assert_eq!(output.status.code(), Some(2), "{line}");
        assert!(text(&output.stderr).contains(cause), "{line}: {output:?}");
        assert_eq!(text(&output.stdout), "", "{line}");
    }
}

#[test]
fn check_reads_standard_input() {
    let file = fs::File::open(examples().join("raft-kv.toml")).unwrap();
    let output = Command::new(env!("CARGO_BIN_EXE_lb"))
        .args(["check", "-f", "-"])
        .stdin(file)
        .output();
    let expected = "/dev/stdin: valid: 2 services, 1 pool, 3 servers\n";
    assert_eq!(text(&output.unwrap().stdout), expected);
}

#[test]
fn version_is_a_command_and_an_option() {
    let printed = lb(examples(), &["version"]).stdout;
    assert_eq!(printed, lb(examples(), &["--version"]).stdout);
}

#[test]
fn version_names_the_build_apart_from_the_number() {
    let output = lb(examples(), &["version"]);
    let number = concat!("lb ", env!("CARGO_PKG_VERSION"), "\n");
    assert_eq!(text(&output.stdout), number);
    let build = if cfg!(debug_assertions) {
        "test build"
    } else {
        "optimized build"
    };
    assert!(text(&output.stderr).starts_with(build), "{output:?}");
}

#[test]
fn help_starts_with_an_example_and_with_setting_up() {
    let output = lb(examples(), &["--help"]);
    let help = text(&output.stdout);
    let paragraphs: Vec<&str> = help.split("\n\n").collect();
    assert!(paragraphs[2].starts_with("Example:\n  lb init "), "{help}");
    assert!(paragraphs[3].starts_with("Set up:\n  init "), "{help}");
}

#[test]
fn help_names_the_exit_codes() {
    let output = lb(examples(), &["--help"]);
    assert!(text(&output.stdout).contains("3  no agent answers on the socket"));
    assert_eq!(output.status.code(), Some(0));
}

#[test]
fn import_writes_a_valid_file_and_lists_the_differences() {
    let directory = tempfile::tempdir().unwrap();
    let lb = |arguments: &[&str]| lb(directory.path(), arguments);
    let convertible = "listen a\n bind 10.0.0.100:80\n server s 10.0.0.1:80 check\n";
    fs::write(directory.path().join("haproxy.cfg"), convertible).unwrap();
    let output = lb(&["import", "haproxy.cfg", "--interface", "eth0"]);
    assert_eq!(text(&output.stderr), "");
    assert_eq!(output.status.code(), Some(0));
    fs::write(directory.path().join("lb.toml"), output.stdout).unwrap();
    assert_eq!(lb(&["check", "-f", "lb.toml"]).status.code(), Some(0));
    let printed = lb(&["check", "-f", "lb.toml", "--print"]).stdout;
    fs::write(directory.path().join("lb.toml"), &printed).unwrap();
    let printed_again = lb(&["check", "-f", "lb.toml", "--print"]).stdout;
    assert_eq!(text(&printed_again), text(&printed));

    fs::write(
        directory.path().join("haproxy.cfg"),
        format!("{convertible} balance uri\n"),
    )
    .unwrap();
    let output = lb(&["import", "haproxy.cfg"]);
    let reason = text(&output.stderr);
    assert!(
        reason.starts_with("haproxy.cfg:4: balance uri: "),
        "{reason}"
    );
    assert!(!output.stdout.is_empty());
    assert_eq!(output.status.code(), Some(1));
}
