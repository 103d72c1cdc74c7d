//! `fresh-reads`: what `fresh_reads` prevents and what it costs, with nodes of `raft-node` that answer
//! from their own data.

use std::net::SocketAddrV4;
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, anyhow, ensure};
use lb_lab::cluster::{RaftCluster, health_address};
use lb_lab::lab::{Lab, Namespace, Spec, address, join_result};
use lb_lab::traffic::Failure;
use lb_lab::traffic::read_back::Client;
use lb_lab::wait::{interrupted, wait_until};

use super::balancers::{Balancers, Way};
use super::cluster::Cluster as _;
use super::{NODES, TIMEOUT};
use crate::Effort;
use crate::report::Row;
use crate::scale::cpu_seconds;

/// The name of this benchmark in its rows and files.
pub const NAME: &str = "fresh-reads";
const STALE: &str = "stale reads";
/// The key of all loads that only read.
const KEY: &str = "key";
/// The average time between two requests of a client that sends 100 a second.
const INTERVAL: Duration = Duration::from_millis(10);
const READ_COST: Duration = Duration::from_millis(1);

/// The name of a path, and its port.
type Path = (&'static str, SocketAddrV4);
const FRESH: Path = (
    "lb, fresh_reads",
    SocketAddrV4::new(address::BALANCER, 8082),
);
const PLAIN: Path = ("lb, reads", Way::Lb.address());
const LEADER: Path = ("lb, no reads", SocketAddrV4::new(address::BALANCER, 8083));
const HAPROXY: Path = (Way::Haproxy.name(), Way::Haproxy.address());

/// Measures all rows.
pub fn run(effort: Effort) -> Result<Vec<Row>> {
    let spec = Spec::for_test(NODES.len()).steady_cluster();
    let spec = spec.without_connection_tracking("all hosts share the CPUs");
    let lab = Lab::new(&spec.without_peer_program())?;
    let keys = "pool = 'kv'\nmode = 'http'\nroute = 'leader'";
    let toml = format!(
        "{}[service.leader]\nlisten = '{}'\n{keys}\n\
         [service.fresh]\nlisten = '{}'\n{keys}\nreads = 'replicas-first'\nfresh_reads = true\n",
        RaftCluster::lb_toml(&lab)?,
        LEADER.1,
        FRESH.1
    );
    let (rounds, turn) = match effort {
        Effort::Full => (7, Duration::from_millis(1200)),
        Effort::Quick => (3, Duration::from_secs(1)),
        Effort::Smoke => (1, Duration::from_secs(1)),
    };
    let mut bench = Bench {
        cluster: RaftCluster::start(&lab)?,
        lab: &lab,
        rounds,
        turn,
    };
    let balancers = Balancers::start::<RaftCluster>(&lab, toml)?;
    let rows = bench.measure();
    rows.with_context(|| format!("log of lb:\n{}", balancers.lb.last_lines(20)))
}

/// Returns true if this row counts writes that a read with `fresh_reads` has missed.
pub fn shows_harm(row: &Row) -> bool {
    row.bench == NAME && row.name == STALE && row.path == FRESH.0 && row.max > 0.0
}

struct Bench<'a> {
    lab: &'a Lab,
    cluster: RaftCluster,
    rounds: usize,
    /// How long one path is measured in a round.
    turn: Duration,
}

/// A request that has succeeded.
struct Timed<T> {
    milliseconds: f64,
    value: T,
}

