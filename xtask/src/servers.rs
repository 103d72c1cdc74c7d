//! Installs the servers that the tests of the examples and benchmarks use, as Debian packages. If
//! this is not possible, these tests are skipped, or fail if `CI` is set.

use std::collections::BTreeSet;
use std::fs;
use std::path::Path;
use std::process::Command;

use anyhow::Result;
use lb_toolchain::{output_of, which};

use crate::python;
use crate::setup::{
    BENCHMARK_PROGRAMS, STREAM_MODULE, has_stream_module, install_command, is_root,
    update_package_lists,
};
use crate::step::{run as run_command, step};
use crate::workspace::Workspace;

/// What the examples and the tests require, each with the Debian package that provides it. A
/// requirement is a program, a file (an absolute path) or a user account (`user NAME`). Accounts
/// are checked separately, because `mariadb-server-core` installs `mariadbd` without the account
/// `mysql`. The tests also use [`BENCHMARK_PROGRAMS`].
const REQUIREMENTS: [(&str, &str); 24] = [
    ("redis-server", "redis-server"),
    ("redis-sentinel", "redis-sentinel"),
    ("patroni", "patroni"),
    ("postgres", "postgresql"),
    ("user postgres", "postgresql"),
    ("psql", "postgresql-client"),
    ("mariadbd", "mariadb-server"),
    ("mariadb-install-db", "mariadb-server"),
    ("user mysql", "mariadb-server"),
    ("mariadb", "mariadb-client"),
    ("/usr/lib/galera/libgalera_smm.so", "galera-4"),
    ("rsync", "rsync"),
    ("rabbitmq-server", "rabbitmq-server"),
    ("user rabbitmq", "rabbitmq-server"),
    ("openssl", "openssl"),
    ("keepalived", "keepalived"),
    ("bird", "bird2"),
    ("debootstrap", "debootstrap"),
    ("lintian", "lintian"),
    ("tmux", "tmux"),
    ("prometheus", "prometheus"),
    ("chromium", "chromium"),
    ("xdpdump", "xdp-tools"),
    ("pip3", "python3-pip"),
];
/// The PyPI package that validates manifests against the Kubernetes schemas.
const MANIFEST_VALIDATOR: &str = "kubernetes-validate==1.37.0";
/// Debian's directory for PostgreSQL. The programs are in `VERSION/bin`, and not in `PATH`.
const POSTGRESQL: &str = "/usr/lib/postgresql";
/// Exists if systemd is the init system.
const SYSTEMD: &str = "/run/systemd/system";

/// What to do if packages are missing.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Permission {
    /// Install them.
    Install,
    /// Only print the command that installs them. Debian starts the new services at once and after
    /// each boot, so the operator has to decide.
    Ask,
    /// They cannot be installed.
    None,
}

/// Installs missing packages, which requires root and `apt-get`. On a machine with systemd, Debian
/// would start the servers as services, so this only prints the command, unless `CI` is set.
///
/// # Errors
/// If `apt-get` fails.
pub fn install() -> Result<()> {
    let missing = missing();
    if missing.is_empty() {
        return Ok(());
    }
    let packages: Vec<&str> = missing.into_iter().collect();
    let names = packages.join(" ");
    match permission() {
        Permission::Install => {
            update_package_lists()?;
            let description = format!("installing the servers for the tests: {names}");
            step(description, || run_command(&mut install_command(&packages)))
        }
        Permission::Ask => {
            eprintln!(
                "xtask: the tests of the examples and benchmarks require servers that Debian would start as services. \
                 To install them: apt-get install --no-install-recommends {names}"
            );
            Ok(())
        }
        Permission::None => {
            eprintln!(
                "xtask: tests of the examples and benchmarks will be skipped, because these Debian packages are \
                 missing and cannot be installed without root and apt-get: {names}"
            );
            Ok(())
        }
    }
}

/// Installs the program that compares the manifests for Kubernetes with the published schemas. If
/// this is not possible, the test is skipped, or fails if `CI` is set.
pub fn install_manifest_validator(workspace: &Workspace) {
    let directory = workspace.output_directory("kubernetes-validate");
    if directory.exists() {
        return;
    }
    if let Err(error) = python::install(MANIFEST_VALIDATOR, &directory) {
        eprintln!("xtask: the manifests for Kubernetes cannot be tested: {error:#}");
    }
}

/// Returns the packages that provide the missing requirements.
fn missing() -> BTreeSet<&'static str> {
    let all = REQUIREMENTS.into_iter().chain(BENCHMARK_PROGRAMS);
    let missing = all.filter(|(requirement, _)| !is_installed(requirement));
    let stream_module = (!has_stream_module(Path::new("/"))).then_some(STREAM_MODULE);
    let missing = missing.chain(stream_module);
    missing.map(|(_, package)| package).collect()
}

fn permission() -> Permission {
    if which("apt-get").is_none() || !is_root() {
        Permission::None
    } else if Path::new(SYSTEMD).exists() && std::env::var_os("CI").is_none() {
        Permission::Ask
    } else {
        Permission::Install
    }
}

/// Returns true if a program, a file or a user exists; see [`REQUIREMENTS`].
fn is_installed(requirement: &str) -> bool {
    if let Some(user) = requirement.strip_prefix("user ") {
        return output_of(Command::new("id").args(["-u", user])).is_some();
    }
    Path::new(requirement).is_absolute() && Path::new(requirement).exists()
        || which(requirement).is_some()
        || has_postgresql_program(Path::new(POSTGRESQL), requirement)
}

fn has_postgresql_program(root: &Path, program: &str) -> bool {
    let versions = fs::read_dir(root).into_iter().flatten().flatten();
    versions
        .map(|version| version.path().join("bin").join(program))
        .any(|path| path.is_file())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn postgresql_programs_of_any_version_are_found() {
        let root = tempfile::tempdir().unwrap();
        assert!(!has_postgresql_program(root.path(), "postgres"));
        assert!(!has_postgresql_program(
            &root.path().join("none"),
            "postgres"
        ));
        let bin = root.path().join("17/bin");
        fs::create_dir_all(&bin).unwrap();
        assert!(!has_postgresql_program(root.path(), "postgres"));
        fs::write(bin.join("postgres"), "").unwrap();
        assert!(has_postgresql_program(root.path(), "postgres"));
    }

    #[test]
    fn programs_files_and_users_are_checked() {
        for installed in ["sh", "/proc/version", "user root"] {
            assert!(is_installed(installed), "{installed}");
        }
        for missing in ["no-such-program", "/no/such/file", "user no-such-user"] {
            assert!(!is_installed(missing), "{missing}");
        }
    }
}
