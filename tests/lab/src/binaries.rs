//! Finds the binaries of this project: `lb`, `raft-node` and `lab`, and the servers from
//! conda-forge.

use std::cell::Cell;
use std::env;
use std::ffi::OsString;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result, bail};

/// The directory in which `cargo xtask test servers` links the servers from conda-forge.
pub const CONDA_PROGRAMS: &str = "/opt/lb-test-servers/bin";

/// The same for `cargo xtask test versions`.
pub const OTHER_VERSIONS: &str = "/opt/lb-test-servers/versions/bin";

thread_local! {
    /// If a test sets this, its servers come from [`OTHER_VERSIONS`].
    pub static USES_OTHER_VERSIONS: Cell<bool> = const { Cell::new(false) };
}

/// Names the directory with the binaries of this workspace. `cargo xtask test` sets it, because cargo
/// may keep the test binaries anywhere.
pub const DIRECTORY_VARIABLE: &str = "LB_BIN_DIR";

/// Returns the path of a binary of this workspace. Without [`DIRECTORY_VARIABLE`], searches beside the
/// running executable, and for a plain `cargo test`, in the directory of its profile.
pub fn find(name: &str) -> Result<PathBuf> {
    let directories = match env::var_os(DIRECTORY_VARIABLE) {
        Some(directory) => vec![directory.into()],
        None => directories_near(&env::current_exe()?),
    };
    for directory in &directories {
        let candidate = directory.join(name);
        if candidate.is_file() {
            return Ok(candidate);
        }
    }
    bail!(
        "binary `{name}` not found in {directories:?}; use `cargo xtask`, or set {DIRECTORY_VARIABLE}"
    )
}

fn directories_near(executable: &Path) -> Vec<PathBuf> {
    let is_profile = |path: &&Path| path.ends_with("debug") || path.ends_with("release");
    let directories = [executable.parent(), executable.ancestors().find(is_profile)];
    directories
        .into_iter()
        .flatten()
        .map(PathBuf::from)
        .collect()
}

/// Returns the `PATH` of this process, with the directory of the project's binaries first, and
/// then [`CONDA_PROGRAMS`]. This order matters, because Debian's MariaDB also has a `mysqld`.
pub fn search_path() -> Result<OsString> {
    let lb_path = find("lb")?;
    let lb_directory = lb_path.parent().context("a binary has a directory")?;
    let old_path = env::var_os("PATH").unwrap_or_default();
    let directories = [lb_directory.to_owned()]
        .into_iter()
        .chain(USES_OTHER_VERSIONS.get().then(|| OTHER_VERSIONS.into()))
        .chain([CONDA_PROGRAMS.into()])
        .chain(env::split_paths(&old_path));
    Ok(env::join_paths(directories)?)
}

#[test]
fn a_test_finds_the_programs_at_any_depth() {
    for test in ["/t/debug/deps/it-1", "/t/debug/build/lb-tests/1/out/it-1"] {
        assert!(directories_near(Path::new(test)).contains(&"/t/debug".into()));
    }
}
