//! `lb check`: validates a configuration.

use std::env;
use std::io::{self, Write};
use std::path::{Path, PathBuf};

use lb_api::{Concern, ReloadResponse, Status, path};
use lb_config::text::printable;
use lb_config::{Config, LoadError, Problem, explain_io_error};
use lb_host::network::host_checks::{
    predict_concerns, predict_hook_concern, predict_lro_concern, predict_rule_concerns,
    predict_source_concern,
};
use lb_host::network::nics::Nics;
use lb_host::process::log;
use lb_import::Warning;
use lb_kernel::load::{Features, Support, missing_on_host};
use lb_kernel::sockets::containers;
use lb_shell::agent::{haproxy_file, host_network, named_files};
use serde::Serialize;

use super::image::ImageOptions;
use super::run::interface;
use super::{ConfigFile, Failure, client, default_socket, print_json, private_clients};

/// The arguments of `lb check`.
#[derive(Debug, clap::Args)]
#[command(mut_arg("config", |arg| arg.help("The configuration file, or - for standard input")))]
pub(super) struct Arguments {
    /// The same as --config FILE
    #[arg(conflicts_with_all = ["config", "haproxy_config"])]
    file: Option<PathBuf>,
    #[command(flatten)]
    config: ConfigFile,
    #[command(flatten)]
    image: ImageOptions,
    /// The option of the same name for `lb run`. Repeat the option for several
    #[arg(long, value_name = "NAME", value_parser = interface)]
    interface: Vec<String>,
    /// Also check that this host has the interfaces, cgroup and files that the configuration names,
    /// and show what works with its kernel: forwarding, queue, local clients, firewall
    #[arg(long)]
    host: bool,
    /// Check whether this program could replace the agent with this process ID: its file, the host,
    /// the ports and the clients of the services, and the logins. The packages do this before an upgrade restarts it
    #[arg(long, value_name = "PID", conflicts_with_all = ["file", "config", "haproxy_config", "interface", "host", "offline", "print", "json"])]
    restart: Option<u32>,
    /// Do not look up the servers' names, or ask the servers whether the login has its grants
    #[arg(long)]
    offline: bool,
    /// Print the configuration with all defaults that do not depend on the host
    #[arg(long, conflicts_with = "json")]
    print: bool,
    /// Print the result as JSON
    #[arg(long)]
    json: bool,
}

/// The output of `lb check --json`.
#[derive(Debug, Default, Serialize)]
struct CheckResult {
    /// True if there are no errors.
    valid: bool,
    #[serde(flatten)]
    counts: ReloadResponse,
    errors: Vec<Finding>,
    /// Missing or invalid files that the configuration names. With `--host`, they are errors, and
    /// the warnings are about the firewall and about ports in use. Also missing grants.
    warnings: Vec<Finding>,
    /// For a file of HAProxy: what is guessed about the pools, and which protections they lack.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    notes: Vec<String>,
    /// With `--host`: what works on this host.
    #[serde(skip_serializing_if = "Option::is_none")]
    host: Option<Features>,
}

/// An error or a warning. The position is `None` if it does not concern a single place of the file.
#[derive(Debug, Serialize)]
struct Finding {
    line: Option<usize>,
    column: Option<usize>,
    message: String,
}

impl Finding {
    fn without_position(message: impl ToString) -> Self {
        Self {
            line: None,
            column: None,
            message: message.to_string(),
        }
    }

    fn at(problem: Problem) -> Self {
        Self {
            line: Some(problem.line),
            column: Some(problem.column),
            message: problem.message,
        }
    }

    /// Formats an error as `FILE:LINE:COLUMN: MESSAGE`, so that editors find the position.
    fn format(&self, file: &Path) -> String {
        let (file, message) = (file.display(), &self.message);
        match (self.line, self.column) {
            (Some(line), Some(column)) => format!("{file}:{line}:{column}: {message}"),
            _ => format!("{file}: {message}"),
        }
    }
}

