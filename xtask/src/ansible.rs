//! Installs Ansible and its linter, and downloads the Debian packages that the roles install. The
//! hosts of a lab reach no mirror.

use anyhow::Result;

use crate::workspace::Workspace;
use crate::{clean_debian, python};

/// The PyPI package of the linter, which depends on Ansible.
const LINTER: &str = "ansible-lint==27.1.0";
/// What Ansible needs on a host, and what the roles install.
const PACKAGES: [&str; 8] = [
    "python3",
    "python3-apt",
    "etcd-server",
    "keepalived",
    "patroni",
    "postgresql",
    "procps",
    "python3-etcd",
];

/// Installs Ansible in `target/ansible`. If this is not possible, its tests are skipped, or fail if
/// `CI` is set.
pub fn install(workspace: &Workspace) {
    let directory = workspace.output_directory("ansible");
    if directory.join("bin/ansible-lint").exists() {
        return;
    }
    if let Err(error) = python::install(LINTER, &directory) {
        eprintln!("xtask: the Ansible roles cannot be tested: {error:#}");
    }
}

/// Creates an apt repository in `target/package/mirror`, with the packages that the clean Debian
/// lacks.
pub fn create_mirror(workspace: &Workspace) -> Result<()> {
    clean_debian::create_mirror(workspace, "mirror", &PACKAGES)
}
