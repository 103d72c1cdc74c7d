//! Keeps the user's environment variables and umask from changing what the programs of a lab do.

use std::env;
use std::ffi::OsString;
use std::process::Command;

use rustix::fs::Mode;
use rustix::process::umask;

/// Lets all users read what this process creates, because the agent and some servers are not root.
pub(crate) fn set_umask() {
    umask(Mode::from_raw_mode(0o022));
}

/// Gives `command` no proxy, and the locale `C.UTF-8`. Variables that the command sets stay.
pub fn isolate(command: &mut Command) -> &mut Command {
    let own: Vec<OsString> = command.get_envs().map(|(name, _)| name.into()).collect();
    for (name, _) in env::vars_os() {
        if disturbs_programs(&name.to_string_lossy()) && !own.contains(&name) {
            command.env_remove(name);
        }
    }
    if !own.contains(&"LANG".into()) {
        command.env("LANG", "C.UTF-8");
    }
    command
}

fn disturbs_programs(name: &str) -> bool {
    // A lab has no route to the user's proxy.
    let is_proxy = name.to_lowercase().ends_with("_proxy");
    let is_locale = name.starts_with("LC_") || name == "LANGUAGE";
    is_proxy || is_locale
}
