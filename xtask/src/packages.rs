//! Unpacks Debian packages into a directory, without installing them. This needs no root, starts no
//! services, and causes no conflicts with installed packages.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context as _, Result, ensure};
use lb_toolchain::{output_of, which};

use crate::architecture::Architecture;
use crate::privileges::is_root;
use crate::setup::{apt, update_package_lists};
use crate::step::{run, step};
use crate::workspace::Workspace;

/// The keys with which Debian signs its releases.
const KEYRING: &str = "/usr/share/keyrings/debian-archive-keyring.gpg";

/// The packages of one architecture.
#[derive(Debug, Clone)]
pub struct Repository {
    pub architecture: Architecture,
    /// The directory with separate package lists, in which no package counts as installed. `None`
    /// for the lists of this machine.
    state: Option<PathBuf>,
    /// The only list of sources. `None` for the sources of this machine.
    sources: Option<PathBuf>,
    /// The release whose packages are preferred. With it, the installed packages count.
    preferred: Option<String>,
}

impl Repository {
    /// The packages for this machine.
    pub const HOST: Self = Self {
        architecture: Architecture::HOST,
        state: None,
        sources: None,
        preferred: None,
    };

    /// Returns the packages of `architecture`, with the lists of this machine if they have them.
    pub fn of(workspace: &Workspace, architecture: Architecture) -> Self {
        match architecture == Architecture::HOST {
            true => Self::HOST,
            false => Self::separate(workspace, architecture),
        }
    }

    /// Returns the packages for an empty system. dpkg on this machine gets no further architecture.
    pub fn separate(workspace: &Workspace, architecture: Architecture) -> Self {
        let directory = workspace.output_directory(architecture.debian_name());
        Self {
            architecture,
            state: Some(directory.join("apt")),
            sources: None,
            preferred: None,
        }
    }

    /// Returns the packages of another release of Debian, from the mirror that this machine uses.
    /// Downloads their lists to `state`. The lists and the sources of this machine do not change.
    pub fn of_release(release: &str, state: &Path) -> Result<Self> {
        Self::of_releases(&[release], None, state)
    }

    /// Like [`Self::of_release`], for this machine's release with its backports.
    pub fn with_backports(state: &Path) -> Result<Self> {
        let system = fs::read_to_string("/etc/os-release")?;
        let mut lines = system.lines();
        let release = lines.find_map(|line| line.strip_prefix("VERSION_CODENAME="));
        let release = release.context("/etc/os-release names no release")?;
        let backports = format!("{release}-backports");
        Self::of_releases(&[release, &backports], Some(backports.clone()), state)
    }

    fn of_releases(releases: &[&str], preferred: Option<String>, state: &Path) -> Result<Self> {
        let mirror = Self::HOST.with_lists(|| {
            let mut targets = apt();
            targets.args(["indextargets", "--format", "$(REPO_URI)", "Label: Debian"]);
            let mirrors = output_of(&mut targets).unwrap_or_default();
            let mirror = mirrors.lines().next().map(str::to_owned);
            mirror.context("apt has no mirror of Debian")
        })?;
        let sources = state.join("sources.list");
        fs::create_dir_all(state)?;
        let line = |release| format!("deb [signed-by={KEYRING}] {mirror} {release} main\n");
        fs::write(&sources, releases.iter().map(line).collect::<String>())?;

        let repository = Self {
            architecture: Architecture::HOST,
            state: Some(state.to_owned()),
            sources: Some(sources),
            preferred,
        };
        repository.update_separate_lists(state)?;
        Ok(repository)
    }

    /// Calls `fetch`. If it fails, updates the package lists and tries again, because Debian may
    /// have replaced packages in the old lists.
    pub fn with_lists<T>(&self, fetch: impl Fn() -> Result<T>) -> Result<T> {
        ensure!(
            which("apt-get").is_some(),
            "apt-get is needed to download Debian packages"
        );
        if let Some(state) = &self.state {
            if state.exists()
                && let Ok(fetched) = fetch()
            {
                return Ok(fetched);
            }
            self.update_separate_lists(state)?;
            return fetch();
        }
        let result = fetch();
        if result.is_ok() || !is_root() {
            return result.context("if the package lists are outdated, run: sudo apt-get update");
        }
        update_package_lists()?;
        fetch()
    }

