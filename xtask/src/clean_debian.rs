//! A clean Debian on which the tests install the packages of `lb`, and further packages for it.

use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use anyhow::Result;
use lb_toolchain::which;

use crate::packages::recreate_directory;
use crate::setup::{apt, is_root};
use crate::step::{run, step};
use crate::workspace::Workspace;

/// The clean Debian installation for the tests: the name of its directory, and its release.
const TEST_DEBIAN: (&str, &str) = ("debian-12", "bookworm");

/// Returns the directory of the clean Debian.
fn directory(workspace: &Workspace) -> PathBuf {
    workspace.output_directory("package").join(TEST_DEBIAN.0)
}

/// Installs the clean Debian on which the tests install the package. It has ufw, which is off, because
/// an emulated processor would need minutes to install Python.
pub fn install(workspace: &Workspace) -> Result<()> {
    let root = directory(workspace);
    if root.exists() {
        return Ok(());
    }
    let debootstrap = which("debootstrap").filter(|_| is_root());
    let Some(debootstrap) = debootstrap else {
        eprintln!(
            "xtask: cannot install a clean Debian without root and debootstrap; the package tests will fail"
        );
        return Ok(());
    };
    step(
        format!("installing a clean Debian {}", TEST_DEBIAN.1),
        || {
            // Rename the directory last, so that an existing directory is always complete.
            let new_root = root.with_extension("new");
            if new_root.exists() {
                fs::remove_dir_all(&new_root)?;
            }
            let mut command = Command::new(debootstrap);
            command.args([
                "--variant=minbase",
                "--include=systemd-sysv,ufw",
                TEST_DEBIAN.1,
            ]);
            run(command.arg(&new_root).stdout(Stdio::null()))?;
            Ok(fs::rename(&new_root, &root)?)
        },
    )
}

/// Creates an apt repository in `target/package/NAME`, with `packages` and those of their
/// dependencies that the clean Debian lacks. No-op without the clean Debian.
pub fn create_mirror(workspace: &Workspace, name: &str, packages: &[&str]) -> Result<()> {
    let debian = directory(workspace);
    let mirror = debian.with_file_name(name);
    if mirror.exists() || !debian.exists() {
        return Ok(());
    }
    step(format!("downloading {}", packages.join(" ")), || {
        let state = mirror.with_extension("new");
        recreate_directory(&state)?;
        for directory in ["lists/partial", "archives/partial", "sources"] {
            fs::create_dir_all(state.join(directory))?;
        }
        run(apt_for(&debian, &state).arg("update"))?;
        let mut download = apt_for(&debian, &state);
        download.args(["install", "--download-only", "--no-install-recommends"]);
        run(download.args(packages))?;
        let archives = state.join("archives");
        let mut scan = Command::new("dpkg-scanpackages");
        scan.arg(".").current_dir(&archives).stderr(Stdio::null());
        run(scan.stdout(File::create(archives.join("Packages"))?))?;
        // Rename the directory last, so that it is always complete.
        fs::rename(archives, &mirror)?;
        Ok(fs::remove_dir_all(state)?)
    })
}

/// Returns an `apt-get` that reads the sources and installed packages of `debian`, and only writes
/// to `state`.
fn apt_for(debian: &Path, state: &Path) -> Command {
    let mut command = apt();
    // Download as root, because apt's own user may have no write access to the directory.
    command.args(["-qq", "-o", "APT::Sandbox::User=root"]);
    for (option, path) in [
        ("Etc::SourceList", debian.join("etc/apt/sources.list")),
        ("Etc::SourceParts", state.join("sources")),
        ("State::status", debian.join("var/lib/dpkg/status")),
        ("State::Lists", state.join("lists")),
        ("Cache", state.to_owned()),
    ] {
        command.arg(format!("-oDir::{option}={}", path.display()));
    }
    command
}
