//! `cargo xtask test`: builds and runs suites of tests.

mod binary;
mod cpu;
mod output;
mod preparation;
mod runner;
mod selection;
mod suite;
mod summary;

use std::collections::BTreeSet;
use std::num::NonZero;
use std::panic::resume_unwind;
use std::path::PathBuf;
use std::thread;
use std::time::Instant;

use anyhow::{Context as _, Result, bail, ensure};
use clap::Args;

use self::binary::Binary;
use self::output::Output;
use self::runner::{Guard, Job};
use self::selection::Selection;
pub use self::suite::Suite;
use self::summary::{Finished, summarize};
use crate::step::step;
use crate::workspace::Workspace;
use crate::{kernels, setup};

#[derive(Args)]
#[command(after_help = format!("Suites:\n{}", list_suites(Suite::all())))]
pub struct Options {
    /// Suites to run, or `all`. Any other word selects the tests with that word in their name
    /// [default: unit lab]
    #[arg(value_name = "SUITE|NAME")]
    words: Vec<String>,
    /// Run up to N tests of the lab at a time [default: 2 for each CPU]
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u16).range(1..))]
    jobs: Option<u16>,
    #[command(flatten)]
    kernels: kernels::Options,
}

impl Options {
    /// Returns how many tests of the lab may run at the same time. The default exceeds the number
    /// of CPUs, because these tests spend most of their time waiting.
    fn parallel(&self) -> usize {
        self.jobs.map_or_else(
            || 2 * thread::available_parallelism().map_or(1, NonZero::get),
            usize::from,
        )
    }
}

/// Installs what is missing, builds everything, and runs the selected tests.
pub fn run(workspace: &Workspace, options: &Options) -> Result<()> {
    let selection = Selection::parse(&options.words)?;
    let boots_kernels = selection.suites.contains(&Suite::Kernels);
    ensure!(
        boots_kernels || !options.kernels.has_files(),
        "--kernel needs the suite `kernels`; run: cargo xtask test kernels --kernel FILE"
    );
    setup::install(setup::Purpose::Running)?;
    let binaries = compile_and_download(workspace, &selection)?;
    let lab = binaries.iter().find(|binary| binary.uses_lab);
    let lab = lab.context("cargo built no tests/it")?;

    let mut result = Ok(());
    if selection.suites != BTreeSet::from([Suite::Kernels]) {
        let tests = prepare_lab_tests(workspace, lab, &selection)?;
        let others = binaries.iter().filter(|binary| !binary.uses_lab);
        let others = others.filter(|_| selection.suites.contains(&Suite::Unit));
        let others = others.map(|binary| Job::new(binary, selection.filter.clone()));
        let tests = tests.into_iter().map(|test| Job::new(lab, Some(test)));
        let jobs = others.chain(tests).collect();
        result = run_jobs(workspace, jobs, &selection, options.parallel());
    }
    if boots_kernels {
        result = result.and(kernels::run(workspace, &options.kernels, &lab.executable));
    }
    let not_run = list_suites(selection.other_suites());
    if selection.filter.is_none() && !not_run.is_empty() {
        eprintln!("\nsuites that were not run (`cargo xtask test all` runs them too):\n{not_run}");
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
            Binary::compile(workspace)
        });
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
        bail!("no test starts with `{prefix}`; correct the list in xtask/src/test/suite.rs");
    }
    tests.retain(|test| selection.has_lab_test(test));
    let suites = tests.iter().map(|test| Suite::of_lab_test(test)).collect();
    if selection.filter.is_some() {
        preparation::download(workspace, &suites)?;
    }
    preparation::build(workspace, &suites)?;
    Ok(tests)
}

/// Runs the jobs, and the doc tests if they are selected, and prints the summary.
fn run_jobs(
    workspace: &Workspace,
    jobs: Vec<Job<'_>>,
    selection: &Selection,
    parallel: usize,
) -> Result<()> {
    let started = Instant::now();
    let mut results = {
        let _guard = Guard::start(workspace)?;
        runner::run(jobs, parallel)?
    };
    if selection.suites.contains(&Suite::Unit) && selection.filter.is_none() {
        results.push(doc_tests(workspace)?);
    }
    summarize(&results, started.elapsed())
}

/// Returns a line for each suite.
fn list_suites(suites: impl Iterator<Item = Suite>) -> String {
    suites.map(Suite::usage).collect::<Vec<_>>().join("\n")
}

/// Returns the path of the test binary that a line of cargo's output is about.
pub fn executable(line: &str) -> Option<PathBuf> {
    Some(Binary::from_message(line)?.executable)
}

/// Runs the examples in doc comments.
fn doc_tests(workspace: &Workspace) -> Result<Finished> {
    let started = Instant::now();
    let mut cargo = workspace.cargo("test");
    cargo.args(["--workspace", "--exclude", "lb-ebpf", "--doc", "--quiet"]);
    let output = cargo.output().context("cannot start cargo")?;
    let [text, errors] =
        [output.stdout, output.stderr].map(|text| String::from_utf8_lossy(&text).into_owned());
    let succeeded = output.status.success();
    if !succeeded {
        print!("{text}{errors}");
    }
    Ok(Finished {
        binary: "doc comments".into(),
        test: None,
        counts: Output::parse(&text, false).counts,
        skipped: Vec::new(),
        took: started.elapsed(),
        succeeded,
    })
}
