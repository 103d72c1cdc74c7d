//! The table of contents of the book, which is made from the index of the manual.
//!
//! In the index, a heading `##` starts a part, and a line `- [TITLE](PAGE)` is a chapter. If a chapter
//! is a `README.md`, the pages that it links to in its own folder become its sections.

use std::fs;
use std::path::Path;

use anyhow::{Context as _, Result, ensure};

use super::{links, page};

/// The index of the manual.
pub const INDEX: &str = "docs/README.md";

/// A line of the table of contents.
enum Entry {
    Part(String),
    Chapter(Chapter),
}

struct Chapter {
    title: String,
    /// The path in the repository.
    path: String,
    /// True if the chapter is below the last chapter that is no section.
    is_section: bool,
}

/// The table of contents.
pub struct Contents {
    entries: Vec<Entry>,
    /// The pages that the index does not list, but that other pages link to.
    appendix: Vec<Chapter>,
}

impl Contents {
    /// Reads the index of the repository `root`.
    pub fn read(root: &Path) -> Result<Self> {
        let listed = Self::parse(&fs::read_to_string(root.join(INDEX))?)?;
        let mut known: Vec<String> = listed.paths().map(str::to_owned).collect();
        let mut entries = Vec::new();
        for entry in listed.entries {
            let sections = match &entry {
                Entry::Chapter(chapter) => pages_in_folder(root, &chapter.path)?,
                Entry::Part(_) => Vec::new(),
            };
            entries.push(entry);
            for path in sections {
                // mdBook accepts each page only once.
                if !known.contains(&path) {
                    entries.push(Entry::Chapter(Chapter::section(root, &path)?));
                    known.push(path);
                }
            }
        }
        Ok(Self { entries, ..listed })
    }

    /// Returns the parts and chapters of the index, without sections.
    fn parse(index: &str) -> Result<Self> {
        let mut contents = Self {
            entries: Vec::new(),
            appendix: Vec::new(),
        };
        for line in index.lines() {
            if let Some(title) = line.strip_prefix("## ") {
                contents.entries.push(Entry::Part(title.to_owned()));
            } else if let Some(item) = line.strip_prefix("- ") {
                let chapter = Chapter::parse(item).with_context(|| format!("{INDEX}: {line}"))?;
                let is_new = !contents.contains(&chapter.path);
                ensure!(is_new, "{INDEX} lists {} twice", chapter.path);
                contents.entries.push(Entry::Chapter(chapter));
            }
        }
        Ok(contents)
    }

    /// Returns the paths of the index and of its chapters and sections.
    pub fn paths(&self) -> impl Iterator<Item = &str> {
        let chapters = self.entries.iter().filter_map(|entry| match entry {
            Entry::Chapter(chapter) => Some(chapter.path.as_str()),
            Entry::Part(_) => None,
        });
        [INDEX].into_iter().chain(chapters)
    }

    /// Returns true if `path` is the index, or one of its chapters or sections.
    pub fn contains(&self, path: &str) -> bool {
        self.paths().any(|known| known == path)
    }

    /// Adds a page to the appendix; no-op if the page has another place.
    pub fn add_to_appendix(&mut self, root: &Path, path: &str) -> Result<()> {
        if !self.contains(path) {
            self.appendix.push(Chapter::section(root, path)?);
        }
        Ok(())
    }

    /// Returns the text of mdBook's `SUMMARY.md`.
    pub fn summary(&self) -> String {
        let mut text = format!("# Summary\n\n[Contents]({})\n", page::location(INDEX));
        for entry in &self.entries {
            text += &match entry {
                Entry::Part(title) => format!("\n# {title}\n\n"),
                Entry::Chapter(chapter) => chapter.line(),
            };
        }
        // A chapter without a page only groups its sections.
        text += "\n# Appendix\n\n- [Files of the repository]()\n";
        text.extend(self.appendix.iter().map(Chapter::line));
        text
    }
}

impl Chapter {
    /// Parses an item of the index, which starts with the link to the chapter.
    fn parse(item: &str) -> Result<Self> {
        let link = links::find(INDEX, item)?.into_iter().next();
        let link = link.filter(|link| link.whole.start == 0);
        let link = link.context("an item must start with [TITLE](PAGE)")?;
        let title = &item["[".len()..link.destination.start - "](".len()];
        Ok(Self {
            title: title.to_owned(),
            path: link.path,
            is_section: false,
        })
    }

    /// Returns a section with the title of the page `path`. A file that is no page has its path as
    /// the title.
    fn section(root: &Path, path: &str) -> Result<Self> {
        let mut title = format!("`{path}`");
        if page::is_markdown(path) {
            let text = read(root, path)?;
            let heading = text.lines().find_map(|line| line.strip_prefix("# "));
            let heading = heading.with_context(|| format!("{path} has no title"))?;
            heading.clone_into(&mut title);
        }
        Ok(Self {
            title,
            path: path.to_owned(),
            is_section: true,
        })
    }

    fn line(&self) -> String {
        let indent = if self.is_section { "  " } else { "" };
        let location = page::location(&self.path);
        format!("{indent}- [{}]({location})\n", self.title)
    }
}

/// Returns the pages that a `README.md` links to in its own folder, and none for any other page.
fn pages_in_folder(root: &Path, path: &str) -> Result<Vec<String>> {
    let Some(folder) = path.strip_suffix("README.md") else {
        return Ok(Vec::new());
    };
    let links = links::find(path, &read(root, path)?)?;
    let paths = links.into_iter().map(|link| link.path);
    let pages = paths.filter(|path| path.starts_with(folder) && page::is_markdown(path));
    Ok(pages.collect())
}

fn read(root: &Path, path: &str) -> Result<String> {
    fs::read_to_string(root.join(path)).with_context(|| format!("cannot read {path}"))
}
