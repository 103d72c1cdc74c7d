//! Downloads and builds what the suites need, apart from the test binaries. Most of it happens while
//! the tests of other suites run.

use std::collections::BTreeSet;
use std::fs;
use std::process::{Command, Stdio};
use std::sync::mpsc::{self, Receiver};
use std::thread::Scope;

use anyhow::Result;

use super::binary::Binary;
use super::runner::Job;
use super::suite::Suite;
use crate::step::{run, step};
use crate::workspace::Workspace;
use crate::{
    ansible, clean_debian, conda, consent, containers, kernels, monitoring, newer_debian, package,
    released, servers,
};

/// How much has to be prepared before a test can start.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Stage {
    /// Only the test binaries.
    Compiled,
    /// The programs of other projects.
    Downloaded,
    /// The packages.
    Packaged,
    /// The earlier releases, and with them everything.
    Built,
}

impl Stage {
    /// Returns what the tests of `suite` wait for.
    pub fn of(suite: Suite) -> Self {
        match suite {
            Suite::Unit | Suite::Lab | Suite::Variants | Suite::Endurance => Self::Compiled,
            Suite::Servers | Suite::Tools | Suite::Versions => Self::Downloaded,
            Suite::Package => Self::Packaged,
            _ => Self::Built,
        }
    }
}

/// The results of the threads that prepare suites, in the order of their stages.
pub struct Preparation([(Stage, Receiver<Result<()>>); 3]);

impl Preparation {
    /// Starts to prepare `jobs`, and returns at [`Stage::Compiled`].
    pub fn start<'scope>(
        scope: &'scope Scope<'scope, '_>,
        workspace: &'scope Workspace,
        jobs: &'scope [Job<'_>],
    ) -> Result<Self> {
        let suites = move || BTreeSet::from_iter(jobs.iter().map(|job| job.suite));
        // The line with the tests' progress would overwrite the question.
        let asks = consent::is_interactive();
        if asks {
            servers::install(&suites());
        }
        let (downloaded, downloads) = mpsc::channel();
        let (packaged, packages) = mpsc::channel();
        let (built, releases) = mpsc::channel();
        let downloader = scope.spawn(move || {
            if !asks {
                servers::install(&suites());
            }
            let result = download(workspace, &suites());
            let succeeded = result.is_ok();
            let _ = downloaded.send(result);
            succeeded
        });
        // This leaves a CPU for the downloads. It cannot run beside the tests or the other builds,
        // which use cargo's directory, too.
        if let Some(path) = jobs.iter().find_map(|job| job.binary.optimized(job.suite)) {
            step("optimizing the simulations", || {
                Binary::optimize_simulations(workspace, &path)
            })?;
        }
        scope.spawn(move || {
            yield_to_tests();
            // This comes first: it also yields the program, and shares its tools with `build`.
            if !suites().is_disjoint(&[Suite::Acceptance, Suite::Ansible].into()) {
                released::prepare_package(workspace, released::LAST);
            }
            // Most steps of `build` use only one CPU. The new thread inherits the priority.
            scope.spawn(move || {
                build_releases(workspace, &suites());
                let _ = built.send(Ok(()));
            });
            // The packages need programs from the downloads.
            if downloader.join().expect("the downloads do not panic") {
                let _ = packaged.send(build(workspace, &suites()));
            }
        });
        Ok(Self([
            (Stage::Downloaded, downloads),
            (Stage::Packaged, packages),
            (Stage::Built, releases),
        ]))
    }

    /// Waits until `stage` is reached.
    pub fn wait_for(&self, stage: Stage) -> Result<()> {
        let needed = self.0.iter().filter(|(other, _)| *other <= stage);
        // A channel ends with its thread. The scope reports a panic.
        needed.flat_map(|(_, results)| results).collect()
    }
}

/// Gives this thread and its child processes the lowest priority, so that they only get the CPU time
/// that the tests leave. If this fails, they share the CPUs with the tests.
fn yield_to_tests() {
    let thread = fs::read_link("/proc/thread-self").unwrap_or_default();
    let mut renice = Command::new("renice");
    renice.args(["-n", "19", "-p"]).args(thread.file_name());
    let _ = renice.stdout(Stdio::null()).status();
}

