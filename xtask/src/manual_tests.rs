//! Tests that the manual names the current version, and that its old addresses lead somewhere.

use std::collections::BTreeSet;
use std::fs;
use std::path::Path;

use crate::package::VERSION;
use crate::tests::anchor;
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

#[test]
fn each_old_address_leads_to_an_existing_page_and_heading() {
    let (_, list) = &text_files(&["docs/moved.txt"])[0];
    let problems = problems_of_moves(list);
    assert!(problems.is_empty(), "\n{}", problems.join("\n"));
}

#[test]
fn each_kind_of_wrong_move_is_found() {
    let list = "# a comment\n\na.md README.md#reference\nREADME.md#a design/README.md\n\
                b.md\nc.md none.md\nd.md README.md#none\nREADME.md#reference README.md\n\
                a.md README.md\ne.md#a README.md\nf.md ../README.md";
    assert_eq!(
        problems_of_moves(list),
        [
            "b.md: write OLD NEW",
            "none.md does not exist in docs",
            "README.md#none does not exist in docs",
            "README.md#reference still exists, and could not be opened",
            "a.md has two lines",
            "e.md#a needs a line for its page",
            "../README.md does not exist in docs",
        ]
    );
}

/// Returns the problems of a list in the format of `docs/moved.txt`.
fn problems_of_moves(list: &str) -> Vec<String> {
    let mut problems = Vec::new();
    let mut old_addresses = BTreeSet::new();
    for line in list.lines() {
        if line.is_empty() || line.starts_with('#') {
            continue;
        }
        let Some((old, new)) = line.split_once(' ') else {
            problems.push(format!("{line}: write OLD NEW"));
            continue;
        };
        if !old_addresses.insert(old) {
            problems.push(format!("{old} has two lines"));
        }
        if is_in_manual(old) {
            problems.push(format!("{old} still exists, and could not be opened"));
        }
        if !is_in_manual(new) {
            problems.push(format!("{new} does not exist in docs"));
        }
        let (page, _) = old.split_once('#').unwrap_or((old, ""));
        let start = format!("{page} ");
        let has_redirect = list.lines().any(|other| other.starts_with(&start));
        if !has_redirect && !is_in_manual(page) {
            problems.push(format!("{old} needs a line for its page"));
        }
    }
    problems
}

/// Returns true if `docs` has the page of `address`, and the page has its heading.
fn is_in_manual(address: &str) -> bool {
    let (page, heading) = address.split_once('#').unwrap_or((address, ""));
    // The agent serves the pages outside of `docs` at other addresses, or not at all.
    if page.starts_with("../") {
        return false;
    }
    let docs = Workspace::locate().unwrap().source("docs");
    let Ok(text) = fs::read_to_string(docs.join(page)) else {
        return false;
    };
    heading.is_empty() || text.lines().any(|line| anchor(line) == heading)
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
pub fn text_files(paths: &[&str]) -> Vec<(String, String)> {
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
