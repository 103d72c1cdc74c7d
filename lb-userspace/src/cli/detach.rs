//! `lb detach`: removes the eBPF programs and VIPs that a stopped agent has left behind.

use std::io::Write;
use std::path::PathBuf;

use lb_shell::agent::detach::{Detached, detach};
use lb_shell::agent::logging::{Format, start_log};
use tracing::level_filters::LevelFilter;

use super::run::interface;
use super::{Failure, run_dir};

/// The arguments of `lb detach`.
#[derive(Debug, clap::Args)]
pub(super) struct Arguments {
    /// A network interface of the agent's configuration. Default: all interfaces with something to
    /// detach
    #[arg(value_name = "INTERFACE", value_parser = interface)]
    interfaces: Vec<String>,
    /// The bpffs where the agent pinned its maps and links
    #[arg(long, value_name = "DIRECTORY", default_value = "/sys/fs/bpf")]
    bpffs: PathBuf,
    /// The directory of the agent's admin socket
    #[arg(long, value_name = "DIRECTORY", default_value = run_dir::SYSTEM)]
    run_dir: PathBuf,
}

pub(super) fn execute(arguments: &Arguments, out: &mut dyn Write) -> Result<(), Failure> {
    let Arguments {
        interfaces,
        bpffs,
        run_dir,
    } = arguments;
    start_log(Format::Text, LevelFilter::WARN).map_err(Failure::Log)?;
    let runtime = tokio::runtime::Runtime::new().map_err(Failure::Runtime)?;
    let Detached { removed, in_use } = runtime.block_on(detach(bpffs, run_dir, interfaces))?;
    for (interface, vips) in &removed {
        write!(out, "{interface}: detached")?;
        for vip in vips {
            write!(out, ", {vip} removed")?;
        }
        writeln!(out)?;
    }
    if removed.is_empty() && in_use.is_empty() {
        writeln!(out, "nothing is attached")?;
    }
    out.flush()?;
    if in_use.is_empty() {
        return Ok(());
    }
    let interfaces = in_use.into_iter().collect();
    Err(Failure::InUse { interfaces })
}