/// Installs and downloads programs.
fn download(workspace: &Workspace, suites: &BTreeSet<Suite>) -> Result<()> {
    if suites.contains(&Suite::Newcomer) {
        clean_debian::install_for_newcomer(workspace)?;
    }
    if suites.contains(&Suite::Servers) || suites.contains(&Suite::Versions) {
        conda::install(&conda::SERVERS);
    }
    if suites.contains(&Suite::Versions) {
        conda::install_other_versions();
    }
    if suites.contains(&Suite::RaftPrograms) {
        conda::install(&[conda::SEAWEEDFS]);
    }
    if suites.contains(&Suite::Containers) {
        containers::prepare(workspace);
    }
    if suites.contains(&Suite::Tools) {
        servers::install_manifest_validator(workspace);
        conda::install(&[
            conda::HELM,
            conda::TAPLO,
            conda::CARGO_DENY,
            conda::ACTIONLINT,
            conda::MDBOOK,
            conda::LYCHEE,
        ]);
        monitoring::prepare(workspace);
        if lb_toolchain::which("herd7").is_none() {
            newer_debian::HERD.prepare(&workspace.output_directory("herd7").join("herd7"));
        }
    }
    if suites.contains(&Suite::Tools) || suites.contains(&Suite::Ansible) {
        ansible::install(workspace);
    }
    if suites.contains(&Suite::Acceptance) || suites.contains(&Suite::OldestKernel) {
        kernels::prepare(workspace);
    }
    if suites.contains(&Suite::Drivers)
        && let Err(error) = kernels::KernelStore::fetch_for_drivers(workspace)
    {
        eprintln!("xtask: lb cannot be tested with the drivers of network cards: {error:#}");
    }
    if needs_package(suites) {
        clean_debian::install(workspace)?;
    }
    if suites.contains(&Suite::Package) {
        clean_debian::create_mirror(workspace, "rpm-mirror", &["rpm"])?;
    }
    if suites.contains(&Suite::Ansible) {
        ansible::create_mirror(workspace)?;
    }
    Ok(())
}

/// Builds the packages, and the examples that are no part of the workspace.
fn build(workspace: &Workspace, suites: &BTreeSet<Suite>) -> Result<()> {
    if suites.contains(&Suite::Containers) {
        package::build_test_image(workspace)?;
    }
    if needs_package(suites) {
        package::build_for_tests(workspace)?;
    }
    if suites.contains(&Suite::Package) {
        package::build_rpms_for_tests(workspace)?;
    }
    if suites.contains(&Suite::DEngine) {
        build_d_engine(workspace)?;
    }
    if suites.contains(&Suite::RaftPrograms) {
        build_ezraft(workspace)?;
    }
    Ok(())
}

/// Builds the earlier releases that are missing. This uses no apt, so it can run during [`download`].
fn build_releases(workspace: &Workspace, suites: &BTreeSet<Suite>) {
    if suites.contains(&Suite::Upgrade) {
        released::prepare_program(workspace, released::LAST);
    }
    if suites.contains(&Suite::OldUpgrades) {
        released::prepare_older_programs(workspace);
    }
}

fn build_d_engine(workspace: &Workspace) -> Result<()> {
    let mut cargo = workspace.cargo("build");
    cargo.args([
        "--locked",
        "--manifest-path=examples/d-engine/node/Cargo.toml",
        "--target-dir",
    ]);
    cargo.arg(workspace.output_directory("d-engine"));
    step("building the example with d-engine", || run(&mut cargo))
}

/// Installs the program of `examples/ezraft`, with the version that its README names.
fn build_ezraft(workspace: &Workspace) -> Result<()> {
    let mut cargo = workspace.cargo("install");
    cargo.args([
        "ezraft",
        "--version=0.2.2",
        "--example=kvstore",
        "--locked",
        "--debug",
    ]);
    cargo
        .arg("--root")
        .arg(workspace.output_directory("ezraft"));
    step("building the example of EzRaft", || run(&mut cargo))
}

fn needs_package(suites: &BTreeSet<Suite>) -> bool {
    !suites.is_disjoint(&[Suite::Package, Suite::Acceptance, Suite::Ansible].into())
}

#[cfg(test)]
mod tests {
    use anyhow::anyhow;

    use super::*;

    #[test]
    fn a_suite_gets_the_failures_of_its_own_stage_and_of_earlier_ones() {
        for (failing, suite, starts) in [
            (Stage::Downloaded, Suite::Lab, true),
            (Stage::Downloaded, Suite::Package, false),
            (Stage::Packaged, Suite::Servers, true),
            (Stage::Packaged, Suite::Package, false),
            (Stage::Built, Suite::Package, true),
            (Stage::Built, Suite::Upgrade, false),
        ] {
            let stages = [Stage::Downloaded, Stage::Packaged, Stage::Built].map(|stage| {
                let (sender, results) = mpsc::channel();
                let result = if stage == failing {
                    Err(anyhow!("failed"))
                } else {
                    Ok(())
                };
                sender.send(result).unwrap();
                (stage, results)
            });
            let result = Preparation(stages).wait_for(Stage::of(suite));
            assert_eq!(result.is_ok(), starts, "{failing:?}, {suite:?}");
        }
    }
}
