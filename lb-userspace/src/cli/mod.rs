//! The command line, with one file per command.
//!
//! Commands use `lb_config`, `shell` or the agent's admin API. Results go to standard output,
//! errors and logs to standard error.

mod accept;
mod change;
mod check;
mod client;
mod color;
mod completion;
mod detach;
mod error;
mod events;
mod explain;
mod flows;
mod grants;
mod handover;
mod help;
mod image;
mod import;
#[cfg(test)]
mod incidents;
mod init;
mod last_minute;
mod pages;
mod pause;
mod private_clients;
mod ready;
mod rebalance;
mod report;
mod reset;
mod restart_check;
mod run;
mod run_dir;
mod scope;
mod server_argument;
mod starting;
mod state;
mod stats;
mod status;
mod table;
mod top;
mod trace;
mod trial;
mod unit_access;
mod watch;

use std::env;
use std::ffi::OsString;
use std::io::{self, Write};
use std::path::PathBuf;
use std::process::ExitCode;
use std::sync::LazyLock;

use clap::{CommandFactory as _, FromArgMatches as _, Parser, Subcommand};
use client::RequestError;
pub use error::Failure;
use lb_api::{ErrorResponse, ReloadResponse, path};
use lb_host::process::log;
use lb_shell::agent::build::Build;
use run_dir::default_socket;
use serde::Serialize;
use serde::de::DeserializeOwned;

/// A leader-aware layer-4 load balancer on eBPF
#[derive(Debug, Parser)]
#[command(name = "lb", version, after_help = EXIT_CODES)]
pub struct Arguments {
    /// Only for the help and the completion: `move_options_behind_command` moves these options.
    #[command(flatten)]
    _connection: Connection,
    #[command(subcommand)]
    command: Command,
}

const EXIT_CODES: &str = "\
Exit codes:
  0  success
  1  failure: the configuration is not valid, the operation failed, or the balancer is not ready
  2  the command line is not valid
  3  no agent answers on the socket";

#[derive(Debug, Subcommand)]
enum Command {
    /// Run the agent in the foreground until SIGTERM or SIGINT
    ///
    /// With a URL such as patroni://db1, no configuration file is needed: lb finds the members of the
    /// cluster, and serves writes on port 5000 and reads on port 5001 of all addresses of this host.
    /// Without privileges for eBPF, a URL gets hook = "none": the agent itself forwards the
    /// connections, as a proxy. A configuration file must set this key.
    Run(run::Arguments),
    /// Try lb beside a running HAProxy, and compare where both would send clients
    ///
    /// Needs no privileges, takes none of the file's ports, and leaves nothing behind. The services
    /// get free ports on 127.0.0.1. HAProxy is only read, through the statistics socket or page in its
    /// file. Without one, lb is compared with a plain balancer that checks every 3 s. Enter or
    /// SIGUSR1 prints the report so far, and Ctrl-C ends the trial.
    Try(trial::Arguments),
    /// Detect the system on a host, and print a configuration for its cluster
    ///
    /// Writes the configuration to standard output. Standard error shows what was found, and what
    /// the servers need, such as the user for health checks. Only the given hosts and the members
    /// that they name are contacted. With --peers and --vip, the configuration is for several
    /// balancers, and `lb init --keepalived` then prints their keepalived.conf.
    Init(init::Arguments),
    /// Detach the eBPF programs that a stopped agent has left
    Detach(detach::Arguments),
    /// Check a configuration and list all its errors
    Check(check::Arguments),
    /// Convert a configuration of HAProxy, nginx or keepalived
    ///
    /// Writes the new configuration to standard output, with a comment for each directive that has
    /// no equivalent. If clients or servers can notice a difference, the exit code is 1, and
    /// standard error lists the differences.
    Import(import::Arguments),
    /// Make the agent read its configuration again
    Reload(Connection),
    /// Set the weight or state of a server until `lb clear`
    Set(change::Set),
    /// Drain a server: no new connections, and open ones are reset after a deadline
    Drain(change::Drain),
    /// Pause a service: new connections wait until it resumes
    ///
    /// For planned work on the leader, such as a restart. The waiting clients are connected when
    /// the service resumes. Open connections continue.
    Pause(pause::Pause),
    /// Resume a paused service
    Resume(pause::Resume),
    /// Even out the connections of a service: close just enough of them between two requests
    ///
    /// For clients that keep their connections, such as connection pools. Only closes those that their
    /// server calls idle within 20 s, or that are quiet for a quiet_time in the file. For a system that is no
    /// database, such as Raft, a pause after an answer is enough. If it should close some and closes
    /// none, the exit code is 1.
    Rebalance(rebalance::Arguments),
    /// Add a server until `lb clear`
    Add(change::Add),
    /// Remove a server from its pool until `lb clear`
    Remove(change::Remove),
    /// Undo the changes by set, drain, add and remove
    Clear(change::Clear),
    /// Accept a leader that lb refuses because it has lost against another server
    ///
    /// After a restore, lb follows by itself when the servers agree. But a former leader that is
    /// restored alone looks like one that has missed a failover. The command also selects one of two
    /// equal claims. It fails if a running server of the same cluster has a newer term.
    Accept(accept::Arguments),
    /// Show what lb has stored about each cluster: identity, terms and members
    State(Connection),
    /// Forget the identity, the terms and the discovered members of a pool, on this balancer
    ///
    /// Afterwards, a former leader that runs alone gets the writes. Overrides stay: see `lb clear`.
    Forget(state::Forget),
    /// Show services, servers, roles, last checks and problems
    Status(status::Arguments),
    /// Show why a server is UP or DOWN and which services use it; also for a service or a pool
    Explain(explain::Arguments),
    /// Check whether this balancer can serve clients: exit code 0 or 1, for example for keepalived
    Ready(ready::Arguments),
    /// Prepare a planned switch to another balancer, so that no connection is lost
    ///
    /// Waits until the other balancers have all open connections. New connections wait until the VIPs
    /// have moved, unless the proxy serves them. If connections would be lost, as those in the proxy
    /// are, the exit code is 1 and nothing changes.
    Handover(handover::Arguments),
    /// Show the counters of services, servers and verdicts
    Stats(stats::Arguments),
    /// Show the connections
    Flows(flows::Arguments),
    /// Reset the connections of a client at both ends
    Reset(reset::Arguments),
    /// Show the last 1000 changes with their reasons
    Events(events::Arguments),
    /// Show which server a new connection would get, and why
    ///
    /// The eBPF program makes this decision with the current tables, but does not change them. Exit
    /// codes: 0 the connection would be accepted, 1 it would be rejected, 2 the arguments are not
    /// valid.
    Trace(trace::Arguments),
    /// Show services, servers and events live, and drain servers
    Top(top::Arguments),
    /// Collect the information for a bug report, without secrets
    ///
    /// Prints the configuration without secrets, the state of the agent, its log, and the network
    /// settings of this host. Also works if no agent is running.
    Report(report::Arguments),
    /// Print the version, and on standard error the kind of build
    Version,
    /// Write man pages and shell completions
    Pages(pages::Arguments),
}

