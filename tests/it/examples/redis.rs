//! The example `examples/redis-sentinel`: Redis with Sentinel.

use std::io::{self, BufRead as _, BufReader, ErrorKind, Read as _, Write as _};
use std::net::{SocketAddr, TcpStream};
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, bail};
use lb_simulator::servers::{System, Word};
use lb_tests::balancer::Status;
use lb_tests::lab::address;
use lb_tests::privileged;
use lb_tests::wait::{pause, wait_until};

use super::Dialect;
use super::dialect::IdleSession;
use super::failover::{Example, WRITE};
use super::servers::{NodeFailure, target_nodes};
use super::systems::idle_session;

pub const TIMEOUT: Duration = Duration::from_secs(3);
/// The password for clients, in the examples that have one.
pub const PASSWORD: &str = "change-me-1";
/// The file in `/etc/lb` with the password for the checks.
pub const PASSWORD_FILE: &str = "redis.password";
/// Port of the Sentinel on each node.
const SENTINEL: u16 = 26379;

const WITHOUT_SENTINEL: &str = "role = { sentinel = false }\n";

/// The same servers with a `tcp` check instead of `system`, as in the files of earlier releases.
const TCP_CHECK: &str = r#"
[pool.tcp-check]
server = [
    { name = "n1", address = "10.87.0.11:6379" },
    { name = "n2", address = "10.87.0.12:6379" },
    { name = "n3", address = "10.87.0.13:6379" },
]
[pool.tcp-check.check]
type = "tcp"
send = "INFO replication\r\n"
expect = "repl_backlog_histlen:"
interval = "250ms"
timeout = "1s"
rise = 1
[pool.tcp-check.role]
leader = { body = "role:master" }
replica = { regex = "role:slave[^$]*master_link_status:up" }
sentinel = "cache"
[service.tcp-check]
listen = "10.87.0.100:6381"
pool = "tcp-check"
route = "leader"
"#;

/// Returns true if only this node gets writes, with `system` and with [`TCP_CHECK`].
fn is_only_writer(status: &Status, node: usize) -> bool {
    target_nodes(status, WRITE) == [node] && target_nodes(status, "tcp-check") == [node]
}

struct Redis;

impl Dialect for Redis {
    const EXAMPLE: &'static str = "redis-sentinel";
    const REQUIREMENTS: &'static [&'static str] = &["redis-server", "redis-sentinel"];
    const PORT: u16 = 6379;
    const SERVICES: [u16; 2] = [6379, 6380];
    const COMMAND: Option<&'static str> = Some("redis-cli -h 10.87.0.100 -p 6379");
    const WAIT_TIMEOUT: Duration = Duration::from_secs(40);

    fn is_ready(&self) -> Result<bool> {
        sentinels_are_ready()
    }

    fn write(&self, target: SocketAddr, key: &str, value: &str) -> Result<usize> {
        Client::open(target, TIMEOUT)?.set(key, value)
    }

    fn read(&self, target: SocketAddr, key: &str) -> Result<(usize, Option<String>)> {
        Client::open(target, TIMEOUT)?.get(key)
    }

    fn session(&self, target: SocketAddr, limit: Duration) -> Result<IdleSession> {
        Client::open(target, limit)?.into_session()
    }
}

/// Returns true if the Sentinels are ready for a failure of the primary. They discover each other
/// and the replicas through the primary within ten seconds. A replica that they do not know by then
/// would continue to follow the failed primary.
pub fn sentinels_are_ready() -> Result<bool> {
    all_sentinels_report(&["status=ok", "slaves=2,sentinels=3"])
}

fn all_sentinels_report(facts: &[&str]) -> Result<bool> {
    let mut ready = true;
    for id in 1..=3 {
        let mut sentinel = Client::open((address::node(id), SENTINEL).into(), TIMEOUT)?;
        let known = sentinel.ask("INFO sentinel")?.concat();
        ready &= facts.iter().all(|fact| known.contains(fact));
    }
    Ok(ready)
}

/// A minimal Redis client.
pub struct Client(BufReader<TcpStream>);

impl Client {
    pub fn open(target: SocketAddr, timeout: Duration) -> io::Result<Self> {
        let stream = TcpStream::connect_timeout(&target, timeout)?;
        stream.set_read_timeout(Some(timeout))?;
        stream.set_write_timeout(Some(timeout))?;
        Ok(Self(BufReader::new(stream)))
    }

