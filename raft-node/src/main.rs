//! The `raft-node` binary: parses the command line, runs one command, and converts its result to an
//! exit status and at most one line of output.

use std::process::ExitCode;

use clap::Parser;
use raft_node::config::Settings;
use raft_node::config::raw::{Command, CommandLine, LogFormat};
use raft_node::{client, serve};
use tracing_subscriber::EnvFilter;

/// Each request makes many small allocations. The system allocator took a fifth of a node's CPU
/// time.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

/// openraft logs at error level, many times per second, that a peer is down. So its log is off by
/// default. This crate itself logs everything that an operator can act on.
const LOG_DEFAULT: &str = "info,openraft=off";

fn main() -> ExitCode {
    match run(CommandLine::parse().command) {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("raft-node: {error:#}");
            ExitCode::FAILURE
        }
    }
}

fn run(command: Command) -> anyhow::Result<()> {
    let runtime = tokio::runtime::Runtime::new()?;
    let result = match command {
        Command::Serve(args) => {
            start_log(args.log_format);
            runtime.block_on(serve::run(Settings::from_args(&args)?))
        }
        Command::Client(args) => {
            let line = runtime.block_on(client::run(&args));
            line.map(|line| println!("{line}"))
        }
    };
    // A blocked file operation must not delay the end of the process.
    runtime.shutdown_background();
    result
}

fn start_log(format: LogFormat) {
    let filter =
        EnvFilter::try_from_default_env().unwrap_or_else(|_error| EnvFilter::new(LOG_DEFAULT));
    let log = tracing_subscriber::fmt()
        .with_env_filter(filter)
        .with_writer(std::io::stderr)
        .with_target(false);
    match format {
        LogFormat::Text => log.with_ansi(false).init(),
        LogFormat::Json => log.json().init(),
    }
}
