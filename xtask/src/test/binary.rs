//! The workspace's test binaries, and the tests in them.

use std::os::unix::fs::symlink;
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::{env, fs};

use anyhow::{Context as _, Result};
use lb_toolchain::{output_of, search_path_variable};
use serde_json::Value;

use super::selection::Selection;
use super::suite::Suite;
use crate::build::{Profile, WHOLE_WORKSPACE, cargo_messages};
use crate::simulate;
use crate::workspace::Workspace;

/// The test binary with the tests that need root and the lab.
const LAB: &str = "tests/it";
/// Tells the tests where the programs are.
const PROGRAMS_VARIABLE: &str = "LB_BIN_DIR";
/// The variables of the user's shell that the tests do not get. They need proxies for downloads.
const USERS_VARIABLES: [&str; 11] = [
    "LANGUAGE",
    "LC_ALL",
    "LC_COLLATE",
    "LC_CTYPE",
    "LC_MESSAGES",
    "LC_NUMERIC",
    "LC_TIME",
    "LB_SOCKET",
    "NOTIFY_SOCKET",
    "NO_COLOR",
    "RUST_LOG",
];
/// The test binary with the long simulations.
const SIMULATIONS: &str = "simulator/simulations";

/// A compiled test binary.
#[derive(Debug, PartialEq, Eq)]
pub struct Binary {
    /// The package's directory and the target, for example `raft-node/it`.
    pub name: String,
    /// True if the tests in this binary use the lab. Then each test runs in its own process.
    pub uses_lab: bool,
    pub package: PathBuf,
    pub executable: PathBuf,
    /// The directory with `lb` and the other programs, if the same build has made them.
    programs: Option<PathBuf>,
    /// The user and the group to run as, instead of those of this process.
    user: Option<(u32, u32)>,
}

impl Binary {
    /// Compiles all test binaries and their programs. One run of cargo builds both: the tests enable
    /// more features of some dependencies, so a second run would compile most crates again.
    pub fn compile(workspace: &Workspace, selection: &Selection) -> Result<String> {
        // Cargo also builds the programs of each package that has integration tests.
        let mut targets = vec!["--tests", "--bin=lab"];
        // Only the other tiers test the programs for weak memory, which take a minute to compile.
        // In CI, these tiers follow, and would have to compile `tests/it` again.
        if selection.is_quick() && env::var_os("CI").is_none() {
            targets.push("--features=lb-weak-object/empty");
        }
        Self::compile_targets(workspace, &targets)
    }

    /// Returns the path of the optimized build, if the tests of `suite` in this binary need one.
    pub fn optimized(&self, suite: Suite) -> Option<PathBuf> {
        (self.name == SIMULATIONS && suite == Suite::Endurance)
            .then(|| self.executable.with_extension("optimized"))
    }

    /// Compiles the optimized build, and links `path` to it.
    pub fn optimize_simulations(workspace: &Workspace, path: &Path) -> Result<()> {
        let arguments = [&["--test=simulations"], &simulate::OPTIMIZED[..]].concat();
        let messages = Self::compile_targets(workspace, &arguments)?;
        let binary = Self::from_messages(&messages).pop();
        let executable = binary.context("cargo built no simulations")?.executable;
        // If an outdated link stays, the next line fails.
        let _ = fs::remove_file(path);
        symlink(executable, path).with_context(|| format!("cannot create {}", path.display()))
    }

    /// Compiles the targets that these arguments of cargo select, and returns cargo's messages.
    pub fn compile_targets(workspace: &Workspace, targets: &[&str]) -> Result<String> {
        let mut cargo = workspace.cargo("build");
        cargo.arg(Profile::Test.argument());
        cargo.args(WHOLE_WORKSPACE).args(targets);
        cargo_messages(&mut cargo, "the tests do not compile")
    }

    /// Returns the test binaries in cargo's output.
    pub fn from_messages(text: &str) -> Vec<Self> {
        let programs = text.lines().find_map(program_directory);
        let binaries = text.lines().filter_map(Self::from_message);
        binaries
            .map(|binary| Self {
                programs: programs.clone(),
                ..binary
            })
            .collect()
    }

    /// Like [`Self::from_messages`], but only the tests in the lab keep the privileges of sudo. Some
    /// of the others call cargo, which would leave files of root in the user's directories.
    pub fn under_sudo(text: &str) -> Vec<Self> {
        let id = |name| env::var(name).ok()?.parse().ok();
        let mut binaries = Self::from_messages(text);
        for binary in binaries.iter_mut().filter(|binary| !binary.uses_lab) {
            binary.user = id("SUDO_UID").zip(id("SUDO_GID"));
        }
        binaries
    }

