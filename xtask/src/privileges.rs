//! Gets privileges for single commands, through `sudo`. All builds run as the user.

#[path = "../../tests/lab/src/capabilities.rs"]
mod capabilities;

use std::ffi::{OsStr, OsString};
use std::os::unix::fs::MetadataExt as _;
use std::process::Command;
use std::sync::OnceLock;
use std::{env, fs};

use anyhow::{Result, anyhow};
use lb_toolchain::{output_of, search_path_variable, which};

use self::capabilities::{Capabilities, FOR_LAB};
use crate::consent;

/// What privileges are needed for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Need {
    /// `lb` on an interface of this host.
    Balancer,
    /// The demo, tests and benchmarks.
    Lab,
}

impl Need {
    /// Returns a capability that `set` lacks.
    fn missing_in(self, set: Capabilities) -> Option<&'static str> {
        let (network, bpf, admin) = (&FOR_LAB[..2], &FOR_LAB[2..4], &FOR_LAB[4..5]);
        match self {
            // CAP_SYS_ADMIN includes both capabilities for eBPF.
            Self::Balancer => set.lacks(network).or(set.lacks(admin).and(set.lacks(bpf))),
            Self::Lab => set.lacks(FOR_LAB),
        }
    }

    fn action(self) -> &'static str {
        match self {
            Self::Balancer => "load eBPF programs",
            Self::Lab => "load eBPF programs and create network namespaces",
        }
    }
}

/// How a command gets its privileges.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Privileges {
    /// It gets those of this process.
    Own,
    Sudo,
}

impl Privileges {
    /// Returns a way to get the capabilities for `need`.
    ///
    /// # Errors
    /// What is missing, and how to get it.
    pub fn get(need: Need) -> Result<Self> {
        let (own, limit) = (Capabilities::effective(), Capabilities::read("CapBnd:"));
        Self::select(need, own, limit, || can_use_sudo(need.action()))
    }

    fn select(
        need: Need,
        own: Capabilities,
        limit: Capabilities,
        can_use_sudo: impl FnOnce() -> bool,
    ) -> Result<Self> {
        let (capability, fix) = match (need.missing_in(own), need.missing_in(limit)) {
            (None, _) => return Ok(Self::Own),
            (_, Some(capability)) => (capability, "use the host, or a privileged container"),
            _ if can_use_sudo() => return Ok(Self::Sudo),
            (Some(capability), None) => (capability, "allow sudo, or run this as root"),
        };
        Err(anyhow!(
            "cannot {} without {capability}; {fix}",
            need.action()
        ))
    }

    /// Returns a way to write the system's files, which belong to root.
    pub fn for_installing() -> Option<Self> {
        match is_root() {
            true => Some(Self::Own),
            false => can_use_sudo("install packages").then_some(Self::Sudo),
        }
    }

    /// Returns `command` with these privileges. Redirect its input and output afterwards.
    pub fn apply(self, command: Command) -> Command {
        if self == Self::Own {
            return command;
        }
        // A configuration can read secrets from the environment, and sudo logs its arguments. So
        // only the command's own variables become arguments, with those that sudo replaces.
        let mut sudo = Command::new("sudo");
        sudo.args([keep_environment(), "env"]);
        let (path, home) = (search_path_variable(), env::var_os("HOME"));
        let replaced = [("PATH", Some(&*path)), ("HOME", home.as_deref())];
        let replaced = replaced.map(|(name, value)| (OsStr::new(name), value));
        for (name, value) in replaced.into_iter().chain(command.get_envs()) {
            match value {
                Some(value) => sudo.arg([name, value].join(OsStr::new("="))),
                None => sudo.env_remove(name),
            };
        }
        sudo.arg(command.get_program()).args(command.get_args());
        sudo
    }

    /// Returns what the user types before a command to get these privileges.
    pub fn prefix(self) -> &'static str {
        match self {
            Self::Own => "",
            Self::Sudo => "sudo ",
        }
    }
}

