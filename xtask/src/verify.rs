//! `cargo xtask verify` checks the source files, `cargo xtask fix` changes them.

use std::process::Command;

use anyhow::Result;

use crate::setup;
use crate::step::{run, step};
use crate::workspace::Workspace;

/// Includes the fuzzers' source. With other features, the docs would check dependencies again.
const FEATURES: [&str; 2] = ["--features", "lb-tests/fuzz-source"];

/// Checks format, lints and docs.
pub fn verify(workspace: &Workspace) -> Result<()> {
    setup::install(setup::Purpose::Building)?;
    step("checking the format", || {
        let mut cargo = workspace.cargo("fmt");
        run(cargo.args(["--all", "--check"]))
    })?;
    step("checking the lints", || {
        let mut cargo = workspace.cargo("clippy");
        cargo.args(["--workspace", "--exclude", "lb-ebpf", "--all-targets"]);
        cargo.args(FEATURES);
        run(cargo.args(["--", "-D", "warnings"]))
    })?;
    step("checking the lints of lb-ebpf", || {
        run(&mut kernel_clippy(workspace))
    })?;
    step("checking the docs", || {
        let mut cargo = workspace.cargo("doc");
        cargo.args(["--workspace", "--exclude", "lb-ebpf", "--no-deps"]);
        cargo.args(FEATURES);
        // These docs are internal, so links to private items are allowed.
        cargo.arg("--document-private-items");
        let flags = "-D warnings -A rustdoc::private-intra-doc-links";
        run(cargo.env("RUSTDOCFLAGS", flags))
    })
}

/// Returns the clippy command for `lb-ebpf`. The crate is checked for the host's target, because
/// rustup's clippy has no `core` for the BPF target. The `bpf` profile aborts on panic, so that a
/// `no_std` binary can be checked without an unwinder. Two lints are allowed for the code that aya's
/// macros generate: it has no docs, and its entry points dereference the kernel's pointer.
fn kernel_clippy(workspace: &Workspace) -> Command {
    let mut cargo = workspace.cargo("clippy");
    cargo.args(["-p", "lb-ebpf", "--profile", "bpf"]);
    cargo.args(["--", "-D", "warnings", "-A", "missing-docs"]);
    cargo.args(["-A", "clippy::not-unsafe-ptr-arg-deref"]);
    cargo
}

/// Formats the source files and applies clippy's suggestions.
pub fn fix(workspace: &Workspace) -> Result<()> {
    setup::install(setup::Purpose::Building)?;
    step("applying clippy's suggestions", || {
        let mut cargo = workspace.cargo("clippy");
        cargo.args(["--workspace", "--exclude", "lb-ebpf", "--all-targets"]);
        run(cargo.args(["--fix", "--allow-dirty", "--allow-staged"]))
    })?;
    step("formatting", || {
        let mut cargo = workspace.cargo("fmt");
        run(cargo.arg("--all"))
    })
}
