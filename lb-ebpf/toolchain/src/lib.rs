//! Finds the compiler and the linker for kernel programs, and runs them.
//!
//! A stable compiler builds `core` from its sources, and bpf-linker uses the LLVM of that compiler.
//! Nothing is installed here: `cargo xtask setup` does that. [`Build`] compiles the kernel programs.

// xtask needs this crate, so it cannot print its own message there.
#[cfg(not(unix))]
compile_error!("lb only builds and runs on Linux; use WSL2 or a virtual machine");

mod build;
mod compiler;

use std::env;
use std::ffi::OsString;
use std::path::PathBuf;
use std::process::{Command, Stdio};

pub use build::{Build, BuildError};
pub use compiler::Compiler;

/// Target triple of kernel programs.
pub const TARGET: &str = "bpfel-unknown-none";
/// The version of Rust with which the kernel programs are tested.
pub const RUST: &str = "1.100.1";
/// The version of bpf-linker.
pub const LINKER_VERSION: &str = "0.13.0";
/// The major version of the LLVM in [`RUST`], whose interface the linker is compiled for.
pub const LLVM: &str = "23";

/// Returns the directory in which `cargo xtask setup` installs the linker. Other projects may need
/// another version in `PATH`.
pub fn linker_directory() -> PathBuf {
    cargo_home().join(format!("lb/bpf-linker-{LINKER_VERSION}"))
}

/// Returns the path of a linker with [`LINKER_VERSION`]. A linker does not start, and so is not found,
/// if an update of Rust has removed its LLVM.
pub fn find_linker() -> Option<PathBuf> {
    let own = linker_directory().join("bin/bpf-linker");
    [own].into_iter().chain(which("bpf-linker")).find(|linker| {
        let printed = output_of(Command::new(linker).arg("--version")).unwrap_or_default();
        printed.split_whitespace().nth(1) == Some(LINKER_VERSION)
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
    for directory in [cargo_home().join("bin"), "/usr/sbin".into(), "/sbin".into()] {
        if !directories.contains(&directory) {
            directories.push(directory);
        }
    }
    directories
}

fn cargo_home() -> PathBuf {
    let default = || env::home_dir().unwrap_or_else(|| "/".into()).join(".cargo");
    env::var_os("CARGO_HOME").map_or_else(default, PathBuf::from)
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
    fn programs_are_found_in_the_path_and_nowhere_else() {
        assert!(which("sh").is_some());
        assert_eq!(which("a-missing-program"), None);
    }
}
