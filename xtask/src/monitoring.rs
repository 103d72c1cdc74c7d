//! `target/monitoring`: monitoring tools for HAProxy, with which the tests read the statistics of
//! `lb`.

use std::fs;

use anyhow::Result;

use crate::packages::{retry_with_new_package_lists, unpack_with_dependencies};
use crate::step::step;
use crate::workspace::Workspace;

/// The Debian packages of the tools, and packages that the tools need but declare only as
/// recommended.
const PACKAGES: [&str; 8] = [
    "hatop",
    "libmonitoring-plugin-perl",
    "libwww-perl",
    "lnav",
    "monitoring-plugins-contrib",
    "munin-plugins-extra",
    "netdata-plugins-python",
    "prometheus-haproxy-exporter",
];

/// Unpacks the tools if they are missing. If this fails, prints the reason. Then their tests are
/// skipped, or fail if `CI` is set.
pub fn prepare(workspace: &Workspace) {
    if let Err(error) = fetch(workspace) {
        eprintln!("xtask: monitoring tools for HAProxy cannot be tested: {error:#}");
    }
}

fn fetch(workspace: &Workspace) -> Result<()> {
    let directory = workspace.output_directory("monitoring");
    let root = directory.join("root");
    if root.exists() {
        return Ok(());
    }
    // Rename the directory last, so that it is always complete.
    let new = directory.join("new");
    retry_with_new_package_lists(|| {
        step("unpacking monitoring tools for HAProxy", || {
            unpack_with_dependencies(&PACKAGES, &new)
        })
    })?;
    Ok(fs::rename(new, root)?)
}