impl Bench<'_> {
    fn measure(&mut self) -> Result<Vec<Row>> {
        self.settle()?;
        let mut rows = self.stale_reads()?;
        rows.extend(self.followers_share()?);
        rows.extend(self.read_times("100 reads/s", 1, INTERVAL)?);
        rows.extend(self.read_times("32 clients", 32, Duration::ZERO)?);
        self.cluster.set_read_cost(READ_COST);
        // This load takes all CPUs of a small machine, and must cause no election.
        self.cluster.restart_slower(16)?;
        rows.extend(self.leader_cpu()?);
        Ok(rows)
    }

    /// Waits until each path serves, and returns the leader.
    fn settle(&self) -> Result<usize> {
        self.cluster.settle(self.lab)?;
        for path @ (name, port) in [LEADER, PLAIN, HAPROXY, FRESH] {
            let mut client = Client::new(port);
            let mut serves = || {
                let read = client.write(KEY).and_then(|()| client.read(KEY));
                read.is_ok_and(|it| it.is_from_follower == (path != LEADER))
            };
            let serves = (self.lab.client()).enter(|| wait_until(TIMEOUT, &mut serves));
            ensure!(serves, "{name} does not serve");
        }
        self.cluster.settle(self.lab)
    }

    /// Calls `measure` for the paths in turns. Returns the series of each path and each of its values.
    fn in_turns<const N: usize, const VALUES: usize>(
        &self,
        paths: [Path; N],
        mut measure: impl FnMut(SocketAddrV4) -> Result<[f64; VALUES]>,
    ) -> Result<[[Vec<f64>; VALUES]; N]> {
        let mut series = paths.map(|_| [const { Vec::new() }; VALUES]);
        for _ in 0..self.rounds {
            for ((name, port), series) in paths.into_iter().zip(&mut series) {
                ensure!(!interrupted(), "interrupted");
                for (series, value) in series.iter_mut().zip(measure(port).context(name)?) {
                    series.push(value);
                }
            }
        }
        Ok(series)
    }

    /// Lets each client repeat `request` for a turn, with random times around `interval` between the starts.
    fn load<T: Send>(
        &self,
        (host, port): (&Namespace, SocketAddrV4),
        (clients, interval): (usize, Duration),
        request: impl Fn(&mut Client) -> Result<T, Failure> + Sync,
    ) -> Result<Vec<Timed<T>>> {
        let (start, turn) = (Instant::now(), self.turn);
        let work = || {
            let (mut client, mut due, mut results) = (Client::new(port), start, Vec::new());
            while start.elapsed() < turn {
                // With fixed times, all reads would keep the same distance from the writes.
                due += interval.mul_f64(0.5 + fastrand::f64());
                thread::sleep(due.saturating_duration_since(Instant::now()));
                let sent = Instant::now();
                let value = request(&mut client).map_err(|it| anyhow!("{port}: {it}"))?;
                let milliseconds = sent.elapsed().as_secs_f64() * 1e3;
                results.push(Timed {
                    milliseconds,
                    value,
                });
            }
            Ok(results)
        };
        // New threads inherit the namespace.
        let results: Result<Vec<_>> = host.enter(|| {
            thread::scope(|scope| {
                let threads = Vec::from_iter((0..clients).map(|_| scope.spawn(work)));
                threads
                    .into_iter()
                    .map(|it| join_result(it.join()))
                    .collect()
            })
        });
        Ok(results?.into_iter().flatten().collect())
    }

    fn stale_reads(&self) -> Result<Vec<Row>> {
        let paths = [FRESH, PLAIN, HAPROXY];
        let series = self.in_turns(paths, |port| {
            let reads = self.load((self.lab.client(), port), (1, Duration::ZERO), |client| {
                let key = fastrand::u128(..).to_string();
                client.write(&key).and_then(|()| client.read(&key))
            })?;
            let stale = reads.iter().filter(|it| it.value.is_stale).count();
            Ok([reads.len() as f64, stale as f64])
        })?;
        let rows = paths.iter().zip(series).flat_map(|(path, [all, stale])| {
            [("writes that were read back", all), (STALE, stale)]
                .map(|(name, counts)| row(name, *path, "count", &[counts.iter().sum()]))
        });
        Ok(rows.collect())
    }

    fn followers_share(&self) -> Result<Vec<Row>> {
        let paths = [FRESH, HAPROXY];
        let series = self.in_turns(paths, |port| {
            let way = (self.lab.client(), port);
            let (reads, _) = together(
                || self.load(way, (4, INTERVAL), |client| client.read(KEY)),
                || self.load(way, (1, INTERVAL), |client| client.write("other")),
            )?;
            let at_followers = reads.iter().filter(|it| it.value.is_from_follower);
            Ok([100.0 * at_followers.count() as f64 / reads.len() as f64])
        })?;
        let name = "followers' share beside 100 writes/s";
        let rows = paths.into_iter().zip(series);
        Ok(Vec::from_iter(
            rows.map(|(path, [shares])| row(name, path, "%", &shares)),
        ))
    }

    /// Measures the median of the reads, and beside them that of the leader's answer to a check.
    fn read_times(&self, load: &str, clients: usize, interval: Duration) -> Result<Vec<Row>> {
        let check = (self.lab.balancer(), health_address(self.settle()?));
        let [[fresh, round_trip], [plain, _], [haproxy, _]] =
            self.in_turns([FRESH, PLAIN, HAPROXY], |port| {
                let way = (self.lab.client(), port);
                let (reads, checks) = together(
                    || self.load(way, (clients, interval), |client| client.read(KEY)),
                    || {
                        self.load(check, (1, INTERVAL), |it| {
                            it.request("GET", "/primary", None)
                        })
                    },
                )?;
                Ok([median(&reads), median(&checks)])
            })?;
        let added = Vec::from_iter(fresh.iter().zip(&plain).map(|(fresh, plain)| fresh - plain));
        let rows = [
            ("median read", FRESH, fresh),
            ("median read", PLAIN, plain),
            ("median read", HAPROXY, haproxy),
            ("added to the median", FRESH, added),
            ("round trip to a check's path", FRESH, round_trip),
        ];
        let rows =
            rows.map(|(what, path, times)| row(&format!("{load}: {what}"), path, "ms", &times));
        Ok(rows.into())
    }

    /// Measures the time for each read, because the paths pass different numbers of reads.
    fn leader_cpu(&self) -> Result<Vec<Row>> {
        let leader = self.settle()?;
        let pid = self.cluster.pid(leader).context("the leader has exited")?;
        let paths = [LEADER, FRESH, HAPROXY];
        let series = self.in_turns(paths, |port| {
            let (before, way) = (cpu_seconds(pid)?, (self.lab.client(), port));
            let reads = self.load(way, (64, Duration::ZERO), |client| client.read(KEY))?;
            let (used, reads) = (cpu_seconds(pid)? - before, reads.len() as f64);
            let is_same = self.cluster.settle(self.lab)? == leader;
            ensure!(
                is_same,
                "the leader has changed, so this machine is too busy"
            );
            Ok([used * 1e3 / reads, reads / self.turn.as_secs_f64()])
        })?;
        let mut rows = Vec::new();
        let metrics = [("leader's CPU time per read", "ms"), ("reads", "1/s")];
        for (index, (what, unit)) in metrics.into_iter().enumerate() {
            let name = format!("64 clients, reads of 1 ms: {what}");
            let baseline = row(&name, LEADER, unit, &series[0][index]);
            rows.extend(paths.into_iter().zip(&series).map(|(path, values)| {
                row(&name, path, unit, &values[index]).compare_with(&baseline, LEADER.0)
            }));
        }
        Ok(rows)
    }
}

fn row(name: &str, (path, _): Path, unit: &str, values: &[f64]) -> Row {
    Row::new(NAME, name, path, unit, values)
}

fn together<A, B: Send>(
    first: impl FnOnce() -> Result<A>,
    second: impl FnOnce() -> Result<B> + Send,
) -> Result<(A, B)> {
    thread::scope(|scope| {
        let second = scope.spawn(second);
        Ok((first()?, join_result(second.join())?))
    })
}

fn median<T>(requests: &[Timed<T>]) -> f64 {
    let mut times = Vec::from_iter(requests.iter().map(|it| it.milliseconds));
    times.sort_unstable_by(f64::total_cmp);
    times.get(times.len() / 2).copied().unwrap_or(f64::NAN)
}
