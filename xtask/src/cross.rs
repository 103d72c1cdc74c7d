//! Installs a compiler for another architecture, below `target/ARCHITECTURE`.
//!
//! Rust only needs the standard library of that architecture. zig compiles the C code and links.

use std::env;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::Result;
use lb_toolchain::output_of;

use crate::architecture::Architecture;
use crate::step::{run, step};
use crate::workspace::Workspace;
use crate::zig;

/// The tools that build for another architecture.
#[derive(Debug, Clone)]
pub struct CrossCompiler {
    pub architecture: Architecture,
    c_compiler: PathBuf,
    archiver: PathBuf,
}

impl CrossCompiler {
    /// Installs what is missing.
    pub fn install(workspace: &Workspace, architecture: Architecture) -> Result<Self> {
        install_standard_library(architecture)?;
        Ok(Self {
            architecture,
            c_compiler: zig::compiler(workspace, architecture)?,
            archiver: zig::archiver(workspace)?,
        })
    }

    /// Makes a `cargo` command build with these tools.
    pub fn configure(&self, cargo: &mut Command) {
        let target = self.architecture.rust_target();
        cargo.args(["--target", &target]);
        let target = target.replace('-', "_");
        let linker = format!("CARGO_TARGET_{}_LINKER", target.to_uppercase());
        cargo.env(linker, &self.c_compiler);
        cargo.env(format!("CC_{target}"), &self.c_compiler);
        cargo.env(format!("AR_{target}"), &self.archiver);
    }

    /// Returns a `rustc` command for the architecture.
    pub fn rustc(&self) -> Command {
        let mut rustc = usual_rustc();
        rustc.args(["--target", &self.architecture.rust_target()]);
        rustc
    }
}

/// Returns the `rustc` that cargo uses by default.
pub fn usual_rustc() -> Command {
    Command::new(env::var_os("RUSTC").unwrap_or_else(|| "rustc".into()))
}

/// Installs the standard library, unless the usual `rustc` has it.
fn install_standard_library(architecture: Architecture) -> Result<()> {
    let target = architecture.rust_target();
    let libraries = output_of(usual_rustc().args(["--print=target-libdir", "--target", &target]));
    if libraries.is_some_and(|directory| Path::new(&directory).exists()) {
        return Ok(());
    }
    step(format!("installing rustup's target {target}"), || {
        run(Command::new("rustup").args(["target", "add", &target]))
    })
}
