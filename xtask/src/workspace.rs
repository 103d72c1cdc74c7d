//! Paths of the workspace: source files, target directory and generated files.

use std::env;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context as _, Result};

use crate::architecture::Architecture;
use crate::build::Profile;
use crate::cross::{CrossCompiler, usual_rustc};

/// Let jemalloc and glibc use huge pages. The compiler then has far fewer page faults and TLB misses,
/// which are expensive in a virtual machine.
const HUGE_PAGES: [(&str, &str); 2] = [
    ("MALLOC_CONF", "thp:always,metadata_thp:always"),
    ("GLIBC_TUNABLES", "glibc.malloc.hugetlb=1"),
];

/// The workspace of this xtask binary.
#[derive(Debug, Clone)]
pub struct Workspace {
    root: PathBuf,
    target: PathBuf,
    /// True if the intermediate files are in `target`, whatever the user's `build.build-dir` is.
    is_isolated: bool,
    is_proxy_only: bool,
    /// `None` if the workspace builds for this machine.
    cross: Option<CrossCompiler>,
}

impl Workspace {
    /// Finds the workspace. When cargo runs xtask, it sets the path of xtask's manifest. If the
    /// binary is started without cargo, the path from compile time is used.
    pub fn locate() -> Result<Self> {
        let manifest = env::var_os("CARGO_MANIFEST_DIR")
            .map_or_else(|| PathBuf::from(env!("CARGO_MANIFEST_DIR")), PathBuf::from);
        let root = manifest
            .parent()
            .context("the manifest of xtask has no parent directory")?
            .to_owned();
        let target = match env::var_os("CARGO_TARGET_DIR") {
            // Cargo resolves a relative path against the working directory.
            Some(directory) => env::current_dir()?.join(directory),
            None => root.join("target"),
        };
        Ok(Self {
            target,
            is_isolated: false,
            ..Self::at(root)
        })
    }

    /// Returns the workspace of another checkout, which shares no compiled crate with this one.
    pub fn at(root: PathBuf) -> Self {
        let target = root.join("target");
        Self {
            root,
            target,
            is_isolated: true,
            is_proxy_only: false,
            cross: None,
        }
    }

    /// Returns the workspace for builds without the kernel program.
    pub fn proxy_only(&self) -> Self {
        Self {
            is_proxy_only: true,
            ..self.clone()
        }
    }

    /// Returns true if this workspace builds without the kernel program.
    pub fn is_proxy_only(&self) -> bool {
        self.is_proxy_only
    }

    /// Returns the workspace that builds for `architecture`. Installs a cross-compiler if this is
    /// not the architecture of this machine.
    pub fn for_architecture(&self, architecture: Architecture) -> Result<Self> {
        if architecture == Architecture::HOST {
            return Ok(self.clone());
        }
        Ok(Self {
            // The cross-compiler may be another version of Rust, which shares nothing with the
            // usual build.
            target: self.target.join(architecture.debian_name()).join("build"),
            cross: Some(CrossCompiler::install(self, architecture)?),
            ..self.clone()
        })
    }

    /// Returns the architecture that this workspace builds for.
    pub fn architecture(&self) -> Architecture {
        let cross = self.cross.as_ref();
        cross.map_or(Architecture::HOST, |cross| cross.architecture)
    }

    /// Returns a directory for generated files: `kernels` (with the tools to boot them),
    /// `monitoring` (tools for HAProxy), `herd7`, `released` (builds of earlier commits), `package`,
    /// `bench`, `chaos`, `book`, `book-tools`, or Debian's name of an architecture (packages for it).
    pub fn output_directory(&self, name: &str) -> PathBuf {
        self.root.join("target").join(name)
    }

    /// Returns the path of a source file.
    pub fn source(&self, path: &str) -> PathBuf {
        self.root.join(path)
    }

    /// Returns the directory for the build, the corpora and the findings of the coverage-guided fuzzers.
    pub fn fuzz_directory(&self) -> PathBuf {
        self.target.join("fuzz")
    }

    /// Returns the path of a built binary.
    pub fn binary(&self, profile: Profile, name: &str) -> PathBuf {
        self.program_directory(profile).join(name)
    }

    /// Returns the directory with the finished programs of a profile.
    pub fn program_directory(&self, profile: Profile) -> PathBuf {
        match &self.cross {
            Some(cross) => self.target.join(cross.architecture.rust_target()),
            None => self.target.clone(),
        }
        .join(profile.directory_name())
    }

    /// Returns cargo's target directory.
    pub fn target_directory(&self) -> &Path {
        &self.target
    }

    /// Returns a `rustc` command for the architecture of this workspace.
    pub fn rustc(&self) -> Command {
        let cross = self.cross.as_ref();
        cross.map_or_else(usual_rustc, CrossCompiler::rustc)
    }

    /// Returns a `cargo` command in the root of the workspace.
    pub fn cargo(&self, subcommand: &str) -> Command {
        let cargo = env::var_os("CARGO").unwrap_or_else(|| "cargo".into());
        let mut command = Command::new(cargo);
        command.current_dir(&self.root).arg(subcommand);
        command.env("CARGO_TARGET_DIR", &self.target);
        if self.is_isolated {
            command.env("CARGO_BUILD_BUILD_DIR", &self.target);
        }
        for (name, value) in HUGE_PAGES {
            command.env(name, env::var_os(name).unwrap_or_else(|| value.into()));
        }
        if let Some(cross) = &self.cross {
            cross.configure(&mut command);
        }
        if self.is_proxy_only {
            // With a feature, cargo keeps both builds, and they share all dependencies.
            command.args(["--features", "lb-userspace/proxy-only"]);
        }
        // Remove the environment variables that `cargo run -p xtask` has set. Otherwise, build
        // scripts would run again.
        for (name, _) in env::vars_os() {
            let is_from_xtask = name.to_str().is_some_and(|name| {
                name.starts_with("CARGO_PKG_") || name.starts_with("CARGO_MANIFEST_")
            });
            if is_from_xtask {
                command.env_remove(name);
            }
        }
        command
    }
}
