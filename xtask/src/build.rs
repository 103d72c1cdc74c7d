//! Builds the binaries. This includes the eBPF programs, which are compiled by the build script of
//! `lb-object`.

pub mod artifacts;
pub mod installed;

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
    /// The quick build, for `cargo xtask run`: only the paths of packets, bytes and checks are
    /// optimized.
    Dev,
    /// Has all assertions, and shares its dependencies and its directory with [`Self::Dev`].
    Test,
    /// Fully optimized, for the packages and the benchmarks.
    Release,
}

impl Profile {
    /// Returns the name of cargo's output directory.
    pub fn directory_name(self) -> &'static str {
        match self {
            Self::Dev | Self::Test => "debug",
            Self::Release => "release",
        }
    }

    /// Returns the argument that selects this profile in cargo.
    pub fn argument(self) -> &'static str {
        match self {
            Self::Dev => "--profile=dev",
            Self::Test => "--profile=test",
            Self::Release => "--profile=release",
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
        Self::lb(Profile::Test)
    }

    /// Selects the binaries of the lab.
    pub fn lab(profile: Profile) -> Self {
        let only = &["lb", "raft-node", "lab"];
        match profile {
            // The tests reuse the dependencies.
            Profile::Dev | Profile::Test => Self {
                only,
                extra_args: &WHOLE_WORKSPACE,
                ..Self::new(profile, &[])
            },
            // The packages of `cargo xtask build`, so that both commands share all crates.
            Profile::Release => Self {
                only,
                ..Self::new(profile, &LAB_PACKAGES)
            },
        }
    }

    /// Selects only `lb` from [`Self::lab`].
    pub fn lb(profile: Profile) -> Self {
        Self {
            only: &["lb"],
            ..Self::lab(profile)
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
        cargo.arg(self.profile.argument());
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
    fn crates_with_features(packages: &[&str], edges: &str) -> BTreeSet<String> {
        let mut cargo = Workspace::locate().unwrap().cargo("tree");
        cargo.args(packages).args(["--edges", edges]);
        cargo.args(["--prefix", "none", "--format", "{p} {f}"]);
        let text = output_of(&mut cargo).expect("cargo tree works");
        let lines = text
            .lines()
            .map(|line| line.trim_end_matches(" (*)").trim_end());
        lines.map(str::to_owned).collect()
    }

    #[test]
    fn each_build_has_the_assertions_of_its_purpose() {
        for (profile, has_assertions) in [(Profile::Dev, false), (Profile::Test, true)] {
            let mut cargo = Binaries::lb(profile).command(&Workspace::locate().unwrap());
            // This only prints what cargo would compile.
            cargo.args(["-Zunstable-options", "--unit-graph"]);
            let graph = output_of(cargo.env("RUSTC_BOOTSTRAP", "1")).expect("cargo has a graph");
            let graph: serde_json::Value = serde_json::from_str(&graph).unwrap();
            let units = graph["units"].as_array().unwrap();
            assert!(units.len() > 100, "{graph}");
            for unit in units {
                let name = unit["target"]["name"].as_str().unwrap();
                // The tests only need the assertions of this workspace.
                if has_assertions && !name.starts_with("lb") {
                    continue;
                }
                for key in ["debug_assertions", "overflow_checks"] {
                    assert_eq!(unit["profile"][key], has_assertions, "{key} of {name}");
                }
            }
        }
    }

    #[test]
    fn the_lab_reuses_the_dependencies_of_xtask() {
        let xtask = crates_with_features(&["-p", "xtask"], "normal");
        let lab = crates_with_features(&WHOLE_WORKSPACE, "normal");
        let compiled_twice: Vec<_> = xtask.difference(&lab).collect();
        assert!(
            compiled_twice.is_empty(),
            "other crates add features to {compiled_twice:#?}; enable them in xtask/Cargo.toml"
        );
    }

    #[test]
    fn the_tests_reuse_the_build_of_the_lab() {
        let lab = crates_with_features(&WHOLE_WORKSPACE, "normal,no-proc-macro");
        let tests = crates_with_features(&WHOLE_WORKSPACE, "normal,dev,no-proc-macro");
        let compiled_twice: Vec<_> = lab.difference(&tests).collect();
        assert!(
            compiled_twice.is_empty(),
            "dev-dependencies add features to {compiled_twice:#?}; enable them in [dependencies]"
        );
    }
}
