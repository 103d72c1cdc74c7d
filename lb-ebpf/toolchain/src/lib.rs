//! Finds the compiler for kernel programs, which comes in two forms.
//!
//! - **Debian**: `rustc-web` with `libstd-rust-web-dev-bpf`, which brings a
//!   prebuilt `core` for `bpfel-unknown-none`.
//! - **Rustup**: the toolchain [`NIGHTLY`] with `rust-src`, from which cargo builds `core`.
//!
//! Both use the linker `bpf-linker`. Nothing is installed here: `cargo xtask setup` does that.
//! [`Build`] compiles the kernel programs.

mod build;

use std::env;
use std::ffi::OsString;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

pub use build::{Build, BuildError};

/// Target triple of kernel programs.
pub const TARGET: &str = "bpfel-unknown-none";
/// The version of bpf-linker for the kernel programs.
pub const LINKER_VERSION: &str = "0.13.0";
/// The version of bpf-linker for a machine without [`LLVM`]. The prebuilt binaries of later versions
/// contain a newer LLVM.
pub const PREBUILT_LINKER_VERSION: &str = "0.10.4";
/// The LLVM version of Debian's `rustc-web` and of [`NIGHTLY`]. The linker must not use an older
/// version.
pub const LLVM: &str = "22";
/// The toolchain of rustup for the kernel programs: Rust 1.97.0-nightly with LLVM 22.1.2. It has a
/// date, because the linker cannot read the output of a nightly with a newer LLVM.
pub const NIGHTLY: &str = "nightly-2026-04-21";
/// Debian packages with a compiler and a prebuilt `core` for kernel programs.
pub const COMPILER_PACKAGES: [&str; 2] = ["rustc-web", "libstd-rust-web-dev-bpf"];

/// A compiler that can build for [`TARGET`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Compiler {
    /// A stable compiler with a prebuilt `core`, and the path of its `rustc`.
    Debian(PathBuf),
    /// Rustup's [`NIGHTLY`], which builds `core` from source.
    Nightly,
}

impl Compiler {
    /// Returns the compiler of this machine, if it has one. `root` is `/`, or another directory in
    /// a test.
    pub fn find(root: &Path) -> Option<Self> {
        let rustc = root.join("usr/bin/rustc");
        if has_prebuilt_core(root, &rustc) {
            return Some(Self::Debian(rustc));
        }
        nightly_has_source().then_some(Self::Nightly)
    }

    /// Returns the command `cargo build` with this compiler.
    fn cargo_build(&self) -> Command {
        let mut cargo = match self {
            Self::Debian(rustc) => {
                let cargo = env::var_os("CARGO").unwrap_or_else(|| "cargo".into());
                let mut cargo = Command::new(cargo);
                cargo.env("RUSTC", rustc).env("RUSTC_BOOTSTRAP", "1");
                // The libraries of rustup are for another compiler.
                cargo.env_remove("LD_LIBRARY_PATH");
                cargo.arg("build");
                cargo
            }
            Self::Nightly => {
                // Let rustup select the toolchain. The cargo that runs this code has set these
                // variables to its own toolchain, so remove them.
                let mut cargo = Command::new("rustup");
                for name in ["CARGO", "RUSTC", "RUSTDOC", "RUSTUP_TOOLCHAIN"] {
                    cargo.env_remove(name);
                }
                cargo.args(["run", NIGHTLY, "cargo", "build", "-Z", "build-std=core"]);
                cargo
            }
        };
        // Clippy runs as a wrapper of `rustc`, and has no `core` for kernel programs. With
        // incremental compilation, the programs need more stack than the kernel has.
        for name in [
            "RUSTC_WRAPPER",
            "RUSTC_WORKSPACE_WRAPPER",
            "CARGO_INCREMENTAL",
        ] {
            cargo.env_remove(name);
        }
        cargo
    }
}

