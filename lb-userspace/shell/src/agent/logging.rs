//! The format and the filter of the agent's log.

use std::env;
use std::io::{self, IsTerminal as _};

use lb_host::process::log;
use tracing::level_filters::LevelFilter;
use tracing::warn;
use tracing_subscriber::EnvFilter;
use tracing_subscriber::filter::Directive;

/// The format of the log's lines.
#[derive(Clone, Copy, Debug)]
pub enum Format {
    /// Readable text.
    Text,
    /// One JSON object per line.
    Json,
}

/// Starts the log on standard error with this `level`, unless `RUST_LOG` sets a level.
///
/// # Errors
/// The thread for the log cannot be started.
pub fn start_log(format: Format, level: LevelFilter) -> io::Result<()> {
    let directives = env::var(EnvFilter::DEFAULT_ENV).unwrap_or_default();
    let parts = directives.split(',').filter(|part| !part.is_empty());
    // Check the directives here, because the parser would print errors to standard error.
    let (mut known, unknown): (Vec<&str>, Vec<&str>) =
        parts.partition(|part| part.parse::<Directive>().is_ok());
    // Two directives can stand for the same crate. The last one counts, which must be the closer one.
    known.sort_by_key(|part| part.find('=').unwrap_or(part.len()));
    let moved = known.iter().flat_map(|part| for_moved_modules(part));
    let known: Vec<String> = moved.chain(known.iter().map(ToString::to_string)).collect();
    let filter = EnvFilter::builder()
        .with_default_directive(level.into())
        .parse_lossy(known.join(","));
    let lines = log::start()?;
    let log = tracing_subscriber::fmt()
        .with_env_filter(filter)
        .with_writer(move || lines)
        .log_internal_errors(false)
        .with_ansi(io::stderr().is_terminal())
        .with_target(false);
    match format {
        Format::Text => log.init(),
        Format::Json => log.json().flatten_event(true).init(),
    }
    if !unknown.is_empty() {
        warn!(
            unknown = unknown.join(","),
            "RUST_LOG contains unknown directives"
        );
    }
    Ok(())
}

/// Returns the directives for the crates that were modules of another crate in earlier releases, so
/// that a `RUST_LOG` for such a release selects the same messages.
fn for_moved_modules(directive: &str) -> Vec<String> {
    let (target, level) = directive.split_once('=').unwrap_or((directive, "trace"));
    let moved = [
        ("lb_userspace::shell", "lb_shell"),
        ("lb_userspace::shell::process", "lb_host::process"),
        ("lb_userspace::shell::network", "lb_host::network"),
        ("lb_userspace::shell::kernel", "lb_kernel"),
        ("lb_userspace::shell::checks", "lb_checks"),
        ("lb_userspace::shell::proxy", "lb_proxy"),
        ("lb_shell::proxy", "lb_proxy"),
    ];
    let directives = moved.into_iter().filter_map(|(old, new)| {
        let module = target
            .strip_prefix(old)
            .or(old.starts_with(target).then_some(""))?;
        Some(format!("{new}{module}={level}"))
    });
    directives.collect()
}

#[test]
fn a_log_filter_for_a_former_module_applies_to_its_crate() {
    let flows = for_moved_modules("lb_userspace::shell::kernel::flows=debug");
    assert!(flows.contains(&"lb_kernel::flows=debug".to_owned()));
    let proxy = for_moved_modules("lb_userspace::shell::proxy");
    assert!(proxy.contains(&"lb_proxy=trace".to_owned()));
    assert_eq!(for_moved_modules("lb_shell=debug"), ["lb_proxy=debug"]);
    let log = for_moved_modules("lb_shell::proxy::log=debug");
    assert_eq!(log, ["lb_proxy::log=debug"]);
    assert!(for_moved_modules("lb_userspace=warn").contains(&"lb_checks=warn".to_owned()));
    assert!(for_moved_modules("info").is_empty());
}