    /// Connects with the password that the examples have for clients.
    pub fn log_in(target: SocketAddr, timeout: Duration) -> Result<Self> {
        let mut client = Self::open(target, timeout)?;
        client.ask(&format!("AUTH {PASSWORD}"))?;
        Ok(client)
    }

    /// Writes a value and returns the node.
    pub fn set(&mut self, key: &str, value: &str) -> Result<usize> {
        self.ask(&format!("SET {key} {value}"))?;
        self.node()
    }

    /// Returns the node and its value of `key`.
    pub fn get(&mut self, key: &str) -> Result<(usize, Option<String>)> {
        let value = self.ask(&format!("GET {key}"))?.pop();
        Ok((self.node()?, value))
    }

    /// Checks that the connection works, and leaves it idle.
    pub fn into_session(mut self) -> Result<IdleSession> {
        self.ask("PING")?;
        Ok(idle_session(self.0))
    }

    /// Sends an inline command and returns the strings of the response.
    pub fn ask(&mut self, command: &str) -> Result<Vec<String>> {
        self.0
            .get_mut()
            .write_all(format!("{command}\r\n").as_bytes())?;
        let first = self.line()?;
        match first.split_at_checked(1) {
            Some(("+" | ":", text)) => Ok(vec![text.to_owned()]),
            Some(("$", length)) => Ok(self.string(length)?.into_iter().collect()),
            Some(("*", count)) => {
                let mut strings = Vec::new();
                for _ in 0..count.parse::<usize>()? {
                    let length = self.line()?;
                    if let Some(number) = length.strip_prefix(':') {
                        strings.push(number.to_owned());
                        continue;
                    }
                    let length = length.strip_prefix('$').context("not a list of strings")?;
                    strings.extend(self.string(length)?);
                }
                Ok(strings)
            }
            _ => bail!("{command}: {first}"),
        }
    }

    /// Returns the ID of the node, which is part of the name of its data directory.
    pub fn node(&mut self) -> Result<usize> {
        let answer = self.ask("CONFIG GET dir")?;
        let name = answer.last().and_then(|path| path.rsplit('/').next());
        let id = name.and_then(|name| name.strip_prefix('n'));
        Ok(id
            .context("the directory does not belong to a node")?
            .parse()?)
    }

    /// Reads a string of this length. Returns `None` for the length -1, which means that there is
    /// no string.
    fn string(&mut self, length: &str) -> Result<Option<String>> {
        let Ok(length) = length.parse::<u64>() else {
            return Ok(None);
        };
        let mut text = String::new();
        self.0.by_ref().take(length).read_to_string(&mut text)?;
        self.line()?;
        Ok(Some(text))
    }

    fn line(&mut self) -> io::Result<String> {
        let mut line = String::new();
        if self.0.by_ref().take(4096).read_line(&mut line)? == 0 {
            return Err(ErrorKind::UnexpectedEof.into());
        }
        line.truncate(line.trim_end().len());
        Ok(line)
    }
}

#[test]
fn writes_follow_the_primary_of_redis_and_reads_its_replicas() {
    privileged!();
    let Some(mut example) = Example::start(Redis, |_| {}) else {
        return;
    };
    example.expect_models(System::Redis);
    check_sentinel_model(&mut example);
    example.expect_no_lag();
    example.expect_detection("redis", &[], 3);
    for failure in [NodeFailure::Kill, NodeFailure::Power] {
        let epoch = example.expect_term();
        let failed_node = example.fail_primary(failure);
        example.expect_term_after(epoch);
        // The restarted server reports that it is the primary until Sentinel reconfigures it.
        // Writes must continue at the new primary.
        example.restart_as_replica(failed_node);
    }
    check_two_primaries_without_sentinel(&mut example);
    check_previous_primary_with_a_replica(&mut example);
    example.finish();
}

/// Compares a message of a real Sentinel with that of the simulator.
fn check_sentinel_model(example: &mut Example<Redis>) {
    let primary = example.write_until_success(Duration::ZERO);
    let real = example.in_client(|_| {
        let mut client = Client::open(
            (address::node(primary), Redis::PORT).into(),
            Redis::WAIT_TIMEOUT,
        )
        .unwrap();
        client
            .0
            .get_mut()
            .write_all(b"SUBSCRIBE __sentinel__:hello\r\n")
            .unwrap();
        (0..20)
            .map(|_| client.line().unwrap())
            .find(|line| line.contains(','))
            .unwrap()
    });
    let model = Word::healthy(System::Redis, primary, primary, 0).pushed_line(1);
    // The fields before these name the Sentinel and the group.
    assert!(
        real.split(',').skip(5).eq(model.split(',').skip(5)),
        "{real}"
    );
}

