//! Lists the pages of the manual, so that a new page needs no change in the source code.

use std::fmt::Write as _;
use std::path::{Path, PathBuf};
use std::{env, fs, io};

/// The manual, and the pages outside of `docs` to which it links.
const SOURCES: [&str; 5] = [
    "docs",
    "raft-node/README.md",
    "raft-node/docs",
    "tests/chaos.md",
    "tests/bench/README.md",
];

fn main() -> io::Result<()> {
    let mut pages = Vec::new();
    for source in SOURCES {
        println!("cargo::rerun-if-changed=../../{source}");
        find_pages(source, &mut pages)?;
    }
    pages.sort();
    let mut list = String::new();
    for page in pages {
        let file = format!("concat!(env!(\"CARGO_MANIFEST_DIR\"), \"/../../{page}\")");
        let _ = writeln!(list, "({page:?}, include_str!({file})),");
    }
    let directory = PathBuf::from(env::var_os("OUT_DIR").unwrap_or_default());
    fs::write(directory.join("manual.rs"), format!("&[{list}]"))
}

/// Adds the Markdown files at or below `path`, which is relative to the workspace.
fn find_pages(path: &str, pages: &mut Vec<String>) -> io::Result<()> {
    let file = Path::new("../..").join(path);
    let kind = fs::metadata(&file)?;
    if kind.is_dir() {
        for entry in fs::read_dir(file)? {
            find_pages(&format!("{path}/{}", entry?.file_name().display()), pages)?;
        }
    } else if kind.is_file() && path.ends_with(".md") {
        pages.push(path.to_owned());
    }
    Ok(())
}