pub(super) fn execute(arguments: &Arguments, out: &mut dyn Write) -> Result<(), Failure> {
    if let Some(pid) = arguments.restart {
        return super::restart_check::execute(pid, out);
    }
    let path = arguments.file.as_ref().unwrap_or(&arguments.config.path);
    // The URL is not quoted, because it can have a password.
    if path.to_string_lossy().contains("://") {
        return Err(Failure::InvalidRequest {
            problems: "lb: expected a file; `lb init URL` writes one".to_owned(),
        });
    }
    let haproxy_files = arguments.image.haproxy_files(path);
    let file: &Path = match haproxy_files.iter().flatten().next() {
        Some(first) => first,
        None if path.as_os_str() == "-" => Path::new("/dev/stdin"),
        None => path,
    };
    let features = (arguments.host && !arguments.print).then(Features::probe);
    let mut differences = Vec::new();
    let mut notes = Vec::new();
    let loaded = match &haproxy_files {
        Some(paths) => haproxy_file::read(paths).and_then(|files| {
            let converted = haproxy_file::convert(files, |_| Vec::new())?;
            differences = converted.differences;
            notes = converted.remarks;
            Ok(converted.config)
        }),
        None => Config::load(file),
    };
    let mut result = match loaded {
        Ok(mut config) if arguments.print => {
            if !arguments.offline {
                private_clients::look_up_servers(&mut config)?;
            }
            write!(out, "{config}")?;
            return Ok(out.flush()?);
        }
        Ok(config) => check(config, file, arguments, features.as_ref())?,
        Err(error) if haproxy_files.is_some() && !arguments.json => return Err(error.into()),
        Err(error) => CheckResult {
            errors: match error {
                LoadError::Invalid { problems, .. } => {
                    problems.into_iter().map(Finding::at).collect()
                }
                LoadError::NotConverted(lines) => {
                    lines.into_iter().map(Finding::without_position).collect()
                }
                LoadError::Unreadable { source, .. } => {
                    vec![Finding::without_position(explain_io_error(&source))]
                }
            },
            ..CheckResult::default()
        },
    };
    result.host = features;
    result.notes = notes;
    if arguments.json {
        let differences = differences.iter().map(Finding::without_position);
        result.warnings.extend(differences);
        print_json(&result, out)?;
    } else {
        for Warning {
            location, message, ..
        } in differences
        {
            log::print_line(&format!("{location}: warning: {message}"));
        }
        for Finding { message, .. } in &result.warnings {
            log::print_line(&format!("{}: warning: {message}", file.display()));
        }
        for note in &result.notes {
            log::print_line(&format!("{}: note: {}", file.display(), printable(note)));
        }
        if result.valid {
            writeln!(out, "{}: valid: {}", file.display(), result.counts)?;
        }
        if let Some(features) = &result.host {
            print_features(features, out)?;
        }
    }
    out.flush()?;
    let errors = result.errors.iter().map(|error| error.format(file));
    match result.valid {
        true => Ok(()),
        false => Err(Failure::Problems(errors.collect())),
    }
}

fn print_features(features: &Features, out: &mut dyn Write) -> io::Result<()> {
    writeln!(out, "Linux {}", features.kernel)?;
    for (name, Support { works, reason }) in [
        ("forwarding", &features.forwarding),
        ("queue", &features.queue),
        ("local clients", &features.local_clients),
        ("firewall", &features.firewall),
    ] {
        let reason = printable(reason.as_deref().unwrap_or_default());
        match works {
            Some(true) => writeln!(out, "  {name}: works")?,
            Some(false) => writeln!(out, "  {name}: does not work: {reason}")?,
            None => writeln!(out, "  {name}: unknown: {reason}")?,
        }
    }
    writeln!(
        out,
        "  This only tries the kernel, and sends no packet. `lb status` says if the kernel path does not reach a server."
    )
}

/// Returns a note if containers use the proxy because the agent cannot reset them. `status` is that of
/// the running agent, which may have fewer privileges than this process.
fn predict_container_concern(config: &Config, file: &Path, status: &Status) -> Option<Concern> {
    config.cgroup.cgroup()?;
    let concern = containers::proxy_note();
    let can_reset =
        || super::unit_access::can_reset_containers(file).unwrap_or_else(containers::can_reset);
    let applies = status
        .host_concerns
        .iter()
        .any(|it| it.what == concern.what)
        || config.steers_containers() && !can_reset();
    applies.then_some(concern)
}

