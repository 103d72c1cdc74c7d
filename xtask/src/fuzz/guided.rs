//! The coverage-guided fuzzers (libFuzzer). They are built with stable Rust and a C++ compiler, with
//! the flags that cargo-fuzz uses with nightly Rust, except for those of the sanitizer.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use anyhow::{Context as _, Result};
use lb_toolchain::output_of;
use serde_json::Value;

use super::{build_executable, step_name};
use crate::setup;
use crate::step::{run as run_command, step};
use crate::workspace::Workspace;

/// Compiler flags: counters on all edges and traced comparisons for libFuzzer, and the checks that
/// release builds omit.
const FLAGS: [&str; 8] = [
    "-Cpasses=sancov-module",
    "-Cllvm-args=-sanitizer-coverage-level=4",
    "-Cllvm-args=-sanitizer-coverage-inline-8bit-counters",
    "-Cllvm-args=-sanitizer-coverage-pc-table",
    "-Cllvm-args=-sanitizer-coverage-trace-compares",
    "-Ccodegen-units=1",
    "-Cdebug-assertions",
    "-Coverflow-checks",
];

/// A coverage-guided fuzzer.
pub struct Fuzzer {
    /// Its value of `--target`. The binary in `lb-tests` is `NAME-fuzzer`.
    name: &'static str,
    subject: &'static str,
    /// Maximum length of an input in bytes.
    input_max: usize,
}

pub const WIRE: Fuzzer = Fuzzer {
    name: "wire",
    subject: "the wire format",
    // The same as in the kernel fuzzer.
    input_max: 3523,
};

pub const HTTP: Fuzzer = Fuzzer {
    name: "http",
    subject: "the framing of HTTP/1",
    // Enough for several messages. Unit tests cover the limits of heads.
    input_max: 2048,
};

/// Runs the fuzzer for `duration`. It starts with the saved corpus of earlier runs and
/// generated examples.
pub fn fuzz(workspace: &Workspace, fuzzer: &Fuzzer, duration: Duration, seed: u64) -> Result<()> {
    let binary = build(workspace, fuzzer)?;
    let directory = workspace.fuzz_directory().join(fuzzer.name);
    let [corpus, artifacts] = ["corpus", "found"].map(|name| directory.join(name));
    for directory in [&corpus, &artifacts] {
        fs::create_dir_all(directory)
            .with_context(|| format!("cannot create {}", directory.display()))?;
    }
    let seeds = directory.join("seeds");
    let prefix = artifacts.join(format!("{seed}-"));
    // libFuzzer uses only 32 bits of the seed, and 0 means a random seed.
    let short_seed = (seed ^ (seed >> 32)) as u32 | 1;
    let mut command = Command::new(binary);
    command
        .arg(format!("-max_total_time={}", duration.as_secs()))
        .arg(format!("-max_len={}", fuzzer.input_max))
        .arg(format!("-seed={short_seed}"))
        .arg(format!("-artifact_prefix={}", prefix.display()))
        .args(["-timeout=10", "-print_final_stats=1"])
        .args([&corpus, &seeds])
        .env("LB_FUZZ_SEEDS", &seeds);
    let description = step_name(fuzzer.subject, duration, seed);
    let Err(error) = step(description, || run_command(&mut command)) else {
        return Ok(());
    };
    match find_artifact(&artifacts, &format!("{seed}-")) {
        Some(file) => Err(error.context(format!(
            "the fuzzer found an error; to reproduce it: cargo xtask fuzz --target {} --replay {}",
            fuzzer.name,
            file.display()
        ))),
        None => Err(error),
    }
}

/// Runs the fuzzer once with the input in `file`.
pub fn replay(workspace: &Workspace, fuzzer: &Fuzzer, file: &Path) -> Result<()> {
    let binary = build(workspace, fuzzer)?;
    let description = format!("replaying {}", file.display());
    step(description, || run_command(Command::new(binary).arg(file)))
}

fn build(workspace: &Workspace, fuzzer: &Fuzzer) -> Result<PathBuf> {
    setup::install(setup::Purpose::Fuzzing)?;
    let host = host_triple().context("cannot get the host target from rustc")?;
    let mut cargo = workspace.cargo("build");
    cargo
        .args(["--release", "-p", "lb-tests", "--features", "fuzz"])
        // With an explicit `--target`, build scripts and macros are not instrumented.
        .args([
            "--bin",
            &format!("{}-fuzzer", fuzzer.name),
            "--target",
            &host,
        ])
        .arg("--target-dir")
        .arg(workspace.fuzz_directory().join("build"))
        .env("CARGO_ENCODED_RUSTFLAGS", FLAGS.join("\x1f"));
    step(format!("building the {} fuzzer", fuzzer.name), || {
        build_executable(&mut cargo, executable)
    })
}

/// Returns the executable in a line of cargo's messages.
fn executable(line: &str) -> Option<PathBuf> {
    let message: Value = serde_json::from_str(line).ok()?;
    Some(message["executable"].as_str()?.into())
}

fn host_triple() -> Option<String> {
    let output = output_of(Command::new("rustc").arg("-vV"))?;
    let host = output.lines().find_map(|line| line.strip_prefix("host: "));
    host.map(str::to_owned)
}

/// Returns libFuzzer's file in `directory` with a name that starts with `prefix`.
fn find_artifact(directory: &Path, prefix: &str) -> Option<PathBuf> {
    let entries = fs::read_dir(directory).ok()?.flatten();
    entries.map(|entry| entry.path()).find(|path| {
        let name = path.file_name().and_then(|name| name.to_str());
        name.is_some_and(|name| name.starts_with(prefix))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_artifacts_of_this_run_are_found() {
        let directory = tempfile::tempdir().unwrap();
        for name in ["12-crash-abc", "1-crash-def"] {
            fs::write(directory.path().join(name), "x").unwrap();
        }
        let found = find_artifact(directory.path(), "1-").unwrap();
        assert!(found.ends_with("1-crash-def"));
        assert_eq!(find_artifact(directory.path(), "3-"), None);
    }

    #[test]
    fn only_executables_are_returned() {
        let line = r#"{"reason":"compiler-artifact","executable":"/t/wire-fuzzer"}"#;
        assert_eq!(executable(line), Some("/t/wire-fuzzer".into()));
        let library = r#"{"reason":"compiler-artifact","executable":null}"#;
        assert_eq!(executable(library), None);
    }
}
