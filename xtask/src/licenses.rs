//! Collects the licenses of the crates that are linked into `lb` and into its eBPF program. Most of
//! these licenses require that their text is distributed with the binary.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Write as _;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use anyhow::{Context as _, Result, ensure};
use lb_toolchain::TARGET;
use serde_json::Value;

use crate::step::command_line;
use crate::workspace::Workspace;

/// The name of the file, in `target/package` and in `/usr/share/doc/lb`.
pub const FILE_NAME: &str = "THIRD-PARTY-LICENSES";

/// How the names of license files begin, in upper case.
const PREFIXES: [&str; 6] = [
    "COPYING",
    "COPYRIGHT",
    "LICENCE",
    "LICENSE",
    "NOTICE",
    "UNLICENSE",
];

const INTRODUCTION: &str = "\
lb and its eBPF program are linked with Rust's standard library (MIT OR
Apache-2.0), and with the following crates. The license files of the crates
follow this list. Each text appears once, below the crates that have it.
";

/// A crate that is not part of the workspace.
struct Dependency {
    /// The name and the version.
    name: String,
    /// The SPDX expression of the manifest.
    license: String,
    authors: Vec<String>,
    /// The texts of the license files.
    texts: Vec<String>,
}

/// Returns the path of the file that [`write_file`] creates.
pub fn path(workspace: &Workspace) -> PathBuf {
    workspace.output_directory("package").join(FILE_NAME)
}

/// Writes the licenses for the architecture of `workspace`.
pub fn write_file(workspace: &Workspace) -> Result<()> {
    let dependencies = linked_crates(&workspace.architecture().rust_target())?;
    Ok(fs::write(path(workspace), to_text(&dependencies))?)
}

/// Returns the crates in `lb` for `target` and in the eBPF program, sorted by name.
fn linked_crates(target: &str) -> Result<Vec<Dependency>> {
    // The workspace of a cross-compiler would add options that `cargo metadata` rejects.
    let workspace = Workspace::locate()?;
    let mut metadata = workspace.cargo("metadata");
    metadata.args(["--locked", "--format-version=1"]);
    let mut linked = BTreeSet::new();
    for (package, platform) in [("lb-userspace", target), ("lb-ebpf", TARGET)] {
        metadata.args(["--filter-platform", platform]);
        // The graph of `cargo metadata` also has the crates that only the features of tests add.
        let mut tree = workspace.cargo("tree");
        tree.args(["--locked", "--package", package, "--target", platform]);
        tree.args(["--edges=normal,no-proc-macro", "--prefix=none"]);
        for line in read_output(&mut tree)?.lines() {
            let name_and_version: Vec<&str> = line.split(' ').take(2).collect();
            linked.insert(name_and_version.join(" "));
        }
    }
    let metadata: Value = serde_json::from_str(&read_output(&mut metadata)?)?;
    let mut dependencies = Vec::new();
    for package in metadata["packages"].as_array().into_iter().flatten() {
        let field = |key: &str| package[key].as_str().unwrap_or_default().to_owned();
        let name = format!("{} v{}", field("name"), field("version"));
        // The crates of the workspace have no source.
        if !linked.remove(&name) || package["source"].is_null() {
            continue;
        }
        let mut texts = Vec::new();
        let manifest = PathBuf::from(field("manifest_path"));
        read_license_files(&manifest.with_file_name(""), &mut texts)?;
        let authors = package["authors"].as_array().into_iter().flatten();
        let authors = authors.filter_map(Value::as_str).map(str::to_owned);
        dependencies.push(Dependency {
            name,
            license: field("license"),
            authors: authors.collect(),
            texts,
        });
    }
    ensure!(linked.is_empty(), "`cargo metadata` lacks {linked:?}");
    dependencies.sort_by(|left, right| left.name.cmp(&right.name));
    Ok(dependencies)
}

