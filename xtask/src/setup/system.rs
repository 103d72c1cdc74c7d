//! Installs packages of the distribution.

use std::process::Command;

use anyhow::{Context as _, Result, ensure};
use lb_toolchain::which;

use crate::consent;
use crate::privileges::Privileges;
use crate::step::{run, step};

/// A package manager.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Manager {
    Apt,
    Dnf,
}

impl Manager {
    /// Returns the package manager of this machine, if xtask knows it.
    pub fn find() -> Option<Self> {
        let mut all = [Self::Apt, Self::Dnf].into_iter();
        all.find(|manager| which(manager.program()).is_some())
    }

    fn program(self) -> &'static str {
        match self {
            Self::Apt => "apt-get",
            Self::Dnf => "dnf",
        }
    }

    /// Returns this manager's package with `program`, which Debian has in `package`.
    pub fn package_of<'a>(self, program: &str, package: &'a str) -> &'a str {
        match (self, package) {
            (Self::Dnf, "iproute2") if program == "tc" => "iproute-tc",
            (Self::Dnf, "iproute2") => "iproute",
            (Self::Dnf, "procps") => "procps-ng",
            (Self::Dnf, "g++") => "gcc-c++",
            (Self::Dnf, "etcd-server" | "etcd-client") => "etcd",
            (Self::Dnf, "libnginx-mod-stream") => "nginx-mod-stream",
            _ => package,
        }
    }

    /// Installs `packages`, if the user agrees.
    pub fn install(self, packages: &[&str]) -> Result<()> {
        let (program, names) = (self.program(), packages.join(" "));
        ensure!(
            which(program).is_some(),
            "these packages are missing, and so is {program}: {names}"
        );
        let agrees = consent::ask(&format!("Install {names} with {program}?"));
        let privileges = agrees.then(Privileges::for_installing).flatten();
        let privileges = privileges.with_context(|| {
            format!("packages are missing; as root, run: {program} install {names}")
        })?;
        let mut command;
        match self {
            Self::Apt => {
                update_package_lists()?;
                command = apt();
                // Only the user may remove a package that conflicts with a new one.
                command.args(["install", "-qq", "--no-install-recommends", "--no-remove"])
            }
            Self::Dnf => {
                command = Command::new(program);
                command.args(["install", "--setopt=install_weak_deps=False"])
            }
        };
        command.arg("-y").args(packages);
        step(format!("installing the packages {names}"), || {
            run(&mut privileges.apply(command))
        })
    }
}

/// Returns an `apt-get` command that asks no questions and waits for other running instances.
pub fn apt() -> Command {
    let mut command = Command::new("apt-get");
    command.env("DEBIAN_FRONTEND", "noninteractive");
    command.args(["-o", "DPkg::Lock::Timeout=300"]);
    command
}

/// Downloads the lists of Debian packages.
pub fn update_package_lists() -> Result<()> {
    let privileges = Privileges::for_installing().context("as root, run: apt-get update")?;
    let mut update = apt();
    update.args(["update", "-qq"]);
    step("updating the package lists", || {
        run(&mut privileges.apply(update))
    })
}
