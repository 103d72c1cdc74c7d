//! `cargo xtask bench`: installs the programs to compare with, builds everything, and executes the
//! benchmark program.

use std::env;
use std::process::Command;

use anyhow::Result;

use crate::build::{Binaries, Profile};
use crate::setup;
use crate::step::exec;
use crate::workspace::Workspace;

/// The options of the benchmark program. xtask includes that program's source file, so that it can
/// reject invalid options before it builds anything.
#[path = "../../tests/bench/src/options.rs"]
mod options;

use options::Bench;
pub use options::Options;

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
