//! Installs the compiler and the linker for kernel programs: see ADR 6.

use std::process::Command;
use std::{fmt, fs};

use anyhow::{Result, ensure};
use lb_toolchain::{
    Compiler, LINKER_VERSION, LLVM, RUST, linker_directory, output_of, sources_directory,
};

use super::system::{Manager, update_package_lists};
use crate::conda;
use crate::step::{run, step};

/// Debian's compiler, and its `core` for kernel programs.
pub const COMPILER_PACKAGES: [&str; 2] = ["rustc-web", "libstd-rust-web-dev-bpf"];

/// A way to get a compiler for kernel programs.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Source {
    RustupComponent,
    RustupToolchain,
    CondaForge,
    Debian,
}

impl fmt::Display for Source {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::RustupComponent => write!(f, "installing rust-src with rustup"),
            Self::RustupToolchain => write!(
                f,
                "installing Rust {RUST} with rustup, for the kernel program only"
            ),
            Self::CondaForge => write!(f, "installing rust-src {RUST} from conda-forge"),
            Self::Debian => write!(f, "installing Debian's compiler for eBPF"),
        }
    }
}

impl Source {
    fn install(self) -> Result<()> {
        let mut rustup = Command::new("rustup");
        match self {
            Self::RustupComponent => run(rustup.args(["component", "add", "rust-src"])),
            Self::RustupToolchain => {
                rustup.args(["toolchain", "install", RUST, "--no-self-update"]);
                run(rustup.args(["--profile", "minimal", "--component", "rust-src"]))
            }
            Self::CondaForge => {
                // Rename the directory last, so that an existing directory is always complete.
                let new = sources_directory().with_added_extension("new");
                let mut create = conda::create_command(&new)?;
                run(create.arg("--no-deps").arg(format!("rust-src=={RUST}")))?;
                Ok(fs::rename(new, sources_directory())?)
            }
            Self::Debian => {
                update_package_lists()?;
                let mut query = Command::new("apt-cache");
                query.args(["depends", "--recurse", "--important", COMPILER_PACKAGES[0]]);
                let packages = output_of(&mut query).unwrap_or_default();
                ensure!(
                    packages
                        .lines()
                        .any(|name| name == format!("libllvm{LLVM}")),
                    "this system has no package {} with LLVM {LLVM}",
                    COMPILER_PACKAGES[0]
                );
                Manager::Apt.install(&COMPILER_PACKAGES)
            }
        }
    }
}

/// Tries `sources` until one works.
pub fn install_compiler(sources: &[Source]) -> Result<()> {
    for source in sources {
        match step(source, || source.install()) {
            Ok(()) if Compiler::find().is_some() => return Ok(()),
            Ok(()) => {}
            Err(error) => eprintln!("xtask: {error:#}"),
        }
    }
    ensure!(
        Compiler::find().is_some(),
        "the kernel program needs Rust with LLVM {LLVM} and its sources; with access to the \
         internet, run: rustup toolchain install {RUST} --profile minimal --component rust-src"
    );
    Ok(())
}

/// Compiles the linker.
pub fn install_linker() -> Result<()> {
    // Without this library, the linker would only fail after minutes of compiling.
    if let Some(compiler) = Compiler::find() {
        compiler.llvm_library()?;
    }
    let mut cargo = Command::new("cargo");
    cargo.args(["install", "bpf-linker", "--version", LINKER_VERSION]);
    // Without optimization, bpf-linker compiles in half the time. It does not run slower, because
    // LLVM does most of the work.
    cargo.args(["--locked", "--debug", "--force", "--quiet", "--root"]);
    cargo
        .arg(linker_directory())
        .env("CARGO_PROFILE_DEV_DEBUG", "0");
    // Do not use the target directory of xtask.
    run(cargo.env_remove("CARGO_TARGET_DIR"))
}
