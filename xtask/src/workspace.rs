//! Paths of the workspace: source files, target directory and generated files.

use std::env;
use std::path::PathBuf;
use std::process::Command;

use anyhow::{Context as _, Result};

use crate::build::Profile;

/// The workspace of this xtask binary.
#[derive(Debug, Clone)]
pub struct Workspace {
    root: PathBuf,
    target: PathBuf,
    is_proxy_only: bool,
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
            ..Self::at(root)
        })
    }

    /// Returns the workspace of another checkout.
    pub fn at(root: PathBuf) -> Self {
        let target = root.join("target");
        Self {
            root,
            target,
            is_proxy_only: false,
        }
    }

    /// Returns the workspace for builds without the kernel program.
    pub fn proxy_only(&self) -> Self {
        Self {
            is_proxy_only: true,
            ..self.clone()
        }
    }

    /// Returns a directory for generated files: `kernels` (with the tools to boot them),
    /// `monitoring` (tools for HAProxy), `released` (builds of earlier commits), `package`,
    /// `bench` or `chaos`.
    pub fn output_directory(&self, name: &str) -> PathBuf {
        self.root.join("target").join(name)
    }

    /// Returns the path of a source file.
    pub fn source(&self, path: &str) -> PathBuf {
        self.root.join(path)
    }

    /// Returns the directory for the wire fuzzer's build, corpus and findings.
    pub fn fuzz_directory(&self) -> PathBuf {
        self.target.join("fuzz")
    }

    /// Returns the path of a built binary.
    pub fn binary(&self, profile: Profile, name: &str) -> PathBuf {
        self.build_directory(profile).join(name)
    }

    /// Returns cargo's output directory for a profile.
    pub fn build_directory(&self, profile: Profile) -> PathBuf {
        let directory = match profile {
            // Cargo's directory for the `dev` profile.
            Profile::Dev => "debug",
            Profile::Release => "release",
        };
        self.target.join(directory)
    }

    /// Returns a `cargo` command in the root of the workspace.
    pub fn cargo(&self, subcommand: &str) -> Command {
        let cargo = env::var_os("CARGO").unwrap_or_else(|| "cargo".into());
        let mut command = Command::new(cargo);
        command.current_dir(&self.root).arg(subcommand);
        command.env("CARGO_TARGET_DIR", &self.target);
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
