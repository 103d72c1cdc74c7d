//! `cargo xtask test`: builds and runs tests.

mod binary;
mod cpu_time;
mod finished;
mod output;
mod preparation;
mod progress;
mod runner;
mod selection;
mod suite;
mod summary;
mod tier;
mod time_limit;

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::num::NonZero;
use std::path::PathBuf;
use std::process::Command;
use std::time::Instant;
use std::{env, fs, thread};

use anyhow::{Context as _, Result, ensure};
use clap::{Args, ValueEnum};

use self::binary::Binary;
use self::preparation::{Preparation, Stage};
use self::progress::Progress;
use self::runner::{Guard, Job};
use self::selection::Selection;
pub use self::suite::Suite;
use self::summary::{SuiteResult, summarize};
use self::tier::Tier;
use crate::build::Profile;
use crate::privileges::{Need, Privileges};
use crate::step::step;
use crate::workspace::Workspace;
use crate::{arm64, kernels, setup};

#[derive(Args)]
#[command(
    after_help = format!("Tiers:\n{}", list::<Tier>()),
    after_long_help = format!("Tiers:\n{}\n\nSuites:\n{}", list::<Tier>(), list::<Suite>())
)]
pub struct Options {
    /// A tier, or suites. Any other word selects the tests with that word in their name
    /// [default: quick; without privileges: unit]
    #[arg(value_name = "TIER|SUITE|NAME")]
    words: Vec<String>,
    /// Leave out the tests that a smaller tier has
    #[arg(long)]
    only: bool,
    /// Run up to N tests at a time [default: depends on the suite and the number of CPUs]
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u16).range(1..))]
    jobs: Option<u16>,
    /// Print a line for each test, with its time, its CPU time and its output [default: only
    /// progress and failures]
    #[arg(long, short)]
    verbose: bool,
    /// Only run the binaries in this file of cargo's messages. xtask passes it to itself through sudo
    #[arg(long, hide = true)]
    built: Option<PathBuf>,
    #[command(flatten)]
    kernels: kernels::Options,
}

/// Installs what is missing, builds everything, and runs the selected tests.
pub fn run(workspace: &Workspace, options: &Options) -> Result<()> {
    let mut selection = Selection::parse(&options.words, options.only)?;
    ensure!(
        selection.has_suite(Suite::Kernels) || !options.kernels.has_files(),
        "--kernel needs the suite `kernels`; run: cargo xtask test kernels --kernel FILE"
    );
    if let Some(messages) = &options.built {
        let binaries = Binary::under_sudo(&fs::read_to_string(messages)?);
        return run_jobs(workspace, options, &select_jobs(&binaries, &selection)?);
    }
    let needs_lab = Suite::all().any(|suite| suite != Suite::Unit && selection.has_suite(suite));
    let (privileges, skipped) = match needs_lab.then(|| Privileges::get(Need::Lab)).transpose() {
        Ok(privileges) => (privileges, None),
        Err(why) => (None, Some(format!("SKIPPED: the tests in the lab: {why}"))),
    };
    if let Some(skipped) = &skipped {
        eprintln!("xtask: {skipped}");
        // Each test of the lab would only be skipped. In CI, these tests must fail instead.
        if options.words.is_empty() && env::var_os("CI").is_none() {
            selection = Selection::of_suite(Suite::Unit);
        }
    }
    let mut result = Ok(());
    if Suite::all().any(|suite| suite != Suite::Arm64 && selection.has_suite(suite)) {
        result = run_built_for_host(workspace, options, &selection, privileges);
    }
    if selection.has_suite(Suite::Arm64) {
        result = result.and(arm64::run(workspace));
    }
    if options.words.is_empty() {
        eprintln!("\nthe tiers of the tests:\n{}", list::<Tier>());
    }
    if let Some(skipped) = skipped {
        eprintln!("\nxtask: {skipped}");
    }
    result
}

/// Runs the selected suites that use the tests as they are compiled for this machine.
fn run_built_for_host(
    workspace: &Workspace,
    options: &Options,
    selection: &Selection,
    privileges: Option<Privileges>,
) -> Result<()> {
    let workspace = &setup::prepare(workspace, privileges, setup::Purpose::Testing)?;
    let messages = step("building the programs and the tests", || {
        Binary::compile(workspace, selection)
    })?;
    let binaries = Binary::from_messages(&messages);
    let mut result = Ok(());
    if Suite::all().any(|suite| !suite.repeats_tests() && selection.has_suite(suite)) {
        let jobs = select_jobs(&binaries, selection)?;
        result = match privileges {
            Some(Privileges::Sudo) => run_through_sudo(workspace, &jobs, &messages),
            _ => run_jobs(workspace, options, &jobs),
        };
    }
    if selection.has_suite(Suite::Kernels) {
        let lab = binaries.iter().find(|binary| binary.uses_lab);
        let lab = lab.context("cargo built no tests/it")?;
        result = result.and(kernels::run(workspace, &options.kernels, &lab.executable));
    }
    result
}

