//! Installs the servers that Debian does not package, from conda-forge. If this is not possible,
//! their tests are skipped, or fail if `CI` is set.

use std::fs::{self, File, Permissions};
use std::os::unix::fs::{PermissionsExt as _, symlink};
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context as _, Result, ensure};
use lb_toolchain::which;

use crate::privileges::is_root;
use crate::python;
use crate::step::{run as run_command, step};

/// The directory for all servers. It is not below `target`, because a server that does not run as
/// root cannot read a clone in root's home directory. The lab adds `bin` to the search path: see
/// `tests/lab/src/binaries.rs`.
const ROOT: &str = "/opt/lb-test-servers";

/// A server. Each server has its own environment, because they need different versions of the same
/// libraries.
pub struct Server {
    /// Packages of the same version.
    packages: &'static [&'static str],
    version: &'static str,
    /// The programs that get a link in `bin`. An environment also has programs such as `openssl`
    /// and `redis-server`, which must not replace those of the system.
    programs: &'static [&'static str],
}

/// The servers of the examples.
pub const SERVERS: [Server; 6] = [
    Server {
        packages: &["mysql-server", "mysql-client"],
        version: "9.6.0",
        programs: &["mysqld", "mysql"],
    },
    Server {
        packages: &["mongodb"],
        version: "8.3.7",
        programs: &["mongod"],
    },
    Server {
        packages: &["consul"],
        version: "1.7.3",
        programs: &["consul"],
    },
    Server {
        packages: &["nomad"],
        version: "1.11.3",
        programs: &["nomad"],
    },
    Server {
        packages: &["vault"],
        version: "2.0.1",
        programs: &["vault"],
    },
    Server {
        packages: &["valkey-server"],
        version: "9.1.0",
        programs: &["valkey-server", "valkey-sentinel", "valkey-cli"],
    },
];

/// The servers of the suite `versions`. conda-forge's etcd is older than Debian's.
const OTHER_VERSIONS: [Server; 3] = [
    Server {
        packages: &["postgresql"],
        version: "18.6",
        programs: &["postgres"],
    },
    Server {
        packages: &["redis-server"],
        version: "8.8.0",
        programs: &["redis-server", "redis-sentinel"],
    },
    Server {
        packages: &["mysql"],
        version: "5.7.20",
        programs: &["mysqld"],
    },
];

/// Its Patroni, from PyPI.
const PATRONI_VERSION: &str = "5.0.0";

/// SeaweedFS, for the suite `raft-programs`.
pub const SEAWEEDFS: Server = Server {
    packages: &["seaweedfs"],
    version: "4.18",
    programs: &["weed"],
};

/// Helm, which also checks the chart without a cluster.
pub const HELM: Server = Server {
    packages: &["kubernetes-helm"],
    version: "4.2.0",
    programs: &["helm"],
};

/// Taplo, with which editors check TOML files against a JSON Schema.
pub const TAPLO: Server = Server {
    packages: &["taplo"],
    version: "0.10.0",
    programs: &["taplo"],
};

/// cargo-deny, which checks the dependencies. Compiling it would take minutes.
pub const CARGO_DENY: Server = Server {
    packages: &["cargo-deny"],
    version: "0.19.0",
    programs: &["cargo-deny"],
};

/// actionlint, which checks the workflows for GitHub.
pub const ACTIONLINT: Server = Server {
    packages: &["actionlint"],
    version: "1.7.12",
    programs: &["actionlint"],
};

/// mdBook, which builds the manual as a web site.
pub const MDBOOK: Server = Server {
    packages: &["mdbook"],
    version: "0.5.2",
    programs: &["mdbook"],
};

/// lychee, which checks the links of that site.
pub const LYCHEE: Server = Server {
    packages: &["lychee"],
    version: "0.23.0",
    programs: &["lychee"],
};

/// What the suite `containers` needs.
pub const CONTAINER_TOOLS: [Server; 4] = [
    Server {
        packages: &["kubernetes-server", "kubernetes-node", "kubernetes-client"],
        version: "1.34.3",
        programs: &[
            "kube-apiserver",
            "kube-controller-manager",
            "kube-proxy",
            "kube-scheduler",
            "kubeadm",
            "kubectl",
            "kubelet",
        ],
    },
    HELM,
    Server {
        packages: &["coredns"],
        version: "1.8.4",
        programs: &["coredns"],
    },
    Server {
        packages: &["docker-compose"],
        version: "5.5.1",
        programs: &["docker-compose"],
    },
];

/// Installs the missing servers, which requires root and `micromamba`. Prints what cannot be
/// installed.
pub fn install(servers: &[Server]) {
    install_in(Path::new(ROOT), servers);
}

/// Like [`install`], for the suite `versions`. Its programs must not replace those of other suites.
pub fn install_other_versions() {
    let root = Path::new(ROOT).join("versions");
    install_in(&root, &OTHER_VERSIONS);
    if let Err(error) = install_patroni(&root) {
        eprintln!("xtask: the tests with Patroni {PATRONI_VERSION} will be skipped: {error:#}");
    }
}

