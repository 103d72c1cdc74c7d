//! HAProxy 3 for the benchmarks. Debian 12 has HAProxy 2.6, and conda-forge has none. So it is
//! unpacked from the packages for Debian 13, with their libraries.

use std::fs;
use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;

use anyhow::Result;

use crate::architecture::Architecture;
use crate::packages::{Repository, recreate_directory};
use crate::step::step;

const RELEASE: &str = "trixie";

/// A script that starts the unpacked program. `HOST` stands for the architecture.
const SCRIPT: &str = r#"#!/bin/sh
usr=$0.d/files/usr
lib=$usr/lib/HOST-linux-gnu
exec "$lib"/ld-linux-*.so.? --library-path "$lib" "$usr/sbin/haproxy" "$@"
"#;

/// Creates `program` if it is missing. If this fails, prints the reason.
pub fn prepare(program: &Path) {
    if !program.exists()
        && let Err(error) = step(format!("unpacking HAProxy from Debian {RELEASE}"), || {
            fetch(program)
        })
    {
        eprintln!("xtask: HAProxy 3 will not be measured: {error:#}");
    }
}

fn fetch(program: &Path) -> Result<()> {
    let directory = program.with_extension("d");
    recreate_directory(&directory)?;
    let state = directory.join("apt");
    let repository = Repository::of_release(RELEASE, &state)?;
    repository.unpack_with_dependencies(&["haproxy"], &directory.join("files"))?;
    fs::remove_dir_all(state)?;
    // Rename the script last, so that an interrupted installation does not count.
    let new = directory.join("script");
    fs::write(
        &new,
        SCRIPT.replace("HOST", Architecture::HOST.linux_name()),
    )?;
    fs::set_permissions(&new, fs::Permissions::from_mode(0o755))?;
    Ok(fs::rename(new, program)?)
}
