//! Unpacks Debian packages into a directory, without installing them. This needs no root, starts no
//! services, and causes no conflicts with installed packages.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context as _, Result, ensure};
use lb_toolchain::{output_of, which};

use crate::setup::{apt, is_root, update_package_lists};
use crate::step::run;

/// Calls `fetch`. If it fails, updates the package lists and tries again, because Debian may have
/// replaced packages in the old lists.
pub fn retry_with_new_package_lists<T>(fetch: impl Fn() -> Result<T>) -> Result<T> {
    ensure!(
        which("apt-get").is_some(),
        "apt-get is needed to download Debian packages"
    );
    let result = fetch();
    if result.is_ok() || !is_root() {
        return result.context("if the package lists are outdated, run: sudo apt-get update");
    }
    update_package_lists()?;
    fetch()
}

/// Downloads packages to `directory`, which is emptied first.
pub fn download(packages: &[&str], directory: &Path) -> Result<Vec<PathBuf>> {
    recreate_directory(directory)?;
    // Download as root, because apt's own user may have no write access to the directory.
    let mut command = apt();
    command.args(["-qq", "-o", "APT::Sandbox::User=root", "download"]);
    run(command.args(packages).current_dir(directory))?;
    let files = fs::read_dir(directory)?;
    files.map(|file| Ok(file?.path())).collect()
}

/// Unpacks packages and all dependencies that are not installed on this machine.
pub fn unpack_with_dependencies(packages: &[&str], root: &Path) -> Result<()> {
    let mut simulation = apt();
    simulation.args(["install", "-s", "--no-install-recommends"]);
    let plan = output_of(simulation.args(packages));
    let plan = plan.with_context(|| format!("apt-get cannot install {}", packages.join(" ")))?;
    let needed_packages = plan.lines().filter_map(|line| line.strip_prefix("Inst "));
    let needed_packages: Vec<&str> = needed_packages
        .filter_map(|line| line.split(' ').next())
        .collect();
    let downloads = root.with_file_name("downloads");
    for file in download(&needed_packages, &downloads)? {
        run(Command::new("dpkg-deb").arg("-x").arg(file).arg(root))?;
    }
    fs::remove_dir_all(downloads)?;
    Ok(())
}

/// Creates an empty directory, and deletes an existing one first.
pub fn recreate_directory(directory: &Path) -> Result<()> {
    if directory.exists() {
        fs::remove_dir_all(directory)?;
    }
    fs::create_dir_all(directory)?;
    Ok(())
}
