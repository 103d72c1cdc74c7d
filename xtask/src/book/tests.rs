//! Tests the table of contents, the conversion of pages, and the links of the finished book.

use std::fs;
use std::path::Path;

use super::contents::{Contents, INDEX};
use super::write_sources;
use crate::manual_tests::text_files;
use crate::workspace::Workspace;

fn write_files(root: &Path, files: &[(&str, &str)]) {
    for (path, text) in files {
        let file = root.join(path);
        fs::create_dir_all(file.parent().unwrap()).unwrap();
        fs::write(file, text).unwrap();
    }
}

#[test]
fn the_index_lists_each_page_of_the_manual() {
    let root = Workspace::locate().unwrap().source("");
    let contents = Contents::read(&root).unwrap();
    let mut missing = Vec::new();
    for (file, _) in text_files(&["docs"]) {
        let path = Path::new(&file).strip_prefix(&root).unwrap();
        let path = path.display().to_string();
        if path.ends_with(".md") && !contents.contains(&path) {
            missing.push(path);
        }
    }
    assert!(
        missing.is_empty(),
        "add {missing:?} to {INDEX}; a decision record belongs in docs/design/README.md"
    );
}

#[test]
fn the_book_has_all_that_its_pages_link_to() {
    let root = tempfile::tempdir().unwrap();
    let root = root.path();
    let index = "# Manual\n## Use\n- [A `b`](guides/a.md): why\n- [Design](design/README.md)\n";
    let page = "# A\n[![p](p.svg)](../../NEWS.md#x) [c](../../deploy) `[d](e.md)` [f](https://f)\n";
    write_files(
        root,
        &[
            (INDEX, index),
            ("docs/guides/a.md", page),
            ("docs/guides/p.svg", "<svg/>"),
            ("docs/design/README.md", "[1](1.md) [a](../guides/a.md)"),
            ("docs/design/1.md", "# First\n"),
            ("NEWS.md", "# News\n[manual](docs/README.md)\n"),
            ("deploy/node/x.yaml", "x: 1\n"),
        ],
    );
    let book = root.join("book");
    write_sources(root, &book).unwrap();
    let read = |path| fs::read_to_string(book.join(path)).unwrap();
    assert_eq!(
        read("SUMMARY.md"),
        "# Summary\n\n[Contents](index.md)\n\n# Use\n\n- [A `b`](guides/a.md)\n\
         - [Design](design/index.md)\n  - [First](design/1.md)\n\n# Appendix\n\n\
         - [Files of the repository]()\n  - [News](repository/NEWS.md)\n  \
         - [`deploy`](files/deploy.md)\n"
    );
    assert_eq!(
        read("guides/a.md"),
        "# A\n[![p](../guides/p.svg)](../repository/NEWS.md#x) [c](../files/deploy.md) \
         `[d](e.md)` [f](https://f)\n"
    );
    assert_eq!(read("guides/p.svg"), "<svg/>");
    assert_eq!(
        read("repository/NEWS.md"),
        "# News\n[manual](../index.md)\n"
    );
    assert_eq!(
        read("files/deploy.md"),
        "# `deploy`\n\n## `node/x.yaml`\n\n``````yaml\nx: 1\n``````\n"
    );
}

#[test]
fn a_wrong_index_is_rejected() {
    for (index, reason) in [
        ("- [A](a.md)\n- [B](a.md)", "lists docs/a.md twice"),
        ("- See [A](a.md)", "must start with [TITLE](PAGE)"),
        ("- [B](b.md)", "docs/b.md is missing"),
        ("- [B](../../b.md)", "leaves the repository"),
    ] {
        let root = tempfile::tempdir().unwrap();
        let root = root.path();
        write_files(root, &[(INDEX, index), ("docs/a.md", "# A")]);
        let error = write_sources(root, &root.join("book")).unwrap_err();
        assert!(format!("{error:#}").contains(reason), "{error:#}");
    }
}

mod tools {
    use std::path::{Path, PathBuf};
    use std::process::{Command, Output};
    use std::{env, fs};

    use crate::book::{build, program};
    use crate::conda;
    use crate::workspace::Workspace;

    /// Returns the path of a tool, or `None` if the test has to be skipped.
    fn require(workspace: &Workspace, tool: &conda::Server) -> Option<PathBuf> {
        let found = program(workspace, tool);
        if let Err(error) = &found {
            assert!(env::var_os("CI").is_none(), "{error:#}");
            eprintln!("SKIPPED: {error:#}");
        }
        found.ok()
    }

    /// Checks the links to pages, anchors and pictures. Links to other sites are not followed.
    fn check_links(lychee: &Path, html: &Path) -> Output {
        let mut command = Command::new(lychee);
        command.args(["--offline", "--include-fragments", "--no-progress"]);
        command.arg(html.join("**/*.html")).output().unwrap()
    }

    #[test]
    #[ignore = "needs mdBook and lychee: cargo xtask test tools"]
    fn the_book_has_no_broken_link() {
        let workspace = Workspace::locate().unwrap();
        let Some(mdbook) = require(&workspace, &conda::MDBOOK) else {
            return;
        };
        let Some(lychee) = require(&workspace, &conda::LYCHEE) else {
            return;
        };
        // lychee skips hidden folders, such as one with the default prefix.
        let directory = tempfile::TempDir::with_prefix("lb-book-").unwrap();
        let html = build(&workspace.source(""), &mdbook, directory.path()).unwrap();
        let output = check_links(&lychee, &html);
        let report = String::from_utf8_lossy(&output.stdout);
        let errors = String::from_utf8_lossy(&output.stderr);
        assert!(output.status.success(), "{report}{errors}");

        // lychee also succeeds if it finds no page, so prove that it finds each kind of fault.
        let faults = r#"<a href="no-page.html"></a> <a href="index.html#no-anchor"></a>
            <img src="no-picture.svg">"#;
        fs::write(html.join("design/faults.html"), faults).unwrap();
        let output = check_links(&lychee, &html);
        let report = String::from_utf8_lossy(&output.stdout);
        assert!(!output.status.success(), "{report}");
        for fault in ["no-page", "no-anchor", "no-picture"] {
            assert!(report.contains(fault), "{fault}: {report}");
        }
    }
}
