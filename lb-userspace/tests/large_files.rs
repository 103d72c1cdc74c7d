//! Tests that `lb check` and `lb import` refuse files above their limits, and that the time for
//! other files grows linearly. The time is CPU time, which a busy machine hardly changes.

use std::fs;
use std::path::Path;
use std::process::Command;

const POOL: &str = "[pool.p]\nserver = [{ name = \"a\", address = \"10.0.0.1:80\" }]\n";
const SERVICE: &str = "[service.s]\npool = \"p\"\nroute = \"any\"\n";
const LISTEN: &str = "listen l\n bind 10.0.0.9:80\n server s 10.0.0.1:80\n";
const VIRTUAL_SERVER: &str = "virtual_server 10.0.0.9 80 {\n real_server 10.0.0.1 80 {\n }\n}\n";

/// Runs `lb` with 512 MiB of memory and 60 s of CPU time, and checks that it does not crash.
/// Returns its errors, and the CPU time in seconds.
fn lb(command: &str, file: &Path) -> (String, f64) {
    let script =
        format!("ulimit -d 524288 -t 60; TIMEFORMAT=%U; time \"$0\" {command} \"$1\" >/dev/null");
    let mut shell = Command::new("bash");
    shell
        .args(["-c", &script, env!("CARGO_BIN_EXE_lb")])
        .arg(file);
    let output = shell.env("LC_ALL", "C").output().unwrap();
    let errors = String::from_utf8(output.stderr).unwrap();
    assert!(matches!(output.status.code(), Some(0 | 1)), "{errors:.500}");
    let seconds = errors.lines().last().unwrap().parse().unwrap();
    (errors, seconds)
}

fn lb_with_text(command: &str, text: &str) -> (String, f64) {
    let file = tempfile::NamedTempFile::new().unwrap();
    fs::write(&file, text).unwrap();
    lb(command, file.path())
}

/// Repeats `text`, with `NUMBER` and `ADDRESS` replaced by values that differ each time.
fn repeat(text: &str, count: usize) -> String {
    let copy = |number: usize| {
        let address = format!("10.1.{}.{}", number / 256, number % 256);
        text.replace("NUMBER", &number.to_string())
            .replace("ADDRESS", &address)
    };
    (0..count).map(copy).collect()
}

#[test]
fn a_file_without_an_end_is_refused() {
    for command in ["check -f", "import"] {
        let (errors, _) = lb(command, Path::new("/dev/zero"));
        assert!(errors.contains("larger than 8 MiB"), "{errors}");
    }
}

#[test]
fn short_files_that_stand_for_huge_configurations_are_refused() {
    let ranges = repeat("\"ADDRESS:1000-4999\",", 2000);
    let doubling = " setenv A \"$A$A\"\n".repeat(40);
    let parameters = format!(
        "$A={}\n$B={}\n",
        "x".repeat(100_000),
        "${A}".repeat(100_000)
    );
    let rules = repeat(" tcp-request connection reject if many\n", 5000);
    for (command, text, error) in [
        (
            "check -f",
            format!("{POOL}{SERVICE}listen = [{ranges}]"),
            "too many services: 8000000",
        ),
        (
            "check -f",
            format!("[pool.{}]", "p".repeat(1000)),
            "the key has 1000 bytes",
        ),
        (
            "import",
            format!("stream {{{}", "a {".repeat(100_000)),
            "blocks are nested",
        ),
        (
            "import",
            VIRTUAL_SERVER.to_owned() + &"a {\n".repeat(100_000),
            "blocks are nested",
        ),
        (
            "import",
            format!("{parameters}{VIRTUAL_SERVER}$B\n"),
            "import it in parts",
        ),
        (
            "import",
            LISTEN.to_owned() + &".if 1\n".repeat(100),
            "conditions are nested",
        ),
        (
            "import",
            format!("global\n setenv A a\n{doubling}"),
            "a word is longer",
        ),
        (
            "import",
            format!(
                "defaults\n{}{}",
                " retries 1\n".repeat(5000),
                "backend b\n".repeat(5000)
            ),
            "import it in parts",
        ),
        (
            "import",
            format!("{LISTEN}{}{rules}", repeat(" acl many src ADDRESS\n", 5000)),
            "import it in parts",
        ),
        (
            "import",
            format!(
                "server {{\n proxy_pass 10.0.0.1:80;\n{}}}",
                repeat("listen ADDRESS:1-65535;\n", 100)
            ),
            "too many ports",
        ),
        (
            "import",
            format!(
                "listen l\n bind 10.0.0.9:1000-4999\n{}",
                repeat(" server s ADDRESS:+1\n", 300)
            ),
            "servers together",
        ),
        ("check -f", "=\n".repeat(600_000), "syntax error"),
    ] {
        let (errors, _) = lb_with_text(command, &text);
        assert!(errors.contains(error), "{error}: {errors:.500}");
    }
    lb_with_text(
        "import",
        &format!("{LISTEN}.if {}1\n", "!".repeat(1_000_000)),
    );
}

#[test]
fn files_that_include_each_other_several_times_are_refused() {
    for (main, end) in [("stream { }\n", ";"), (VIRTUAL_SERVER, "")] {
        for (levels, copies, error) in [(30, 2, "includes are nested"), (3, 1000, "includes;")] {
            let directory = tempfile::tempdir().unwrap();
            for level in 0..=levels {
                let include = format!("include {}{end}\n", level + 1);
                let start = if level == 0 { main } else { "" };
                let text =
                    start.to_owned() + &include.repeat(if level < levels { copies } else { 0 });
                fs::write(directory.path().join(level.to_string()), text).unwrap();
            }
            let (errors, _) = lb("import", &directory.path().join("0"));
            assert!(errors.contains(error), "{errors}");
        }
    }
}

mod endurance {
    use super::*;

    #[test]
    #[ignore = "takes long: cargo xtask test endurance"]
    fn the_time_grows_linearly() {
        for (start, repeated, end, count) in [
            (
                "",
                "listen lNUMBER\n bind ADDRESS:81\n server s ADDRESS:80 check\n",
                "",
                200,
            ),
            (LISTEN, " server s ADDRESS:80\n", "", 500),
            (
                LISTEN,
                " tcp-request connection reject if { src ADDRESS }\n",
                "",
                1000,
            ),
            (
                "stream {\n",
                "server { listen ADDRESS:81; proxy_pass ADDRESS:80; }\n",
                "}",
                200,
            ),
            (
                "",
                "virtual_server ADDRESS 81 {\n real_server ADDRESS 80 {\n }\n}\n",
                "",
                200,
            ),
        ] {
            let seconds = |count| {
                lb_with_text(
                    "import",
                    &format!("{start}{}{end}", repeat(repeated, count)),
                )
                .1
            };
            let (small, large) = (seconds(count), seconds(10 * count));
            assert!(
                large < 25.0 * small.max(0.02),
                "{repeated}: {small} s, then {large} s"
            );
        }
    }
}