/// Without the Sentinels' messages, the promoted one of two primaries gets the writes.
fn check_two_primaries_without_sentinel(example: &mut Example<Redis>) {
    let system = "system = \"redis\"\n";
    example.reconfigure(|toml| {
        assert!(toml.contains(system));
        *toml = toml.replace(system, &format!("{system}{WITHOUT_SENTINEL}"));
    });
    let failed_node = example.fail_primary(NodeFailure::Kill);
    example
        .servers
        .start_node(&example.lab, failed_node)
        .unwrap();
    let is_refused = wait_until(Redis::WAIT_TIMEOUT, || {
        example
            .balancer
            .lb(&["status"])
            .unwrap()
            .contains("has replaced it")
    });
    assert!(is_refused, "{}", example.logs());
    let start = Instant::now();
    assert_ne!(example.write_until_success(Duration::ZERO), failed_node);
    example.wait_for_all_nodes();
    println!("two primaries for {} ms", start.elapsed().as_millis());
    assert_ne!(example.write_until_success(Duration::ZERO), failed_node);
}

/// A replica that was down during a failover still follows the old primary. When both are running
/// again, the old primary has a replica and accepts writes, which will be lost. The new primary has
/// no replica.
fn check_previous_primary_with_a_replica(example: &mut Example<Redis>) {
    example.reconfigure(|toml| *toml = toml.replace(WITHOUT_SENTINEL, "") + TCP_CHECK);
    let old_primary = example.check_cluster();
    example.wait_for("the primary", |status| is_only_writer(status, old_primary));
    let (stale_replica, new_primary) = (old_primary % 3 + 1, (old_primary + 1) % 3 + 1);
    // Stop a replica and the primary. The Sentinels on their nodes continue to run.
    for id in [stale_replica, old_primary] {
        let ended = example.in_client(|_| ask(id, "SHUTDOWN NOSAVE"));
        assert!(ended.is_err(), "{ended:?}");
    }
    example.wait_for("the new primary", |status| {
        is_only_writer(status, new_primary)
    });
    // `lb` sees the promotion up to a second before the Sentinels do. Until they have ended their
    // failover, they would reconfigure a replica that returns.
    let has_ended = wait_until(Redis::WAIT_TIMEOUT, || {
        let address = format!("address={}:", address::node(new_primary));
        example.in_client(|_| all_sentinels_report(&[&address]).unwrap_or(false))
    });
    assert!(has_ended, "the failover does not end; {}", example.logs());
    for id in [old_primary, stale_replica] {
        example.servers.start_node(&example.lab, id).unwrap();
    }
    let old_primary_has_replica = |example: &Example<Redis>| {
        let info = example.in_client(|_| ask(old_primary, "INFO replication"));
        info.is_ok_and(|info| info.contains("role:master\r\nconnected_slaves:1"))
    };
    let has_replica = wait_until(Redis::WAIT_TIMEOUT, || old_primary_has_replica(example));
    assert!(
        has_replica,
        "the old primary has no replica; {}",
        example.logs()
    );
    let start = Instant::now();
    while old_primary_has_replica(example) {
        let status = example.balancer.status().unwrap();
        assert!(is_only_writer(&status, new_primary), "{}", example.logs());
        // Without a replica, Redis rejects writes.
        if let Ok(node) = example.try_write() {
            assert_eq!(node, new_primary);
        }
        pause(Duration::from_millis(50));
    }
    println!("two primaries for {} ms", start.elapsed().as_millis());
    // On a busy machine, the Sentinels may have selected another primary again.
    assert_ne!(
        example.write_until_success(Redis::WAIT_TIMEOUT),
        old_primary
    );
}

/// Sends a command to a node directly and returns the response.
fn ask(id: usize, command: &str) -> Result<String> {
    let mut client = Client::open((address::node(id), Redis::PORT).into(), TIMEOUT)?;
    Ok(client.ask(command)?.concat())
}
