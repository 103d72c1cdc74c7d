//! Generates the parts of the manual that the program knows, and fails if a file is out of date.
//! `cargo xtask docs` runs the same code, and writes the files.
//!
//! A page of the reference is written by hand, except for the lines between
//! `<!-- generated: NAME -->` and `<!-- end -->`. Scripts rely on the names in these lines, so the
//! test also reveals a name that was renamed or removed.

mod api;
mod commands;
mod import;
mod keys;
mod markdown;
mod monitoring;
mod parser;
mod schema;
mod source;
mod systems;

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::{env, fs};

use regex::Regex;

const START: &str = "<!-- generated: ";
const END: &str = "<!-- end -->\n";

/// Returns the path of a file of the repository.
fn repository(path: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("..").join(path)
}

fn read(path: &str) -> String {
    fs::read_to_string(repository(path)).expect(path)
}

/// Returns the text of each generated part by its name.
fn parts() -> BTreeMap<String, String> {
    let parts = [
        ("alerts", monitoring::alerts()),
        ("api", api::endpoints()),
        ("columns", monitoring::columns()),
        ("commands", commands::all()),
        ("import defaults", import::defaults()),
        ("import directives", import::directives()),
        ("log established", monitoring::established()),
        ("log fields", monitoring::log_fields()),
        ("log keys", source::log_keys()),
        ("log rejected", monitoring::rejected()),
        ("log requests", monitoring::request_fields()),
        ("metrics", monitoring::metrics()),
        ("open connections", lb_engine::table_of_open_connections()),
        ("systems", systems::checks()),
        ("systems requests", systems::requests()),
        ("systems services", systems::services()),
        ("verdicts", monitoring::verdicts()),
    ];
    let parts = parts
        .into_iter()
        .map(|(name, text)| (name.to_owned(), text));
    parts.chain(keys::parts()).collect()
}

/// Returns `page` with new text between its markers, and removes the used text from `parts`.
fn fill(page: &str, parts: &mut BTreeMap<String, String>) -> String {
    let mut pieces = page.split(START);
    let mut filled = pieces.next().unwrap().to_owned();
    for piece in pieces {
        let (name, rest) = piece.split_once(" -->\n").expect("a marker is one line");
        let (_, rest) = rest.split_once(END).expect(END);
        let text = parts.remove(name);
        let text = text.unwrap_or_else(|| panic!("{name:?} is unknown, or is used twice"));
        filled += &format!("{START}{name} -->\n{text}{END}{rest}");
    }
    filled
}

/// Returns the path and the correct text of each file that is generated, wholly or in part.
fn files() -> Vec<(String, String)> {
    let mut files = vec![(schema::PATH.to_owned(), schema::text())];
    let mut parts = parts();
    for entry in fs::read_dir(repository("docs/reference")).unwrap() {
        let path = format!("docs/reference/{}", entry.unwrap().file_name().display());
        if path.ends_with(".md") {
            let text = fill(&read(&path), &mut parts);
            files.push((path, text));
        }
    }
    let guide = "docs/guides/failover.md";
    files.push((guide.to_owned(), fill(&read(guide), &mut parts)));
    assert!(parts.is_empty(), "no page has {:?}", parts.keys());
    files
}

/// Returns the lines that only `old` or only `new` has.
fn differences(old: &str, new: &str) -> String {
    let [old, new] = [old, new].map(|text| text.lines().collect::<BTreeSet<_>>());
    let removed = old.difference(&new).map(|line| format!("  - {line}\n"));
    let added = new.difference(&old).map(|line| format!("  + {line}\n"));
    removed.chain(added).collect()
}

#[test]
fn the_generated_files_are_up_to_date() {
    let mut report = String::new();
    for (path, text) in files() {
        let written = fs::read_to_string(repository(&path)).unwrap_or_default();
        if written == text {
            continue;
        }
        if env::var_os("LB_WRITE_DOCS").is_some() {
            fs::write(repository(&path), text).unwrap();
        } else {
            report += &format!("{path} is out of date:\n{}", differences(&written, &text));
        }
    }
    assert!(
        report.is_empty(),
        "{report}Programs may use the names in the lines with -: never rename or remove one.\n\
         To update the files, run: cargo xtask docs"
    );
}

#[test]
fn only_the_lines_between_the_markers_are_replaced() {
    let page = |text| format!("# A\n{START}b -->\n{text}\n{END}c\n");
    let mut parts = [("b".to_owned(), "new\n".to_owned())].into();
    let filled = fill(&page("old"), &mut parts);
    assert_eq!(filled, page("new"));
    assert!(parts.is_empty());
    assert_eq!(differences(&page("old"), &filled), "  - old\n  + new\n");
}

#[test]
fn alerts_the_dashboard_and_the_containerfile_name_existing_pages() {
    let link = Regex::new(r"docs/[\w/-]+\.md").unwrap();
    for file in [
        "deploy/prometheus/lb.rules.yml",
        "deploy/grafana/lb.json",
        "lb-userspace/package/Containerfile",
    ] {
        let text = read(file);
        assert!(link.is_match(&text), "{file}");
        for page in link.find_iter(&text).map(|found| found.as_str()) {
            assert!(repository(page).is_file(), "{file}: {page}");
        }
    }
}