/// Returns the jobs for the selected tests, in the order in which they start.
fn select_jobs<'a>(binaries: &'a [Binary], selection: &Selection) -> Result<Vec<Job<'a>>> {
    let mut jobs = Vec::new();
    for binary in binaries {
        if !binary.uses_lab && selection.has_suite(Suite::Unit) {
            jobs.push(Job::new(Suite::Unit, binary, selection.filter.clone()));
        }
        let mut tests = binary.tests()?;
        // Mix the folders, because the tests of one folder compete for the same resource.
        tests.sort_by_cached_key(|test| test.chars().rev().collect::<String>());
        for test in tests {
            let suite = match binary.uses_lab {
                true => Suite::of_lab_test(&test),
                false => Suite::of_other_test(&test),
            };
            if suite != Suite::Unit && selection.has_test(suite, &test) {
                jobs.push(Job::new(suite, binary, Some(test)));
            }
        }
    }
    // A long job that starts last would leave the other CPUs idle.
    jobs.sort_by_cached_key(|job| (job.suite, Reverse(job.binary_size())));
    Ok(jobs)
}

/// Prepares the suites as the user, and then runs all jobs in one call of sudo. With a call for each
/// test, the password could expire during the run.
fn run_through_sudo(workspace: &Workspace, jobs: &[Job<'_>], messages: &str) -> Result<()> {
    thread::scope(|scope| Preparation::start(scope, workspace, jobs)?.wait_for(Stage::Built))?;
    let file = workspace
        .program_directory(Profile::Test)
        .join("tests.json");
    fs::write(&file, messages)?;
    // Not `current_exe`: the build of the tests may have replaced that file.
    let mut xtask = Command::new(workspace.binary(Profile::Test, "xtask"));
    xtask
        .args(["test", "--built"])
        .arg(file)
        .args(env::args_os().skip(2));
    ensure!(
        Privileges::Sudo.apply(xtask).status()?.success(),
        "the run through sudo failed"
    );
    Ok(())
}

/// Runs the jobs while their suites are prepared, and prints the summary.
fn run_jobs(workspace: &Workspace, options: &Options, jobs: &[Job<'_>]) -> Result<()> {
    let _guard = Guard::start(workspace)?;
    let unprepared = if options.built.is_none() { jobs } else { &[] };
    thread::scope(|scope| {
        let preparation = Preparation::start(scope, workspace, unprepared)?;
        run_and_summarize(options, jobs, &preparation)
    })
}

fn run_and_summarize(options: &Options, jobs: &[Job<'_>], preparation: &Preparation) -> Result<()> {
    let cpus = thread::available_parallelism().map_or(1, NonZero::get);
    let parallel = |suite: Suite| options.jobs.map_or(suite.jobs(cpus), usize::from);
    let wait_until_prepared = |suite| preparation.wait_for(Stage::of(suite));
    let (progress, started) = (Progress::new(jobs.len(), options.verbose), Instant::now());
    let finished =
        progress.show_during(|| runner::run(jobs, parallel, wait_until_prepared, &progress))?;
    let mut by_suite: BTreeMap<Suite, Vec<_>> = BTreeMap::new();
    for (suite, finished) in finished {
        by_suite.entry(suite).or_default().push(finished);
    }
    let results = by_suite.into_iter().map(|(suite, finished)| SuiteResult {
        suite,
        finished,
        took: progress.time_of(suite),
    });
    summarize(&Vec::from_iter(results), started.elapsed(), options.verbose)
}

/// Returns a line for each tier or suite: the command that runs it, and what it tests.
fn list<T: ValueEnum>() -> String {
    let values = T::value_variants().iter().filter_map(T::to_possible_value);
    let lines = values.map(|value| {
        let help = value.get_help().expect("each value has a doc comment");
        format!("  cargo xtask test {:<14} {help}", value.get_name())
    });
    lines.collect::<Vec<_>>().join("\n")
}

/// Compiles only `tests/it`, with the programs of the lab, and returns its path.
pub fn compile_lab_tests(workspace: &Workspace) -> Result<PathBuf> {
    let messages =
        Binary::compile_targets(workspace, &["--bin=raft-node", "--bin=lab", "--test=it"])?;
    let lab = Binary::from_messages(&messages)
        .into_iter()
        .find(|binary| binary.uses_lab);
    Ok(lab.context("cargo built no tests/it")?.executable)
}

/// Returns the path of the test binary that a line of cargo's output is about.
pub fn executable(line: &str) -> Option<PathBuf> {
    Some(Binary::from_message(line)?.executable)
}
