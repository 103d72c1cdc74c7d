//! `cargo xtask fuzz`: runs three fuzzers until the time is over or one finds an error. Two are
//! [`guided`] by code coverage: one tests the packet code as compiled for userspace, and one compares
//! the framing of HTTP/1 with hyper. The third sends random packets to the eBPF program and to the
//! same code in userspace, and compares the results.

mod guided;

use std::path::PathBuf;
use std::process::Command;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use anyhow::{Context as _, Result};
use clap::{Args, ValueEnum};
use lb_toolchain::search_path_variable;

use crate::privileges::{Need, Privileges};
use crate::step::{run as run_command, step};
use crate::workspace::Workspace;
use crate::{build, setup, test};

/// Filter for the tests in `tests/it` that make up the kernel fuzzer. There is one test for each
/// combination of mode and address family, and the fuzzing time is divided among them.
const TESTS: &str = "kernel::equivalence::endurance::";
/// Number of these tests.
const TESTS_COUNT: u32 = 6;

#[derive(Args)]
pub struct Options {
    /// Total duration
    #[arg(long, default_value_t = 10, value_parser = clap::value_parser!(u32).range(1..))]
    minutes: u32,
    /// What to fuzz [default: all, a third of the time each]
    #[arg(long)]
    target: Option<Target>,
    /// Seed of the random inputs; for `kernel`, the same seed generates the same packets [default: depends on
    /// the time]
    #[arg(long)]
    seed: Option<u64>,
    /// Run the fuzzer `wire` or `http` once with a file that it saved when it found an error
    #[arg(long, value_name = "FILE", requires = "target", conflicts_with_all = ["minutes", "seed"])]
    replay: Option<PathBuf>,
}

#[derive(Clone, Copy, PartialEq, Eq, ValueEnum)]
enum Target {
    /// Parser and packet processing in userspace, guided by code coverage. Needs no root
    Wire,
    /// The framing of HTTP/1, compared with hyper and guided by code coverage. Needs no root
    Http,
    /// The eBPF program, compared with the same code in userspace
    Kernel,
}

impl Target {
    /// Returns the coverage-guided fuzzer, if this target has one.
    const fn guided_fuzzer(self) -> Option<&'static guided::Fuzzer> {
        match self {
            Self::Wire => Some(&guided::WIRE),
            Self::Http => Some(&guided::HTTP),
            Self::Kernel => None,
        }
    }
}

impl Options {
    /// Returns the duration for `target`, or `None` if it is not selected.
    fn duration_of(&self, target: Target) -> Option<Duration> {
        let total = Duration::from_secs(60) * self.minutes;
        match self.target {
            None => Some(total / Target::value_variants().len() as u32),
            Some(selected) => (selected == target).then_some(total),
        }
    }
}

/// Builds and runs the selected fuzzers.
pub fn run(workspace: &Workspace, options: &Options) -> Result<()> {
    if let Some(file) = &options.replay {
        let fuzzer = options.target.and_then(Target::guided_fuzzer);
        let fuzzer =
            fuzzer.context("the kernel fuzzer saves no files; repeat its run with --seed")?;
        let file = file
            .canonicalize()
            .context("cannot read the file to replay")?;
        return guided::replay(workspace, fuzzer, &file);
    }
    let seed = options.seed.unwrap_or_else(time_based_seed);
    let kernel_duration = options.duration_of(Target::Kernel);
    if kernel_duration.is_some() {
        Privileges::get(Need::Lab)?;
    }
    for &target in Target::value_variants() {
        if let (Some(fuzzer), Some(duration)) =
            (target.guided_fuzzer(), options.duration_of(target))
        {
            guided::fuzz(workspace, fuzzer, duration, seed)?;
        }
    }
    match kernel_duration {
        Some(duration) => fuzz_kernel(workspace, duration, seed),
        None => Ok(()),
    }
}

/// Runs the comparison tests. They print their seeds and numbers of packets. If the results differ,
/// they fail and print the seed and the packet.
fn fuzz_kernel(workspace: &Workspace, duration: Duration, seed: u64) -> Result<()> {
    setup::install(setup::Purpose::Building)?;
    let binary = step("building the kernel fuzzer", || compile(workspace))?;
    let seconds = (duration / TESTS_COUNT).as_secs();
    let mut fuzzer = Command::new(binary);
    fuzzer
        .args([TESTS, "--test-threads=1", "--nocapture"])
        .env("PATH", search_path_variable())
        .env("LB_FUZZ_SEED", seed.to_string())
        .env("LB_FUZZ_SECONDS", seconds.to_string())
        .env_remove("LB_FUZZ_PACKETS");
    step(step_name("the eBPF program", duration, seed), || {
        run_command(&mut Privileges::get(Need::Lab)?.apply(fuzzer))
    })
}

fn step_name(subject: &str, duration: Duration, seed: u64) -> String {
    let seconds = duration.as_secs();
    format!("fuzzing {subject} for {seconds} s, starting with seed {seed}")
}

/// Returns a seed that depends on the time. The low 32 bits are zero, because the tests count up
/// from the seed.
fn time_based_seed() -> u64 {
    let now = SystemTime::now().duration_since(UNIX_EPOCH);
    now.map_or(1, |now| now.as_secs()) << 32
}

/// Compiles only `tests/it` and its dependencies.
fn compile(workspace: &Workspace) -> Result<PathBuf> {
    let mut cargo = workspace.cargo("test");
    cargo.args(["--release", "-p", "lb-tests", "--test", "it", "--no-run"]);
    build_executable(&mut cargo, test::executable)
}

/// Builds with `cargo` and returns the executable. `parse_executable` extracts its path from a line
/// of cargo's messages.
fn build_executable(
    cargo: &mut Command,
    parse_executable: fn(&str) -> Option<PathBuf>,
) -> Result<PathBuf> {
    let text = build::cargo_messages(cargo, "the fuzzer does not compile")?;
    let mut binaries = text.lines().filter_map(parse_executable);
    binaries.next().context("cargo built no fuzzer")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_time_is_split_between_the_targets() {
        let options = |target| Options {
            minutes: 9,
            target,
            seed: None,
            replay: None,
        };
        let minutes = |number: u64| Some(Duration::from_secs(60 * number));
        for target in [Target::Wire, Target::Http, Target::Kernel] {
            assert_eq!(options(None).duration_of(target), minutes(3));
        }
        let wire = options(Some(Target::Wire));
        assert_eq!(wire.duration_of(Target::Wire), minutes(9));
        assert_eq!(wire.duration_of(Target::Kernel), None);
    }
}
