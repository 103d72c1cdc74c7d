//! `cargo xtask bench` builds and runs this program.

use std::path::{Path, PathBuf};
use std::process::{Command, ExitCode};
use std::sync::Arc;

use anyhow::{Context as _, Result, bail};
use clap::{Parser, ValueEnum};
use lb_bench::failover::http::fresh_reads;
use lb_bench::options::{Bench, Options};
use lb_bench::report::Row;
use lb_bench::{
    Effort, Unsupported, cluster, databases, e2e, failover, fleet, large, markdown, micro, plot,
    pps, probes, realistic, replication, report, scale, stalls,
};
use lb_lab::binaries;
use lb_lab::wait::{interrupted, interruption};
use signal_hook::consts::{SIGHUP, SIGINT, SIGTERM};

/// Measures the cost of packets, connections and bytes.
#[derive(Parser)]
#[command(name = "cargo xtask bench")]
struct Cli {
    #[command(flatten)]
    options: Options,
    /// Directory for the JSON files and the figures.
    #[arg(long, default_value = "target/bench")]
    out: PathBuf,
}

fn name(bench: Bench, options: &Options) -> String {
    if bench == Bench::Failover && options.patroni.is_some() {
        return failover::patroni::NAME.to_owned();
    }
    if bench == Bench::Failover && options.scoreboard.is_some() {
        return failover::pools::scoreboard::NAME.to_owned();
    }
    if bench == Bench::Failover && options.pools.is_some() {
        return failover::pools::NAME.to_owned();
    }
    match bench {
        Bench::E2e if options.http.is_some() => return e2e::http::NAME.to_owned(),
        Bench::Failover if options.http.is_some() => return failover::http::NAME.to_owned(),
        Bench::E2e if options.grpc.is_some() => return e2e::grpc::NAME.to_owned(),
        Bench::Failover if options.grpc.is_some() => return failover::http::GRPC_NAME.to_owned(),
        _ => {}
    }
    let value = bench.to_possible_value().expect("no variant is hidden");
    value.get_name().to_owned()
}

fn measure(bench: Bench, effort: Effort, cli: &Cli) -> Result<Vec<Row>> {
    let options = &cli.options;
    match bench {
        Bench::Micro => match (&options.builds[..], options.katran.as_deref()) {
            ([], None) if options.cases.is_empty() => micro::run(effort),
            (builds, katran) => realistic::run(effort, builds, katran, &options.cases),
        },
        Bench::E2e if options.http.is_some() => e2e::http::run(effort, &options.builds),
        Bench::E2e if options.grpc.is_some() => e2e::grpc::run(effort, &options.builds),
        Bench::E2e => e2e::run(effort, &options.ways, &options.loads, &options.builds),
        Bench::Databases => databases::run(effort, &cli.out),
        Bench::Fleet => fleet::run(effort, &options.builds),
        Bench::Scale => scale::run(effort),
        Bench::Large => large::run(effort),
        Bench::Pps => pps::run(effort),
        Bench::Probes => probes::run(effort),
        Bench::Cluster => cluster::run(effort),
        Bench::Stalls => stalls::run(effort),
        Bench::Replication => replication::run(effort),
        Bench::FreshReads => fresh_reads::run(effort),
        Bench::Failover if let Some(scenarios) = &options.grpc => {
            failover::http::run_grpc(effort, scenarios)
        }
        Bench::Failover => match (&options.patroni, &options.pools, &options.http) {
            (Some(faults), ..) => failover::patroni::run(effort, faults),
            (_, Some(works), _) => failover::pools::run(works, options, &cli.out),
            (.., Some(scenarios)) => failover::http::run(effort, scenarios),
            (None, None, None) => failover::raft::run(effort, &options.scenarios, &cli.out),
        },
    }
}

fn main() -> ExitCode {
    match run(&Cli::parse()) {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("bench: error: {error:#}");
            ExitCode::FAILURE
        }
    }
}

fn run(cli: &Cli) -> Result<()> {
    if !lb_lab::privilege::is_privileged() {
        bail!("root is required to load BPF programs; try: cargo xtask bench");
    }
    if read("/proc/sys/kernel/bpf_stats_enabled").trim() == "1" {
        bail!(
            "the kernel measures every BPF program, which takes longer than the programs; \
             try: sysctl kernel.bpf_stats_enabled=0"
        );
    }
    for signal in [SIGINT, SIGTERM, SIGHUP] {
        // A second signal ends the program immediately, in case the cleanup takes too long.
        signal_hook::flag::register_conditional_shutdown(signal, 1, Arc::clone(interruption()))
            .and_then(|_| signal_hook::flag::register(signal, Arc::clone(interruption())))
            .context("cannot handle signals")?;
    }
    let effort = if cli.options.quick {
        Effort::Quick
    } else {
        Effort::Full
    };
    print_build("this build", &binaries::find("lb")?)?;
    for build in &cli.options.builds {
        print_build(&build.name, &build.program)?;
    }
    for &bench in cli.options.benches() {
        let bench_name = name(bench, &cli.options);
        let machine = describe_machine();
        println!("{bench_name} ({machine})");
        let mut rows = match measure(bench, effort, cli) {
            Err(error) if error.is::<Unsupported>() => {
                println!("  not measured: {error}\n");
                continue;
            }
            outcome => outcome?,
        };
        if interrupted() {
            rows.retain(|row| row.runs > 0);
            if !rows.is_empty() {
                report::print(&rows);
            }
            bail!("interrupted: the other benchmarks did not run, and everything was removed");
        }
        report::print(&rows);
        let json = report::write(&cli.out, &bench_name, &rows)?;
        println!("\n{}", json.display());
        if let Some(file) = markdown::write(&cli.out, &bench_name, &machine, &rows)? {
            println!("{}", file.display());
        }
        figures(&cli.out, bench, &bench_name, &rows)?;
        // A slow result is not an error, but a lost acknowledged write is.
        if let Some(Row {
            name, path, max, ..
        }) = rows.iter().find(|row| failover::shows_harm(row))
        {
            bail!("{name}: {max} acknowledged writes through {path}");
        }
    }
    Ok(())
}