    /// Parses a line of cargo's output. Returns `None` if the line is not about a test binary.
    pub fn from_message(line: &str) -> Option<Self> {
        let message: Value = serde_json::from_str(line).ok()?;
        if message["profile"]["test"] != true {
            return None;
        }
        let package = Path::new(message["manifest_path"].as_str()?).parent()?;
        let directory = package.file_name()?.to_string_lossy();
        let target = message["target"]["name"].as_str()?;
        let name = format!("{directory}/{target}");
        Some(Self {
            uses_lab: name == LAB,
            name,
            package: package.to_owned(),
            executable: message["executable"].as_str()?.into(),
            programs: None,
            user: None,
        })
    }

    /// Returns a command that starts the binary as cargo does, for tests of `suite`.
    pub fn command(&self, suite: Suite) -> Command {
        let mut command = Command::new(self.optimized(suite).as_ref().unwrap_or(&self.executable));
        command
            .current_dir(&self.package)
            .env("CARGO_MANIFEST_DIR", &self.package)
            .env("PATH", search_path_variable());
        // Tests read the messages of `lb` and of other programs, and start their own agents.
        command.env("LANG", "C.UTF-8");
        for name in USERS_VARIABLES {
            command.env_remove(name);
        }
        if let Some(programs) = &self.programs
            && env::var_os(PROGRAMS_VARIABLE).is_none()
        {
            command.env(PROGRAMS_VARIABLE, programs);
        }
        if let Some((user, group)) = self.user {
            command.uid(user).gid(group);
        }
        command
    }

    /// Returns the names of the tests.
    pub fn tests(&self) -> Result<Vec<String>> {
        let list = output_of(self.command(Suite::Unit).args(["--list", "--format=terse"]));
        let list = list.with_context(|| format!("{} does not list its tests", self.name))?;
        let names = list.lines().filter_map(|line| line.strip_suffix(": test"));
        Ok(names.map(str::to_owned).collect())
    }
}

/// Returns the directory of `lab`, if a line of cargo's output is about this program.
fn program_directory(line: &str) -> Option<PathBuf> {
    let message: Value = serde_json::from_str(line).ok()?;
    let is_lab = message["target"]["name"] == "lab" && message["profile"]["test"] == false;
    let program = message["executable"].as_str().filter(|_| is_lab)?;
    Path::new(program).parent().map(Path::to_owned)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_messages_about_test_binaries_are_parsed() {
        let message = r#"{"reason":"compiler-artifact","manifest_path":"/w/tests/Cargo.toml","target":{"name":"it","kind":["test"]},"profile":{"test":true},"executable":"/t/it-1"}"#;
        let expected = Binary {
            name: "tests/it".into(),
            uses_lab: true,
            package: "/w/tests".into(),
            executable: "/t/it-1".into(),
            programs: None,
            user: None,
        };
        assert_eq!(Binary::from_message(message), Some(expected));
        let other_package = message.replace("/w/tests", "/w/raft-node");
        assert!(!Binary::from_message(&other_package).unwrap().uses_lab);
        assert_eq!(
            Binary::from_message(&message.replace("true", "false")),
            None
        );
        assert_eq!(Binary::from_message("not json"), None);
    }

    #[test]
    fn the_programs_need_not_be_near_the_tests() {
        let messages = r#"{"manifest_path":"/lab/Cargo.toml","target":{"name":"lab"},"profile":{"test":true},"executable":"/cache/out/lab-1"}
            {"target":{"name":"lab"},"profile":{"test":false},"executable":"/t/debug/lab"}"#;
        assert_eq!(
            Binary::from_messages(messages)[0].programs,
            Some("/t/debug".into())
        );
    }

    #[test]
    fn only_the_long_simulations_run_the_optimized_build() {
        for (target, suite, program) in [
            ("simulations", Suite::Endurance, "/t/1.optimized"),
            ("simulations", Suite::Unit, "/t/1"),
            ("other", Suite::Endurance, "/t/1"),
        ] {
            let message = format!(
                r#"{{"manifest_path":"/simulator/Cargo.toml","target":{{"name":"{target}"}},"profile":{{"test":true}},"executable":"/t/1"}}"#
            );
            let command = Binary::from_message(&message).unwrap().command(suite);
            assert_eq!(command.get_program(), program);
        }
    }
}
