//! Builds `lb` from earlier commits, for the upgrade test.

use std::fs;
use std::path::Path;
use std::process::{Command, Stdio};

use anyhow::{Context as _, Result, ensure};
use lb_toolchain::Build;

use crate::step::{run, step};
use crate::workspace::Workspace;

/// Commits to upgrade from. Each of them has a different format of the pinned maps. The list is
/// repeated in `tests/it/released.rs`.
const COMMITS_TO_UPGRADE_FROM: [&str; 3] = ["e8e67a2", "4ad3d37", "27bc59c4"];

/// Builds the missing versions. If a build fails, prints the reason; the test then reports that
/// this version is missing.
pub fn prepare(workspace: &Workspace) {
    for commit in COMMITS_TO_UPGRADE_FROM {
        let program = workspace
            .output_directory("released")
            .join(format!("lb-{commit}"));
        if program.exists() {
            continue;
        }
        let build_step = || build(workspace, commit, &program);
        if let Err(error) = step(format!("building lb of commit {commit}"), build_step) {
            eprintln!("xtask: cannot test the upgrade from {commit}: {error:#}");
        }
    }
}

fn build(workspace: &Workspace, commit: &str, program: &Path) -> Result<()> {
    let source = workspace.output_directory("released").join(commit);
    fs::create_dir_all(&source)?;
    unpack(workspace, commit, &source)?;
    // Commits that have `lb-ebpf/object` build the kernel program themselves.
    if !source.join("lb-ebpf/object").exists() {
        build_kernel_program(&source)?;
    }
    let mut cargo = workspace.cargo("build");
    cargo.args(["--quiet", "--locked", "-p", "lb-userspace"]);
    cargo.current_dir(&source);
    cargo.env("CARGO_TARGET_DIR", source.join("target"));
    cargo.env("CARGO_PROFILE_DEV_DEBUG", "false");
    run(&mut cargo)?;
    fs::rename(source.join("target/debug/lb"), program)?;
    fs::remove_dir_all(&source)?;
    Ok(())
}

/// Builds the kernel program in the place where the build script of the commit expects it.
fn build_kernel_program(source: &Path) -> Result<()> {
    let kernel = Build {
        workspace: source.to_owned(),
        target: source.join("target/bpf"),
        programs: &["lb-ebpf"],
        log: false,
    };
    let objects = kernel.run()?;
    let object = objects.first().context("no eBPF object was built")?;
    fs::copy(object, source.join("target/bpf/lb.o"))?;
    Ok(())
}

/// Extracts the files of a commit to `directory`.
fn unpack(workspace: &Workspace, commit: &str, directory: &Path) -> Result<()> {
    let mut git = Command::new("git");
    git.arg("-C").arg(workspace.source(""));
    git.args(["archive", commit]).stdout(Stdio::piped());
    let mut git = git.spawn().context("cannot start git")?;
    let files = git.stdout.take().context("git has no output")?;
    let mut tar = Command::new("tar");
    tar.args(["-x", "-C"]).arg(directory).stdin(files);
    let unpacked = tar.status().context("cannot start tar")?;
    let packed = git.wait()?;
    ensure!(
        packed.success() && unpacked.success(),
        "this checkout does not have the commit (is it a shallow clone?)"
    );
    Ok(())
}
