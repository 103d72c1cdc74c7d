//! A clean Debian on which the tests install the packages of `lb`, and further packages for it.

use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use anyhow::Result;
use lb_toolchain::{search_path_variable, which};

use crate::packages::recreate_directory;
use crate::privileges::Privileges;
use crate::setup::apt;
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
    bootstrap(&directory(workspace), TEST_DEBIAN.1, "systemd-sysv,ufw")
}

/// Installs the Debian of a new user, who has only a C compiler, git and sudo.
pub fn install_for_newcomer(workspace: &Workspace) -> Result<()> {
    let root = workspace.output_directory("package").join("debian-13");
    bootstrap(&root, "trixie", "gcc,libc6-dev,git,sudo")
}

/// Installs a minimal Debian with `packages` in `root`; no-op if that exists.
fn bootstrap(root: &Path, release: &str, packages: &str) -> Result<()> {
    if root.exists() {
        return Ok(());
    }
    let Some(privileges) = which("debootstrap").and_then(|_| Privileges::for_installing()) else {
        eprintln!(
            "xtask: cannot install a clean Debian without root and debootstrap; its tests will fail"
        );
        return Ok(());
    };
    step(format!("installing a clean Debian {release}"), || {
        // Rename the directory last, so that an existing directory is always complete.
        let new_root = root.with_extension("new");
        let mut remove = Command::new("rm");
        remove.args(["-rf", "--one-file-system"]).arg(&new_root);
        run(&mut privileges.apply(remove))?;
        fs::create_dir_all(&new_root)?;
        let mut command = Command::new("debootstrap");
        command.env("PATH", search_path_variable());
        command.args([
            "--variant=minbase",
            &format!("--include={packages}"),
            release,
        ]);
        command.arg(&new_root);
        run(privileges.apply(command).stdout(Stdio::null()))?;
        Ok(fs::rename(&new_root, root)?)
    })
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
