//! `cargo xtask bench`: installs the programs to compare with, builds everything, and executes the
//! benchmark program.

use std::env;
use std::process::Command;

use anyhow::{Result, ensure};
use lb_toolchain::{output_of, which};

use crate::build::{Binaries, Profile};
use crate::setup;
use crate::step::{exec, run as run_command, step};
use crate::workspace::Workspace;

/// The options of the benchmark program. xtask includes that program's source file, so that it can
/// reject invalid options before it builds anything.
#[path = "../../tests/bench/src/options.rs"]
mod options;

use options::Bench;
pub use options::Options;

/// The Debian packages that `--patroni` needs in addition to those of the other comparisons.
const PATRONI_PACKAGES: [&str; 4] = ["patroni", "python3-etcd", "postgresql", "vip-manager"];

/// Installs and builds what the benchmarks need, and replaces this process with the benchmark
/// program.
pub fn run(workspace: &Workspace, options: &Options) -> Result<()> {
    setup::require_root("load eBPF programs and create network namespaces")?;
    let is_comparison =
        |bench: &Bench| matches!(bench, Bench::E2e | Bench::Cluster | Bench::Failover);
    let needs_other_programs = options.benches().iter().any(is_comparison);
    let purpose = match needs_other_programs {
        true => setup::Purpose::Benchmarks,
        false => setup::Purpose::Running,
    };
    setup::install(purpose)?;
    if options.patroni.is_some() {
        install_patroni()?;
    }
    let packages = ["lb-userspace", "raft-node", "lb-bench"];
    Binaries::new(Profile::Release, &packages).build(workspace)?;
    let mut command = Command::new(workspace.binary(Profile::Release, "bench"));
    // Pass on all arguments after `bench` unchanged.
    command.args(env::args_os().skip(2));
    command
        .arg("--out")
        .arg(workspace.output_directory("bench"));
    exec(&mut command)
}

fn install_patroni() -> Result<()> {
    let is_missing = |package: &&str| {
        let mut query = Command::new("dpkg-query");
        query.args(["--show", "--showformat=${db:Status-Status}", package]);
        output_of(&mut query).is_none_or(|status| status.trim() != "installed")
    };
    let missing: Vec<&str> = PATRONI_PACKAGES.into_iter().filter(is_missing).collect();
    if missing.is_empty() {
        return Ok(());
    }
    let names = missing.join(" ");
    ensure!(
        which("apt-get").is_some(),
        "--patroni requires these packages of Debian or Ubuntu: {names}"
    );
    setup::update_package_lists()?;
    step(format!("installing packages: {names}"), || {
        run_command(&mut setup::install_command(&missing))
    })
}