fn install_patroni(root: &Path) -> Result<()> {
    let (modules, program) = (
        root.join(format!("patroni-{PATRONI_VERSION}")),
        root.join("bin/patroni"),
    );
    // Debian's Python has the driver for PostgreSQL, and the user `postgres` can run it.
    let script = format!(
        "#!/bin/sh\nPYTHONPATH={} exec /usr/bin/python3 -m patroni \"$@\"\n",
        modules.display()
    );
    if !fs::read_to_string(&program).is_ok_and(|installed| installed == script) {
        python::install(&format!("patroni[etcd3]=={PATRONI_VERSION}"), &modules)?;
        fs::write(&program, script)?;
        fs::set_permissions(program, Permissions::from_mode(0o755))?;
    }
    Ok(())
}

fn install_in(root: &Path, servers: &[Server]) {
    for server in servers.iter().filter(|server| !server.is_installed(root)) {
        if let Err(error) = server.install(root) {
            let name = server.name();
            eprintln!("xtask: the tests with {name} will be skipped: {error:#}");
        }
    }
}

/// Removes `environment`, and returns the command that creates it. The caller adds the packages.
pub fn create_command(environment: &Path) -> Result<Command> {
    let mut create = Command::new(which("micromamba").context("install micromamba to get it")?);
    if environment.exists() {
        fs::remove_dir_all(environment)?;
    }
    create.args(["create", "--yes", "--quiet", "--override-channels"]);
    create
        .args(["--channel", "conda-forge", "--prefix"])
        .arg(environment);
    Ok(create)
}

impl Server {
    /// Returns the path of the first program. If it is missing, installs it in `directory`, which needs
    /// no root. Without `micromamba`, returns a program that the user has installed.
    pub fn find_or_install(&self, directory: &Path) -> Result<PathBuf> {
        let program = self.programs[0];
        for root in [Path::new(ROOT), directory] {
            if self.is_installed(root) {
                return Ok(root.join("bin").join(program));
            }
        }
        if which("micromamba").is_none() {
            let fix = format!("install its version {}, or micromamba", self.version);
            return which(program).with_context(|| format!("{program} is missing; {fix}"));
        }
        self.install(directory)?;
        Ok(directory.join("bin").join(program))
    }

    fn name(&self) -> String {
        format!("{}-{}", self.packages[0], self.version)
    }

    /// Returns the path of each link, and of the program that it points to.
    fn links(&self, root: &Path) -> impl Iterator<Item = (PathBuf, PathBuf)> {
        let (links, programs) = (root.join("bin"), root.join(self.name()).join("bin"));
        let paths = move |name| (links.join(name), programs.join(name));
        self.programs.iter().map(paths)
    }

    /// Returns true if all links point to this version. The links are created last, so an
    /// interrupted installation does not count.
    fn is_installed(&self, root: &Path) -> bool {
        self.links(root).all(|(link, program)| {
            program.is_file() && fs::read_link(link).is_ok_and(|target| target == program)
        })
    }

    fn install(&self, root: &Path) -> Result<()> {
        let has_access = is_root() || !root.starts_with(ROOT);
        ensure!(has_access, "only root can install it in {ROOT}");
        fs::create_dir_all(root)?;
        // All clones on a machine share the directory.
        let lock = File::create(root.join("lock"))?;
        lock.lock()?;
        if self.is_installed(root) {
            return Ok(());
        }
        let mut create = create_command(&root.join(self.name()))?;
        let description = format!("installing {} in {}", self.name(), root.display());
        step(description, || {
            let pinned = |package| format!("{package}=={}", self.version);
            run_command(create.args(self.packages.iter().map(pinned)))?;
            self.create_links(root)
        })
    }

    fn create_links(&self, root: &Path) -> Result<()> {
        fs::create_dir_all(root.join("bin"))?;
        for (link, program) in self.links(root) {
            ensure!(program.is_file(), "{} is missing", program.display());
            if link.is_symlink() {
                fs::remove_file(&link)?;
            }
            symlink(program, link)?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_listed_programs_of_the_pinned_version_are_linked() {
        let root = tempfile::tempdir().unwrap();
        let root = root.path();
        let [old, new] = ["1", "2"].map(|version| Server {
            packages: &["db"],
            version,
            programs: &["dbd"],
        });
        assert!(old.create_links(root).is_err());
        for server in [&old, &new] {
            let programs = root.join(server.name()).join("bin");
            fs::create_dir_all(&programs).unwrap();
            for name in ["dbd", "openssl"] {
                fs::write(programs.join(name), "").unwrap();
            }
            assert!(!server.is_installed(root));
            server.create_links(root).unwrap();
            assert!(server.is_installed(root));
        }
        assert!(!old.is_installed(root));
        assert!(!root.join("bin/openssl").exists());
    }

    #[test]
    fn the_lab_searches_this_directory() {
        let lab = include_str!("../../tests/lab/src/binaries.rs");
        assert!(lab.contains(&format!("\"{ROOT}/bin\"")));
    }
}