/// Options for the connection to the agent, and for the output.
#[derive(Debug, clap::Args)]
struct Connection {
    /// The agent's admin socket
    #[arg(long, value_name = "PATH", env = "LB_SOCKET", default_value_os_t = default_socket())]
    socket: PathBuf,
    /// Print the JSON of the admin API
    #[arg(long)]
    json: bool,
}

const DEFAULT_CONFIG: &str = "/etc/lb/lb.toml";

/// The option of the commands that read the configuration.
#[derive(Debug, clap::Args)]
struct ConfigFile {
    /// The configuration file
    #[arg(
        id = "config",
        short = 'f',
        long = "config",
        value_name = "FILE",
        default_value = DEFAULT_CONFIG
    )]
    path: PathBuf,
}

/// Prints `value` as one line of JSON.
fn print_json(value: &impl Serialize, out: &mut dyn Write) -> io::Result<()> {
    serde_json::to_writer(&mut *out, value).map_err(io::Error::other)?;
    writeln!(out)
}

fn print_version(out: &mut dyn Write) -> io::Result<()> {
    writeln!(out, "lb {}", env!("CARGO_PKG_VERSION"))?;
    out.flush()?;
    // Scripts take all of standard output as the version.
    writeln!(io::stderr(), "{}", Build::CURRENT.describe())
}

impl Arguments {
    /// Executes the command and prints the result to `out`.
    ///
    /// # Errors
    /// The error with its message and exit code. It is not printed yet.
    pub fn execute(self, out: &mut dyn Write) -> Result<(), Failure> {
        match self.command {
            Command::Run(arguments) => run::execute(arguments),
            Command::Try(arguments) => trial::execute(arguments, out),
            Command::Init(arguments) => init::execute(arguments, out),
            Command::Detach(arguments) => detach::execute(&arguments, out),
            Command::Check(arguments) => check::execute(&arguments, out),
            Command::Import(arguments) => import::execute(arguments, out),
            Command::Reload(connection) => {
                let response = client::post_bytes(&connection.socket, path::RELOAD, Vec::new());
                connection.print_response(response, out, |counts: &ReloadResponse, out| {
                    writeln!(out, "reloaded: {counts}")
                })
            }
            Command::Set(arguments) => change::set(&arguments, out),
            Command::Drain(arguments) => change::drain(&arguments, out),
            Command::Pause(arguments) => pause::pause(arguments, out),
            Command::Resume(arguments) => pause::resume(&arguments, out),
            Command::Rebalance(arguments) => rebalance::execute(&arguments, out),
            Command::Add(arguments) => change::add(arguments, out),
            Command::Remove(arguments) => change::remove(&arguments, out),
            Command::Clear(arguments) => change::clear(&arguments, out),
            Command::Accept(arguments) => accept::execute(&arguments, out),
            Command::State(connection) => state::show(&connection, out),
            Command::Forget(arguments) => state::forget(&arguments, out),
            Command::Status(arguments) => status::execute(&arguments, out),
            Command::Explain(arguments) => explain::execute(&arguments, out),
            Command::Ready(arguments) => ready::execute(&arguments, out),
            Command::Handover(arguments) => handover::execute(&arguments, out),
            Command::Stats(arguments) => stats::execute(&arguments, out),
            Command::Flows(arguments) => flows::execute(&arguments, out),
            Command::Reset(arguments) => reset::execute(&arguments, out),
            Command::Events(arguments) => events::execute(&arguments, out),
            Command::Trace(arguments) => trace::execute(&arguments, out),
            Command::Top(arguments) => top::execute(&arguments),
            Command::Report(arguments) => report::execute(&arguments, out),
            Command::Version => Ok(print_version(out)?),
            Command::Pages(arguments) => pages::execute(&arguments),
        }
    }
}

