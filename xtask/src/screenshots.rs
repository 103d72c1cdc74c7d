//! `cargo xtask screenshots`: builds everything and executes the program that takes the screenshots
//! for the manual.

use std::path::Path;
use std::process::Command;

use anyhow::Result;

use crate::build::{Binaries, Profile};
use crate::privileges::{Need, Privileges};
use crate::setup;
use crate::step::exec;
use crate::workspace::Workspace;

/// The browser and the web page's preferred font: for each, a path that exists if it is installed,
/// and its Debian package.
const REQUIREMENTS: [(&str, &str); 2] = [
    ("/usr/bin/chromium", "chromium"),
    ("/usr/share/doc/fonts-inter", "fonts-inter"),
];

/// Installs and builds what is needed, and replaces this process with the screenshot program.
pub fn take(workspace: &Workspace) -> Result<()> {
    let privileges = Privileges::get(Need::Lab)?;
    setup::install(setup::Purpose::Running)?;
    let missing = REQUIREMENTS
        .iter()
        .filter(|(path, _)| !Path::new(path).exists());
    let missing: Vec<&str> = missing.map(|(_, package)| *package).collect();
    if !missing.is_empty() {
        setup::Manager::Apt.install(&missing)?;
    }
    let packages = ["lb-userspace", "raft-node", "lb-tests"];
    Binaries::new(Profile::Test, &packages).build(workspace)?;
    // The page shows the host name, so set one in a new UTS namespace.
    let mut command = Command::new("unshare");
    let script = r#"hostname balancer-1 && exec "$0" "$@""#;
    command.args(["--uts", "sh", "-c", script]);
    command.arg(workspace.binary(Profile::Test, "screenshots"));
    command.arg(workspace.source("docs/guides/page"));
    exec(&mut privileges.apply(command))
}
