//! `cargo xtask simulate`: builds and starts the simulator, which needs neither root nor the eBPF
//! toolchain.

use std::path::PathBuf;
use std::process::Command;

use anyhow::Result;
use clap::Args;

use crate::build::{Binaries, Profile, WHOLE_WORKSPACE};
use crate::step::exec;
use crate::workspace::Workspace;

/// The simulator spends its time in these crates. Unlike a release build, this keeps the engine's
/// assertions, and reuses the dependencies of the tests. In `Cargo.toml`, these settings would slow
/// down the build of the quick tests.
///
/// At level 1, a crate would call the unoptimized copies of generic functions in its dependencies.
pub const OPTIMIZED: [&str; 4] = [
    "--config=profile.test.package.lb-api.opt-level=2",
    "--config=profile.test.package.lb-config.opt-level=2",
    "--config=profile.test.package.lb-engine.opt-level=2",
    "--config=profile.test.package.lb-simulator.opt-level=2",
];

#[derive(Args)]
pub struct Options {
    /// Run this seed, and tell the story of each of its failures; with --for or --count, the first
    /// seed [default: random]
    #[arg(long, value_name = "N")]
    seed: Option<u64>,
    /// Run one seed after the other for this real time, such as 30s or 10min [default: 1min without
    /// --seed]
    #[arg(long = "for", value_name = "DURATION")]
    duration: Option<humantime::Duration>,
    /// Run this number of seeds, so that the scores of two commits can be compared
    #[arg(long, value_name = "N")]
    count: Option<usize>,
    /// Run the catalogue of incidents, in which every symptom is a failure
    #[arg(long, conflicts_with_all = ["duration", "count", "balancers"])]
    incidents: bool,
    /// Only run the seeds with this number of balancers, from 1 to 5
    #[arg(long, value_name = "N")]
    balancers: Option<u8>,
    /// Run the steps that a failure has printed, or a line of tests/simulator/src/regressions.txt
    #[arg(long, value_name = "LINE", conflicts_with_all = ["seed", "duration", "count", "incidents", "balancers"])]
    steps: Option<String>,
    /// Run each line of such a file
    #[arg(long, conflicts_with_all = ["seed", "duration", "count", "incidents", "balancers", "steps"])]
    file: Option<PathBuf>,
    /// Print a line for each scenario: its score, its symptoms with their levels, and its steps
    #[arg(long)]
    list: bool,
    /// Add the messages of the agents to each story
    #[arg(long)]
    log: bool,
    /// Rewrite the table of behaviour and its short form in the manual, and print the changed rows
    #[arg(long, exclusive = true)]
    behaviour: bool,
}

/// Builds the simulator, and replaces this process with it.
pub fn run(workspace: &Workspace, options: &Options) -> Result<()> {
    let binaries = Binaries {
        only: &["simulate"],
        extra_args: &[&WHOLE_WORKSPACE[..], &OPTIMIZED].concat(),
        ..Binaries::new(Profile::Test, &[])
    };
    binaries.build(workspace)?;
    let mut command = Command::new(workspace.binary(Profile::Test, "simulate"));
    command.args(options.seed.map(|seed| format!("--seed={seed}")));
    command.args(options.duration.map(|time| format!("--for={time}")));
    command.args(
        options
            .balancers
            .map(|count| format!("--balancers={count}")),
    );
    command.args(options.steps.iter().map(|line| format!("--steps={line}")));
    command.args(options.count.map(|count| format!("--count={count}")));
    if let Some(file) = &options.file {
        command.arg("--file").arg(file);
    }
    command.args(options.incidents.then_some("--incidents"));
    command.args(options.list.then_some("--list"));
    command.args(options.behaviour.then_some("--behaviour"));
    exec(command.args(options.log.then_some("--log")))
}
