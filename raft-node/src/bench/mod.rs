//! `raft-node client bench`: measures the throughput and latency of a cluster.
//!
//! It is a closed loop: each client has one pending request, and sends the next one when the answer
//! has arrived. The clients support both this program's API and etcd's (`--api etcd`), so that the
//! two programs can be compared.

mod request;
mod wire;

use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context, ensure};
use bytes::Bytes;
use hyper::Method;
use serde::Serialize;
use tokio::task::JoinSet;

use crate::config::raw::{Api, BenchArgs, Endpoint, Workload};
use crate::http_client::HttpClient;
use crate::membership::MemberList;
use request::Requests;
use wire::{Connection, Connector};

/// Time at the start of a run that is not measured, because connections are still being opened and
/// caches filled.
const WARM_UP: Duration = Duration::from_millis(500);

/// Time limit for asking the first endpoint for the leader.
const LEADER_LOOKUP_TIMEOUT: Duration = Duration::from_secs(2);

/// Statistics of one metric over all runs, in the format of `cargo xtask bench`.
#[derive(Debug, Clone, PartialEq, Serialize)]
pub struct Row {
    bench: &'static str,
    name: String,
    path: &'static str,
    unit: &'static str,
    median: f64,
    min: f64,
    max: f64,
    runs: usize,
    ratio_to: Option<String>,
    ratio: Option<f64>,
}

/// When a request was answered, and the time since it was sent.
struct Answer {
    at: Instant,
    latency: Duration,
}

/// The result of one run.
struct RunResult {
    per_second: f64,
    /// Latency of each request in milliseconds, sorted.
    latencies: Vec<f64>,
}

/// Runs the benchmarks in `args` and returns the text to print.
///
/// # Errors
/// If a request fails: a rate that includes errors is useless.
pub async fn run(endpoints: &[Endpoint], args: &BenchArgs) -> anyhow::Result<String> {
    let default_workloads = [Workload::Put, Workload::Linearizable, Workload::Eventual];
    let workloads = match args.workloads.is_empty() {
        true => &default_workloads[..],
        false => &args.workloads,
    };
    let writable_endpoint = write_endpoint(endpoints, args.api).await;
    let mut rows = Vec::new();
    for &workload in workloads {
        if workload != Workload::Put {
            write_all_keys(&writable_endpoint, args).await?;
        }
        let endpoints = match workload {
            // Only the leader answers these requests.
            Workload::Put | Workload::Lease => std::slice::from_ref(&writable_endpoint),
            Workload::Linearizable | Workload::Eventual => endpoints,
        };
        let mut runs = Vec::new();
        for _ in 0..args.runs {
            runs.push(run_once(endpoints, workload, args).await?);
        }
        rows.extend(summarise(workload, args, &runs));
    }
    Ok(match args.json {
        // Rows contain only numbers and text, so this cannot fail.
        true => serde_json::to_string_pretty(&rows).unwrap_or_default(),
        false => format_table(&rows),
    })
}

/// Returns the endpoint for writes: the leader, according to the first endpoint. Returns the first
/// endpoint itself for etcd, or if no leader is known.
async fn write_endpoint(endpoints: &[Endpoint], api: Api) -> Endpoint {
    let first = &endpoints[0];
    if api == Api::Etcd {
        return first.clone();
    }
    let (url, limit) = (first.url("/members"), LEADER_LOOKUP_TIMEOUT);
    let http = HttpClient::default();
    let response = http.send(Method::GET, &url, Bytes::new(), limit).await;
    let members = response
        .ok()
        .and_then(|answer| serde_json::from_slice(&answer.body).ok())
        .map_or_else(Vec::new, |list: MemberList| list.members);
    match members.into_iter().find(|member| member.leader) {
        Some(leader) => Endpoint::from_api_address(leader.member.api),
        None => first.clone(),
    }
}

async fn run_once(
    endpoints: &[Endpoint],
    workload: Workload,
    args: &BenchArgs,
) -> anyhow::Result<RunResult> {
    let key_count = args.keys;
    let requests = Requests::new(args.api, workload, key_count, args.value_bytes);
    let start = Instant::now() + WARM_UP;
    let end = start + args.duration;
    // Each client starts at a different key. The stride, 7,919, is a prime, so each client cycles
    // through all keys unless their number is a multiple of it.
    let keys = |client: u64| {
        let steps = (1..).take_while(move |_| Instant::now() < end);
        steps.map(move |step| (client * 151 + step * 7_919) % key_count)
    };
    let answers = run_clients(endpoints, workload.name(), requests, args, keys).await?;
    let mut latencies: Vec<f64> = answers
        .into_iter()
        .filter(|answer| (start..end).contains(&answer.at))
        .map(|answer| answer.latency.as_secs_f64() * 1000.0)
        .collect();
    ensure!(
        !latencies.is_empty(),
        "{}: no request was answered within {:?}",
        workload.name(),
        args.duration
    );
    latencies.sort_unstable_by(f64::total_cmp);
    Ok(RunResult {
        per_second: latencies.len() as f64 / args.duration.as_secs_f64(),
        latencies,
    })
}

