//! Finds and copies compiled crates. The layout of cargo's build directory is private: it differs
//! between versions, and `build.build-dir` moves it. So all paths come from cargo.

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context as _, Result, ensure};
use lb_toolchain::output_of;
use serde_json::Value;

use super::Profile;

/// Returns the arguments with which rustc finds `library` and its dependencies. `messages` are those
/// of the `cargo build` that has compiled them.
pub fn link_arguments(messages: &str, library: &str) -> Result<Vec<String>> {
    let (mut externs, mut directories) = (Vec::new(), BTreeSet::new());
    for line in messages.lines() {
        let message: Value = serde_json::from_str(line).unwrap_or_default();
        let files = message["filenames"].as_array().into_iter().flatten();
        for file in files.filter_map(Value::as_str).map(Path::new) {
            // Cargo may leave the metadata out of an rlib. A shared object is a procedural macro.
            let extension = file.extension().and_then(|it| it.to_str());
            if !matches!(extension, Some("rlib" | "rmeta" | "so")) {
                continue;
            }
            if message["target"]["name"] == library {
                externs.push(format!("--extern={library}={}", file.display()));
            }
            directories.extend(
                file.parent()
                    .map(|it| format!("-Ldependency={}", it.display())),
            );
        }
    }
    ensure!(!externs.is_empty(), "cargo built no library {library}");
    Ok(externs.into_iter().chain(directories).collect())
}

/// Runs the command `cargo metadata`, and returns the directory of cargo's intermediate files.
pub fn build_directory(mut metadata: Command) -> Result<PathBuf> {
    metadata.args(["--format-version=1", "--no-deps"]);
    let text = output_of(&mut metadata).context("`cargo metadata` has failed")?;
    let metadata: Value = serde_json::from_str(&text)?;
    let directory = metadata["build_directory"].as_str();
    Ok(directory.context("cargo names no build directory")?.into())
}

/// Copies the crates of `profile` between two build directories. This only saves time: cargo compiles
/// what it does not find.
pub fn copy(profile: Profile, from: &Path, to: &Path) -> Result<()> {
    let [from, to] = [from, to].map(|it| it.join(profile.directory_name()));
    fs::create_dir_all(&to)?;
    for entry in fs::read_dir(from).into_iter().flatten() {
        let path = entry?.path();
        // The finished programs and the incremental cache are large, and useless for other sources.
        if path.is_dir() && !path.ends_with("incremental") {
            let mut cp = Command::new("cp");
            cp.args(["-a", "--reflink=auto"]).args([&path, &to]);
            // Another build, such as that of the packages, can remove its temporary files meanwhile.
            // cp then fails, but has copied all other files.
            cp.status().context("cannot start cp")?;
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::build::cargo_messages;
    use crate::step::run;
    use crate::workspace::Workspace;

    /// Stable cargo only reads the settings of later versions with `RUSTC_BOOTSTRAP`.
    const LATER_CARGO: [(&str, &str); 3] = [
        ("RUSTC_BOOTSTRAP", "1"),
        ("CARGO_UNSTABLE_BUILD_DIR_NEW_LAYOUT", "true"),
        ("CARGO_UNSTABLE_NO_EMBED_METADATA", "true"),
    ];

    fn write_package(directory: &Path, name: &str, keys: &str, library: &str) {
        fs::create_dir_all(directory.join("src")).unwrap();
        let manifest = format!("[package]\nname = '{name}'\nedition = '2024'\n{keys}");
        fs::write(directory.join("Cargo.toml"), manifest).unwrap();
        fs::write(directory.join("src/lib.rs"), library).unwrap();
    }

    /// Writes a program that prints the name of its checkout.
    fn write_checkout(root: &Path, name: &str) -> Workspace {
        let directory = root.join(name);
        let keys = "[workspace]\n[dependencies]\nshared.path = '../shared'";
        let library = format!("pub fn run() {{ shared::print({name:?}) }}");
        write_package(&directory, "app", keys, &library);
        fs::write(directory.join("src/main.rs"), "fn main() { app::run() }").unwrap();
        Workspace::at(directory)
    }

    /// Links the program of a build with rustc, and returns its output.
    fn link_and_run(workspace: &Workspace, messages: &str) -> String {
        let (mut rustc, program) = (workspace.rustc(), workspace.source("linked"));
        rustc.args(link_arguments(messages, "app").unwrap());
        rustc.arg(workspace.source("src/main.rs"));
        run(rustc.args(["--edition=2024", "-o"]).arg(&program)).unwrap();
        output_of(&mut Command::new(program)).unwrap()
    }

    #[test]
    fn crates_are_linked_and_reused_in_each_layout() {
        for (variables, build_dir) in [(&[][..], "elsewhere"), (&LATER_CARGO, "new/target")] {
            let root = tempfile::tempdir().unwrap();
            let root = root.path();
            write_package(
                &root.join("macros"),
                "macros",
                "[lib]\nproc-macro = true",
                "",
            );
            let keys = "[dependencies]\nmacros.path = '../macros'";
            let library = "pub extern crate macros; pub fn print(it: &str) { print!(\"{it}\") }";
            write_package(&root.join("shared"), "shared", keys, library);
            let build = |mut cargo: Command| {
                cargo
                    .args(["--quiet", "--bin=app"])
                    .envs(variables.iter().copied());
                cargo_messages(&mut cargo, "the example does not compile").unwrap()
            };

            let new = write_checkout(root, "new");
            let cargo = |subcommand| {
                let mut cargo = new.cargo(subcommand);
                cargo.env("CARGO_BUILD_BUILD_DIR", root.join(build_dir));
                cargo
            };
            assert_eq!(link_and_run(&new, &build(cargo("build"))), "new");

            let old = write_checkout(root, "old");
            let from = build_directory(cargo("metadata")).unwrap();
            copy(Profile::Dev, &from, old.target_directory()).unwrap();
            let messages = build(old.cargo("build"));
            assert_eq!(link_and_run(&old, &messages), "old");
            assert_eq!(messages.matches(r#""fresh":true"#).count(), 2, "{messages}");
        }
    }
}
