//! `lb import`: converts the configuration of another load balancer.
//!
//! The readers for HAProxy, nginx and keepalived convert a file to a [`SourceConfig`] with
//! services, pools and notes about omitted directives. [`output`] writes this as `lb.toml`. The
//! tables in [`mapping`] list all directives.

mod access_rules;
mod address;
mod assumptions;
mod blocks;
mod direct;
mod encoding;
mod files;
mod gains;
mod haproxy;
mod keepalived;
mod keepalived_parameters;
mod leader_checks;
mod limits;
mod line;
mod mapping;
mod merge;
mod model;
mod names;
mod nginx;
mod output;
mod pool_keys;
mod proxy_mode;
mod ranges;
mod server_protocols;
mod systems;
mod values;

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::net::{IpAddr, SocketAddr};
use std::path::PathBuf;

pub use direct::{DirectImport, import_directly};
use files::Files;
pub use files::{InputFile, Location};
pub use haproxy::StatisticsSource;
use lb_config::toml_text::format_value;
use lb_config::{Config, Program};
pub use limits::Limit;
use model::{Host, Server, Severity, SourceConfig};
use toml::de::DeTable;

/// Settings that the imported configuration does not contain.
#[derive(Clone, Debug, Default)]
pub struct ImportOptions {
    /// The network interfaces to attach to.
    pub interfaces: Vec<String>,
    /// The VIPs for listeners on the wildcard address. If there is none, the wildcard is kept.
    pub addresses: Vec<IpAddr>,
    /// Whether pools of a known system get its queue, timing, resets and discovery, as with `lb init`,
    /// and whether servers with `proto h2` select the mode `http`.
    pub improve: bool,
    /// The pools whose check only the leader passes.
    pub leader_checks: Vec<String>,
    /// Whether `lb` adds the addresses of the listeners, as `lb run` does with a `haproxy.cfg`.
    pub adds_addresses: bool,
    /// The environment variables, which a `haproxy.cfg` can use.
    pub variables: BTreeMap<String, String>,
}

/// The result of an import.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ImportResult {
    /// The converted settings, as the text of an `lb.toml`.
    pub text: String,
    /// The lines that must come before `text` in a file. They make the file invalid unless all dropped
    /// lines are known to be harmless; in that case, there are none.
    pub guard: String,
    /// The differences that clients or servers can notice, in the order of the file.
    pub warnings: Vec<Warning>,
    /// What is guessed about the pools, and what they give up against `lb init`.
    pub remarks: Vec<String>,
    /// How to compare the result with a HAProxy that runs with the file.
    pub running: RunningHaproxy,
}

/// What a `haproxy.cfg` says about the statistics of its process.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct RunningHaproxy {
    /// Where they can be read, the sockets first.
    pub sources: Vec<StatisticsSource>,
    /// The backends of each listener. The first one with enough usable servers gets the clients.
    /// A listener is missing if rules decide that `lb` cannot follow.
    pub backends: BTreeMap<SocketAddr, Vec<RunningBackend>>,
}

/// How HAProxy selects among the usable servers of a backend, which its statistics do not show.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct RunningBackend {
    /// The name of its section.
    pub name: String,
    /// With fewer usable servers, the next backend gets the clients.
    pub servers_min: u32,
    /// False if only the first usable backup gets clients.
    pub uses_all_backups: bool,
    /// True if the usable server with the lowest ID gets all clients.
    pub uses_first_server: bool,
    /// False if the port of a server depends on the port that the client connected to.
    pub has_fixed_ports: bool,
}

/// A difference that clients or servers can notice.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Warning {
    /// The position of the directive.
    pub location: Location,
    /// The directive, and what happens to it.
    pub message: String,
    /// True if the same clients still reach suitable servers, so that `lb` can run with the result.
    pub is_minor: bool,
}

impl fmt::Display for Warning {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(out, "{}: {}", self.location, self.message)
    }
}

/// An error with its position.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{location}: {error}")]
pub struct ImportFailure {
    /// The position of the cause.
    pub location: Location,
    /// The cause.
    pub error: ImportError,
}

