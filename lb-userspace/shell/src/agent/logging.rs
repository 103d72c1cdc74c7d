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

/// The start of the names of this program's crates.
const OWN_CRATES: &str = "lb";

/// Starts the log on standard error with this `level`, unless `RUST_LOG` sets a level. Only `RUST_LOG`
/// shows the lines of libraries, which have no limit: h2 writes one for each stray frame of a client.
///
/// # Errors
/// The thread for the log cannot be started.
pub fn start_log(format: Format, level: LevelFilter) -> io::Result<()> {
    let directives = env::var(EnvFilter::DEFAULT_ENV).unwrap_or_default();
    let parts = directives.split(',').filter(|part| !part.is_empty());
    // Check the directives here, because the parser would print errors to standard error.
    let (known, unknown): (Vec<&str>, Vec<&str>) =
        parts.partition(|part| part.parse::<Directive>().is_ok());
    let filter = EnvFilter::builder().parse_lossy(match known.is_empty() {
        true => format!("{OWN_CRATES}={level}"),
        false => known.join(","),
    });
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
