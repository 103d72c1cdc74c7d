//! `cargo xtask …`: the development commands of this workspace.
//!
//! xtask starts compilers, package managers and the binaries of this workspace. Its only dependency
//! in the workspace is the crate that finds the eBPF compiler. So it is compiled in a few seconds
//! after a fresh clone.

mod ansible;
mod architecture;
mod arm64;
mod bench;
mod book;
mod build;
mod chaos;
mod clean_debian;
mod conda;
mod consent;
mod containers;
mod cross;
mod docs;
mod fuzz;
mod image;
mod kernels;
mod licenses;
mod man_page;
#[cfg(test)]
mod manual_tests;
mod monitoring;
mod newer_debian;
mod package;
mod packages;
mod pool_clients;
mod privileges;
mod python;
mod released;
mod rpm;
mod run;
mod screenshots;
mod servers;
mod setup;
mod simulate;
mod step;
mod test;
#[cfg(test)]
mod tests;
mod verify;
mod workspace;
mod zig;

use std::process::ExitCode;

use clap::{Parser, Subcommand};

use crate::workspace::Workspace;

/// Build, run and test this workspace
#[derive(Parser)]
#[command(name = "cargo xtask", bin_name = "cargo xtask")]
struct Cli {
    #[command(subcommand)]
    command: Command,
}

#[derive(Subcommand)]
enum Command {
    /// Install missing build dependencies: the eBPF toolchain and a few tools
    Setup(setup::Options),
    /// Build `lb` (including the eBPF program), `raft-node` and the lab, optimized
    Build(build::Options),
    /// Start the lab with a Raft cluster and the load balancer, or run `lb` on a real interface.
    /// Builds as you, and runs through sudo; without privileges, the cluster and `lb` run on loopback
    Run(run::Options),
    /// Run the tests of a tier: quick, ci or all; most need root or sudo
    Test(test::Options),
    /// Build the packages for installing `lb`: a Debian package, an RPM, a tarball and a container
    /// image
    Package(package::Options),
    /// Measure throughput, latency and CPU cost, compared with other load balancers
    Bench(bench::Options),
    /// Fuzz the packet code, in userspace and in the kernel, and the framing of HTTP/1
    Fuzz(fuzz::Options),
    /// Inject random failures of nodes, links and the agent, and check what clients observed
    Chaos(chaos::Options),
    /// Run the engine against whole clusters in virtual time, and check its promises; needs no root
    Simulate(simulate::Options),
    /// Rewrite the generated parts of the reference, and the JSON Schema
    Docs,
    /// Build the manual as a web site with a search, in target/book/html; installs mdBook
    Book,
    /// Take the manual's screenshots of the web page: with a healthy cluster, and with failures
    Screenshots,
    /// Check format, lints and docs, without changing any source file
    Verify,
    /// Format the source files and apply clippy's suggestions
    Fix,
}

fn main() -> ExitCode {
    match dispatch(Cli::parse().command) {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("xtask: error: {error:#}");
            ExitCode::FAILURE
        }
    }
}

fn dispatch(command: Command) -> anyhow::Result<()> {
    anyhow::ensure!(
        std::env::consts::OS == "linux",
        "lb only builds and runs on Linux; use a virtual machine or a container"
    );
    let workspace = Workspace::locate()?;
    match command {
        Command::Setup(options) => setup::run(&options),
        Command::Build(options) => {
            setup::install(setup::Purpose::Building)?;
            build::release(&workspace, options)
        }
        Command::Run(options) => run::run(&workspace, &options),
        Command::Test(options) => test::run(&workspace, &options),
        Command::Package(options) => package::run(&workspace, options),
        Command::Bench(options) => bench::run(&workspace, &options),
        Command::Fuzz(options) => fuzz::run(&workspace, &options),
        Command::Chaos(options) => chaos::run(&workspace, &options),
        Command::Simulate(options) => simulate::run(&workspace, &options),
        Command::Docs => docs::generate(&workspace),
        Command::Book => book::run(&workspace),
        Command::Screenshots => screenshots::take(&workspace),
        Command::Verify => verify::verify(&workspace),
        Command::Fix => verify::fix(&workspace),
    }
}

#[test]
fn the_definitions_of_all_commands_are_valid() {
    <Cli as clap::CommandFactory>::command().debug_assert();
}
