//! `cargo xtask docs` rewrites the generated files of the manual. Also prepares the manual for the
//! packages.

use std::fs;

use anyhow::Result;

use crate::build::WHOLE_WORKSPACE;
use crate::packages::recreate_directory;
use crate::setup;
use crate::step::{run, step};
use crate::workspace::Workspace;

/// Runs the test that compares the generated files, and lets it write them. The generator is a
/// test, because it needs the crates of `lb`, on which xtask must not depend.
pub fn generate(workspace: &Workspace) -> Result<()> {
    setup::install(setup::Purpose::Building)?;
    step("writing the generated files of the manual", || {
        let mut cargo = workspace.cargo("test");
        cargo.args(WHOLE_WORKSPACE).args(["--test", "reference"]);
        cargo.arg("the_generated_files_are_up_to_date");
        run(cargo.env("LB_WRITE_DOCS", "1"))
    })
}

/// Writes the index for the top of `/usr/share/doc/lb` to `target/package/doc`. The manual itself is
/// installed in the folder `docs`, as in the repository, so that its links to the examples work.
pub fn write_index(workspace: &Workspace) -> Result<()> {
    let directory = workspace.output_directory("package").join("doc");
    recreate_directory(&directory)?;
    let index = fs::read_to_string(workspace.source("docs/README.md"))?;
    fs::write(directory.join("README.md"), with_links_from_parent(&index))?;
    Ok(())
}

/// Returns a page of `docs` with links that work in the parent folder.
fn with_links_from_parent(page: &str) -> String {
    let mut parts = page.split("](");
    let mut moved = parts.next().unwrap_or_default().to_owned();
    for part in parts {
        moved += &match part.strip_prefix("../") {
            Some(rest) => format!("]({rest}"),
            None if part.starts_with('#') || part.starts_with("https://") => format!("]({part}"),
            None => format!("](docs/{part}"),
        };
    }
    moved
}

#[cfg(test)]
mod tests {
    use super::with_links_from_parent;

    #[test]
    fn only_links_to_files_change() {
        assert_eq!(
            with_links_from_parent("[a](start/a.md#b) [c](../c.md) [d](#d) [e](https://e)"),
            "[a](docs/start/a.md#b) [c](c.md) [d](#d) [e](https://e)"
        );
    }
}
