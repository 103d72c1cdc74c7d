//! Keeps the links of release 0.1.0 working: writes a forwarding page for each of its pages, from
//! `old_links.toml`.

use std::fs;

use regex::Regex;
use toml::Table;

use crate::markdown::anchor;
use crate::{read, repository};

/// The start of a forwarding page, by which `web/manual.rs` recognizes it.
const MOVED: &str = "This page has moved to";

/// A page of the release.
struct OldPage {
    /// The path in the repository.
    path: String,
    /// Each heading with the link to its new place. The first heading is the title.
    headings: Vec<(String, String)>,
}

/// Returns the pages that have moved, and the paths of the other pages.
fn released_pages() -> (Vec<OldPage>, Vec<String>) {
    let mut file: Table = read("lb-userspace/tests/reference/old_links.toml")
        .parse()
        .unwrap();
    let kept = file.remove("kept").unwrap().try_into().unwrap();
    let moved = file.into_iter().map(|(name, headings)| {
        let headings = headings.as_table().unwrap().iter();
        let headings =
            headings.map(|(title, link)| (title.clone(), link.as_str().unwrap().to_owned()));
        OldPage {
            path: format!("docs/{name}"),
            headings: headings.collect(),
        }
    });
    (moved.collect(), kept)
}

/// Returns the path and the text of each forwarding page.
pub fn forwarding_pages() -> Vec<(String, String)> {
    let pages = released_pages().0.into_iter().map(|page| {
        let ((title, link), headings) = page.headings.split_first().unwrap();
        let mut text = format!("# {title}\n{MOVED} [{link}]({link}).\n");
        for (heading, link) in headings {
            text += &format!("\n## {heading}\n[{link}]({link})\n");
        }
        (page.path, text)
    });
    pages.collect()
}

fn has_heading(text: &str, wanted: &str) -> bool {
    let headings = text.lines().filter(|line| line.starts_with('#'));
    headings
        .map(|line| anchor(line.trim_start_matches('#').trim()))
        .any(|found| found == wanted)
}

#[test]
fn each_released_page_and_heading_leads_to_a_current_page() {
    let (moved, kept) = released_pages();
    for name in kept {
        assert!(repository("docs").join(&name).is_file(), "{name}");
    }
    for OldPage { path, headings } in moved {
        for (heading, link) in headings {
            assert!(
                has_heading(&read(&path), &anchor(&heading)),
                "{path}: {heading}"
            );
            let (file, wanted) = link.split_once('#').unwrap_or((&link, ""));
            let target = fs::read_to_string(repository(&path).with_file_name(file));
            let target = target.unwrap_or_default();
            let is_current = !target.is_empty() && !target.contains(MOVED);
            assert!(
                is_current && (wanted.is_empty() || has_heading(&target, wanted)),
                "{link} does not exist; correct old_links.toml, and run: cargo xtask docs"
            );
        }
    }
}

#[test]
fn the_top_of_the_manual_has_only_the_index_and_forwarding_pages() {
    let (moved, _) = released_pages();
    for entry in fs::read_dir(repository("docs")).unwrap() {
        let name = entry.unwrap().file_name().into_string().unwrap();
        let is_own =
            ["README.md", "start", "guides", "reference", "design", "adr"].contains(&&*name);
        let is_old = moved.iter().any(|page| page.path == format!("docs/{name}"));
        assert!(is_own || is_old, "move docs/{name} into a folder");
    }
}

#[test]
fn alerts_and_dashboards_name_current_pages() {
    let link = Regex::new(r"docs/[\w/-]+\.md").unwrap();
    for file in [
        "deploy/prometheus/lb.rules.yml",
        "deploy/grafana/lb.json",
        "lb-userspace/package/Containerfile",
    ] {
        let text = read(file);
        assert!(link.is_match(&text), "{file}");
        for found in link.find_iter(&text) {
            assert!(
                !read(found.as_str()).contains(MOVED),
                "{file}: {}",
                found.as_str()
            );
        }
    }
}
