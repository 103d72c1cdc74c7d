//! The programs of the suite `containers`: Kubernetes, Docker, and the servers for their images.
//! Debian's packages are unpacked in `target/containers`, so that no daemon starts on the machine.

use std::fs;
use std::process::Command;

use anyhow::Result;

use crate::conda;
use crate::packages::{recreate_directory, retry_with_new_package_lists, unpack_with_dependencies};
use crate::step::{run, step};
use crate::workspace::Workspace;

const PACKAGES: [&str; 16] = [
    "bpftool",
    "busybox-static",
    "containerd",
    "containernetworking-plugins",
    "curl",
    "docker.io",
    "etcd-server",
    "iptables",
    "nftables",
    "patroni",
    "postgresql",
    "python3",
    "python3-etcd",
    "redis-server",
    "runc",
    "tini",
];

/// Installs the missing programs. If this fails, prints the reason. Then the tests are skipped, or
/// fail if `CI` is set.
pub fn prepare(workspace: &Workspace) {
    conda::install(&conda::CONTAINER_TOOLS);
    if let Err(error) = unpack(workspace) {
        eprintln!("xtask: Kubernetes and Docker cannot be tested: {error:#}");
    }
}

/// Creates `usr`, which the tests put on top of the machine's `/usr`.
fn unpack(workspace: &Workspace) -> Result<()> {
    let directory = workspace.output_directory("containers");
    let usr = directory.join("usr");
    if usr.exists() {
        return Ok(());
    }
    let new = directory.join("new");
    retry_with_new_package_lists(|| {
        recreate_directory(&new)?;
        step("unpacking Docker and containerd", || {
            unpack_with_dependencies(&PACKAGES, &new)
        })
    })?;
    // Some packages still use the directories that are links into `/usr` on an installed system.
    for name in ["bin", "sbin", "lib"] {
        if new.join(name).exists() {
            let mut merge = Command::new("cp");
            run(merge.args(["-al", name, "usr"]).current_dir(&new))?;
        }
    }
    // Rename the directory last, so that it is always complete.
    fs::rename(new.join("usr"), usr)?;
    Ok(fs::remove_dir_all(new)?)
}
