//! Installs programs from PyPI below `target`, for machines on which they are not available as
//! system packages.

use std::path::Path;
use std::process::Command;

use anyhow::{Context as _, Result};
use lb_toolchain::which;

use crate::step::{run as run_command, step};

/// Installs a `package`, such as `ziglang==0.17.1`, with its dependencies in `directory`.
pub fn install(package: &str, directory: &Path) -> Result<()> {
    let python = which("python3").with_context(|| format!("python3 is needed for {package}"))?;
    step(format!("installing {package}"), || {
        let mut pip = Command::new(python);
        pip.args(["-m", "pip", "install", "--quiet", "--upgrade"]);
        pip.arg("--disable-pip-version-check");
        // Before 22.1, pip rejects this setting as an option, but ignores the variable.
        pip.env("PIP_ROOT_USER_ACTION", "ignore");
        // Compiling all modules takes longer than the tests that import a few of them.
        pip.arg("--no-compile");
        pip.arg("--target").arg(directory).arg(package);
        run_command(&mut pip).context("on Debian, pip is in the package python3-pip")
    })
}
