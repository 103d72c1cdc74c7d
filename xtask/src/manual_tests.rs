//! Tests that the manual names the current version.

use std::fs;
use std::path::Path;

use crate::package::VERSION;
use crate::workspace::Workspace;

/// What stands before a version of `lb`: in the names of packages and images, in the output of
/// `lb status`, and in the Helm chart.
const BEFORE_VERSION: [&str; 5] = ["lb_", "lb-", "lb:", "lb ", "appVersion: \""];

#[test]
fn the_manual_the_examples_and_the_manifests_name_the_current_version() {
    let mut count = 0;
    for (path, text) in text_files(&["README.md", "docs", "examples", "deploy"]) {
        for version in versions_in(&text) {
            assert_eq!(version, VERSION, "{path}");
            count += 1;
        }
    }
    assert!(count > 10, "only {count} versions found");
    for (path, line) in [
        ("CHANGELOG.md", format!("## {VERSION}")),
        ("deploy/helm/lb/Chart.yaml", format!("version: {VERSION}")),
    ] {
        let (_, text) = &text_files(&[path])[0];
        assert!(text.lines().any(|it| it == line), "{path} has no {line}");
    }
}

#[test]
fn versions_are_found_but_addresses_are_not() {
    let text = "lb_0.1.0_amd64.deb lb-1.2.3-1.rpm lb:0.10.0. lb 10.0.0.1 lb-write lb 7";
    assert_eq!(versions_in(text), ["0.1.0", "1.2.3", "0.10.0"]);
}

/// Returns the versions of `lb` in `text`.
fn versions_in(text: &str) -> Vec<&str> {
    let rests = BEFORE_VERSION.iter().flat_map(|it| text.split(it).skip(1));
    let numbers = rests.filter_map(|rest| {
        let mut words = rest.split(|letter: char| !letter.is_ascii_digit() && letter != '.');
        Some(words.next()?.trim_end_matches('.'))
    });
    numbers.filter(|it| it.split('.').count() == 3).collect()
}

/// Returns the path and the text of each file in `paths`, which are files or folders of the
/// workspace. Leaves out pictures.
fn text_files(paths: &[&str]) -> Vec<(String, String)> {
    fn collect(path: &Path, files: &mut Vec<(String, String)>) {
        if path.is_dir() {
            for entry in fs::read_dir(path).unwrap() {
                collect(&entry.unwrap().path(), files);
            }
        } else if let Ok(text) = String::from_utf8(fs::read(path).unwrap()) {
            files.push((path.display().to_string(), text));
        }
    }
    let workspace = Workspace::locate().unwrap();
    let mut files = Vec::new();
    for path in paths {
        collect(&workspace.source(path), &mut files);
    }
    files
}
