//! Downloads and builds what the suites need, apart from the test binaries. This happens while the
//! tests of other suites run.

use std::collections::BTreeSet;
use std::fs;
use std::panic::resume_unwind;
use std::process::{Command, Stdio};
use std::sync::mpsc;
use std::thread::{self, Scope, ScopedJoinHandle};

use anyhow::Result;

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
    /// The packages and earlier releases.
    Built,
}

impl Stage {
    /// Returns what the tests of `suite` wait for.
    pub fn of(suite: Suite) -> Self {
        match suite {
            Suite::Unit | Suite::Lab | Suite::Variants | Suite::Endurance => Self::Compiled,
            Suite::Servers | Suite::Tools | Suite::Versions => Self::Downloaded,
            _ => Self::Built,
        }
    }
}

/// The threads that prepare suites.
pub struct Preparation<'scope> {
    downloads: Option<ScopedJoinHandle<'scope, Result<()>>>,
    builds: Option<ScopedJoinHandle<'scope, Result<()>>>,
}

impl<'scope> Preparation<'scope> {
    /// Starts to prepare `suites`.
    pub fn start(
        scope: &'scope Scope<'scope, '_>,
        workspace: &'scope Workspace,
        suites: &'scope BTreeSet<Suite>,
    ) -> Self {
        // The line with the tests' progress would overwrite the question.
        let asks = consent::is_interactive();
        if asks {
            servers::install(suites);
        }
        let (downloaded, downloads_end) = mpsc::channel();
        let downloads = scope.spawn(move || {
            if !asks {
                servers::install(suites);
            }
            download(workspace, suites)?;
            let _ = downloaded.send(());
            Ok(())
        });
        let builds = scope.spawn(move || {
            yield_to_tests();
            // This comes first: it also yields the program, and shares its tools with `build`.
            if suites.contains(&Suite::Acceptance) || suites.contains(&Suite::Ansible) {
                released::prepare_package(workspace, released::LAST);
            }
            // Most steps of `build` use only one CPU. The new thread inherits the priority.
            thread::scope(|scope| {
                scope.spawn(|| build_releases(workspace, suites));
                // The packages need programs from the downloads, whose own thread reports a failure.
                downloads_end
                    .recv()
                    .map_or(Ok(()), |()| build(workspace, suites))
            })
        });
        Self {
            downloads: Some(downloads),
            builds: Some(builds),
        }
    }

    /// Waits until `stage` is reached.
    pub fn wait_for(&mut self, stage: Stage) -> Result<()> {
        let downloads = self.downloads.take_if(|_| stage >= Stage::Downloaded);
        let builds = self.builds.take_if(|_| stage >= Stage::Built);
        let mut threads = downloads.into_iter().chain(builds);
        threads.try_for_each(|thread| thread.join().unwrap_or_else(|panic| resume_unwind(panic)))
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

/// Builds the packages, and the example that has its own workspace.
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
    Ok(())
}

/// Builds the earlier releases that are missing. This uses no apt, so it can run during [`download`].
fn build_releases(workspace: &Workspace, suites: &BTreeSet<Suite>) {
    if suites.contains(&Suite::Upgrade) {
        released::prepare_program(workspace, released::LAST);
    }
    if suites.contains(&Suite::OldUpgrades) {
        for commit in released::OLDER {
            released::prepare_program(workspace, commit);
        }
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

fn needs_package(suites: &BTreeSet<Suite>) -> bool {
    !suites.is_disjoint(&[Suite::Package, Suite::Acceptance, Suite::Ansible].into())
}
