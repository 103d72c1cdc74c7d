//! The program behind `cargo xtask simulate`.

use std::path::PathBuf;
use std::process::ExitCode;
use std::time::{Duration, Instant};

use clap::Parser;
use lb_simulator::search::{Search, balancers};

/// See `cargo xtask simulate --help`
#[derive(Parser)]
#[command(bin_name = "cargo xtask simulate")]
struct Options {
    #[arg(long)]
    seed: Option<u64>,
    #[arg(long = "for", value_parser = humantime::parse_duration)]
    duration: Option<Duration>,
    #[arg(long)]
    count: Option<usize>,
    #[arg(long, value_parser = clap::value_parser!(u8).range(1..=5))]
    balancers: Option<u8>,
    #[arg(long)]
    incidents: bool,
    #[arg(long)]
    steps: Option<String>,
    #[arg(long)]
    file: Option<PathBuf>,
    #[arg(long)]
    list: bool,
    #[arg(long)]
    log: bool,
    #[arg(long)]
    behaviour: bool,
}

fn main() -> ExitCode {
    let options = Options::parse();
    if options.behaviour {
        let Err(error) = write_behaviour() else {
            return ExitCode::SUCCESS;
        };
        eprintln!("cannot write the table of behaviour: {error}");
        return ExitCode::from(2);
    }
    let search = match run(&options) {
        Ok(search) => search,
        Err(problem) => {
            eprintln!("{problem}");
            return ExitCode::from(2);
        }
    };
    if options.list {
        print!("{}", search.list());
    } else {
        print!("{}", search.report());
        print!("{}", search.stories(options.log));
    }
    ExitCode::from(u8::from(search.has_failure()))
}

fn write_behaviour() -> std::io::Result<()> {
    for page in lb_simulator::behaviour::pages()? {
        print!("{}", page.changes());
        std::fs::write(page.path, page.current)?;
    }
    Ok(())
}

fn run(options: &Options) -> Result<Search, String> {
    if let Some(line) = &options.steps {
        return Search::replay(line);
    }
    if let Some(path) = &options.file {
        let text = std::fs::read_to_string(path);
        return Search::replay(&text.map_err(|error| format!("{}: {error}", path.display()))?);
    }
    let seed = options.seed.unwrap_or_else(|| fastrand::u32(..).into());
    if options.incidents {
        eprintln!("simulating the catalogue of incidents, with seed {seed} …");
        return Ok(Search::run_incidents(seed));
    }
    let duration = match (options.duration, options.count, options.seed) {
        (Some(duration), ..) => duration,
        (None, Some(_), _) => Duration::MAX,
        (None, None, Some(_)) => return Ok(Search::examine(seed)),
        (None, None, None) => Duration::from_mins(1),
    };
    eprintln!("simulating from seed {seed} …");
    let start = Instant::now();
    let is_wanted = |&seed: &u64| {
        options
            .balancers
            .is_none_or(|count| balancers(seed) == usize::from(count))
    };
    let seeds = (seed..=u64::MAX).filter(is_wanted);
    let seeds = seeds.take(options.count.unwrap_or(usize::MAX));
    Ok(Search::run(
        seeds.take_while(|_| start.elapsed() < duration),
    ))
}
