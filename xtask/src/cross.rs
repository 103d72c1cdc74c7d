//! Installs a compiler for another architecture, below `target/ARCHITECTURE`.
//!
//! Rust only needs the standard library of that architecture. zig compiles the C code and links.

use std::env;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context as _, Result};
use lb_toolchain::{DEBIAN_RUSTC, contains_core, output_of};

use crate::architecture::Architecture;
use crate::packages::{Repository, recreate_directory, unpack};
use crate::setup::{COMPILER_PACKAGES, Manager};
use crate::step::{run, step};
use crate::workspace::Workspace;
use crate::zig;

/// The Debian package with the standard library of Debian's compiler.
const DEBIAN_LIBRARY: &str = "libstd-rust-web-dev";

/// The tools that build for another architecture.
#[derive(Debug, Clone)]
pub struct CrossCompiler {
    pub architecture: Architecture,
    /// `None` if the usual `rustc` has the standard library for the architecture.
    debian: Option<DebianRust>,
    c_compiler: PathBuf,
    archiver: PathBuf,
}

/// Debian's compiler, and the unpacked standard library for it.
#[derive(Debug, Clone)]
struct DebianRust {
    rustc: PathBuf,
    sysroot: PathBuf,
}

impl CrossCompiler {
    /// Installs what is missing.
    pub fn install(workspace: &Workspace, architecture: Architecture) -> Result<Self> {
        Ok(Self {
            architecture,
            debian: install_standard_library(workspace, architecture)?,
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
        if let Some(debian) = &self.debian {
            // The encoded flags may contain spaces. They replace RUSTFLAGS.
            let flags = env::var("RUSTFLAGS").unwrap_or_default();
            let sysroot = debian.sysroot_flag();
            let flags: Vec<&str> = flags.split_whitespace().chain([&*sysroot]).collect();
            cargo.env("CARGO_ENCODED_RUSTFLAGS", flags.join("\x1f"));
            cargo.env("RUSTC", &debian.rustc);
        }
    }

    /// Returns a `rustc` command for the architecture.
    pub fn rustc(&self) -> Command {
        let mut rustc = usual_rustc();
        if let Some(debian) = &self.debian {
            rustc = Command::new(&debian.rustc);
            rustc.arg(debian.sysroot_flag());
        }
        rustc.args(["--target", &self.architecture.rust_target()]);
        rustc
    }
}

impl DebianRust {
    fn sysroot_flag(&self) -> String {
        format!("--sysroot={}", self.sysroot.display())
    }
}

/// Returns the `rustc` that cargo uses by default.
pub fn usual_rustc() -> Command {
    Command::new(env::var_os("RUSTC").unwrap_or_else(|| "rustc".into()))
}

/// Installs the standard library, unless the usual `rustc` has it. As for the kernel programs,
/// Debian's packages are the fallback if rustup cannot download.
fn install_standard_library(
    workspace: &Workspace,
    architecture: Architecture,
) -> Result<Option<DebianRust>> {
    let target = architecture.rust_target();
    let libraries = output_of(usual_rustc().args(["--print=target-libdir", "--target", &target]));
    if libraries.is_some_and(|directory| contains_core(Path::new(&directory))) {
        return Ok(None);
    }
    let Err(error) = step(format!("installing rustup's target {target}"), || {
        run(Command::new("rustup").args(["target", "add", &target]))
    }) else {
        return Ok(None);
    };
    eprintln!("xtask: {error:#}");
    let rustc = PathBuf::from(DEBIAN_RUSTC);
    if !rustc.exists() {
        Manager::Apt.install(&COMPILER_PACKAGES[..1])?;
    }
    let sysroot = unpack_debian_library(workspace, architecture)?;
    Ok(Some(DebianRust { rustc, sysroot }))
}

/// Unpacks the standard library that has the version of Debian's installed compiler, and returns
/// its sysroot.
fn unpack_debian_library(workspace: &Workspace, architecture: Architecture) -> Result<PathBuf> {
    let compiler = COMPILER_PACKAGES[0];
    let version = output_of(Command::new("dpkg-query").args(["-Wf", "${Version}", compiler]));
    let version = version.with_context(|| format!("the package {compiler} is not installed"))?;
    let name = architecture.debian_name();
    let directory = workspace.output_directory(name).join("std");
    let version_file = directory.join("version");
    if fs::read_to_string(&version_file).ok().as_ref() != Some(&version) {
        let package = format!("{DEBIAN_LIBRARY}={version}");
        let repository = Repository::of(workspace, architecture);
        let downloads = directory.with_file_name("downloads");
        step(format!("unpacking {package} for {name}"), || {
            let files = repository.with_lists(|| repository.download(&[&package], &downloads));
            let advice = format!("if Debian has a newer version, run: apt-get install {compiler}");
            recreate_directory(&directory)?;
            unpack(&files.context(advice)?, &directory)?;
            fs::remove_dir_all(&downloads)?;
            Ok(fs::write(version_file, &version)?)
        })?;
    }
    Ok(directory.join("usr"))
}