/// Runs `command` and returns its output. Its errors go to the terminal.
fn read_output(command: &mut Command) -> Result<String> {
    let name = command_line(command);
    let output = command.stderr(Stdio::inherit()).output();
    let output = output.with_context(|| format!("cannot start `{name}`"))?;
    ensure!(output.status.success(), "`{name}` failed");
    Ok(String::from_utf8(output.stdout)?)
}

/// Adds the license files in and below `directory`. A crate such as `aws-lc-sys` keeps the licenses of
/// copied code beside that code.
fn read_license_files(directory: &Path, texts: &mut Vec<String>) -> Result<()> {
    let mut entries = fs::read_dir(directory)?.collect::<Result<Vec<_>, _>>()?;
    entries.sort_by_key(fs::DirEntry::file_name);
    for entry in entries {
        let name = entry.file_name().to_string_lossy().to_uppercase();
        if name.starts_with('.') || name.ends_with(".RS") {
            continue;
        }
        if entry.file_type()?.is_dir() {
            read_license_files(&entry.path(), texts)?;
        } else if PREFIXES.iter().any(|prefix| name.starts_with(prefix)) {
            let bytes = fs::read(entry.path())?;
            texts.push(String::from_utf8_lossy(&bytes).replace('\r', ""));
        }
    }
    Ok(())
}

/// Returns the list of the crates, and then each text once. Texts that differ only in whitespace
/// are equal.
fn to_text(dependencies: &[Dependency]) -> String {
    let mut file = format!("{INTRODUCTION}\n");
    let mut merged: BTreeMap<Vec<&str>, (&str, BTreeSet<&str>)> = BTreeMap::new();
    for dependency in dependencies {
        let _ = writeln!(file, "{}: {}", dependency.name, dependency.license);
        if dependency.texts.is_empty() {
            let authors = dependency.authors.join(", ");
            let _ = writeln!(file, "  The crate has no license file. Authors: {authors}");
        }
        for text in &dependency.texts {
            let entry = merged.entry(text.split_whitespace().collect());
            let (_, names) = entry.or_insert((text.as_str(), BTreeSet::new()));
            names.insert(dependency.name.as_str());
        }
    }
    let rule = "=".repeat(80);
    for (text, names) in merged.into_values() {
        let names = Vec::from_iter(names).join("\n");
        let text = text.trim_start_matches('\n').trim_end();
        let _ = writeln!(file, "\n{rule}\n{names}\n{rule}\n{text}");
    }
    file
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::architecture::Architecture;

    #[test]
    fn equal_texts_appear_once_below_all_their_crates() {
        let dependency = |name: &str, texts: &[&str]| Dependency {
            name: name.to_owned(),
            license: "MIT".to_owned(),
            authors: vec!["Ann".to_owned()],
            texts: texts.iter().map(|&text| text.to_owned()).collect(),
        };
        let file = to_text(&[
            dependency("a v1", &["Use it.\n", "A notice."]),
            dependency("b v2", &["  Use\nit."]),
            dependency("c v3", &[]),
        ]);
        assert_eq!(file.matches("Use").count(), 1, "{file}");
        for part in [
            "=\na v1\nb v2\n=",
            "=\nA notice.\n",
            "c v3: MIT\n  The crate has no license file. Authors: Ann\n",
        ] {
            assert!(file.contains(part), "{part}\n{file}");
        }
    }

    #[test]
    fn the_crates_of_both_programs_are_listed_but_not_those_of_tests_and_builds() {
        let crates = linked_crates(&Architecture::HOST.rust_target()).unwrap();
        let find = |name: &str| {
            let prefix = format!("{name} v");
            crates.iter().find(|found| found.name.starts_with(&prefix))
        };
        for name in ["tokio", "aya-ebpf"] {
            assert!(find(name).is_some(), "{name}");
        }
        for name in ["lb-engine", "openraft", "proptest", "serde_derive", "cc"] {
            assert!(find(name).is_none(), "{name}");
        }
        // This license is in a subdirectory.
        let texts = &find("aws-lc-sys").unwrap().texts;
        assert!(texts.iter().any(|text| text.contains("fiat-crypto")));
    }
}
