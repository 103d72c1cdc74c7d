//! The `lb` of `cargo xtask run --interface`: as fast as that of the packages, for about the CPU
//! time of the tour.
//!
//! Cargo shares nothing between two profiles, so a release build would compile every dependency
//! again. This build changes the profile of the lab for the agent's crates instead.

use std::fs;
use std::path::PathBuf;

use anyhow::{Context as _, Result};

use super::{Binaries, Profile, WHOLE_WORKSPACE};
use crate::workspace::Workspace;

/// Each `opt-level` of this build, with its crates. `Cargo.toml` has lower levels for the lab.
const OPT_LEVELS: [(&str, &[&str]); 3] = [
    // The paths of packets, connections and checks.
    (
        "3",
        &[
            "lb-checks",
            "lb-common",
            "lb-engine",
            "lb-kernel",
            "lb-shell",
        ],
    ),
    // The rest of the agent. This level compiles a third faster.
    (
        "'s'",
        &[
            "hickory-net",
            "hickory-proto",
            "hickory-resolver",
            "lb-api",
            "lb-config",
            "lb-host",
            "mysql_common",
            "netlink-packet-route",
            "num-bigint",
            "rtnetlink",
            "rustls",
            "tracing-subscriber",
            "x509-parser",
        ],
    ),
    // Without optimization, the command line is so large that the agent needs more memory.
    (
        "'z'",
        &["clap_builder", "clap_complete", "lb-import", "lb-userspace"],
    ),
];

/// The number of codegen units of `lb-shell`, which is the largest crate and starts last. With one
/// unit, the other CPUs would be idle. All other crates have one, which needs the least CPU time.
const SHELL_UNITS: u32 = 4;

/// Turns off the checks that only tests need.
const WITHOUT_ASSERTIONS: [&str; 3] = [
    "debug-assertions=false",
    "overflow-checks=false",
    "package.clap_builder.debug-assertions=false",
];

/// Builds `target/release/lb`, and returns its path.
pub fn build(workspace: &Workspace) -> Result<PathBuf> {
    let crates = OPT_LEVELS
        .iter()
        .flat_map(|(level, names)| names.iter().map(move |name| (name, level)));
    let optimizations = crates.flat_map(|(&name, level)| {
        let units = if name == "lb-shell" { SHELL_UNITS } else { 1 };
        [
            format!("package.{name}.opt-level={level}"),
            format!("package.{name}.codegen-units={units}"),
        ]
    });
    let settings = optimizations.chain(WITHOUT_ASSERTIONS.map(str::to_owned));
    let settings: Vec<_> = settings
        .map(|setting| format!("--config=profile.dev.{setting}"))
        .collect();
    let arguments = settings.iter().map(String::as_str).chain(WHOLE_WORKSPACE);
    let binaries = Binaries {
        extra_args: &arguments.collect::<Vec<_>>(),
        ..Binaries::lb_for_tests()
    };
    binaries.build(workspace)?;

    // The next build for the lab gets its own `lb` back from cargo. A rename also replaces a program
    // that is running.
    let program = workspace.binary(Profile::Release, "lb");
    fs::create_dir_all(workspace.program_directory(Profile::Release))?;
    let copy = program.with_extension("new");
    fs::copy(workspace.binary(Profile::Dev, "lb"), &copy)
        .and_then(|_| fs::rename(&copy, &program))
        .with_context(|| format!("cannot write {}", program.display()))?;
    Ok(program)
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use lb_toolchain::output_of;

    use super::*;

    #[test]
    fn each_crate_of_the_agent_is_optimized() {
        let workspace = Workspace::locate().unwrap();
        let mut cargo = workspace.cargo("tree");
        cargo.args(["-p", "lb-shell", "--edges=normal,no-proc-macro"]);
        let tree = output_of(cargo.arg("--prefix=none")).expect("cargo tree works");
        let manifest = fs::read_to_string(workspace.source("Cargo.toml")).unwrap();
        let (_, exceptions) = manifest.split_once("[profile.dev.package]").unwrap();
        let first_word = |line| str::split(line, [' ', '.']).next().unwrap();
        let exceptions: BTreeSet<_> = exceptions.lines().map(first_word).collect();
        let mut crates: BTreeSet<_> = tree.lines().map(first_word).collect();
        let optimized = OPT_LEVELS.map(|(_, names)| names).concat();
        crates.retain(|name| exceptions.contains(name) && !optimized.contains(name));
        // It only converts the pages of the manual.
        assert_eq!(crates, ["pulldown-cmark"].into());
    }
}
