//! Converts a file or folder of the repository to a page of the book.

use std::fs;
use std::path::Path;

use anyhow::{Result, ensure};

use super::links;

/// The folder of the book for files that are no Markdown. `book.toml` excludes it from the search.
const FILES: &str = "files";

/// A page for mdBook.
pub struct Page {
    /// Its Markdown, with links that work in the book.
    pub text: String,
    /// The files and folders of the repository that it links to.
    pub linked_paths: Vec<String>,
}

/// Returns true if the book has the file unchanged, and not as a page.
pub fn is_picture(path: &str) -> bool {
    let endings = [".svg", ".webp", ".png"];
    endings.iter().any(|ending| path.ends_with(ending))
}

/// Returns true if the file is written as a page.
pub fn is_markdown(path: &str) -> bool {
    path.ends_with(".md")
}

/// Returns the path in the book's sources for a path in the repository.
pub fn location(path: &str) -> String {
    if !is_markdown(path) && !is_picture(path) {
        return format!("{FILES}/{path}.md");
    }
    let location = match path.strip_prefix("docs/") {
        Some(name) => name.to_owned(),
        None => format!("repository/{path}"),
    };
    // mdBook can also rename these pages, but does not change the links to them.
    location.replace("README.md", "index.md")
}

/// Returns the page for the file or folder `path`.
pub fn convert(root: &Path, path: &str) -> Result<Page> {
    if !is_markdown(path) {
        return Ok(Page {
            text: listing(root, path)?,
            linked_paths: Vec::new(),
        });
    }
    let mut original = fs::read_to_string(root.join(path))?;
    // In the repository, the reader of an example sees its files beside the page.
    if path.starts_with("examples/") && path != "examples/README.md" {
        original += "\n[The files of this example](.)\n";
    }
    let mut text = String::new();
    let mut linked_paths = Vec::new();
    let mut copied = 0;
    for link in links::find(path, &original)? {
        ensure!(root.join(&link.path).exists(), "{} is missing", link.path);
        text += &original[copied..link.destination.start];
        text += &links::relative(&location(path), &location(&link.path));
        copied = link.destination.end;
        linked_paths.push(link.path);
    }
    text += &original[copied..];
    Ok(Page { text, linked_paths })
}

/// Returns a page that shows the file `path`, or all files below the folder `path`. A browser would
/// download most of these files instead of showing them.
fn listing(root: &Path, path: &str) -> Result<String> {
    let mut text = format!("# `{path}`\n");
    for file in files_below(root, path)? {
        if let Some(name) = file.strip_prefix(&format!("{path}/")) {
            text += &format!("\n## `{name}`\n");
        }
        let (_, language) = file.rsplit_once('.').unwrap_or_default();
        let content = fs::read_to_string(root.join(&file))?;
        // The file can contain a fence of the usual length.
        text += &format!("\n``````{language}\n{}\n``````\n", content.trim_end());
    }
    Ok(text)
}

/// Returns the files at or below `path`, without pages, pictures and generated files.
fn files_below(root: &Path, path: &str) -> Result<Vec<String>> {
    if root.join(path).is_file() {
        return Ok(vec![path.to_owned()]);
    }
    let mut files = Vec::new();
    for entry in fs::read_dir(root.join(path))? {
        let name = entry?.file_name().display().to_string();
        let is_generated = ["target", "Cargo.lock", "__pycache__"].contains(&name.as_str());
        if !is_generated && !is_markdown(&name) && !is_picture(&name) {
            files.extend(files_below(root, &format!("{path}/{name}"))?);
        }
    }
    files.sort();
    Ok(files)
}