/// Checks a configuration that was parsed without errors for further problems: missing files,
/// and with `--host` anything else that this host lacks.
fn check(
    mut config: Config,
    file: &Path,
    arguments: &Arguments,
    features: Option<&Features>,
) -> Result<CheckResult, Failure> {
    if !arguments.interface.is_empty() {
        config.interfaces.clone_from(&arguments.interface);
    }
    let assumed_private = match arguments.offline {
        true => None,
        false => private_clients::look_up_servers(&mut config)?,
    };
    let mut errors = Vec::new();
    let read_files = || {
        let problems = named_files::check(&config).into_iter();
        Vec::from_iter(problems.map(|(_, problem)| problem))
    };
    let files = read_files().into_iter().map(Finding::without_position);
    let mut warnings = Vec::from_iter(config.suspicious_ports().map(Finding::without_position));
    let tls = config.tls_warnings().into_iter();
    warnings.extend(tls.map(Finding::without_position));
    warnings.extend(assumed_private.map(Finding::without_position));
    if let Some(features) = features {
        let runtime = tokio::runtime::Runtime::new().map_err(Failure::Runtime)?;
        let missing = runtime.block_on(missing_on_host(&config, features));
        errors.extend(files);
        let denied = super::unit_access::problems(file, &config, read_files);
        warnings.extend(denied.iter().map(Finding::without_position));
        errors.extend(missing.iter().map(Finding::without_position));
        let nics = runtime.block_on(Nics::read()).unwrap_or_default();
        let addresses = host_network::addresses(&nics, &config.interfaces);
        let socket = env::var_os("LB_SOCKET").map_or_else(default_socket, PathBuf::from);
        let status: Status = client::fetch(&socket, path::STATUS).unwrap_or_default();
        let own: Vec<_> = status
            .services
            .iter()
            .map(|service| service.listen)
            .collect();
        let expanded = config.clone().expand_wildcards(&addresses);
        let mut concerns = predict_concerns(&expanded, &nics, &own);
        concerns.extend(runtime.block_on(predict_rule_concerns(&expanded, &nics)));
        concerns.extend(runtime.block_on(predict_lro_concern(&config, &nics)));
        concerns.extend(runtime.block_on(predict_hook_concern(&config, &nics)));
        concerns.extend(runtime.block_on(predict_source_concern(&config, &nics)));
        concerns.extend(predict_container_concern(&config, file, &status));
        let texts = concerns.iter().map(|it| format!("{} {}", it.what, it.mend));
        warnings.extend(texts.map(Finding::without_position));
    } else {
        // The files may exist on another host. But the agent does not start with a wrong file of a service.
        let wrong = lb_tls::check_services(&config).into_iter();
        let wrong = wrong.filter(|error| !error.is_unavailable);
        let wrong = Vec::from_iter(wrong.map(|error| error.to_string()));
        let (wrong, others): (Vec<_>, Vec<_>) = files.partition(|it| wrong.contains(&it.message));
        errors.extend(wrong);
        warnings.extend(others);
    }
    warnings.extend(
        lb_tls::find_warnings(&config)
            .into_iter()
            .map(Finding::without_position),
    );
    if !arguments.offline && config.pools.values().any(|pool| pool.sessions.is_some()) {
        let runtime = tokio::runtime::Runtime::new().map_err(Failure::Runtime)?;
        let grants = runtime.block_on(super::grants::find_missing(&config));
        warnings.extend(grants.iter().map(Finding::without_position));
        // A lookup of a name may still be running.
        runtime.shutdown_background();
    }
    let pools = config.pools.values();
    let servers = pools.map(|pool| pool.servers.len() + pool.host_servers.len());
    Ok(CheckResult {
        valid: errors.is_empty(),
        counts: ReloadResponse {
            services: config.services.len(),
            pools: config.pools.len(),
            servers: servers.sum(),
        },
        errors,
        warnings,
        notes: Vec::new(),
        host: None,
    })
}