/// Returns the option with which the installed sudo keeps the environment.
fn keep_environment() -> &'static str {
    static OPTION: OnceLock<String> = OnceLock::new();
    OPTION.get_or_init(|| {
        let output = Command::new("sudo").arg("--version").output();
        let version = output
            .map(|it| [it.stdout, it.stderr].concat())
            .unwrap_or_default();
        let names = env::vars_os().map(|(name, _)| name);
        environment_option(&String::from_utf8_lossy(&version), names)
    })
}

/// Returns the option that keeps these variables. sudo-rs ignores `-E`, and needs their names. The
/// original sudo must not get the names, because it would log the values.
fn environment_option(version: &str, names: impl Iterator<Item = OsString>) -> String {
    if !version.contains("sudo-rs") {
        return "-E".to_owned();
    }
    let is_set_by_sudo =
        |name: &str| name.starts_with("SUDO_") || ["USER", "LOGNAME"].contains(&name);
    let names = names.filter_map(|name| name.into_string().ok());
    let names: Vec<String> = names.filter(|name| !is_set_by_sudo(name)).collect();
    format!("--preserve-env={}", names.join(","))
}

/// Returns true if the user agrees and sudo works. Asks only once.
fn can_use_sudo(action: &str) -> bool {
    static ANSWER: OnceLock<bool> = OnceLock::new();
    *ANSWER.get_or_init(|| {
        let mut sudo = Command::new("sudo");
        sudo.args((!consent::is_interactive()).then_some("-n"));
        which("sudo").is_some()
            && consent::ask(&format!("Use sudo to {action}?"))
            && output_of(sudo.args([keep_environment(), "true"])).is_some()
    })
}

/// Returns true if the effective user is root. The effective user is the owner of the process's
/// directory in `/proc`.
pub fn is_root() -> bool {
    fs::metadata("/proc/self").is_ok_and(|metadata| metadata.uid() == 0)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::step::command_line;

    #[test]
    fn sudo_is_only_tried_if_it_can_add_what_is_missing() {
        let (none, docker, all) = (0, 0xa804_25fb, u64::MAX);
        let (for_bpf, admin) = (3 << 12 | 3 << 38, 3 << 12 | 1 << 21);
        for (need, own, limit, sudo, expected) in [
            (Need::Lab, all, all, None, Some(Privileges::Own)),
            (Need::Lab, none, all, Some(true), Some(Privileges::Sudo)),
            (Need::Lab, none, all, Some(false), None),
            (Need::Lab, docker, docker, None, None),
            (Need::Lab, for_bpf, for_bpf, None, None),
            (Need::Balancer, for_bpf, all, None, Some(Privileges::Own)),
            (Need::Balancer, admin, all, None, Some(Privileges::Own)),
            (Need::Balancer, none, docker | 3 << 12, None, None),
        ] {
            let (own, limit) = (Capabilities(own), Capabilities(limit));
            let selected = Privileges::select(need, own, limit, || sudo.expect("no question"));
            assert_eq!(selected.ok(), expected, "{need:?} {own:x?} {limit:x?}");
        }
    }

    #[test]
    fn only_sudo_rs_gets_the_names_of_the_variables() {
        let names = || {
            ["CI", "SUDO_UID", "PASSWORD"]
                .map(OsString::from)
                .into_iter()
        };
        assert_eq!(environment_option("Sudo version 1.9.13p3", names()), "-E");
        assert_eq!(
            environment_option("sudo-rs 0.2.8", names()),
            "--preserve-env=CI,PASSWORD"
        );
    }

    #[test]
    fn a_command_keeps_its_arguments_and_variables_under_sudo() {
        let mut command = Command::new("/a/lab");
        command.arg("tour").env("A", "b");
        let line = command_line(&Privileges::Sudo.apply(command));
        let start = format!("sudo {} env PATH=", keep_environment());
        assert!(line.starts_with(&start) && line.ends_with(" A=b /a/lab tour"));
    }
}
