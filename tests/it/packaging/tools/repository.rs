//! Checks the dependencies with cargo-deny, and the workflows for GitHub with actionlint.

use std::fs;
use std::process::{Command, Output};

use lb_tests::binaries;
use lb_tests::privilege::has_requirements;

const ROOT: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/..");

/// Returns a command that runs in the root of the repository.
fn command(program: &str) -> Command {
    let mut command = Command::new(program);
    command.env("PATH", binaries::search_path().unwrap());
    command.current_dir(ROOT);
    command
}

fn cargo_deny(arguments: &[&str]) -> Output {
    let mut deny = command("cargo-deny");
    deny.args(["--locked", "--color=never"]).args(arguments);
    deny.output().unwrap()
}

#[track_caller]
fn assert_success(output: &Output) {
    assert!(
        output.status.success(),
        "{}{}",
        String::from_utf8_lossy(&output.stdout),
        String::from_utf8_lossy(&output.stderr)
    );
}

#[test]
fn dependencies_have_allowed_licenses_and_sources_and_no_new_duplicates() {
    if !has_requirements(&["cargo-deny"]) {
        return;
    }
    assert_success(&cargo_deny(&["check", "licenses", "sources", "bans"]));
}

#[test]
fn dependencies_have_no_security_advisories() {
    if !has_requirements(&["cargo-deny"]) {
        return;
    }
    // A machine with only a mirror of the crates cannot get the database, so this is no failure
    // even if `CI` is set.
    let fetched = cargo_deny(&["fetch", "db"]);
    if !fetched.status.success() {
        eprintln!("SKIPPED: the database of security advisories cannot be fetched");
        eprintln!("{}", String::from_utf8_lossy(&fetched.stderr));
        return;
    }
    assert_success(&cargo_deny(&["check", "advisories"]));
}

#[test]
fn the_workflows_pass_actionlint() {
    if !has_requirements(&["actionlint"]) {
        return;
    }
    // Without the paths, actionlint works only in a clone.
    let workflows = fs::read_dir(format!("{ROOT}/.github/workflows")).unwrap();
    let mut actionlint = command("actionlint");
    actionlint.args(workflows.map(|entry| entry.unwrap().path()));
    assert_success(&actionlint.output().unwrap());
}
