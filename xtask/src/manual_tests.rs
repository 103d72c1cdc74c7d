//! Tests that the manual names the current version, and that the links in messages lead to it.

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
fn the_links_in_messages_alerts_and_examples_lead_to_a_page_and_heading() {
    let mut count = 0;
    let sources = ["lb-userspace", "lb-common", "deploy", "examples"];
    let files = text_files(&sources).into_iter();
    // The links in Markdown are relative, and have their own test.
    for (path, text) in files.filter(|(path, _)| !path.ends_with(".md")) {
        for link in links_in(&text) {
            assert!(is_in_manual(link), "{path}: {link}");
            count += 1;
        }
    }
    assert!(count > 20, "only {count} links found");
}

#[test]
fn links_are_found_in_sentences_and_urls() {
    let text =
        r#"See docs/guides/a.md#b-c. Or "/manual/start/d.md", (../guides/e.md) guides/ f.md"#;
    assert_eq!(
        links_in(text),
        ["guides/a.md#b-c", "start/d.md", "guides/e.md"]
    );
    assert!(is_in_manual("guides/upgrade.md#several-balancers"));
    assert!(!is_in_manual("guides/upgrade.md#none") && !is_in_manual("guides/none.md"));
}

/// Returns the addresses of the manual's pages in `text`, relative to `docs`.
fn links_in(text: &str) -> Vec<&str> {
    let words = text.split(|letter: char| !letter.is_alphanumeric() && !"/.#-_".contains(letter));
    let links = words
        .filter(|word| word.contains(".md"))
        .filter_map(|word| {
            let folders = ["start/", "guides/", "reference/", "design/"];
            let start = folders.iter().find_map(|folder| word.find(folder))?;
            Some(word[start..].trim_end_matches('.'))
        });
    links.collect()
}

/// Returns true if `docs` has the page of `address`, and the page has its heading.
fn is_in_manual(address: &str) -> bool {
    let (page, heading) = address.split_once('#').unwrap_or((address, ""));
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
