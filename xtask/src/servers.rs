//! Installs the servers and tools that the suites of tests use, as Debian packages. If this is not
//! possible, their tests are skipped, or fail if `CI` is set.

use std::collections::BTreeSet;
use std::fs;
use std::path::Path;
use std::process::Command;

use lb_toolchain::{output_of, which};

use crate::python;
use crate::setup::{BENCHMARK_PROGRAMS, Manager, STREAM_MODULE, has_stream_module};
use crate::test::Suite;
use crate::workspace::Workspace;

/// A requirement, and the Debian package that provides it. A requirement is a program, a file (an
/// absolute path) or a user account (`user NAME`). Accounts are checked separately, because
/// `mariadb-server-core` installs `mariadbd` without the account `mysql`.
type Requirement = (&'static str, &'static str);

/// What the examples require, in addition to [`BENCHMARK_PROGRAMS`].
const SERVERS: [Requirement; 28] = [
    ("redis-server", "redis-server"),
    ("redis-sentinel", "redis-sentinel"),
    ("patroni", "patroni"),
    ("patronictl", "patroni"),
    PATRONI_ETCD,
    // For the clients' libraries.
    PIP,
    ("pgrep", "procps"),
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
    ("curl", "curl"),
    ("wrk", "wrk"),
    ("iptables-legacy", "iptables"),
    (
        "/usr/lib/python3/dist-packages/pysyncobj",
        "python3-pysyncobj",
    ),
    GRPCIO,
    VIP_DAEMONS[0],
    VIP_DAEMONS[1],
    ("/usr/share/zookeeper/bin/zkServer.sh", "zookeeper"),
    ("pgbouncer", "pgbouncer"),
];
/// What the benchmarks with databases require, in addition to [`BENCHMARK_PROGRAMS`].
const DATABASE_BENCHMARKS: [Requirement; 8] = [
    ("pgbouncer", "pgbouncer"),
    ("redis-server", "redis-server"),
    ("patroni", "patroni"),
    PATRONI_ETCD,
    ("postgres", "postgresql"),
    ("user postgres", "postgresql"),
    ("psql", "postgresql-client"),
    ("vip-manager", "vip-manager"),
];
/// The clients of `bench failover --http`. Java needs its compiler to run a source file.
const HTTP_CLIENTS: [Requirement; 3] = [
    (
        "/usr/lib/python3/dist-packages/requests",
        "python3-requests",
    ),
    ("node", "nodejs"),
    ("javac", "default-jdk-headless"),
];
/// The programs that move a VIP between balancers.
const VIP_DAEMONS: [Requirement; 2] = [("keepalived", "keepalived"), ("bird", "bird2")];
/// The package `patroni` is content with the library of any one store, such as `python3-pysyncobj`.
const PATRONI_ETCD: Requirement = ("/usr/lib/python3/dist-packages/etcd", "python3-etcd");
pub const GRPCIO: Requirement = ("/usr/lib/python3/dist-packages/grpc", "python3-grpcio");
const DEBOOTSTRAP: Requirement = ("debootstrap", "debootstrap");
const PIP: Requirement = ("pip3", "python3-pip");
const RPM: Requirement = ("rpmbuild", "rpm");
const SCAN_PACKAGES: Requirement = ("dpkg-scanpackages", "dpkg-dev");
/// The PyPI package that validates manifests against the Kubernetes schemas.
const MANIFEST_VALIDATOR: &str = "kubernetes-validate==1.37.0";
/// Debian's directory for PostgreSQL. The programs are in `VERSION/bin`, and not in `PATH`.
const POSTGRESQL: &str = "/usr/lib/postgresql";
/// Exists if systemd is the init system.
const SYSTEMD: &str = "/run/systemd/system";

