//! Types the commands of `docs/start/tutorial.md` into a shell, and compares their output with the
//! page.
//!
//! Only the installation is left out: the test uses the servers and the `lb` of the other tests.

use std::fs;
use std::io::Write as _;
use std::os::unix::fs::chown;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use lb_tests::lab::{Lab, Spec};
use lb_tests::wait::{pause, wait_for, wait_until};
use lb_tests::{binaries, privilege, privileged};
use regex::Regex;

use super::Dialect as _;
use super::patroni::Patroni;
use super::servers::{copy, directory_of};

const PAGE: &str = include_str!("../../../docs/start/tutorial.md");
/// The reader's directory. The test replaces it, because the tutorial may be running on this machine.
const DIRECTORY: &str = "/tmp/tutorial";
/// A line of the page that stands for any number of lines.
const GAP: &str = "...";
/// Commands that the reader repeats until the cluster has settled. All others, including each
/// write, must succeed at the first attempt.
const REPEATABLE: [&str; 4] = ["lb init", "lb status", "lb events", "psql -p 5001"];
/// The user and group IDs of `nobody`.
const READER: u32 = 65534;
const TIMEOUT: Duration = Duration::from_secs(240);

#[test]
fn the_commands_of_the_tutorial_print_what_it_shows() {
    privileged!();
    let requirements = [Patroni::REQUIREMENTS, &["patronictl", "pgrep"]].concat();
    if !privilege::has_requirements(&requirements) {
        return;
    }
    let mut shell = Shell::start();
    let steps = steps();
    let kill = steps
        .iter()
        .position(|step| step.command.contains(" kill "));
    let kill = kill.expect("the tutorial kills the primary");
    for (number, step) in steps.iter().enumerate() {
        let mut variants = vec![step.output.clone()];
        if number > kill {
            // Patroni promotes either replica.
            variants.push(step.output.replace("n1", "n3").replace(".0.11", ".0.13"));
        }
        let is_repeatable = REPEATABLE.iter().any(|it| step.command.starts_with(it));
        let mut result = (false, String::new());
        let mut attempt = || {
            result = shell.run(step.command);
            result.0 && variants.iter().any(|shown| is_shown(shown, &result.1))
        };
        let is_as_shown = attempt()
            || is_repeatable
                && wait_until(TIMEOUT / 2, || {
                    pause(Duration::from_millis(500));
                    attempt()
                });
        assert!(
            is_as_shown,
            "$ {}\n{}\nsucceeded: {}; the page shows:\n{}\n{}",
            step.command,
            result.1,
            result.0,
            step.output,
            shell.logs()
        );
    }
    let count = "pgrep --count --ns $$ --nslist net -x 'lb|etcd|patroni|postgres' 2> /dev/null";
    let has_ended = wait_until(TIMEOUT, || shell.run(count).1 == "0\n");
    assert!(has_ended, "the tutorial leaves processes behind");
}

#[test]
fn only_times_and_gaps_may_differ_from_the_page() {
    let shown = "...\nn1 leads, term 3, after 19s 24ms\nwrite resumed\n";
    for (output, is_same) in [
        ("a\nb\nn1  leads, term 3, after 1.5s\nwrite resumed\n", true),
        ("n1 leads, term 3, after 1m2s\nwrite resumed\n", true),
        ("n1 leads, term 2, after 1s\nwrite resumed\n", false),
        ("n2 leads, term 3, after 1s\nwrite resumed\n", false),
        ("n1 leads, term 3, after 1s\na\nwrite resumed\n", false),
        ("n1 leads, term 3, after 1s\nwrite resumed\na\n", false),
        ("", false),
    ] {
        assert_eq!(is_shown(shown, output), is_same, "{output}");
    }
}

/// A command of the page.
struct Step {
    command: &'static str,
    output: String,
}

/// Returns the commands of all `console` blocks.
fn steps() -> Vec<Step> {
    let mut steps: Vec<Step> = Vec::new();
    let blocks = PAGE.split("```console\n").skip(1);
    let lines = blocks.flat_map(|block| block.lines().take_while(|line| *line != "```"));
    for line in lines {
        match line.strip_prefix("$ ") {
            Some(command) => steps.push(Step {
                command,
                output: String::new(),
            }),
            None => steps.last_mut().unwrap().output += &format!("{line}\n"),
        }
    }
    steps
}