    fn update_separate_lists(&self, state: &Path) -> Result<()> {
        for directory in ["lists/partial", "cache/archives/partial"] {
            fs::create_dir_all(state.join(directory))?;
        }
        fs::write(state.join("status"), "")?;
        let name = self.architecture.debian_name();
        step(format!("updating the package lists for {name}"), || {
            run(self.apt_get().args(["-qq", "update"]))
        })
    }

    /// Returns an `apt-get` command for these packages.
    pub fn apt_get(&self) -> Command {
        let mut command = apt();
        // Download as root, because apt's own user may have no write access to the directory.
        command
            .arg("-oAPT::Sandbox::User=root")
            .args(self.options());
        command
    }

    /// Returns the names of the packages that match a regular expression.
    pub fn search(&self, pattern: &str) -> Result<Vec<String>> {
        let mut command = Command::new("apt-cache");
        command.args(self.options());
        let found = output_of(command.args(["search", "--names-only", pattern]));
        let found = found.context("apt-cache failed")?;
        let names = found.lines().filter_map(|line| line.split(' ').next());
        Ok(names.map(str::to_owned).collect())
    }

    fn options(&self) -> Vec<String> {
        let Some(state) = &self.state else {
            return Vec::new();
        };
        let (state, name) = (state.display(), self.architecture.debian_name());
        let mut options = vec![
            format!("-oDir::State::Lists={state}/lists"),
            match &self.preferred {
                Some(release) => format!("-oAPT::Default-Release={release}"),
                None => format!("-oDir::State::status={state}/status"),
            },
            format!("-oDir::Cache={state}/cache"),
            format!("-oAPT::Architecture={name}"),
            format!("-oAPT::Architectures={name}"),
        ];
        if let Some(sources) = &self.sources {
            options.push(format!("-oDir::Etc::SourceList={}", sources.display()));
            options.push("-oDir::Etc::SourceParts=-".to_owned());
        }
        options
    }

    /// Downloads packages to `directory`, which is emptied first.
    pub fn download(&self, packages: &[&str], directory: &Path) -> Result<Vec<PathBuf>> {
        recreate_directory(directory)?;
        let mut command = self.apt_get();
        command.args(["-qq", "download"]);
        run(command.args(packages).current_dir(directory))?;
        let files = fs::read_dir(directory)?;
        files.map(|file| Ok(file?.path())).collect()
    }

    /// Unpacks packages and all dependencies that are not installed.
    pub fn unpack_with_dependencies(&self, packages: &[&str], root: &Path) -> Result<()> {
        let mut simulation = self.apt_get();
        simulation.args(["install", "-s", "--no-install-recommends"]);
        let plan = output_of(simulation.args(packages));
        let plan =
            plan.with_context(|| format!("apt-get cannot install {}", packages.join(" ")))?;
        let needed = plan.lines().filter_map(|line| line.strip_prefix("Inst "));
        let needed: Vec<&str> = needed.filter_map(|line| line.split(' ').next()).collect();
        let downloads = root.with_file_name("downloads");
        unpack(&self.download(&needed, &downloads)?, root)?;
        Ok(fs::remove_dir_all(downloads)?)
    }
}

/// Calls [`Repository::with_lists`] for this machine.
pub fn retry_with_new_package_lists<T>(fetch: impl Fn() -> Result<T>) -> Result<T> {
    Repository::HOST.with_lists(fetch)
}

/// Calls [`Repository::unpack_with_dependencies`] for this machine.
pub fn unpack_with_dependencies(packages: &[&str], root: &Path) -> Result<()> {
    Repository::HOST.unpack_with_dependencies(packages, root)
}

/// Unpacks the files of packages into `root`.
pub fn unpack(packages: &[PathBuf], root: &Path) -> Result<()> {
    for package in packages {
        run(Command::new("dpkg-deb").arg("-x").arg(package).arg(root))?;
    }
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
