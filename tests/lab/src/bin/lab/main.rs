//! The interactive lab. `lab up` keeps a lab running and shows its state, `lab tour` demonstrates
//! and checks what `lb` does.
//!
//! `cargo xtask run` starts this program. Ctrl-C and SIGTERM remove the lab. If the program is
//! killed, its next start removes the leftover lab.

mod demo;
mod guard;
mod restarts;
mod tour;
mod up;
mod view;

use std::process::ExitCode;
use std::sync::Arc;

use anyhow::{Context as _, Result};
use clap::{Parser, Subcommand};
use lb_lab::wait::{interrupted, interruption};
use signal_hook::consts::{SIGHUP, SIGINT, SIGTERM};

/// A Raft cluster behind lb, in network namespaces of this machine; without root, on loopback.
#[derive(Parser)]
#[command(name = "lab", version)]
struct Cli {
    #[command(subcommand)]
    command: Command,
}

#[derive(Clone, Copy, Subcommand)]
enum Command {
    /// Start the lab and show its state until Ctrl-C.
    Up,
    /// Write, read, kill the leader and measure the outage. Exit code 0 if all steps pass.
    Tour,
    /// Remove the labs of killed processes.
    Clean,
    /// Wait until standard input is closed, then kill the processes of a test run and remove their
    /// labs. Started by `cargo xtask test`.
    #[command(hide = true)]
    Guard {
        /// Value of LB_TEST_RUN in the environment of the processes.
        run: u32,
    },
}

fn main() -> ExitCode {
    match run(Cli::parse().command) {
        Ok(Outcome::Passed) => ExitCode::SUCCESS,
        Ok(Outcome::Failed) => ExitCode::FAILURE,
        Err(_) if interrupted() => {
            eprintln!("lab: interrupted; everything was removed");
            ExitCode::FAILURE
        }
        Err(error) => {
            eprintln!("lab: error: {error:#}");
            ExitCode::FAILURE
        }
    }
}

/// Result of a command.
enum Outcome {
    Passed,
    Failed,
}

fn run(command: Command) -> Result<Outcome> {
    if matches!(command, Command::Clean) && !lb_lab::privilege::is_privileged() {
        anyhow::bail!("root is required to remove network namespaces");
    }
    for signal in [SIGINT, SIGTERM, SIGHUP] {
        // A second signal ends the program immediately, in case the cleanup takes too long.
        signal_hook::flag::register_conditional_shutdown(signal, 1, Arc::clone(interruption()))
            .and_then(|_| signal_hook::flag::register(signal, Arc::clone(interruption())))
            .context("cannot handle signals")?;
    }
    match command {
        Command::Up => up::up().map(|()| Outcome::Passed),
        Command::Tour => tour::tour(),
        Command::Clean => lb_lab::lab::clean_up().map(|()| Outcome::Passed),
        Command::Guard { run } => guard::guard(run).map(|()| Outcome::Passed),
    }
}
