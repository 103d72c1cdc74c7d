//! Finds the links of a Markdown page to other files. All paths are relative to the repository.

use std::ops::Range;

use anyhow::{Context as _, Result};
use pulldown_cmark::{Event, Options, Parser, Tag};

/// A link to a file or folder of the repository, or a picture.
pub struct Link {
    /// The file or folder.
    pub path: String,
    /// Where the page has the destination, without its fragment.
    pub destination: Range<usize>,
    /// Where the page has the whole link.
    pub whole: Range<usize>,
}

/// Returns the links in `text`, which is the page `path`, in the order of their destinations.
pub fn find(path: &str, text: &str) -> Result<Vec<Link>> {
    let mut links = Vec::new();
    for (event, whole) in Parser::new_ext(text, Options::ENABLE_TABLES).into_offset_iter() {
        let Event::Start(Tag::Link { dest_url, .. } | Tag::Image { dest_url, .. }) = event else {
            continue;
        };
        let (file, _) = dest_url.split_once('#').unwrap_or((&dest_url, ""));
        if file.is_empty() || file.contains(':') {
            continue;
        }
        let bracket = text[whole.clone()].rfind(&format!("]({file}"));
        let bracket = bracket.with_context(|| format!("write the link as [TEXT]({dest_url})"))?;
        let start = whole.start + bracket + "](".len();
        links.push(Link {
            path: resolve(path, file).with_context(|| format!("{file} leaves the repository"))?,
            destination: start..start + file.len(),
            whole,
        });
    }
    // A link starts before a picture inside of it, but has its destination after the picture.
    links.sort_by_key(|link| link.destination.start);
    Ok(links)
}

/// Returns the path to which `link` leads from `page`, or `None` if it is outside of the repository.
fn resolve(page: &str, link: &str) -> Option<String> {
    let mut parts: Vec<&str> = page.split('/').collect();
    parts.pop();
    for part in link.split('/') {
        match part {
            "" | "." => {}
            ".." => _ = parts.pop()?,
            name => parts.push(name),
        }
    }
    Some(parts.join("/"))
}

/// Returns a link from `page` to `target`.
pub fn relative(page: &str, target: &str) -> String {
    let depth = page.matches('/').count();
    "../".repeat(depth) + target
}
