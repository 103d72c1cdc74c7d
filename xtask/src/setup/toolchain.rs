//! Installs the compiler and the linker for kernel programs: see ADR 6.

use std::fmt;
use std::process::Command;

use anyhow::{Context as _, Result, ensure};
use lb_toolchain::{Compiler, LINKER_VERSION, LLVM, RUST, linker_directory};

use crate::step::{run, step};

/// A way to get a compiler for kernel programs.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Source {
    RustupComponent,
    RustupToolchain,
}

impl fmt::Display for Source {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::RustupComponent => write!(f, "installing rust-src with rustup"),
            Self::RustupToolchain => write!(
                f,
                "installing Rust {RUST} with rustup, for the kernel program only"
            ),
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

/// Compiles the linker, with the LLVM of the compiler. Its build script would need a system's LLVM.
pub fn install_linker() -> Result<()> {
    let compiler = Compiler::find().context("there is no compiler for the kernel program")?;
    let library = compiler.llvm_library()?;
    let directory = library.parent().context("LLVM is in no directory")?;
    let flags = format!(
        "-Clink-arg={}\x1f-Clink-arg=-Wl,-rpath,{}",
        library.display(),
        directory.display()
    );
    let mut cargo = Command::new("cargo");
    cargo.args(["install", "bpf-linker", "--version", LINKER_VERSION]);
    cargo.args(["--features", "no-llvm-linking"]);
    cargo.env("CARGO_ENCODED_RUSTFLAGS", flags);
    // Without optimization, bpf-linker compiles in half the time. It does not run slower, because
    // LLVM does most of the work.
    cargo.args(["--locked", "--debug", "--force", "--quiet", "--root"]);
    cargo
        .arg(linker_directory())
        .env("CARGO_PROFILE_DEV_DEBUG", "0");
    // Do not use the target directory of xtask.
    run(cargo.env_remove("CARGO_TARGET_DIR"))
}
