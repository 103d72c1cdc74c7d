//! Builds the binaries. This includes the eBPF programs, which are compiled by the build script of
//! `lb-object`.

pub mod artifacts;
pub mod optimized;

use std::process::{Command, Stdio};

use anyhow::{Context as _, Result, ensure};
use clap::Args;

use crate::step::{run, step};
use crate::workspace::Workspace;

/// Options of `cargo xtask build`.
#[derive(Args, Clone, Copy, Debug, Default)]
pub struct Options {
    /// Log every verdict of the eBPF program (visible with RUST_LOG=debug). Slow; for debugging
    #[arg(long)]
    kernel_log: bool,
}

/// Build profile of a binary.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Profile {
    /// Cargo's `dev` profile, which compiles much faster. Used by the lab and the tests.
    Dev,
    /// Fully optimized, for the packages and the benchmarks.
    Release,
}

impl Profile {
    /// Returns the name of cargo's output directory.
    pub fn directory_name(self) -> &'static str {
        match self {
            Self::Dev => "debug",
            Self::Release => "release",
        }
    }
}

/// The packages with the binaries of the lab.
pub const LAB_PACKAGES: [&str; 3] = ["lb-userspace", "raft-node", "lb-lab"];

/// The packages with the binaries of the benchmarks.
pub const BENCH_PACKAGES: [&str; 3] = ["lb-userspace", "raft-node", "lb-bench"];

/// Selects all packages that are built for the host. With another selection, dependencies would have
/// other features, and be compiled again.
pub const WHOLE_WORKSPACE: [&str; 3] = ["--workspace", "--exclude", "lb-ebpf"];

/// A run of `cargo build`.
#[derive(Clone, Copy, Debug)]
pub struct Binaries<'a> {
    /// Build profile.
    pub profile: Profile,
    /// Packages that are built together. They determine the features of shared dependencies.
    pub packages: &'a [&'a str],
    /// The binaries to build. Empty for all binaries of the packages.
    pub only: &'a [&'a str],
    /// Additional arguments for cargo.
    pub extra_args: &'a [&'a str],
}

/// Builds optimized binaries of `lb`, `raft-node` and the lab.
pub fn release(workspace: &Workspace, options: Options) -> Result<()> {
    let mut binaries = Binaries::new(Profile::Release, &LAB_PACKAGES);
    if options.kernel_log {
        binaries.extra_args = &["--features", "lb-userspace/kernel-log"];
    }
    binaries.build(workspace)
}

impl<'a> Binaries<'a> {
    /// Selects the binaries of `packages`.
    pub fn new(profile: Profile, packages: &'a [&'a str]) -> Self {
        Self {
            profile,
            packages,
            only: &[],
            extra_args: &[],
        }
    }

    /// Selects the unoptimized `lb` that the tests use.
    pub fn lb_for_tests() -> Self {
        Self {
            only: &["lb"],
            extra_args: &WHOLE_WORKSPACE,
            ..Self::new(Profile::Dev, &[])
        }
    }

    /// Selects the unoptimized binaries of the lab. The tests reuse this build.
    pub fn lab() -> Self {
        Self {
            only: &["lb", "raft-node", "lab"],
            ..Self::lb_for_tests()
        }
    }

    /// Builds the binaries.
    pub fn build(self, workspace: &Workspace) -> Result<()> {
        let names = if self.only.is_empty() {
            self.packages
        } else {
            self.only
        };
        let description = names.join(", ");
        step(format!("building {description}"), || {
            run(&mut self.command(workspace))
        })
    }

    /// Returns the arguments with which rustc finds `library`, as compiled by [`Self::build`].
    pub fn link_arguments(self, workspace: &Workspace, library: &str) -> Result<Vec<String>> {
        let mut cargo = self.command(workspace);
        let messages = cargo_messages(cargo.arg("--quiet"), "the binaries do not compile")?;
        artifacts::link_arguments(&messages, library)
    }

    fn command(self, workspace: &Workspace) -> Command {
        let mut cargo = workspace.cargo("build");
        match self.only {
            [] => cargo.arg("--bins"),
            names => cargo.args(names.iter().flat_map(|name| ["--bin", name])),
        };
        cargo.args(self.extra_args);
        cargo.args(self.packages.iter().flat_map(|package| ["-p", package]));
        if self.profile == Profile::Release {
            cargo.arg("--release");
        }
        cargo
    }
}

/// Runs `cargo` and returns its messages, one JSON object per line. `failure` is the error message
/// if cargo fails.
pub fn cargo_messages(cargo: &mut Command, failure: &'static str) -> Result<String> {
    cargo.arg("--message-format=json-render-diagnostics");
    let output = cargo.stderr(Stdio::inherit()).output();
    let output = output.context("cannot start cargo")?;
    ensure!(output.status.success(), failure);
    Ok(String::from_utf8_lossy(&output.stdout).into_owned())
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use lb_toolchain::output_of;

    use super::*;

    /// Returns a line for each crate that is linked into a binary, with its features.
    fn crates_with_features(edges: &str) -> BTreeSet<String> {
        let mut cargo = Workspace::locate().unwrap().cargo("tree");
        cargo.args(WHOLE_WORKSPACE).args(["--edges", edges]);
        cargo.args(["--prefix", "none", "--format", "{p} {f}"]);
        let text = output_of(&mut cargo).expect("cargo tree works");
        let lines = text.lines().map(|line| line.trim_end_matches(" (*)"));
        lines.map(str::to_owned).collect()
    }

    #[test]
    fn the_tests_reuse_the_build_of_the_lab() {
        let lab = crates_with_features("normal,no-proc-macro");
        let tests = crates_with_features("normal,dev,no-proc-macro");
        let compiled_twice: Vec<_> = lab.difference(&tests).collect();
        assert!(
            compiled_twice.is_empty(),
            "dev-dependencies add features to {compiled_twice:#?}; enable them in [dependencies]"
        );
    }
}