impl Connection {
    /// Requests `path` from the agent, and prints the response as JSON or with `print`.
    fn show<T: DeserializeOwned>(
        &self,
        path: &str,
        out: &mut dyn Write,
        print: impl FnOnce(&T, &mut dyn Write) -> io::Result<()>,
    ) -> Result<(), Failure> {
        self.print_response(client::get(&self.socket, path), out, print)
    }

    /// Sends `body` to `path`, and prints the response as JSON or with `print`.
    fn change<T: DeserializeOwned>(
        &self,
        path: &str,
        body: &impl Serialize,
        out: &mut dyn Write,
        print: impl FnOnce(&T, &mut dyn Write) -> io::Result<()>,
    ) -> Result<(), Failure> {
        self.print_response(client::post(&self.socket, path, body), out, print)
    }

    /// Prints a response as JSON or with `print`. With `--json`, an error is printed as JSON, too.
    fn print_response<T: DeserializeOwned>(
        &self,
        response: Result<Vec<u8>, RequestError>,
        out: &mut dyn Write,
        print: impl FnOnce(&T, &mut dyn Write) -> io::Result<()>,
    ) -> Result<(), Failure> {
        match &response {
            // Print the body unchanged, so that it includes fields that this version does not know.
            Ok(body) if self.json => {
                out.write_all(body)?;
                writeln!(out)?;
            }
            Ok(body) => print(&client::parse(body)?, out)?,
            Err(error) if self.json => {
                let error = error.to_string();
                print_json(&ErrorResponse { error }, out)?;
            }
            Err(_) => {}
        }
        out.flush()?;
        Ok(response.map(|_| ())?)
    }
}

/// Moves `--socket` and `--json` from before the command to after it: `lb --json status` means
/// `lb status --json`. Unlike with a global option, a command that does not support the option then
/// rejects it.
fn move_options_behind_command(mut arguments: Vec<OsString>) -> Vec<OsString> {
    let mut command_index = 1;
    while let Some(argument) = arguments
        .get(command_index)
        .and_then(|argument| argument.to_str())
    {
        command_index += match argument {
            "--socket" => 2,
            _ if argument == "--json" || argument.starts_with("--socket=") => 1,
            _ => break,
        };
    }
    if let Some(options_and_command) = arguments.get_mut(1..=command_index) {
        options_and_command.rotate_right(1);
    }
    arguments
}

/// The arguments of this process, from before their secrets are overwritten.
static COMMAND_LINE: LazyLock<Vec<OsString>> = LazyLock::new(|| env::args_os().collect());

/// Runs the command line of this process.
pub fn main() -> ExitCode {
    completion::complete();
    let arguments = match image::translate(COMMAND_LINE.clone()) {
        Ok(arguments) => help::with_groups(Arguments::command())
            .try_get_matches_from(move_options_behind_command(arguments))
            .and_then(|matches| Arguments::from_arg_matches(&matches))
            .unwrap_or_else(|error| error::exit_with_usage(&error)),
        Err(failure) => return failure.report(),
    };
    lb_host::process::command_line::overwrite(lb_config::secrets::find_in_url);
    // Lock standard output once. No other thread prints to it.
    let mut out = io::BufWriter::new(io::stdout().lock());
    let code = match arguments.execute(&mut out) {
        Ok(()) => ExitCode::SUCCESS,
        Err(failure) => failure.report(),
    };
    log::flush();
    code
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn commands_share_the_option_for_the_configuration_and_keep_their_help() {
        let mut lb = Arguments::command();
        for (name, about, file) in [
            ("run", "Run", "file"),
            ("check", "Check", "standard input"),
            ("report", "Collect", "file of the agent"),
        ] {
            let command = lb.find_subcommand_mut(name).unwrap();
            let help = command.render_help().to_string();
            let help = help.split_whitespace().collect::<Vec<_>>().join(" ");
            assert!(help.starts_with(about), "{help}");
            assert!(help.contains("Options: -f, --config <FILE>"), "{help}");
            let default = format!("{file} [default: /etc/lb/lb.toml]");
            assert!(help.contains(&default), "{help}");
        }
    }
}
