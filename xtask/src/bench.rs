//! `cargo xtask bench`: installs the programs to compare with, builds everything, and executes the
//! benchmark program.

use std::env;
use std::process::Command;

use anyhow::{Result, ensure};
use lb_toolchain::output_of;

use crate::build::{BENCH_PACKAGES, Binaries, Profile};
use crate::privileges::{Need, Privileges};
use crate::step::exec;
use crate::workspace::Workspace;
use crate::{newer_debian, pool_clients, released, servers, setup};

/// The options of the benchmark program. xtask includes that program's source file, so that it can
/// reject invalid options before it builds anything.
#[path = "../../tests/bench/src/options.rs"]
mod options;

pub use options::Options;
use options::{Bench, NEW_HAPROXY, POOL_CLIENTS};

/// The Debian packages that `--patroni` needs in addition to those of the other comparisons.
const PATRONI_PACKAGES: [&str; 4] = ["patroni", "python3-etcd", "postgresql", "vip-manager"];

/// The same for `databases`.
const DATABASE_PACKAGES: [&str; 3] = ["postgresql", "pgbouncer", "redis-server"];

/// Installs and builds what the benchmarks need, and replaces this process with the benchmark
/// program.
pub fn run(workspace: &Workspace, options: &Options) -> Result<()> {
    let privileges = Privileges::get(Need::Lab)?;
    let is_comparison = |bench: &Bench| {
        use Bench::{Cluster, Databases, E2e, Failover, Fleet, FreshReads};
        matches!(
            bench,
            E2e | Databases | Fleet | Cluster | Failover | FreshReads
        )
    };
    let needs_other_programs = options.benches().iter().any(is_comparison);
    let purpose = match needs_other_programs {
        true => setup::Purpose::Benchmarks,
        false => setup::Purpose::Running,
    };
    if let Some(directory) = &options.binaries {
        ensure!(
            directory.join("bench").is_file(),
            "--binaries: {} has no program `bench`; run: cargo build --bin bench --bin lb",
            directory.display()
        );
    }
    setup::install(purpose)?;
    if options.patroni.is_some() {
        install_packages(&PATRONI_PACKAGES)?;
    }
    if options.http.is_some() && options.benches().contains(&Bench::Failover) {
        install_packages(&servers::missing_http_clients())?;
    }
    if options.grpc.is_some() && options.benches().contains(&Bench::Failover) {
        install_packages(&[servers::GRPCIO.1])?;
    }
    let out = workspace.output_directory("bench");
    // If root created the directory, the user could not download programs into it.
    std::fs::create_dir_all(&out)?;
    if options.benches().contains(&Bench::Databases) {
        install_packages(&DATABASE_PACKAGES)?;
        newer_debian::HAPROXY.prepare(&out.join(NEW_HAPROXY));
    }
    if options.pools.is_some() {
        install_packages(&pool_clients::debian_packages())?;
        pool_clients::install(workspace, &out.join(POOL_CLIENTS))?;
    }
    let program = if let Some(directory) = &options.binaries {
        directory.join("bench")
    } else {
        Binaries::new(Profile::Release, &BENCH_PACKAGES).build(workspace)?;
        workspace.binary(Profile::Release, "bench")
    };
    let mut command = Command::new(program);
    // Pass on all arguments after `bench` unchanged.
    command.args(env::args_os().skip(2));
    if options.last_release {
        let program = released::build_optimized(workspace)?;
        command.arg(format!("--compare=last release={}", program.display()));
    }
    command.arg("--out").arg(out);
    exec(&mut privileges.apply(command))
}

fn install_packages(packages: &[&str]) -> Result<()> {
    let is_missing = |package: &&str| {
        let mut query = Command::new("dpkg-query");
        query.args(["--show", "--showformat=${db:Status-Status}", package]);
        output_of(&mut query).is_none_or(|status| status.trim() != "installed")
    };
    let missing: Vec<&str> = packages.iter().copied().filter(is_missing).collect();
    if missing.is_empty() {
        return Ok(());
    }
    setup::Manager::Apt.install(&missing)
}
