//! Installs the libraries of `bench failover --pools` below `target`, and compiles its clients.

use std::fs;
use std::path::Path;
use std::process::Command;

use anyhow::Result;
use lb_toolchain::which;

use crate::python;
use crate::step::{run, step};
use crate::workspace::Workspace;

/// The Debian packages with the servers, the compilers and the other libraries.
const DEBIAN_PACKAGES: [&str; 10] = [
    "curl",
    "patroni",
    "python3-etcd",
    "postgresql",
    "redis-server",
    "python3-pip",
    "libhikaricp-java",
    "libpostgresql-jdbc-java",
    "golang-go",
    "golang-github-lib-pq-dev",
];
/// Programs that often come from elsewhere, each with its Debian package.
const PROGRAMS: [(&str, &str); 2] = [("javac", "default-jdk-headless"), ("npm", "npm")];
const PYTHON_PACKAGES: [&str; 4] = [
    "SQLAlchemy==2.1.11",
    "psycopg[binary]==3.3.11",
    "psycopg-pool==3.3.4",
    "redis==8.2.1",
];
const NODE_PACKAGES: [&str; 2] = ["pg@8.23.1", "ioredis@6.2.0"];

/// Returns the Debian packages that must be installed before [`install`].
pub fn debian_packages() -> Vec<&'static str> {
    let missing = PROGRAMS.iter().filter(|(name, _)| which(name).is_none());
    let missing = missing.map(|&(_, package)| package);
    DEBIAN_PACKAGES.into_iter().chain(missing).collect()
}

/// Puts the clients and their libraries into `directory`.
pub fn install(workspace: &Workspace, directory: &Path) -> Result<()> {
    fs::create_dir_all(directory)?;
    install_libraries(directory)?;
    for source in fs::read_dir(workspace.source("tests/bench/pool-clients"))? {
        let source = source?;
        fs::copy(source.path(), directory.join(source.file_name()))?;
    }
    step("compiling the clients in Java and Go", || {
        let mut javac = Command::new("javac");
        javac.args(["-cp", "/usr/share/java/HikariCP.jar", "Client.java"]);
        run(javac.current_dir(directory))?;
        let mut go = Command::new("go");
        go.args(["build", "-o", "client-go", "client.go"]);
        // Debian installs its libraries as sources for a build without modules.
        go.envs([("GO111MODULE", "off"), ("GOPATH", "/usr/share/gocode")]);
        run(go.env("CGO_ENABLED", "0").current_dir(directory))
    })
}

fn install_libraries(directory: &Path) -> Result<()> {
    let stamp = directory.join("libraries.txt");
    let versions = [&PYTHON_PACKAGES[..], &NODE_PACKAGES].concat().join("\n");
    if fs::read_to_string(&stamp).is_ok_and(|installed| installed == versions) {
        return Ok(());
    }
    for package in PYTHON_PACKAGES {
        python::install(package, &directory.join("python"))?;
    }
    step(format!("installing {}", NODE_PACKAGES.join(" ")), || {
        let mut npm = Command::new("npm");
        npm.args(["install", "--silent", "--no-audit", "--ignore-scripts"]);
        run(npm.arg("--prefix").arg(directory).args(NODE_PACKAGES))
    })?;
    Ok(fs::write(stamp, versions)?)
}
