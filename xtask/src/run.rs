//! `cargo xtask run`: starts the lab, the tour, or `lb` on a real interface. Without root, the
//! lab and the tour run on loopback.

use std::path::PathBuf;
use std::process::Command;

use anyhow::Result;
use clap::Args;

use crate::build::{Binaries, Profile, optimized};
use crate::setup;
use crate::step::exec;
use crate::workspace::Workspace;

#[derive(Args)]
pub struct Options {
    /// Run the tour: write, read, kill the leader, measure the outage and check the data, without
    /// questions
    #[arg(long, conflicts_with_all = ["interface", "config"])]
    tour: bool,
    /// Run `lb` on this interface of the host, with the configuration in --config
    #[arg(long, requires = "config", value_name = "IF")]
    interface: Option<String>,
    /// Configuration file of `lb`, to run it on this host instead of the demo
    #[arg(long, value_name = "FILE")]
    config: Option<PathBuf>,
}

/// Installs and builds what is needed, and replaces this process with the selected program.
pub fn run(workspace: &Workspace, options: &Options) -> Result<()> {
    let workspace = setup::prepare_running(workspace)?;
    exec(&mut program(&workspace, options)?)
}

/// Builds only the selected program, and returns the command to start it.
fn program(workspace: &Workspace, options: &Options) -> Result<Command> {
    if let Some(config) = &options.config {
        let mut lb = Command::new(optimized::build(workspace)?);
        lb.args(["run", "--config"]).arg(config);
        if let Some(interface) = &options.interface {
            lb.args(["--interface", interface, "--prefer-xdp"]);
        }
        return Ok(lb);
    }
    Binaries::lab().build(workspace)?;
    let mut lab = Command::new(workspace.binary(Profile::Dev, "lab"));
    lab.arg(if options.tour { "tour" } else { "up" });
    Ok(lab)
}
