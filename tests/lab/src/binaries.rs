//! Finds the binaries of this project: `lb`, `raft-node` and `lab`, and the servers from
//! conda-forge.

use std::cell::Cell;
use std::env;
use std::ffi::OsString;
use std::path::PathBuf;

use anyhow::{Context as _, Result, bail};

/// The directory in which `cargo xtask test servers` links the servers from conda-forge.
pub const CONDA_PROGRAMS: &str = "/opt/lb-test-servers/bin";

/// The same for `cargo xtask test versions`.
pub const OTHER_VERSIONS: &str = "/opt/lb-test-servers/versions/bin";

thread_local! {
    /// If a test sets this, its servers come from [`OTHER_VERSIONS`].
    pub static USES_OTHER_VERSIONS: Cell<bool> = const { Cell::new(false) };
}

/// Returns the path of a binary of this workspace. Searches in `LB_BIN_DIR` if it is set, otherwise
/// in the directory of the running executable and in its parent, because test binaries are in
/// `target/debug/deps`.
pub fn find(name: &str) -> Result<PathBuf> {
    let directories: Vec<PathBuf> = match env::var_os("LB_BIN_DIR") {
        Some(directory) => vec![directory.into()],
        None => {
            let executable = env::current_exe()?;
            executable
                .ancestors()
                .skip(1)
                .take(2)
                .map(PathBuf::from)
                .collect()
        }
    };
    for directory in &directories {
        let candidate = directory.join(name);
        if candidate.is_file() {
            return Ok(candidate);
        }
    }
    bail!("binary `{name}` not found in {directories:?}; run: cargo xtask build")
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