/// The reason why a file cannot be imported.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ImportError {
    /// The format is unknown.
    #[error(
        "unknown format; `lb import` reads configurations of HAProxy, nginx (with a block \
         `stream`) and keepalived (with a block `virtual_server`)"
    )]
    UnknownFormat,
    /// The file is TOML, probably a configuration of `lb`.
    #[error("this is a TOML file, like the configuration of lb; check it with `lb check -f FILE`")]
    AlreadyToml,
    /// The agent was given another file as `haproxy.cfg`.
    #[error("this is not a configuration of HAProxy; it needs a `listen` or `frontend` section")]
    NotHaproxy,
    /// The file is not valid UTF-8.
    #[error("byte {byte:#04x} is not UTF-8; save the file as UTF-8")]
    NotUtf8 {
        /// The line number.
        line: usize,
        /// The first invalid byte.
        byte: u8,
    },
    /// A listener has no address, and all given VIPs have the other address family.
    #[error("{what}; add --address VIP, the address that clients connect to")]
    NoAddress {
        /// The line number.
        line: usize,
        /// The directive without an address.
        what: String,
    },
    /// An included file cannot be read.
    #[error("cannot read {}: {reason}", file.display())]
    Unreadable {
        /// The line number of the `include`.
        line: usize,
        /// The path of the file.
        file: PathBuf,
        /// The error of the operating system.
        reason: String,
    },
    /// A file includes itself.
    #[error("this file includes itself; remove the line")]
    IncludesItself {
        /// The line number of the `include`.
        line: usize,
    },
    /// The configuration is too large, or nested too deep.
    #[error("{limit}")]
    AboveLimit {
        /// The line at which the limit is exceeded.
        line: usize,
        /// The limit.
        limit: Limit,
    },
    /// The files belong to several programs.
    #[error("the files belong to {first} and {second}; import them one at a time")]
    SeveralPrograms {
        /// The program of an earlier file.
        first: &'static str,
        /// The program of this file.
        second: &'static str,
        /// The first line of this file.
        line: usize,
    },
}

impl ImportError {
    /// Returns the line number of the cause.
    pub const fn line(&self) -> Option<usize> {
        match self {
            Self::NoAddress { line, .. }
            | Self::NotUtf8 { line, .. }
            | Self::Unreadable { line, .. }
            | Self::IncludesItself { line }
            | Self::AboveLimit { line, .. }
            | Self::SeveralPrograms { line, .. } => Some(*line),
            Self::UnknownFormat | Self::AlreadyToml | Self::NotHaproxy => None,
        }
    }
}

/// Converts the configuration in `inputs` to an `lb.toml`.
///
/// # Errors
/// The files cannot be converted.
pub fn import(
    inputs: Vec<InputFile>,
    options: &ImportOptions,
) -> Result<ImportResult, ImportFailure> {
    let mut files = Files::default();
    let result = read(inputs, &mut files, options);
    let source = result.map_err(|error| ImportFailure {
        location: files.locate(error.line()),
        error,
    })?;
    Ok(write_result(&files, &source, options))
}

fn read(
    inputs: Vec<InputFile>,
    files: &mut Files,
    options: &ImportOptions,
) -> Result<SourceConfig, ImportError> {
    for input in inputs {
        files.add(input)?;
    }
    convert(detect_program(files)?, files, options)
}

fn convert(
    program: Program,
    files: &mut Files,
    options: &ImportOptions,
) -> Result<SourceConfig, ImportError> {
    let mut source = match program {
        Program::HaProxy => haproxy::read(&files.joined_text(), options)?,
        Program::Nginx => nginx::read(files, options)?,
        Program::Keepalived => keepalived::read(files)?,
    };
    leader_checks::declare(&options.leader_checks, &mut source);
    ranges::limit_values(&mut source);
    proxy_mode::remove_chains(&mut source);
    address::remove_unusable_listeners(&mut source);
    address::report_opened_addresses(&mut source);
    proxy_mode::select(&mut source);
    // IPVS counts connections for each address and port, like `lb`.
    if program != Program::Keepalived {
        report_shared_server_limits(&mut source);
    }
    merge::merge_pools(&mut source);
    if options.improve {
        gains::improve(&mut source);
    }
    haproxy::queue::check_while_clients_wait(&mut source);
    extend_drain_timeouts(&mut source);
    merge::merge_ports(&mut source);
    // If there are warnings, they already explain why there is no service.
    if source.services.is_empty() && source.notes.warnings().next().is_none() {
        let reason = match program {
            Program::HaProxy => "there is no `listen` or `frontend` with servers",
            Program::Nginx => {
                "there is no `server` in a block `stream`; `lb` does not replace nginx for HTTP"
            }
            Program::Keepalived => {
                "there is no `virtual_server`; keep keepalived, and set vips = \"external\""
            }
        };
        source.notes.warn(1, program.name(), reason);
    }
    Ok(source)
}

