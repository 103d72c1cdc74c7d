//! `fresh-reads`: what `fresh_reads` prevents and what it costs, with nodes of `raft-node` that answer
//! from their own data.

use std::net::SocketAddrV4;
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, anyhow, ensure};
use lb_lab::cluster::{RaftCluster, health_address};
use lb_lab::lab::{Lab, Namespace, join_result};
use lb_lab::traffic::Failure;
use lb_lab::traffic::read_back::Client;
use lb_lab::wait::wait_until;

use super::TIMEOUT;
use super::balancers::{self, address_of};
use super::cluster::Cluster as _;
use crate::Effort;
use crate::failover::harness::Way::{self, FreshReads, Haproxy, LeaderReads, PlainReads};
use crate::failover::harness::{NODES, Results, Table, collect_rounds, in_lab};
use crate::report::Row;
use crate::scale::cpu_seconds;

/// The name of this benchmark in its rows and files.
pub const NAME: &str = "fresh-reads";
/// The row for writes that a later read has missed.
pub(crate) const STALE: &str = "stale reads";
/// The key of all loads that only read.
const KEY: &str = "key";
/// The average time between two requests of a client that sends 100 a second.
const INTERVAL: Duration = Duration::from_millis(10);
const READ_COST: Duration = Duration::from_millis(1);

/// Measures all rows.
pub fn run(effort: Effort) -> Result<Vec<Row>> {
    let (rounds, turn) = match effort {
        Effort::Full => (7, Duration::from_millis(1200)),
        Effort::Quick => (3, Duration::from_secs(1)),
        Effort::Smoke => (1, Duration::from_secs(1)),
    };
    in_lab(crate::benchmark_spec(NODES.len()).steady_cluster(), |lab| {
        let keys = "pool = 'kv'\nmode = 'http'\nroute = 'leader'";
        let toml = format!(
            "{}[service.leader]\nlisten = '{}'\n{keys}\n\
             [service.fresh]\nlisten = '{}'\n{keys}\nreads = 'replicas-first'\nfresh_reads = true\n",
            RaftCluster::lb_toml(lab)?,
            address_of(LeaderReads),
            address_of(FreshReads)
        );
        let mut bench = Bench {
            cluster: RaftCluster::start(lab)?,
            lab,
            rounds,
            turn,
        };
        let _balancers = balancers::start(lab, &toml, &RaftCluster::haproxy_routes())?;
        bench.measure()
    })
}

struct Bench<'a> {
    lab: &'a Lab,
    cluster: RaftCluster,
    rounds: u32,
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
        for way in [LeaderReads, PlainReads, Haproxy, FreshReads] {
            let mut client = Client::new(address_of(way));
            let mut serves = || {
                let read = client.write(KEY).and_then(|()| client.read(KEY));
                read.is_ok_and(|it| it.is_from_follower == (way != LeaderReads))
            };
            let serves = (self.lab.client()).enter(|| wait_until(TIMEOUT, &mut serves));
            ensure!(serves, "{} does not serve", way.name());
        }
        self.cluster.settle(self.lab)
    }

    /// Calls `measure` with the address of each way, in each round.
    fn in_turns<T>(
        &self,
        name: &str,
        ways: &[Way],
        measure: impl Fn(SocketAddrV4) -> Result<T>,
    ) -> Result<Results<T>> {
        let turn = |&way: &Way| Ok((way, measure(address_of(way)).context(way.name())?));
        collect_rounds(name, self.rounds, |_| ways.iter().map(turn).collect())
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
        let counts = self.in_turns(STALE, &[FreshReads, PlainReads, Haproxy], |port| {
            let reads = self.load((self.lab.client(), port), (1, Duration::ZERO), |client| {
                let key = fastrand::u128(..).to_string();
                client.write(&key).and_then(|()| client.read(&key))
            })?;
            let stale = reads.iter().filter(|it| it.value.is_stale).count();
            Ok((reads.len() as u64, stale as u64))
        })?;
        let mut table = Table::new(NAME, "");
        for (way, counts) in counts {
            let all = counts.iter().map(|(all, _)| all).sum();
            let stale = counts.iter().map(|(_, stale)| stale).sum();
            table.add_total("writes that were read back", way, "count", all);
            table.add_total(STALE, way, "count", stale);
        }
        Ok(table.rows)
    }

    fn followers_share(&self) -> Result<Vec<Row>> {
        let name = "followers' share beside 100 writes/s";
        let shares = self.in_turns(name, &[FreshReads, Haproxy], |port| {
            let way = (self.lab.client(), port);
            let (reads, _) = together(
                || self.load(way, (4, INTERVAL), |client| client.read(KEY)),
                || self.load(way, (1, INTERVAL), |client| client.write("other")),
            )?;
            let at_followers = reads.iter().filter(|it| it.value.is_from_follower);
            Ok(100.0 * at_followers.count() as f64 / reads.len() as f64)
        })?;
        let mut table = Table::new(NAME, "");
        table.add_rounds(name, "%", &shares, |&share| share);
        Ok(table.rows)
    }

    /// Measures the median of the reads, and beside them that of the leader's answer to a check.
    fn read_times(&self, load: &str, clients: usize, interval: Duration) -> Result<Vec<Row>> {
        let check = (self.lab.balancer(), health_address(self.settle()?));
        let send_check = |client: &mut Client| client.request("GET", "/primary", None);
        let medians = self.in_turns(load, &[FreshReads, PlainReads, Haproxy], |port| {
            let way = (self.lab.client(), port);
            let (reads, checks) = together(
                || self.load(way, (clients, interval), |client| client.read(KEY)),
                || self.load(check, (1, INTERVAL), send_check),
            )?;
            Ok((median(&reads), median(&checks)))
        })?;
        let mut table = Table::new(NAME, load);
        table.add_rounds("median read", "ms", &medians, |&(read, _)| read);
        let rounds = medians[&FreshReads].iter().zip(&medians[&PlainReads]);
        let (added, checks): (Vec<_>, Vec<_>) = rounds
            .map(|((fresh, check), (plain, _))| (fresh - plain, *check))
            .unzip();
        let path = FreshReads.name();
        table.add("added to the median", path, "ms", &added);
        table.add("round trip to a check's path", path, "ms", &checks);
        Ok(table.rows)
    }

    /// Measures the time for each read, because the paths pass different numbers of reads.
    fn leader_cpu(&self) -> Result<Vec<Row>> {
        let leader = self.settle()?;
        let pid = self.cluster.pid(leader).context("the leader has exited")?;
        let (load, ways) = (
            "64 clients, reads of 1 ms",
            [LeaderReads, FreshReads, Haproxy],
        );
        let results = self.in_turns(load, &ways, |port| {
            let (before, way) = (cpu_seconds(pid)?, (self.lab.client(), port));
            let reads = self.load(way, (64, Duration::ZERO), |client| client.read(KEY))?;
            let (used, reads) = (cpu_seconds(pid)? - before, reads.len() as f64);
            let is_same = self.cluster.settle(self.lab)? == leader;
            ensure!(
                is_same,
                "the leader has changed, so this machine is too busy"
            );
            Ok((used * 1e3 / reads, reads / self.turn.as_secs_f64()))
        })?;
        let mut table = Table::new(NAME, load);
        table.add_rounds("leader's CPU time per read", "ms", &results, |it| it.0);
        table.add_rounds("reads", "1/s", &results, |it| it.1);
        table.compare(&ways, LeaderReads);
        Ok(table.rows)
    }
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
