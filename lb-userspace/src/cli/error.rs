//! Errors of commands, with their messages and exit codes.

use std::io;
use std::path::PathBuf;
use std::process::ExitCode;

use lb_config::secrets::hide_passwords;
use lb_config::text::printable_lines;
use lb_config::{LoadError, ServiceName};
use lb_host::process::log;
use lb_shell::agent::run::RunError;

use super::client::RequestError;

/// The reason why a command failed.
#[derive(Debug, thiserror::Error)]
pub enum Failure {
    /// The configuration file is invalid.
    #[error(transparent)]
    Config(#[from] LoadError),
    /// The problems that `lb check` or `lb import` has found, each with its position.
    #[error("{}", .0.join("\n"))]
    Problems(Vec<String>),
    /// The asynchronous runtime could not be started.
    #[error("cannot start the runtime")]
    Runtime(#[source] io::Error),
    /// The thread for the log could not be started.
    #[error("cannot start the thread that writes the log")]
    Log(#[source] io::Error),
    /// The private run directory of a user cannot be used.
    #[error("cannot use the run directory {}; set another one with --run-dir", directory.display())]
    RunDirectory {
        /// The directory.
        directory: PathBuf,
        /// The cause.
        source: io::Error,
    },
    /// The agent failed.
    #[error(transparent)]
    Run(#[from] RunError),
    /// The request to the agent failed.
    #[error(transparent)]
    Request(#[from] RequestError),
    /// No server has this name.
    #[error("there is no server \"{server}\", and no such service or pool; `lb status` lists them")]
    NoServer {
        /// The name as given by the user.
        server: String,
    },
    /// `lb top` needs a terminal.
    #[error("standard output is not a terminal; use `lb status --watch` instead")]
    NoTerminal,
    /// The balancer cannot serve clients.
    #[error("not ready: {reason}")]
    NotReady {
        /// The reason.
        reason: String,
    },
    /// `lb handover`: connections would be lost.
    #[error("not handed over: {reason}; {advice}")]
    NotHandedOver {
        /// The reason.
        reason: String,
        /// How the operator can proceed.
        advice: &'static str,
    },
    /// `lb pause` with a command: the service has resumed, but the command has failed, or the
    /// service has no server.
    #[error("{}", problems.join("; "))]
    DuringPause {
        /// What has failed, in the order of time.
        problems: Vec<String>,
    },
    /// A drain has left connections of local clients open.
    #[error(
        "clients on {host} still use {server}, because their connections cannot be reset; see `lb status` on {host}"
    )]
    NotReset {
        /// The balancer.
        host: String,
        /// The server of the connections.
        server: lb_config::ServerName,
    },
    /// `lb pause` with a command: the service is still paused.
    #[error("cannot resume {service}, so its pause ends by itself within {timeout}")]
    NotResumed {
        /// The service.
        service: ServiceName,
        /// The timeout of the pause.
        timeout: humantime::Duration,
        /// Why the request failed.
        source: RequestError,
    },
    /// `lb rebalance` has closed none of the connections that it should. The reason is already printed.
    #[error(
        "no connection was closed; try again later, or set the service's `quiet_time` to a silence that only occurs between two requests"
    )]
    NotRebalanced,
    /// `lb trace`: the connection would be rejected. The reason is already printed.
    #[error("the connection would not be served")]
    NotServed,
    /// The user did not confirm the change.
    #[error("cancelled, nothing has changed")]
    Cancelled,
    /// The agent found problems in the arguments.
    #[error("{problems}")]
    InvalidRequest {
        /// The problems, one per line.
        problems: String,
    },
    /// `lb detach`: an agent is running on these interfaces.
    #[error("an agent is running on {}; stop it first", interfaces.join(", "))]
    InUse {
        /// The network interfaces.
        interfaces: Vec<String>,
    },
    /// The man pages and shell completions could not be written.
    #[error("cannot write to {}", directory.display())]
    Pages {
        /// The directory.
        directory: PathBuf,
        /// The error of the operating system.
        source: io::Error,
    },
    /// A file could not be read.
    #[error("cannot read {}", file.display())]
    Unreadable {
        /// The path as given by the user.
        file: PathBuf,
        /// The error of the operating system.
        source: io::Error,
    },
    /// Standard output could not be written to.
    #[error("cannot write to standard output")]
    Output(#[from] io::Error),
}

/// Invalid configuration or failed operation.
const FAILED: u8 = 1;
/// Invalid arguments. clap also exits with this code.
const INVALID_ARGUMENTS: u8 = 2;
/// No agent responds on the socket.
const UNREACHABLE: u8 = 3;

fn is_unanswered(error: &RequestError) -> bool {
    matches!(
        error,
        RequestError::Unreachable { .. }
            | RequestError::Timeout { .. }
            | RequestError::OutOfFiles { .. }
    )
}

impl Failure {
    /// Returns the exit code of the process.
    pub fn code(&self) -> u8 {
        match self {
            Self::Request(source) | Self::NotResumed { source, .. } if is_unanswered(source) => {
                UNREACHABLE
            }
            // The reader closed the pipe, as in `lb stats | head`.
            Self::Output(error) if error.kind() == io::ErrorKind::BrokenPipe => 0,
            Self::InvalidRequest { .. } => INVALID_ARGUMENTS,
            _ => FAILED,
        }
    }

    /// Returns the message: one line with all causes. For an invalid configuration, there is one
    /// line per problem. It begins with the file name, so that editors can find the position.
    pub(super) fn message(&self) -> String {
        if let Self::Config(_) | Self::Run(RunError::Config(_)) = self {
            // The file's name may be a URL.
            return hide_passwords(&self.to_string());
        }
        if let Self::Problems(_)
        | Self::InvalidRequest { .. }
        | Self::Request(RequestError::Invalid { .. }) = self
        {
            return self.to_string();
        }
        let mut line = format!("lb: {}", log::with_causes(self));
        // Search the text, because the `io::Error` may be wrapped in an error of another type.
        let too_many_files = io::Error::from_raw_os_error(libc::EMFILE).to_string();
        if line.contains(&too_many_files) {
            line += "; increase the limit (`ulimit -n`, LimitNOFILE=)";
        }
        line
    }

    /// Prints the message and returns the exit code.
    pub(super) fn report(&self) -> ExitCode {
        let code = self.code();
        if code != 0 && !matches!(self, Self::NotServed) {
            let message = hide_arguments(self.message());
            log::print_last_line(&printable_lines(&message));
        }
        ExitCode::from(code)
    }
}

/// Prints a usage error, the help or the version, and ends the process.
pub(super) fn exit_with_usage(error: &clap::Error) -> ! {
    if let Some(clap::error::ContextValue::String(name)) =
        error.get(clap::error::ContextKind::InvalidSubcommand)
        && let Some(replacement) = super::help::replacement(name)
    {
        log::print_last_line(&format!(
            "lb: there is no command \"{name}\": {replacement}"
        ));
        std::process::exit(error.exit_code())
    }
    let text = error.to_string();
    let hidden = hide_passwords(&text);
    // clap's own output has colours.
    if hidden == text || !error.use_stderr() {
        error.exit();
    }
    log::print_last_line(&printable_lines(hidden.trim_end()));
    std::process::exit(error.exit_code())
}

/// Hides the passwords of the command line in a message that quotes its arguments.
fn hide_arguments(message: String) -> String {
    let arguments = super::COMMAND_LINE
        .iter()
        .filter_map(|argument| argument.to_str());
    arguments.fold(message, |message, argument| {
        let option = argument
            .split_once('=')
            .filter(|_| argument.starts_with('-'));
        let value = option.map_or(argument, |(_, value)| value);
        message.replace(value, &hide_passwords(value))
    })
}
