//! `cargo xtask chaos`: builds everything and executes the chaos test, which injects random faults
//! and checks what clients observed.

use std::path::PathBuf;
use std::process::Command;

use anyhow::Result;
use clap::Args;

use crate::build::{Binaries, Profile};
use crate::privileges::{Need, Privileges};
use crate::setup;
use crate::step::exec;
use crate::workspace::Workspace;

#[derive(Args)]
pub struct Options {
    /// Duration of the test; at least one episode, which takes a little more than a minute
    #[arg(long, default_value_t = 10, value_parser = clap::value_parser!(u64).range(1..))]
    minutes: u64,
    /// Seed of the first episode; each following episode uses the next number. A seed determines
    /// the faults and the requests, but not their exact timing [default: depends on the time]
    #[arg(long)]
    seed: Option<u64>,
    /// The balancers of all episodes: proxy or single for one balancer, dedicated for three, direct
    /// or nat for one on the host of each node [default: depends on the seed]
    #[arg(long)]
    layout: Option<String>,
    /// Only check a saved history
    #[arg(long, value_name = "FILE", conflicts_with_all = ["minutes", "seed", "layout"])]
    check: Option<PathBuf>,
}

/// Installs and builds what the test needs, and replaces this process with the test program.
pub fn run(workspace: &Workspace, options: &Options) -> Result<()> {
    let Options {
        minutes,
        seed,
        layout,
        check,
    } = options;
    let mut command = Command::new(workspace.binary(Profile::Test, "chaos"));
    let mut privileges = Privileges::Own;
    if let Some(file) = check {
        command.arg("--check").arg(file);
    } else {
        privileges = Privileges::get(Need::Lab)?;
        command.args(["--minutes", &minutes.to_string()]);
        command.args(
            seed.iter()
                .flat_map(|seed| ["--seed".to_owned(), seed.to_string()]),
        );
        command.args(layout.iter().flat_map(|layout| ["--layout", layout]));
        command
            .arg("--out")
            .arg(workspace.output_directory("chaos"));
    }
    setup::install(setup::Purpose::Running)?;
    let packages = ["lb-userspace", "raft-node", "lb-tests"];
    Binaries::new(Profile::Test, &packages).build(workspace)?;
    exec(&mut privileges.apply(command))
}
