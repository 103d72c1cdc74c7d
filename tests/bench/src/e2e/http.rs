//! `e2e --http`: the speed of the mode `http`, beside HAProxy in the same mode, and nginx.

use std::io;
use std::net::SocketAddrV4;
use std::time::Duration;

use anyhow::{Context as _, Result};
use lb_lab::wait::interrupted;

use super::client::{Client, Requests, Source};
use super::path::{Choice, Path, Turn};
use super::server::{LARGE_BODY, SMALL_BODY};
use super::{Metric, gigabits, rate, rows_of_metric, with_builds};
use crate::Effort;
use crate::cores::Cores;
use crate::options::Build;
use crate::peers::Way;
use crate::report::Row;
use crate::turns::{self, Limit};

/// The name of this benchmark in its rows and files.
pub const NAME: &str = "e2e-http";
/// How long a turn starts requests. Each of a thousand connections must get several.
const TURN: Duration = Duration::from_millis(100);
/// The usual headers of a client library.
const HEADERS: &str =
    "Host: bench\r\nUser-Agent: bench/1.0\r\nAccept: */*\r\nAccept-Encoding: gzip\r\n";

/// Returns the CPU time of the proxy for one request, in microseconds.
pub(super) fn cpu(turn: &Turn) -> f64 {
    turn.balancer_time.as_secs_f64() * 1e6 / f64::from(turn.counts.answered)
}

/// What the client sends, and the rows for it.
fn loads() -> [(Requests, Vec<Metric>); 6] {
    let requests = |connections, line: &str, rest: &str, body| Requests {
        connections,
        request: format!("{line} HTTP/1.1\r\n{HEADERS}{rest}").into(),
        http_body: Some(body),
        keep_alive: true,
    };
    let small = |connections, rest| requests(connections, "GET /small", rest, SMALL_BODY);
    let upload = format!("Content-Length: {LARGE_BODY}\r\n\r\n") + &"q".repeat(LARGE_BODY);
    let short = Requests {
        keep_alive: false,
        ..small(32, "Connection: close\r\n\r\n")
    };
    [
        (small(1, "\r\n"), vec![("CPU, 1 connection", "us", cpu)]),
        (small(32, "\r\n"), vec![("CPU, 32 connections", "us", cpu)]),
        (
            small(1000, "\r\n"),
            vec![("CPU, 1000 connections", "us", cpu)],
        ),
        (
            requests(1, "GET /large", "\r\n", LARGE_BODY),
            vec![
                ("download", "Gbit/s", gigabits),
                ("CPU, download", "us", cpu),
            ],
        ),
        (
            requests(1, "POST /large", &upload, SMALL_BODY),
            vec![("upload", "Gbit/s", gigabits), ("CPU, upload", "us", cpu)],
        ),
        (
            short,
            vec![
                ("short connections", "1/s", rate),
                ("CPU, short connection", "us", cpu),
            ],
        ),
    ]
}

/// Measures all loads, with `lb` also in each of `builds`.
pub fn run(effort: Effort, builds: &[Build]) -> Result<Vec<Row>> {
    compare(NAME, effort, (&Way::HTTP, builds), &loads(), Client::new)
}

/// Measures each load in turns. The first of `ways` is the baseline.
pub(super) fn compare<L: Clone, S: Source>(
    bench: &str,
    effort: Effort,
    (ways, builds): (&[Way], &[Build]),
    loads: &[(L, Vec<Metric>)],
    new_client: fn(SocketAddrV4, L) -> io::Result<S>,
) -> Result<Vec<Row>> {
    let (rounds, seconds) = match effort {
        Effort::Full => (usize::MAX, 25),
        Effort::Quick => (usize::MAX, 12),
        Effort::Smoke => (2, 12),
    };
    let time = Duration::from_secs(seconds);
    crate::raise_file_limit()?;
    let cores = Cores::new()?;
    let choices = with_builds(ways.iter().copied(), builds);
    let _spare = Path::start_spare(&cores)?;
    let start = |choice: &Choice<'_>| {
        let path = Path::start(*choice, None, &cores);
        path.with_context(|| format!("cannot set up {}", choice.name()))
    };
    let paths = choices.iter().map(start).collect::<Result<Vec<_>>>()?;
    let (mut rows, mut errors) = (Vec::new(), vec![0; paths.len()]);
    for (requests, metrics) in loads.iter().take_while(|_| !interrupted()) {
        let client = |path: &Path| new_client(path.target, requests.clone());
        let mut clients = paths.iter().map(client).collect::<Result<Vec<_>, _>>()?;
        let turns = cores.on_measured(|| {
            turns::measure(paths.len(), Limit { rounds, time }, |index| {
                let turn = paths[index].turn(&mut clients[index], TURN);
                let describe = || format!("{}, {}", choices[index].name(), metrics[0].0);
                let turn = turn.with_context(describe)?;
                errors[index] += turn.counts.failed;
                Ok(turn)
            })
        })?;
        let baseline = (bench, ways[0]);
        for metric in metrics {
            rows.extend(rows_of_metric(baseline, metric, &choices, &turns));
        }
    }
    rows.extend(super::rows_of_errors(bench, &choices, &errors));
    Ok(rows)
}
