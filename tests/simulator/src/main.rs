//! The program behind `cargo xtask simulate`.

use std::process::ExitCode;
use std::time::{Duration, Instant};

use clap::Parser;
use lb_simulator::search::{Search, balancers};

/// See `cargo xtask simulate --help`
#[derive(Parser)]
#[command(bin_name = "cargo xtask simulate")]
struct Options {
    #[arg(long, value_name = "N")]
    seed: Option<u64>,
    #[arg(long = "for", value_name = "DURATION", value_parser = humantime::parse_duration)]
    duration: Option<Duration>,
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u8).range(1..=5))]
    balancers: Option<u8>,
    #[arg(long, value_name = "LINE", conflicts_with_all = ["seed", "duration", "balancers"])]
    steps: Option<String>,
    #[arg(long)]
    log: bool,
}

fn main() -> ExitCode {
    let options = Options::parse();
    let search;
    if let Some(line) = &options.steps {
        let Some(replayed) = Search::replay(line) else {
            eprintln!("--steps needs a line as in tests/simulator/src/regressions.txt");
            return ExitCode::from(2);
        };
        search = replayed;
        match search.stories(options.log).trim() {
            "" => println!("these steps have no failure"),
            stories => println!("{stories}"),
        }
    } else if let (Some(seed), None) = (options.seed, options.duration) {
        search = Search::run(seed..=seed);
        match search.stories(options.log).trim() {
            "" => println!("seed {seed} has no failure"),
            stories => println!("{stories}"),
        }
    } else {
        let seed = options.seed.unwrap_or_else(|| fastrand::u32(..).into());
        let (start, duration) = (
            Instant::now(),
            options.duration.unwrap_or(Duration::from_mins(1)),
        );
        eprintln!("simulating for {duration:?}, from seed {seed} …");
        let is_wanted = |&seed: &u64| {
            options
                .balancers
                .is_none_or(|count| balancers(seed) == usize::from(count))
        };
        search = Search::run(
            (seed..=u64::MAX)
                .filter(is_wanted)
                .take_while(|_| start.elapsed() < duration),
        );
        print!("{}", search.report());
        print!("{}", search.stories(options.log));
    }
    ExitCode::from(u8::from(search.has_failure()))
}
