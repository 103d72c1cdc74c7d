//! `cargo xtask test`: builds and runs all tests of the workspace.

mod binary;
mod cpu;
mod output;
mod runner;
mod summary;

use std::num::NonZero;
use std::path::PathBuf;
use std::thread;
use std::time::Instant;

use anyhow::{Context as _, Result};
use clap::{Args, Subcommand};

use self::binary::{Binary, Selection};
use self::output::Output;
use self::runner::Guard;
use self::summary::{Finished, summarize};
use crate::build::{Binaries, Profile};
use crate::step::step;
use crate::workspace::Workspace;
use crate::{kernels, monitoring, package, released, servers, setup};

#[derive(Args)]
#[command(args_conflicts_with_subcommands = true)]
pub struct Options {
    /// Run only tests with this in their name
    filter: Option<String>,
    /// Run up to N tests of the lab at a time [default: 2 for each CPU]
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u16).range(1..))]
    jobs: Option<u16>,
    #[command(subcommand)]
    instead: Option<Instead>,
}

/// What to run instead of the tests on this machine.
#[derive(Subcommand)]
enum Instead {
    /// Boot Debian's kernels in QEMU, and test each way of attaching there. Takes about four
    /// minutes for each kernel.
    Kernels(kernels::Options),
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

/// Installs what is missing, builds everything, and runs the tests.
pub fn run(workspace: &Workspace, options: &Options) -> Result<()> {
    setup::install(setup::Purpose::Running)?;
    if options.instead.is_none() {
        servers::install()?;
        servers::install_manifest_validator(workspace);
        kernels::prepare(workspace);
        monitoring::prepare(workspace);
    }
    // Select the same packages as for the tests. With another selection, dependencies would have
    // other features and be compiled twice.
    let source = Binaries {
        extra_args: &["--workspace", "--exclude", "lb-ebpf"],
        ..Binaries::new(Profile::Dev, &[])
    };
    source.build(workspace)?;
    let selection = match options.instead {
        Some(Instead::Kernels(_)) => Selection::Lab,
        None => Selection::All,
    };
    let binaries = step("building the tests", || {
        Binary::compile(workspace, selection)
    })?;
    if let Some(Instead::Kernels(options)) = &options.instead {
        let mut binaries = binaries.iter();
        let tests = binaries.find(|binary| binary.uses_lab);
        let tests = tests.context("cargo built no tests/it")?;
        return kernels::run(workspace, options, &tests.executable);
    }
    let filter = options.filter.as_deref();
    if filter.is_none_or(|filter| filter.contains("package")) {
        package::prepare_for_tests(workspace, &source)?;
    }
    if filter.is_none_or(|filter| filter.contains("released")) {
        released::prepare(workspace);
    }
    let started = Instant::now();
    let mut results = {
        let _guard = Guard::start(workspace)?;
        runner::run(&binaries, filter, options.parallel())?
    };
    if filter.is_none() {
        results.push(doc_tests(workspace)?);
    }
    summarize(&results, started.elapsed())
}

/// Builds and runs the tests that need neither root nor the lab.
pub fn unprivileged(workspace: &Workspace) -> Result<()> {
    let binaries = step("building the unit tests", || {
        Binary::compile(workspace, Selection::Unit)
    })?;
    let started = Instant::now();
    let results = runner::run(&binaries, None, 1)?;
    summarize(&results, started.elapsed())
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_exact_word_kernels_selects_the_subcommand() {
        #[derive(clap::Parser)]
        struct Cli {
            #[command(flatten)]
            options: Options,
        }
        let parse = |arguments: &[&str]| {
            let arguments = [&["test"], arguments].concat();
            let cli: Cli = clap::Parser::try_parse_from(arguments).unwrap();
            (cli.options.filter, cli.options.instead.is_some())
        };
        assert_eq!(parse(&[]), (None, false));
        assert_eq!(parse(&["kernels"]), (None, true));
        assert_eq!(parse(&["kernels", "--kernel", "Cargo.toml"]), (None, true));
        for filter in ["kernel", "kernels::", "kernels::an_agent", "life"] {
            assert_eq!(parse(&[filter]), (Some(filter.to_owned()), false));
        }
    }
}
