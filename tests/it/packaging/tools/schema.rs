//! Tests the JSON Schema of `lb.toml` with Taplo, which editors use.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Output;

use lb_tests::privilege::has_requirements;

use super::helm::run;

const ROOT: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/..");

/// Checks `text` as an editor does, with the line that the manual gives.
fn check(text: &str) -> Output {
    let schema = Path::new(ROOT).join("lb-userspace/config/lb.schema.json");
    let file = format!("#:schema {}\n{text}", schema.display());
    run("taplo", &["lint", "--no-auto-config", "-"], &file)
}

fn toml_files(directory: &Path) -> Vec<PathBuf> {
    let paths = fs::read_dir(directory)
        .unwrap()
        .map(|entry| entry.unwrap().path());
    let files = paths.flat_map(|path| match path.is_dir() {
        true => toml_files(&path),
        false => vec![path],
    });
    files
        .filter(|file| file.extension().is_some_and(|end| end == "toml"))
        .filter(|file| !file.ends_with("Cargo.toml"))
        .collect()
}

#[test]
fn all_examples_are_valid() {
    if !has_requirements(&["taplo"]) {
        return;
    }
    for folder in [
        "examples",
        "deploy",
        "lb-userspace/examples",
        "lb-userspace/import/tests",
    ] {
        let files = toml_files(&Path::new(ROOT).join(folder));
        assert!(!files.is_empty(), "{folder}");
        for file in files {
            let output = check(&fs::read_to_string(&file).unwrap());
            assert!(output.status.success(), "{}: {output:?}", file.display());
        }
    }
    let short_forms = "hook = '${env:HOOK}'
        pool.p = { system = 'patroni', discover = false, role.term = false, server = 'db1' }";
    let output = check(short_forms);
    assert!(output.status.success(), "{output:?}");
}

#[test]
fn misspelt_keys_and_wrong_values_are_not_valid() {
    if !has_requirements(&["taplo"]) {
        return;
    }
    for (text, message) in [
        ("hok = 'tc'", "'hok' was unexpected"),
        (
            "pool.p.check.intervall = '1s'",
            "'intervall' was unexpected",
        ),
        (
            "pool.p.server = [{ address = 'a', wieght = 2 }]",
            "'wieght' was unexpected",
        ),
        (
            "pool.p.role.leader.unless.bdy = 'a'",
            "'bdy' was unexpected",
        ),
        ("hook = 'xdp'", "\"xdp\" is not valid"),
        ("pool.p.check.interval = '100'", "\"100\" does not match"),
        ("pool.p.discover = true", "not allowed for true"),
        ("limits.connections = 1", "minimum of 16"),
        (
            "service.s = { pool = 'p', route = 'any' }",
            "\"listen\" is a required",
        ),
    ] {
        let output = check(text);
        let errors = String::from_utf8_lossy(&output.stderr);
        assert!(
            !output.status.success() && errors.contains(message),
            "{text}: {errors}"
        );
    }
}