/// Returns true if `output` is the text `shown` on the page, except for what differs between runs.
fn is_shown(shown: &str, output: &str) -> bool {
    let pattern = |line: &str| match line {
        GAP => "(?:.*\n)*".to_owned(),
        line => regex::escape(line) + "\n",
    };
    let pattern: String = normalize(shown).lines().map(pattern).collect();
    let pattern = Regex::new(&format!("^{pattern}$")).unwrap();
    pattern.is_match(&normalize(output))
}

/// Replaces everything that differs between runs.
fn normalize(text: &str) -> String {
    let replacements = [
        (r"\d{4}-\d\d-\d\d [\d:.+-]+", "DATE"),
        (r"\b[\d.]+([nµum]?s|m)( ?[\d.]+([nµum]?s|m))*\b", "TIME"),
        (r"pid \d+", "PID"),
        // The width of a column depends on the times in it.
        (r" +", " "),
        // These depend on whether a health check or a client came first.
        (r"listed by n\d", "listed by NODE"),
        (r"no new leader: .*", "no new leader: REASON"),
    ];
    let mut text = text.to_owned();
    for (pattern, name) in replacements {
        let pattern = Regex::new(pattern).unwrap();
        text = pattern.replace_all(&text, name).into_owned();
    }
    text
}

/// The shell of an unprivileged reader, on a host of the lab.
struct Shell {
    bash: Child,
    /// Stands for the clone, and contains the reader's directory.
    home: PathBuf,
    _lab: Lab,
}

impl Shell {
    fn start() -> Self {
        let lab = Lab::new(&Spec::for_test(0)).unwrap();
        // The real clone can be in a directory that only root can read.
        let home = lab.data_directory().join("home");
        copy(&directory_of("patroni"), &home.join("examples/patroni")).unwrap();
        fs::copy(binaries::find("lb").unwrap(), home.join("lb")).unwrap();
        chown(&home, Some(READER), Some(READER)).unwrap();

        let mut bash = Command::new("setpriv");
        bash.args([format!("--reuid={READER}"), format!("--regid={READER}")]);
        bash.args(["--clear-groups", "bash"]).current_dir(&home);
        bash.stdin(Stdio::piped());
        bash.env_clear().env("HOME", &home);
        bash.env("PATH", format!("{}:/usr/bin:/bin", home.display()));
        bash.env("XDG_RUNTIME_DIR", home.join("run"));
        let log = lab.run_directory().join("bash.log");
        let bash = lab.client().spawn_piped(bash, &log).unwrap();
        let mut shell = Self {
            bash,
            home,
            _lab: lab,
        };
        assert_eq!(shell.run("mkdir -m 700 run"), (true, String::new()));
        shell
    }

    fn directory(&self) -> PathBuf {
        self.home.join("tutorial")
    }

    /// Runs `command`. Returns whether it has succeeded, and its standard output and error.
    fn run(&mut self, command: &str) -> (bool, String) {
        let command = command.replace(DIRECTORY, &self.directory().to_string_lossy());
        let input = self.bash.stdin.as_mut().unwrap();
        let line = format!("{{ {command}\n}} < /dev/null > output 2>&1; echo $? > status");
        writeln!(input, "{line}").unwrap();
        let status_file = self.home.join("status");
        let status = wait_for(TIMEOUT, || {
            Some(read(&status_file)).filter(|status| status.ends_with('\n'))
        });
        let status = status.unwrap_or_else(|| panic!("{command} does not end\n{}", self.logs()));
        fs::remove_file(status_file).unwrap();
        (status == "0\n", read(&self.home.join("output")))
    }

    fn logs(&self) -> String {
        let tail = |name: &str| {
            let log = read(&self.directory().join(name));
            let lines: Vec<_> = log.lines().collect();
            let tail = lines[lines.len().saturating_sub(30)..].join("\n");
            format!("{name} ends with:\n{tail}\n")
        };
        ["lb.log", "n1.log", "n2.log", "n3.log"].map(tail).concat()
    }
}

impl Drop for Shell {
    fn drop(&mut self) {
        // The lab ends all other processes.
        _ = self.bash.kill();
        _ = self.bash.wait();
    }
}

fn read(file: &Path) -> String {
    fs::read_to_string(file).unwrap_or_default()
}
