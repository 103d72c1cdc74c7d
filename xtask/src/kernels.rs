//! `cargo xtask test kernels`: tests `lb` on other kernels, which are booted in a virtual machine
//! (QEMU).
//!
//! The tests (`tests/it/other_kernels/life_cycle.rs`) start an agent on each hook that `lb` can attach to. The
//! lab's program `boot` runs them in the virtual machine. A normal test run executes the same tests
//! on this machine's kernel.

mod report;
mod store;

use std::io::{BufRead as _, BufReader};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use anyhow::{Context as _, Result};
use clap::Args;
use lb_toolchain::search_path_variable;

use self::report::Report;
pub use self::store::{KernelStore, name_of};
use crate::build::Profile;
use crate::step::step;
use crate::workspace::Workspace;

/// Prefixes of the names of the tests that run on each kernel.
const TESTS: [&str; 4] = [
    "other_kernels::life_cycle::",
    "host::features::on_each_kernel",
    "kernel::load::every_program",
    "kernel::load::endurance::every_program",
];

// clap would name its group after the struct, like that of `test::Options`, which includes this one.
#[derive(Args)]
#[group(skip)]
pub struct Options {
    /// For the suite `kernels`: boot this kernel instead of Debian's: a linux-image package (.deb), or
    /// a kernel image with all drivers built in; can be repeated
    #[arg(long = "kernel", value_name = "FILE", value_parser = existing_file)]
    kernels: Vec<PathBuf>,
}

impl Options {
    /// Returns true if `--kernel` was given.
    pub fn has_files(&self) -> bool {
        !self.kernels.is_empty()
    }
}

/// Checks that the file exists, so that a typo is reported before the build.
fn existing_file(path: &str) -> Result<PathBuf, &'static str> {
    let path = PathBuf::from(path);
    path.is_file().then_some(path).ok_or("no such file")
}

/// Downloads the oldest kernel for the tests that boot it. If this fails, prints the reason. Then
/// the tests fail or are skipped.
pub fn prepare(workspace: &Workspace) {
    let store = KernelStore::for_host(workspace);
    if let Err(error) = store.fetch_tools().and_then(|()| store.fetch_oldest()) {
        eprintln!("xtask: lb cannot be tested on an older kernel: {error:#}");
    }
}

/// Boots each kernel, runs the tests of the binary `tests` there, and prints a table.
///
/// # Errors
/// If a test fails.
pub fn run(workspace: &Workspace, options: &Options, tests: &Path) -> Result<()> {
    let store = KernelStore::for_host(workspace);
    store.fetch_tools()?;
    let kernels = if options.kernels.is_empty() {
        store.fetch_available().context(
            "cannot download kernels; to test another one: cargo xtask test kernels --kernel FILE",
        )?
    } else {
        let files = options.kernels.iter();
        files
            .map(|file| store.unpack(file))
            .collect::<Result<_>>()?
    };
    let mut reports = Vec::new();
    for kernel in &kernels {
        let name = name_of(kernel)?;
        let boot = || boot(workspace, kernel, tests);
        reports.push((name, step(format!("booting {name}"), boot)?));
    }
    report::summarise(&reports)
}

fn boot(workspace: &Workspace, kernel: &Path, tests: &Path) -> Result<Report> {
    let mut command = Command::new(workspace.binary(Profile::Test, "boot"));
    command.arg(kernel).arg(tests).args(TESTS);
    command.args(["--test-threads=1", "--show-output"]);
    let mut report = Report::default();
    report.succeeded = run_machine(command, |line| {
        println!("{line}");
        report.read_line(line);
    })?;
    Ok(report)
}

/// Runs a command of the lab's `boot`, and calls `on_line` with each line of its output.
/// Returns true if the program in the virtual machine has succeeded.
pub fn run_machine(mut boot: Command, mut on_line: impl FnMut(&str)) -> Result<bool> {
    boot.env("PATH", search_path_variable());
    let child = boot.stdout(Stdio::piped()).spawn();
    let mut child = child.context("cannot start the lab's `boot`")?;
    let stdout = child.stdout.take().context("the child has no stdout")?;
    for line in BufReader::new(stdout).lines() {
        on_line(&line?);
    }
    Ok(child.wait()?.success())
}