/// Prints whether `program` is optimized. A copy of `target/release/lb` can be the quick build.
fn print_build(name: &str, program: &Path) -> Result<()> {
    let output = Command::new(program).arg("version").output();
    let output = output.with_context(|| format!("cannot start {}", program.display()))?;
    let text = [output.stdout, output.stderr].concat();
    let text = String::from_utf8_lossy(&text);
    println!("{name}: {}", text.trim().replace('\n', ", "));
    Ok(())
}

/// Draws one figure for each group of comparable rows.
fn figures(directory: &Path, bench: Bench, bench_name: &str, rows: &[Row]) -> Result<()> {
    let mut figures: Vec<(Figure, Vec<&Row>)> = Vec::new();
    for row in rows {
        let Some(figure) = Figure::of(bench, row) else {
            continue;
        };
        match figures
            .iter_mut()
            .find(|(existing_figure, _)| *existing_figure == figure)
        {
            Some((_, rows)) => rows.push(row),
            None => figures.push((figure, vec![row])),
        }
    }
    if bench == Bench::Databases {
        // The manual shows all loads in one chart.
        let path = directory.join(format!("{bench_name}.svg"));
        let panels = figures.iter().map(|(figure, rows)| figure.panel(rows));
        plot::bars(&path, &panels.collect::<Vec<_>>())?;
        println!("{}", path.display());
        return Ok(());
    }
    for (figure, rows) in figures {
        let file = format!("{bench_name}-{}.svg", figure.subject.replace(' ', "-"));
        let path = directory.join(file);
        plot::bars(&path, &[figure.panel(&rows)])?;
        println!("{}", path.display());
    }
    Ok(())
}

/// A group of rows that are drawn in one figure.
#[derive(PartialEq, Eq)]
struct Figure {
    /// Part of the file name.
    subject: String,
    title: String,
    label: plot::Label,
}

impl Figure {
    fn panel<'a>(&'a self, rows: &'a [&'a Row]) -> plot::Panel<'a> {
        let (title, label) = (&self.title, self.label);
        plot::Panel { title, label, rows }
    }

    /// Returns the figure for `row`, or `None` if it needs none.
    fn of(bench: Bench, row: &Row) -> Option<Self> {
        let Row {
            name, path, unit, ..
        } = row;
        let (subject, title, label) = match bench {
            // The table compares these rows better than bars can.
            Bench::Micro if name.starts_with("100 servers") => return None,
            Bench::Micro if unit == "ns" => {
                // Each group gets its own figure, because their times differ by orders of
                // magnitude.
                let group = match name.ends_with("k connections") || name.ends_with("M connections")
                {
                    true if name.contains("SYN") => "new connections",
                    true => "many connections",
                    false => "one connection",
                };
                let subject = format!("{path} {group}");
                let title = format!("{path}: nanoseconds per packet, without the harness");
                (subject, title, plot::Label::Name)
            }
            Bench::Micro => return None,
            Bench::E2e => (
                name.replace(',', ""),
                format!("{name}, {unit}"),
                plot::Label::Path,
            ),
            Bench::Databases if !name.ends_with(databases::ADDED) => return None,
            Bench::Databases => {
                let title = format!("{name}, in µs, and the ratio to HAProxy");
                (name.clone(), title, plot::Label::Path)
            }
            Bench::Scale => {
                // The name has the form `GROUP: SUBJECT, SIZE`.
                let (head, _) = name.split_once(',')?;
                let subject = head.rsplit(": ").next()?;
                let title = format!("{subject}, {unit}");
                (subject.to_owned(), title, plot::Label::Name)
            }
            Bench::Pps => {
                let title = "million packets per second on one core".to_owned();
                ("veth".to_owned(), title, plot::Label::Name)
            }
            Bench::Fleet | Bench::Large | Bench::Replication | Bench::FreshReads => return None,
            // A figure would show little, because most values are usually zero.
            Bench::Stalls => return None,
            Bench::Cluster if unit == "ms" => return None,
            Bench::Cluster => {
                let subject = name.split(',').next().unwrap_or_default();
                let title = format!("{name}, {unit}");
                (subject.to_owned(), title, plot::Label::Path)
            }
            Bench::Failover => {
                let scenario = name.strip_suffix(": time without writes")?;
                let title = format!("{name}, {unit}");
                (scenario.to_owned(), title, plot::Label::Path)
            }
            Bench::Probes => {
                let title = "CPU time of the agent, in % of one core".to_owned();
                ("agent".to_owned(), title, plot::Label::Name)
            }
        };
        Some(Self {
            subject,
            title,
            label,
        })
    }
}

/// Returns a description of the machine and its load, which are needed to compare results.
fn describe_machine() -> String {
    let cpus = read("/proc/cpuinfo");
    let model = cpus
        .lines()
        .find_map(|line| line.strip_prefix("model name")?.split(": ").nth(1))
        .unwrap_or("unknown CPU");
    let count = std::thread::available_parallelism().map_or(1, usize::from);
    let kernel = read("/proc/sys/kernel/osrelease");
    let load = read("/proc/loadavg");
    let load = load.split(' ').next().unwrap_or_default();
    format!("{count} x {model}, Linux {}, load {load}", kernel.trim())
}

/// Returns the content of a file in /proc, or an empty string.
fn read(path: &str) -> String {
    std::fs::read_to_string(path).unwrap_or_default()
}
