//! `target/herd7`: the simulator of memory models, which runs the models in `lb-common/litmus`.
//!
//! Debian 12, Debian 13 and conda-forge do not have it. So it is unpacked from the packages for
//! Debian 14, with their libraries.

use std::fs;
use std::os::unix::fs::PermissionsExt as _;

use anyhow::Result;
use lb_toolchain::which;

use crate::architecture::Architecture;
use crate::packages::{Repository, recreate_directory, unpack};
use crate::step::step;
use crate::workspace::Workspace;

const RELEASE: &str = "forky";
const PACKAGES: [&str; 3] = ["herdtools7", "libc6", "libgmp10"];

/// A script that starts the unpacked program. `HOST` stands for the architecture.
const SCRIPT: &str = r#"#!/bin/sh
usr=$(dirname "$0")/files/usr
lib=$usr/lib/HOST-linux-gnu
exec "$lib"/ld-linux-*.so.? --library-path "$lib" "$usr/bin/herd7" -set-libdir "$usr/share/herdtools7/herd" "$@"
"#;

/// Unpacks herd7 if it is missing. If this fails, prints the reason. Then its test is skipped, or
/// fails if `CI` is set.
pub fn prepare(workspace: &Workspace) {
    if let Err(error) = fetch(workspace) {
        eprintln!("xtask: the memory order cannot be tested; install herdtools7: {error:#}");
    }
}

fn fetch(workspace: &Workspace) -> Result<()> {
    let directory = workspace.output_directory("herd7");
    let program = directory.join("herd7");
    if program.exists() || which("herd7").is_some() {
        return Ok(());
    }
    step(format!("unpacking herd7 from Debian {RELEASE}"), || {
        recreate_directory(&directory)?;
        let state = directory.join("apt");
        let repository = Repository::of_release(RELEASE, &state)?;
        let files = repository.download(&PACKAGES, &state.join("downloads"))?;
        unpack(&files, &directory.join("files"))?;
        fs::remove_dir_all(state)?;
        // Rename the script last, so that an interrupted installation does not count.
        let new = program.with_extension("new");
        fs::write(
            &new,
            SCRIPT.replace("HOST", Architecture::HOST.linux_name()),
        )?;
        fs::set_permissions(&new, fs::Permissions::from_mode(0o755))?;
        Ok(fs::rename(new, &program)?)
    })
}
