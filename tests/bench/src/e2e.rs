//! Measures connections, requests and bytes per second from a client through a balancer to a
//! server, for each way to forward traffic.
//!
//! Each round measures all ways, each in a new lab. Client, balancer and server share the machine's
//! CPUs with the load generator, so the rate is limited by the total CPU time that a connection
//! needs.

use std::thread;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};

use super::Effort;
use super::fixed_rate;
use super::load::{BULK, Backend, Connections, HTTP, bulk, requests, wait_for_port};
use super::peers::Way;
use super::report::Row;
use lb_lab::lab::{Lab, join_result};
use lb_lab::wait::interrupted;

/// The measured values: name and unit.
const METRICS: [(&str, &str); 13] = [
    ("connections", "1/s"),
    ("keep-alive requests", "1/s"),
    ("keep-alive p50", "us"),
    ("keep-alive p99", "us"),
    ("bulk", "Gbit/s"),
    ("CPU per connection", "us"),
    ("CPU per keep-alive request", "us"),
    ("errors of wrk", "count"),
    ("keep-alive p50 at a fixed rate", "us"),
    ("keep-alive p99 at a fixed rate", "us"),
    ("connections p50 at a fixed rate", "us"),
    ("connections p99 at a fixed rate", "us"),
    ("errors at a fixed rate", "count"),
];

/// The values of one way in one round, in the order of [`METRICS`].
type MetricValues = [f64; METRICS.len()];

/// Measures the ways that have one of the words in `chosen` in their name. If `chosen` is empty,
/// measures the most important ways.
pub fn run(effort: Effort, chosen: &[String]) -> Result<Vec<Row>> {
    let ways = select_ways(effort, chosen)?;
    // `wrk` runs for at least one second, so the smoke test measures all ways in parallel.
    let (measurements, timing, ways_in_parallel) = match effort {
        Effort::Full => (84, Timing::of(3, 3), 1),
        Effort::Quick => (12, Timing::of(1, 1), 1),
        Effort::Smoke => {
            let timing = Timing {
                fixed_rates: (500, 100),
                ..Timing::of(1, 0)
            };
            (1, timing, ways.len())
        }
    };
    // Many short rounds reveal small differences sooner than a few long rounds.
    let rounds = (measurements / ways.len()).max(1);
    let mut samples: Vec<Vec<MetricValues>> = vec![Vec::new(); ways.len()];
    'rounds: for _ in 0..rounds {
        for (ways, samples) in ways
            .chunks(ways_in_parallel)
            .zip(samples.chunks_mut(ways_in_parallel))
        {
            let results = measure_in_parallel(ways, timing);
            if interrupted() {
                break 'rounds;
            }
            for (values, samples) in results.into_iter().zip(samples) {
                samples.push(values?);
            }
        }
    }
    Ok(rows(&ways, &samples))
}

fn select_ways(effort: Effort, chosen: &[String]) -> Result<Vec<Way>> {
    let names = Way::ALL.map(Way::name);
    for word in chosen {
        let is_known = names.iter().any(|name| name.contains(word.as_str()));
        ensure!(
            is_known,
            "no path contains `{word}` in its name; there are: {}",
            names.join("; ")
        );
    }
    let is_chosen = |way: &Way| {
        let mut words = chosen.iter();
        match chosen.is_empty() {
            true => effort == Effort::Smoke || Way::DEFAULT.contains(way),
            false => *way == Way::Direct || words.any(|word| way.name().contains(word)),
        }
    };
    Ok(Way::ALL.into_iter().filter(is_chosen).collect())
}

/// Measures several ways in parallel, each in its own lab.
fn measure_in_parallel(ways: &[Way], timing: Timing) -> Vec<Result<MetricValues>> {
    let measure_way =
        |way: Way| measure(way, timing).with_context(|| format!("cannot set up {}", way.name()));
    thread::scope(|scope| {
        let threads: Vec<_> = ways
            .iter()
            .map(|&way| scope.spawn(move || measure_way(way)))
            .collect();
        let results = threads.into_iter().map(|thread| join_result(thread.join()));
        results.collect()
    })
}

/// The durations and request rates of a measurement.
#[derive(Clone, Copy)]
struct Timing {
    /// Seconds for each measurement.
    seconds: u64,
    /// Pause after the start of the balancer. The kernel is still busy with setting up the
    /// balancer, and with removing the previous lab.
    pause: Duration,
    /// The fixed rates at which latencies are measured: keep-alive requests per second, and
    /// connections per second with one request each.
    fixed_rates: (u32, u32),
}

impl Timing {
    const fn of(seconds: u64, pause: u64) -> Self {
        Self {
            seconds,
            pause: Duration::from_secs(pause),
            fixed_rates: (10_000, 1_500),
        }
    }
}

fn measure(way: Way, timing: Timing) -> Result<MetricValues> {
    let Timing {
        seconds,
        pause,
        fixed_rates,
    } = timing;
    let lab = Lab::new(&way.spec())?;
    // Do not inherit the host's congestion control. With BBR, which some hosts use, the rates would
    // depend on its pacing.
    for host in [lab.client(), lab.balancer(), lab.node(1)] {
        host.set_sysctl("ipv4/tcp_congestion_control", "reno")?;
    }
    let _backend = Backend::start(&lab)?;
    for port in [HTTP, BULK] {
        wait_for_port(&lab, Way::Direct.client_target(port))?;
    }
    let _balancer = way.start(&lab)?;
    let (http, bulk_target) = (way.client_target(HTTP), way.client_target(BULK));
    wait_for_port(&lab, http)?;
    thread::sleep(pause);
    let keep_alive = requests(&lab, http, Connections::KeepAlive, seconds)?;
    let gigabits = bulk(&lab, bulk_target, seconds)?;
    let at_rate = |connections, rate| {
        let duration = Duration::from_secs(seconds);
        lab.client()
            .enter(|| fixed_rate::measure(http.into(), connections, rate, duration))
            .context("cannot send requests at a fixed rate")
    };
    let fixed_keep_alive = at_rate(Connections::KeepAlive, fixed_rates.0)?;
    let fixed_short = at_rate(Connections::Short, fixed_rates.1)?;
    let short = requests(&lab, http, Connections::Short, seconds)?;
    Ok([
        short.rate,
        keep_alive.rate,
        keep_alive.p50,
        keep_alive.p99,
        gigabits,
        short.cpu,
        keep_alive.cpu,
        short.errors + keep_alive.errors,
        fixed_keep_alive.p50,
        fixed_keep_alive.p99,
        fixed_short.p50,
        fixed_short.p99,
        fixed_keep_alive.errors + fixed_short.errors,
    ])
}

/// Returns the rows, grouped by value. In each group, the direct way is the first row.
fn rows(ways: &[Way], samples: &[Vec<MetricValues>]) -> Vec<Row> {
    let mut rows: Vec<Row> = Vec::new();
    for (index, (name, unit)) in METRICS.into_iter().enumerate() {
        let first = rows.len();
        for (way, samples) in ways.iter().zip(samples) {
            let samples: Vec<f64> = samples.iter().map(|values| values[index]).collect();
            let row = Row::new("e2e", name, way.name(), unit, &samples);
            let row = match rows.get(first) {
                Some(direct) => row.compare_with(direct, direct.path.clone().as_str()),
                None => row,
            };
            rows.push(row);
        }
    }
    rows
}
