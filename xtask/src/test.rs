//! `cargo xtask test`: builds and runs suites of tests.

mod binary;
mod cpu_time;
mod finished;
mod further_cases;
mod output;
mod preparation;
mod progress;
mod runner;
mod selection;
mod suite;
mod summary;

use std::cmp::Reverse;
use std::collections::BTreeSet;
use std::num::NonZero;
use std::panic::resume_unwind;
use std::path::PathBuf;
use std::time::Instant;
use std::{env, thread};

use anyhow::{Context as _, Result, bail, ensure};
use clap::Args;

use self::binary::Binary;
use self::progress::Progress;
use self::runner::{Guard, Job};
use self::selection::Selection;
pub use self::suite::Suite;
use self::summary::{SuiteResult, summarize};
use crate::step::step;
use crate::workspace::Workspace;
use crate::{arm64, kernels, setup};

#[derive(Args)]
#[command(after_help = format!("Suites:\n{}", list_suites(Suite::all())))]
pub struct Options {
    /// Suites to run, or `all`. Any other word selects the tests with that word in their name
    /// [default: unit lab; without root: unit]
    #[arg(value_name = "SUITE|NAME")]
    words: Vec<String>,
    /// Run up to N tests at a time [default: depends on the suite and the number of CPUs]
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u16).range(1..))]
    jobs: Option<u16>,
    /// Print a line for each test, with its time, its CPU time and its output [default: only
    /// progress and failures]
    #[arg(long, short)]
    verbose: bool,
    #[command(flatten)]
    kernels: kernels::Options,
}

/// Installs what is missing, builds everything, and runs the selected tests.
pub fn run(workspace: &Workspace, options: &Options) -> Result<()> {
    let mut selection = Selection::parse(&options.words)?;
    let boots_kernels = selection.suites.contains(&Suite::Kernels);
    ensure!(
        boots_kernels || !options.kernels.has_files(),
        "--kernel needs the suite `kernels`; run: cargo xtask test kernels --kernel FILE"
    );
    if options.words.is_empty() && !setup::is_root() && env::var_os("CI").is_none() {
        // Each test of the lab would only be skipped. In CI, these tests must fail instead.
        selection.suites.remove(&Suite::Lab);
        eprintln!(
            "xtask: without root, only the suite `unit` runs, with real connections through the \
             proxy; for the lab: sudo -E env PATH=$PATH cargo xtask test"
        );
    }
    let mut result = Ok(());
    if selection.suites != BTreeSet::from([Suite::Arm64]) {
        result = run_built_for_host(workspace, options, &selection);
    }
    if selection.suites.contains(&Suite::Arm64) {
        result = result.and(arm64::run(workspace));
    }
    let not_run = list_suites(selection.other_suites());
    if selection.filter.is_none() && !not_run.is_empty() {
        eprintln!("\nsuites that were not run (`cargo xtask test all` runs them too):\n{not_run}");
    }
    result
}

/// Runs the selected suites that use the tests as they are compiled for this machine.
fn run_built_for_host(
    workspace: &Workspace,
    options: &Options,
    selection: &Selection,
) -> Result<()> {
    let workspace = &setup::prepare_running(workspace)?;
    let binaries = compile_and_download(workspace, selection)?;
    let lab = binaries.iter().find(|binary| binary.uses_lab);
    let lab = lab.context("cargo built no tests/it")?;

    let mut result = Ok(());
    if !selection.suites.iter().all(|suite| suite.repeats_tests()) {
        let tests = prepare_lab_tests(workspace, lab, selection)?;
        result = run_suites(workspace, options, selection, &binaries, &tests);
    }
    if selection.suites.contains(&Suite::Kernels) {
        result = result.and(kernels::run(workspace, &options.kernels, &lab.executable));
    }
    result
}

/// Compiles the tests, and downloads the requirements of whole suites meanwhile. With a filter,
/// only the compiled tests show which suites are needed.
fn compile_and_download(workspace: &Workspace, selection: &Selection) -> Result<Vec<Binary>> {
    thread::scope(|scope| {
        let downloads = scope.spawn(|| match selection.filter {
            None => preparation::download(workspace, &selection.suites),
            Some(_) => Ok(()),
        });
        let binaries = step("building the programs and the tests", || {
            Binary::compile(workspace, &selection.suites)
        });
        if binaries.is_ok() && selection.filter.is_none() {
            preparation::build_releases(workspace, &selection.suites);
        }
        let downloads = downloads
            .join()
            .unwrap_or_else(|panic| resume_unwind(panic));
        downloads.and(binaries)
    })
}

