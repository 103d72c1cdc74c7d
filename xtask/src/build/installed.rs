//! `target/release/lb`, the program of `cargo xtask run --interface`: cargo's optimized build, or a
//! copy of the quick build. The tests replace `target/debug/lb`, but not this file.
//!
//! Cargo lists the sources of its program in `lb.d`. The copy has no such file.

use std::path::{Path, PathBuf};
use std::time::SystemTime;
use std::{fs, io};

use anyhow::{Context as _, Result};

use super::Profile;
use crate::workspace::Workspace;

/// What is at [`path`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum State {
    /// Nothing, or a copy of the quick build.
    NotOptimized,
    /// The optimized build of other sources.
    Outdated,
    /// The optimized build of the current sources.
    Optimized,
}

/// Returns the path of the program.
pub fn path(workspace: &Workspace) -> PathBuf {
    workspace.binary(Profile::Release, "lb")
}

fn source_list(workspace: &Workspace) -> PathBuf {
    path(workspace).with_extension("d")
}

/// Compares the program with its sources. Cargo could only do that by compiling, for minutes.
pub fn inspect(workspace: &Workspace) -> State {
    let list = fs::read_to_string(source_list(workspace));
    let (Ok(list), Ok(built)) = (list, last_change(&path(workspace))) else {
        return State::NotOptimized;
    };
    let sources = parse_sources(&list);
    // The program may have been built before the eBPF toolchain was installed.
    let has_kernel_program = sources.iter().any(|source| source.ends_with("lb-ebpf/src"));
    if !has_kernel_program && !workspace.is_proxy_only() {
        return State::Outdated;
    }
    let is_unchanged =
        |source: &String| last_change(&workspace.source(source)).is_ok_and(|time| time <= built);
    if sources.iter().all(is_unchanged) {
        State::Optimized
    } else {
        State::Outdated
    }
}

/// Returns the sources in a rule for `make`: `PROGRAM: SOURCE…`, with a backslash before each space
/// in a path.
fn parse_sources(rule: &str) -> Vec<String> {
    let rule = rule.trim_end().replace("\\ ", "\0");
    let sources = rule.split(' ').skip(1);
    sources.map(|source| source.replace('\0', " ")).collect()
}

/// Returns the time of the last change of a file, or of anything in a directory.
fn last_change(path: &Path) -> io::Result<SystemTime> {
    let metadata = fs::metadata(path)?;
    let mut time = metadata.modified()?;
    if metadata.is_dir() {
        for entry in fs::read_dir(path)? {
            time = time.max(last_change(&entry?.path())?);
        }
    }
    Ok(time)
}

/// Replaces the program with the quick build. Cargo keeps its own link to an optimized program, and
/// restores it in the next release build.
pub fn copy_quick_build(workspace: &Workspace) -> Result<()> {
    let program = path(workspace);
    let replace = || {
        fs::create_dir_all(workspace.program_directory(Profile::Release))?;
        let list = source_list(workspace);
        if list.exists() {
            fs::remove_file(list)?;
        }
        // A rename also replaces a program that is running.
        let copy = program.with_extension("new");
        fs::copy(workspace.binary(Profile::Dev, "lb"), &copy)?;
        fs::rename(&copy, &program)
    };
    replace().with_context(|| format!("cannot write {}", program.display()))
}