/// Writes each key once, so that reads find them.
async fn write_all_keys(endpoint: &Endpoint, args: &BenchArgs) -> anyhow::Result<()> {
    let keys = |client: u64| (client..args.keys).step_by(args.clients);
    let requests = Requests::new(args.api, Workload::Put, args.keys, args.value_bytes);
    let endpoints = std::slice::from_ref(endpoint);
    run_clients(endpoints, "writing the keys", requests, args, keys).await?;
    Ok(())
}

/// Runs all clients at the same time. `keys` maps the number of a client to its keys, and the
/// client sends one request for each of them.
async fn run_clients<K: Iterator<Item = u64> + Send + 'static>(
    endpoints: &[Endpoint],
    workload: &'static str,
    requests: Requests,
    args: &BenchArgs,
    keys: impl Fn(u64) -> K,
) -> anyhow::Result<Vec<Answer>> {
    let requests = Arc::new(requests);
    let mut connectors: Vec<Connector> = endpoints
        .iter()
        .map(|endpoint| Connector::new(endpoint, args.api))
        .collect();
    let mut clients = JoinSet::new();
    for number in 0..args.clients {
        let index = number % endpoints.len();
        let description = format!("{workload} at {}", endpoints[index].url(""));
        let connection = connectors[index].connect().await;
        let mut connection = connection.with_context(|| description.clone())?;
        let requests = Arc::clone(&requests);
        let keys = keys(number as u64);
        clients.spawn(async move {
            let answers = run_client(&mut connection, &requests, keys).await;
            answers.context(description)
        });
    }
    let mut answers = Vec::new();
    while let Some(client) = clients.join_next().await {
        answers.extend(client??);
    }
    Ok(answers)
}

async fn run_client(
    connection: &mut Connection,
    requests: &Requests,
    keys: impl Iterator<Item = u64>,
) -> anyhow::Result<Vec<Answer>> {
    let mut answers = Vec::new();
    for key in keys {
        let sent = Instant::now();
        connection.send(requests.get(key)).await?;
        let at = Instant::now();
        let latency = at - sent;
        answers.push(Answer { at, latency });
    }
    Ok(answers)
}

fn summarise(workload: Workload, args: &BenchArgs, runs: &[RunResult]) -> Vec<Row> {
    let row = |metric: &str, unit, numbers: Vec<f64>| {
        let mut sorted = numbers;
        sorted.sort_unstable_by(f64::total_cmp);
        let clients = args.clients;
        Row {
            bench: "cluster",
            name: format!("{}{metric}, {clients} clients", workload.name()),
            path: match args.api {
                Api::Kv => "raft-node",
                Api::Etcd => "etcd",
            },
            unit,
            median: sorted[sorted.len() / 2],
            min: sorted[0],
            max: sorted[sorted.len() - 1],
            runs: sorted.len(),
            ratio_to: None,
            ratio: None,
        }
    };
    let per_run = |pick: &dyn Fn(&RunResult) -> f64| runs.iter().map(pick).collect();
    let percentile = |fraction: f64| {
        move |run: &RunResult| run.latencies[(run.latencies.len() as f64 * fraction) as usize]
    };
    vec![
        row("", "requests/s", per_run(&|run| run.per_second)),
        row(" p50", "ms", per_run(&percentile(0.5))),
        row(" p99", "ms", per_run(&percentile(0.99))),
    ]
}

fn format_table(rows: &[Row]) -> String {
    let mut lines = format!(
        "{:<36} {:<10} {:>10} {:>10} {:>10}  {}",
        "NAME", "PATH", "MEDIAN", "MIN", "MAX", "UNIT"
    );
    for row in rows {
        lines.push_str(&format!(
            "\n{:<36} {:<10} {:>10.2} {:>10.2} {:>10.2}  {}",
            row.name, row.path, row.median, row.min, row.max, row.unit
        ));
    }
    lines
}