/// Returns true if `rustc` has a compiled `core` for kernel programs.
fn has_prebuilt_core(root: &Path, rustc: &Path) -> bool {
    if !rustc.exists() {
        return false;
    }
    let printed = output_of(Command::new(rustc).env_remove("LD_LIBRARY_PATH").args([
        "--print",
        "target-libdir",
        "--target",
        TARGET,
    ]));
    let directory = match printed {
        Some(directory) => PathBuf::from(directory),
        None => root.join("usr/lib/rustlib").join(TARGET).join("lib"),
    };
    contains_core(&directory)
}

/// Returns true if a library directory has `libcore-*.rlib`.
pub fn contains_core(directory: &Path) -> bool {
    let Ok(entries) = fs::read_dir(directory) else {
        return false;
    };
    entries.flatten().any(|entry| {
        let name = entry.file_name();
        let name = name.to_string_lossy();
        name.starts_with("libcore-") && name.ends_with(".rlib")
    })
}

/// Returns true if rustup has [`NIGHTLY`] with the source of the standard library.
fn nightly_has_source() -> bool {
    let sysroot = output_of(
        Command::new("rustup")
            // Do not install a missing toolchain.
            .env("RUSTUP_AUTO_INSTALL", "0")
            .args(["run", NIGHTLY, "rustc", "--print", "sysroot"]),
    );
    sysroot.is_some_and(|sysroot| {
        Path::new(&sysroot)
            .join("lib/rustlib/src/rust/library/core/Cargo.toml")
            .exists()
    })
}

/// Returns the path of a program. Searches in `PATH`, in cargo's own `bin`, and in the directories
/// for the administrator, which are not in the `PATH` of other users.
pub fn which(program: &str) -> Option<PathBuf> {
    search_path()
        .into_iter()
        .map(|directory| directory.join(program))
        .find(|candidate| candidate.is_file())
}

/// Returns `PATH` for the commands that we start: our own, and the directories where [`which`] also
/// searches.
pub fn search_path_variable() -> OsString {
    env::join_paths(search_path()).unwrap_or_default()
}

fn search_path() -> Vec<PathBuf> {
    let path = env::var_os("PATH").unwrap_or_default();
    let mut directories: Vec<PathBuf> = env::split_paths(&path).collect();
    let extra_directories = [cargo_bin(), Some("/usr/sbin".into()), Some("/sbin".into())];
    for directory in extra_directories.into_iter().flatten() {
        if !directories.contains(&directory) {
            directories.push(directory);
        }
    }
    directories
}

/// Returns the directory for the binaries of `cargo install`.
fn cargo_bin() -> Option<PathBuf> {
    let home = match env::var_os("CARGO_HOME") {
        Some(home) => PathBuf::from(home),
        None => PathBuf::from(env::var_os("HOME")?).join(".cargo"),
    };
    Some(home.join("bin"))
}

/// Returns the output of `command`. `None` if it cannot be started, or if it fails.
pub fn output_of(command: &mut Command) -> Option<String> {
    let output = command.stderr(Stdio::null()).output().ok()?;
    if !output.status.success() {
        return None;
    }
    Some(String::from_utf8_lossy(&output.stdout).trim().to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_library_directory_without_core_is_not_a_toolchain() {
        let directory = tempfile::tempdir().unwrap();
        assert!(!contains_core(directory.path()));
        assert!(!contains_core(&directory.path().join("absent")));
        fs::write(directory.path().join("libcompiler_builtins-1.rlib"), "").unwrap();
        assert!(!contains_core(directory.path()));
        fs::write(directory.path().join("libcore-1.rlib"), "").unwrap();
        assert!(contains_core(directory.path()));
    }

    #[test]
    fn an_empty_root_has_no_debian_compiler() {
        let root = tempfile::tempdir().unwrap();
        assert!(!matches!(
            Compiler::find(root.path()),
            Some(Compiler::Debian(_))
        ));
    }

    #[test]
    fn programs_are_found_in_the_path_and_nowhere_else() {
        assert!(which("sh").is_some());
        assert_eq!(which("a-missing-program"), None);
    }
}
