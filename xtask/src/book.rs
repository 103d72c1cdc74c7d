//! `cargo xtask book`: builds the manual as a web site, with mdBook.
//!
//! The pages are written for the repository, so they also link to files outside of `docs`, which
//! mdBook does not read. Therefore this module writes a copy of the manual that contains each linked
//! file as a page, and mdBook builds this copy.

mod contents;
mod links;
mod page;
#[cfg(test)]
mod tests;

use std::collections::{BTreeSet, VecDeque};
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context as _, Result};

use self::contents::Contents;
use crate::conda;
use crate::packages::recreate_directory;
use crate::step::{run as run_command, step};
use crate::workspace::Workspace;

/// mdBook's settings, and the styles that they name.
const SETTINGS: [(&str, &str); 2] = [
    ("book.toml", include_str!("book/book.toml")),
    ("book.css", include_str!("book/book.css")),
];

/// Builds the book in `target/book/html`, and prints the path of its first page.
pub fn run(workspace: &Workspace) -> Result<()> {
    let mdbook = program(workspace, &conda::MDBOOK)?;
    let directory = workspace.output_directory("book");
    let html = step("building the book", || {
        build(&workspace.source(""), &mdbook, &directory)
    })?;
    println!("{}", html.join("index.html").display());
    Ok(())
}

/// Returns the path of a tool for the book, and installs the tool if it is missing.
fn program(workspace: &Workspace, tool: &conda::Server) -> Result<PathBuf> {
    tool.find_or_install(&workspace.output_directory("book-tools"))
}

/// Builds the book of the repository `root` in `directory`. Returns the folder with the HTML.
fn build(root: &Path, mdbook: &Path, directory: &Path) -> Result<PathBuf> {
    recreate_directory(directory)?;
    for (name, text) in SETTINGS {
        fs::write(directory.join(name), text)?;
    }
    write_sources(root, &directory.join("src"))?;
    run_command(Command::new(mdbook).arg("build").arg(directory))?;
    Ok(directory.join("html"))
}

/// Writes the pages of the index, all that can be reached from them by links, and `SUMMARY.md`.
fn write_sources(root: &Path, directory: &Path) -> Result<()> {
    let mut contents = Contents::read(root)?;
    let mut pending: VecDeque<String> = contents.paths().map(str::to_owned).collect();
    let mut written = BTreeSet::new();
    while let Some(path) = pending.pop_front() {
        if !written.insert(path.clone()) {
            continue;
        }
        let file = directory.join(page::location(&path));
        fs::create_dir_all(file.parent().unwrap_or(directory))?;
        if page::is_picture(&path) {
            fs::copy(root.join(&path), file)?;
            continue;
        }
        let page = page::convert(root, &path).with_context(|| format!("in {path}"))?;
        fs::write(file, page.text)?;
        pending.extend(page.linked_paths);
    }
    for path in written.iter().filter(|path| !page::is_picture(path)) {
        contents.add_to_appendix(root, path)?;
    }
    Ok(fs::write(directory.join("SUMMARY.md"), contents.summary())?)
}
