//! `lb import`: converts the configuration of another load balancer.

use std::io::Write;
use std::net::IpAddr;
use std::path::{Path, PathBuf};

use lb_config::text::printable;
use lb_host::process::log;
use lb_import::{ImportOptions, InputFile, Warning, import};
use lb_shell::agent::haproxy_file;

use super::Failure;
use super::run::interface;

/// The arguments of `lb import`.
#[derive(Debug, clap::Args)]
pub(super) struct Arguments {
    /// A haproxy.cfg, a keepalived.conf, an nginx.conf with a block `stream`, their directory, or
    /// - for standard input
    #[arg(value_name = "FILE", required = true)]
    files: Vec<PathBuf>,
    /// The network interface to attach to, if `lb` should not select it. Repeat the option for
    /// several
    #[arg(long, value_name = "NAME", value_parser = interface)]
    interface: Vec<String>,
    /// A VIP that replaces wildcards, as in `bind *:5432`. Repeat the option for IPv6
    #[arg(long, value_name = "ADDRESS")]
    address: Vec<IpAddr>,
    /// For a known system such as Patroni, do what `lb init` would, instead of what the file did:
    /// clients wait during a failover, checks are faster, and new members are found. Also convert
    /// servers with `proto h2`, which need the mode http
    #[arg(long)]
    improve: bool,
    /// A pool or backend whose check only the leader passes, if the import does not recognize that.
    /// Repeat the option for several
    #[arg(long, value_name = "POOL")]
    leader_check: Vec<String>,
}

pub(super) fn execute(arguments: Arguments, out: &mut dyn Write) -> Result<(), Failure> {
    let Arguments {
        files,
        interface: interfaces,
        address: addresses,
        improve,
        leader_check: leader_checks,
    } = arguments;
    let mut inputs = Vec::new();
    for file in files {
        let path: &Path = match file.as_os_str() == "-" {
            true => Path::new("/dev/stdin"),
            false => &file,
        };
        let read = InputFile::read(path);
        inputs.extend(read.map_err(|(file, source)| Failure::Unreadable { file, source })?);
    }
    let options = ImportOptions {
        interfaces,
        addresses,
        improve,
        leader_checks,
        adds_addresses: false,
        variables: haproxy_file::variables(),
    };
    let result =
        import(inputs, &options).map_err(|failure| Failure::Problems(vec![failure.to_string()]))?;
    write!(out, "{}{}", result.guard, result.text)?;
    out.flush()?;
    for remark in &result.remarks {
        log::print_line(&format!("note: {}", printable(remark)));
    }
    if result.warnings.is_empty() {
        return Ok(());
    }
    let lines = result.warnings.iter().map(Warning::to_string);
    Err(Failure::Problems(lines.collect()))
}