/// Prepares what the selected tests of `tests/it` need, and returns their names.
fn prepare_lab_tests(
    workspace: &Workspace,
    lab: &Binary,
    selection: &Selection,
) -> Result<Vec<String>> {
    let mut tests = lab.tests()?;
    if let Some(prefix) = suite::unused_prefix(&tests) {
        bail!("no test starts with `{prefix}`; correct its list in xtask/src/test");
    }
    tests.retain(|test| selection.has_lab_test(test));
    let suites = tests.iter().map(|test| Suite::of_lab_test(test)).collect();
    if selection.filter.is_some() {
        preparation::download(workspace, &suites)?;
    }
    preparation::build(workspace, &suites)?;
    Ok(tests)
}

/// Runs one suite after the other, and prints the summary. `lab_tests` are the selected tests of
/// `tests/it`.
fn run_suites(
    workspace: &Workspace,
    options: &Options,
    selection: &Selection,
    binaries: &[Binary],
    lab_tests: &[String],
) -> Result<()> {
    let _guard = Guard::start(workspace)?;
    let cpus = thread::available_parallelism().map_or(1, NonZero::get);
    let mut results = Vec::new();
    for &suite in &selection.suites {
        let started = Instant::now();
        let jobs = binaries
            .iter()
            .map(|binary| jobs_of(suite, binary, selection, lab_tests));
        let mut jobs = jobs.collect::<Result<Vec<_>>>()?.concat();
        if suite == Suite::Unit {
            // A long job that starts last would leave the other CPUs idle.
            jobs.sort_by_cached_key(|job| Reverse(job.binary_size()));
        }
        let parallel = options.jobs.map_or(suite.jobs(cpus), usize::from);
        let progress = Progress::new(suite, jobs.len(), options.verbose);
        let finished = progress.show_during(|| runner::run(jobs, parallel, &progress))?;
        results.push(SuiteResult {
            suite,
            finished,
            took: started.elapsed(),
        });
    }
    summarize(&results, options.verbose)
}

/// Returns the jobs for the selected tests of `suite` in `binary`.
fn jobs_of<'a>(
    suite: Suite,
    binary: &'a Binary,
    selection: &Selection,
    lab_tests: &[String],
) -> Result<Vec<Job<'a>>> {
    Ok(match suite {
        _ if binary.uses_lab => {
            let mut tests = lab_tests.to_vec();
            tests.retain(|test| Suite::of_lab_test(test) == suite);
            // Mix the folders, because the tests of one folder compete for the same resource.
            tests.sort_by_cached_key(|test| test.chars().rev().collect::<String>());
            tests
                .into_iter()
                .map(|test| Job::new(binary, Some(test)))
                .collect()
        }
        Suite::Unit => vec![Job::new(binary, selection.filter.clone())],
        Suite::Endurance => {
            let mut tests = binary.tests()?;
            tests.retain(|test| test.contains(suite::ENDURANCE_MODULE) && selection.matches(test));
            tests
                .into_iter()
                .map(|test| Job::ignored(binary, test))
                .collect()
        }
        _ => Vec::new(),
    })
}

/// Returns a line for each suite.
fn list_suites(suites: impl Iterator<Item = Suite>) -> String {
    suites.map(Suite::usage).collect::<Vec<_>>().join("\n")
}

/// Compiles only `tests/it`, with the programs of the lab, and returns its path.
pub fn compile_lab_tests(workspace: &Workspace) -> Result<PathBuf> {
    let binaries =
        Binary::compile_targets(workspace, &["--bin=raft-node", "--bin=lab", "--test=it"])?;
    let lab = binaries.into_iter().find(|binary| binary.uses_lab);
    Ok(lab.context("cargo built no tests/it")?.executable)
}

/// Returns the path of the test binary that a line of cargo's output is about.
pub fn executable(line: &str) -> Option<PathBuf> {
    Some(Binary::from_message(line)?.executable)
}
