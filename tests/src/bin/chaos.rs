//! `cargo xtask chaos` builds and runs this program.

use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use anyhow::{Context as _, Result, bail};
use clap::Parser;
use lb_tests::chaos::check::check;
use lb_tests::chaos::episode::{self, Plan};
use lb_tests::chaos::history::History;
use lb_tests::chaos::layout::Layout;
use lb_tests::wait::{interrupted, interruption};
use signal_hook::consts::{SIGHUP, SIGINT, SIGTERM};

/// Time during which faults are injected in one episode.
const FAULT_TIME: Duration = Duration::from_secs(60);

/// Injects random faults while clients use both VIPs, and checks the clients' results.
#[derive(Parser)]
#[command(name = "cargo xtask chaos")]
struct Cli {
    /// Duration in minutes. At least one episode of slightly more than a minute is run.
    #[arg(long, default_value_t = 10, value_parser = clap::value_parser!(u64).range(1..))]
    minutes: u64,
    /// Seed of the first episode. Each further episode uses the next number. Default: depends on
    /// the time.
    #[arg(long)]
    seed: Option<u64>,
    /// The balancers of all episodes. Default: depends on the seed.
    #[arg(long)]
    layout: Option<Layout>,
    /// Directory for the histories.
    #[arg(long, default_value = "target/chaos")]
    out: PathBuf,
    /// Only check this history of a previous run.
    #[arg(long, value_name = "FILE", conflicts_with_all = ["minutes", "seed", "layout"])]
    check: Option<PathBuf>,
}

fn main() -> ExitCode {
    let cli = Cli::parse();
    let result = match &cli.check {
        Some(file) => check_file(file),
        None => run(&cli),
    };
    match result {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("chaos: error: {error:#}");
            ExitCode::FAILURE
        }
    }
}

fn run(cli: &Cli) -> Result<()> {
    if !lb_lab::privilege::is_privileged() {
        bail!(
            "root is required to load BPF programs and create network namespaces; \
             try: cargo xtask chaos"
        );
    }
    for signal in [SIGINT, SIGTERM, SIGHUP] {
        // A second signal ends the program immediately, in case the cleanup takes too long.
        signal_hook::flag::register_conditional_shutdown(signal, 1, Arc::clone(interruption()))
            .and_then(|_| signal_hook::flag::register(signal, Arc::clone(interruption())))
            .context("cannot handle signals")?;
    }
    let end = Instant::now() + Duration::from_secs(60 * cli.minutes);
    let first_seed = cli.seed.unwrap_or_else(time_seed);
    for seed in first_seed.. {
        let layout = cli.layout.unwrap_or(Layout::of_seed(seed));
        println!("episode with seed {seed} and layout {layout}");
        let plan = Plan {
            seed,
            layout,
            faults: FAULT_TIME,
            out: cli.out.clone(),
        };
        let summary = episode::run(&plan, &mut |description| println!("  {description}"));
        if interrupted() {
            bail!("interrupted; everything was removed");
        }
        println!("{}", summary.with_context(|| format!("seed {seed}"))?);
        if Instant::now() + FAULT_TIME > end {
            break;
        }
    }
    Ok(())
}

fn check_file(file: &Path) -> Result<()> {
    let history = History::read(file)?;
    let violations = check(&history);
    for violation in &violations {
        println!("{violation}");
    }
    if !violations.is_empty() {
        bail!("{} violations", violations.len());
    }
    println!("{} operations are linearizable", history.operations.len());
    Ok(())
}

/// Returns a seed that depends on the current time.
fn time_seed() -> u64 {
    let now = SystemTime::now().duration_since(UNIX_EPOCH);
    now.map_or(1, |now| now.as_secs())
}