/// Installs missing packages, or prints why it cannot. On a machine with systemd, Debian would start
/// the servers at once and after each boot, so this only prints the command, unless `CI` is set.
pub fn install(suites: &BTreeSet<Suite>) {
    let missing: BTreeSet<_> = suites.iter().flat_map(|&suite| missing(suite)).collect();
    if missing.is_empty() {
        return;
    }
    let packages: Vec<&str> = missing.into_iter().collect();
    let has_services =
        !suites.is_disjoint(&[Suite::Servers, Suite::Versions, Suite::Tools, Suite::Bench].into());
    if has_services && Path::new(SYSTEMD).exists() && std::env::var_os("CI").is_none() {
        eprintln!(
            "xtask: some tests require servers that Debian would start as services. \
             To install them: apt-get install --no-install-recommends {}",
            packages.join(" ")
        );
    } else if let Err(error) = Manager::Apt.install(&packages) {
        eprintln!("xtask: some tests will be skipped: {error:#}");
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

fn requirements(suite: Suite) -> Vec<Requirement> {
    match suite {
        Suite::Unit
        | Suite::Lab
        | Suite::Variants
        | Suite::Endurance
        | Suite::Upgrade
        | Suite::OldUpgrades
        | Suite::Drivers
        | Suite::Kernels => Vec::new(),
        Suite::Newcomer => vec![DEBOOTSTRAP],
        // Its other packages are only unpacked.
        Suite::Containers => vec![PIP],
        Suite::Acceptance => vec![DEBOOTSTRAP, PIP, ("mke2fs", "e2fsprogs")],
        Suite::Package => vec![
            DEBOOTSTRAP,
            PIP,
            SCAN_PACKAGES,
            RPM,
            ("lintian", "lintian"),
            ("rpmlint", "rpmlint"),
        ],
        Suite::Arm64 => vec![PIP, RPM],
        Suite::Ansible => vec![
            DEBOOTSTRAP,
            PIP,
            SCAN_PACKAGES,
            ("psql", "postgresql-client"),
        ],
        Suite::Servers | Suite::Versions => [&SERVERS[..], &BENCHMARK_PROGRAMS].concat(),
        Suite::DEngine => vec![
            ("protoc", "protobuf-compiler"),
            ("/usr/include/google/protobuf", "libprotobuf-dev"),
        ],
        Suite::RaftPrograms => vec![
            ("go", "golang-go"),
            (
                "/usr/share/gocode/src/github.com/hashicorp/raft",
                "golang-github-hashicorp-raft-dev",
            ),
        ],
        Suite::Tools => vec![
            PIP,
            ("chromium", "chromium"),
            ("halog", "haproxy"),
            ("prometheus", "prometheus"),
        ],
        Suite::Bench => [
            &DATABASE_BENCHMARKS[..],
            &BENCHMARK_PROGRAMS,
            &HTTP_CLIENTS,
            &[GRPCIO],
            &VIP_DAEMONS,
        ]
        .concat(),
        Suite::OldestKernel => vec![("xdpdump", "xdp-tools")],
    }
}

/// Returns the packages that provide the missing requirements of a suite.
fn missing(suite: Suite) -> Vec<&'static str> {
    let mut missing = requirements(suite);
    missing.retain(|(requirement, _)| !is_installed(requirement));
    if matches!(suite, Suite::Servers | Suite::Bench) && !has_stream_module(Path::new("/")) {
        missing.push(STREAM_MODULE);
    }
    missing.into_iter().map(|(_, package)| package).collect()
}

/// Returns the packages of the clients of `bench failover --http` that are missing.
pub fn missing_http_clients() -> Vec<&'static str> {
    let missing = HTTP_CLIENTS.iter().filter(|(name, _)| !is_installed(name));
    missing.map(|&(_, package)| package).collect()
}

/// Returns true if a program, a file or a user exists; see [`Requirement`].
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
    fn each_suite_with_patroni_installs_its_library_for_etcd() {
        for suite in Suite::all() {
            let needed = requirements(suite);
            let has_patroni = needed.iter().any(|(_, package)| *package == "patroni");
            assert_eq!(needed.contains(&PATRONI_ETCD), has_patroni, "{suite:?}");
        }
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
