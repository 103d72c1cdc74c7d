//! Embeds the manual in the crate that calls [`pages!`], so that a change of a page only compiles
//! that crate again. With a build script, cargo would compile all crates of its package again.

use std::fmt::Write as _;
use std::path::Path;
use std::{fs, io};

use proc_macro::{Span, TokenStream};

/// The manual, and the pages outside of `docs` to which it links.
const SOURCES: [&str; 5] = [
    "docs",
    "raft-node/README.md",
    "raft-node/docs",
    "tests/chaos.md",
    "tests/bench/README.md",
];

/// Expands to a `&[(&str, &[u8])]` with the path in the repository and the content of each page
/// and picture.
///
/// Cargo only watches the listed pages. So it notices a new page when another page links to it.
#[proc_macro]
pub fn pages(_: TokenStream) -> TokenStream {
    let code = match list_pages() {
        Ok(list) => list,
        Err(error) => format!("compile_error!({:?})", format!("no manual: {error}")),
    };
    code.parse().expect("the list is valid Rust")
}

fn list_pages() -> io::Result<String> {
    // An editor may expand the macro without a file.
    let Some(caller) = Span::call_site().local_file() else {
        return Ok("&[]".to_owned());
    };
    let caller = caller.canonicalize()?;
    let mut directories = caller.ancestors().skip(1).enumerate();
    let (depth, root) = directories
        .find(|(_, directory)| directory.join("docs/README.md").is_file())
        .ok_or_else(|| io::Error::other("docs/README.md is missing"))?;
    let mut pages = Vec::new();
    for source in SOURCES {
        find_pages(root, source, &mut pages)?;
    }
    pages.sort();
    let mut list = String::new();
    for page in pages {
        // With an absolute path, cargo would watch the old files after a move of the checkout.
        let file = "../".repeat(depth) + &page;
        let _ = writeln!(list, "({page:?}, include_bytes!({file:?}).as_slice()),");
    }
    Ok(format!("const {{ &[{list}] }}"))
}

/// Adds the pages and pictures at or below `path`, which is relative to `root`.
fn find_pages(root: &Path, path: &str, pages: &mut Vec<String>) -> io::Result<()> {
    let file = root.join(path);
    let kind = fs::metadata(&file)?;
    if kind.is_dir() {
        for entry in fs::read_dir(file)? {
            let child = format!("{path}/{}", entry?.file_name().display());
            find_pages(root, &child, pages)?;
        }
    } else if kind.is_file()
        && [".md", ".svg", ".webp"]
            .iter()
            .any(|end| path.ends_with(end))
    {
        pages.push(path.to_owned());
    }
    Ok(())
}
