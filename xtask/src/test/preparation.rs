//! Downloads and builds what the suites need, apart from the test binaries.

use std::collections::BTreeSet;

use anyhow::Result;

use super::suite::Suite;
use crate::step::{run, step};
use crate::workspace::Workspace;
use crate::{
    ansible, clean_debian, conda, containers, herd, kernels, monitoring, package, released, servers,
};

/// Installs and downloads programs. This needs little CPU time, so it can run during a build.
pub fn download(workspace: &Workspace, suites: &BTreeSet<Suite>) -> Result<()> {
    servers::install(suites)?;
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
        herd::prepare(workspace);
    }
    if suites.contains(&Suite::Tools) || suites.contains(&Suite::Ansible) {
        ansible::install(workspace);
    }
    if suites.contains(&Suite::Acceptance) || suites.contains(&Suite::OldestKernel) {
        kernels::prepare(workspace);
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

/// Builds packages and earlier releases.
pub fn build(workspace: &Workspace, suites: &BTreeSet<Suite>) -> Result<()> {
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
    build_releases(workspace, suites);
    Ok(())
}

/// Builds the earlier releases that are missing. This uses no apt, so it can run during [`download`].
pub fn build_releases(workspace: &Workspace, suites: &BTreeSet<Suite>) {
    // The package comes before the program, because building the package also yields the program.
    if suites.contains(&Suite::Acceptance) || suites.contains(&Suite::Ansible) {
        released::prepare_package(workspace, released::LAST);
    }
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