/// Reports servers that can get more connections than before, because `lb` applies a server's limit
/// to each service separately.
fn report_shared_server_limits(source: &mut SourceConfig) {
    let mut listeners: BTreeMap<&str, BTreeSet<_>> = BTreeMap::new();
    for service in &source.services {
        listeners
            .entry(&service.pool)
            .or_default()
            .insert(service.listen);
    }
    let total = source.max_connections;
    for pool in &source.pools {
        let limits = pool.servers.iter();
        let mut limits = limits.filter_map(|server| server.max_connections);
        let Some(listeners) = listeners.get(&*pool.name) else {
            continue;
        };
        if !limits.any(|limit| total.is_none_or(|total| limit < total)) {
            continue;
        }
        let directive = format!("connection limit of the servers of {}", pool.name);
        let listeners = listeners.iter().copied();
        address::report_shared_limit(listeners, (pool.line, directive), &mut source.notes);
    }
}

/// Lets connections finish if their server leaves the pool without an operator's command. The other
/// programs have no timeout for this case.
fn extend_drain_timeouts(source: &mut SourceConfig) {
    let can_drain = |server: &Server| {
        server.agent_port.is_some() || matches!(server.address.host, Host::Name(_))
    };
    let pools = source.pools.iter();
    let pools = pools.filter(|pool| pool.servers.iter().any(can_drain));
    let pools: BTreeSet<&String> = pools.map(|pool| &pool.name).collect();
    for service in &mut source.services {
        if pools.contains(&service.pool) {
            service.keys.drain_timeout = Some(ranges::DRAIN_TIMEOUT_MAX);
            let reason = "if an agent check drains a server, or its address is removed from DNS, \
                          its connections are reset after this time";
            source.notes.info(service.line, "drain_timeout", reason);
        }
    }
}

/// Returns the program that the files belong to. Files without a section that identifies a program
/// are skipped.
fn detect_program(files: &Files) -> Result<Program, ImportError> {
    let mut found: Option<Program> = None;
    for (line, text) in files.texts() {
        let program = Program::detect(text);
        match (found, program) {
            (Some(first), Some(second)) if first != second => {
                return Err(ImportError::SeveralPrograms {
                    first: first.name(),
                    second: second.name(),
                    line,
                });
            }
            _ => found = found.or(program),
        }
    }
    let is_toml = |text: &str| DeTable::parse(text).is_ok_and(|table| !table.get_ref().is_empty());
    found.ok_or_else(|| match files.texts().any(|(_, text)| is_toml(text)) {
        true => ImportError::AlreadyToml,
        false => ImportError::UnknownFormat,
    })
}

/// Returns [`ImportResult::guard`]. An exit code is not enough, because a script may ignore it.
fn write_guard(files: &Files, source: &SourceConfig) -> String {
    let dropped = source
        .notes
        .all()
        .filter(|it| it.severity == Severity::Access);
    let mut places = Vec::from_iter(dropped.map(|note| files.describe_line(note.line)));
    places.dedup();
    if places.is_empty() {
        return String::new();
    }
    format!(
        "# Without these lines, more clients or requests may get in, encryption may be lost, or a header may\n\
         # be forged. Read their comments below, replace what you need, and remove the next line.\n\
         {} = {}\n\n",
        Config::DROPPED_RULES_KEY,
        format_value(&places.join(", ").into())
    )
}

fn write_result(files: &Files, source: &SourceConfig, options: &ImportOptions) -> ImportResult {
    let (text, remarks) = output::write(files, source, options);
    let warnings = source.notes.warnings().map(|note| Warning {
        location: files.locate(Some(note.line)),
        message: format!("{}: {}", note.directive, note.reason),
        is_minor: note.severity == Severity::Minor,
    });
    let mut warnings: Vec<Warning> = warnings.collect();
    let guard = write_guard(files, source);
    // Validate the result as `lb check` does, to report problems that the readers did not find.
    if let (false, Err(problems)) = (source.services.is_empty(), Config::parse(&text)) {
        warnings.extend(problems.into_iter().map(|problem| Warning {
            location: files.locate(None),
            message: format!(
                "the result has an error in line {}: {}",
                problem.line + guard.lines().count(),
                problem.message
            ),
            is_minor: false,
        }));
    }
    let running = source.running.clone();
    ImportResult {
        text,
        guard,
        warnings,
        remarks,
        running,
    }
}
