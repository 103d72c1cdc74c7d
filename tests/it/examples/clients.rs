//! Clients that do not retry see no error when their primary is killed, except for requests that
//! were in progress: new connections wait for the next primary.

use std::collections::BTreeMap;
use std::fs;
use std::io::{BufRead as _, BufReader, Read as _};
use std::net::TcpStream;
use std::path::{Path, PathBuf};
use std::process::{Child, ChildStdout, Command, Stdio};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use anyhow::{Context as _, Result, ensure};
use lb_tests::balancer::Balancer;
use lb_tests::cluster::api_address;
use lb_tests::deployment::Deployment;
use lb_tests::lab::{Lab, Process, Spec, address};
use lb_tests::wait::wait_until;
use lb_tests::{privilege, privileged};
use rustix::process::Signal;

use super::commands::{commands_of, shell};
use super::redis::{Client, TIMEOUT};
use super::servers::{NodeFailure, Servers, directory_of};
use crate::fixture::tcp_counter;

const WAIT_TIMEOUT: Duration = Duration::from_secs(60);

/// The PyPI packages that `clients.py` needs.
const PACKAGES: [&str; 3] = ["psycopg[binary]==3.*", "sqlalchemy==2.*", "redis==5.*"];

const REDIS_PORT: u16 = 6379;

/// A pool and a service for two Redis servers without Sentinel.
const REDIS_CONFIGURATION: &str = r#"
[pool.cache]
server = [
    { name = "n1", address = "10.87.0.11:6379" },
    { name = "n2", address = "10.87.0.12:6379" },
]
role = { leader = { body = "role:master" }, replica = { body = "role:slave" } }
[pool.cache.check]
type = "tcp"
send = "INFO replication\r\n"
expect = "repl_backlog_histlen:"
interval = "250ms"
rise = 1
[service.cache]
listen = "10.87.0.100:6379"
pool = "cache"
route = "leader"
queue_timeout = "30s"
"#;

#[test]
fn clients_of_postgresql_and_redis_see_no_errors_when_the_primary_is_killed() {
    privileged!();
    let requirements = ["postgres", "psql", "user postgres", "redis-server", "pip3"];
    if !privilege::has_requirements(&requirements) {
        return;
    }
    let Some(packages) = python_packages() else {
        return;
    };
    let lab = Lab::new(&Spec::for_test(2).without_peer_program()).unwrap();
    let mut servers = Servers::start(&lab, "postgresql").unwrap();
    let _redis = [1, 2].map(|id| start_redis(&lab, id).unwrap());
    let toml = fs::read_to_string(directory_of("postgresql").join("lb.toml")).unwrap();
    let mut balancer = Balancer::with_configuration(&lab, &(toml + REDIS_CONFIGURATION)).unwrap();
    balancer.start_process().unwrap();
    let serving = balancer.wait_for_status("waiting for all servers", WAIT_TIMEOUT, |status| {
        let mut servers = status.pools.iter().flat_map(|pool| &pool.servers);
        let services = ["write", "read", "cache"];
        // A replica that is still starting cannot be promoted.
        servers.all(|server| server.state == "UP")
            && services
                .iter()
                .all(|service| !status.targets(service).is_empty())
    });
    serving.unwrap_or_else(|error| panic!("{error:#}\n{}", servers.logs()));
    let commands = commands_of("postgresql", "psql '");
    let [create, _, promote, insert] = &commands[..] else {
        panic!("the page has other commands");
    };
    let run_in_client = |command: &str| lab.client().enter(|| run(&mut shell(command))).unwrap();
    run_in_client(create);

    let clients = Clients::start(&lab, &packages).unwrap();
    servers.fail_node(&lab, 1, NodeFailure::Kill).unwrap();
    let killed_at = now();
    run_in_client(promote);
    run_in_client(insert);
    lab.client().enter(|| {
        let mut redis = Client::open((address::node(2), REDIS_PORT).into(), TIMEOUT).unwrap();
        redis.ask("REPLICAOF NO ONE").unwrap();
    });
    let failures = clients.stop().unwrap();
    println!("{failures:?}");
    for (client, failures) in failures {
        // Only operations that started before the kill may fail.
        let avoidable = failures.iter().filter(|(started, _)| *started > killed_at);
        let avoidable: Vec<_> = avoidable.collect();
        assert!(
            avoidable.is_empty(),
            "{client}: {avoidable:?}\n{}",
            balancer.output()
        );
    }
}

#[test]
fn wrk_has_no_failed_connections_when_the_leader_is_killed() {
    privileged!();
    if !privilege::has_requirements(&["wrk"]) {
        return;
    }
    let mut deployment = Deployment::start_with(
        &Spec::for_test(3).data_in_memory(),
        |configuration| configuration.write_service = "queue_timeout = \"20s\"".to_owned(),
        |_| {},
    )
    .unwrap();
    // wrk reports a refused handshake as a read or write error, like a request that was in progress.
    // So its host counts them. That cannot be the usual client, which polls the killed node.
    let client = deployment.lab.nat_client().clone();
    let refusals = || tcp_counter(&client, "Tcp:AttemptFails").unwrap();
    let mut wrk = Command::new("wrk");
    wrk.args(["--threads", "1", "--connections", "20", "--duration", "3m"]);
    wrk.args(["--timeout", "10s", "--header", "Connection: close"]);
    wrk.arg(format!("http://{}/whoami", address::WRITE));
    let log = deployment.lab.run_directory().join("wrk.log");
    let mut wrk = client.spawn(wrk, &log).unwrap();
    let expect_more_connections = |balancer: &Balancer| {
        let opened = || balancer.stats().unwrap().packets("opened");
        let before = opened();
        assert!(wait_until(WAIT_TIMEOUT, || opened() > before + 100));
    };
    expect_more_connections(&deployment.balancer);
    let cluster = &mut deployment.cluster;
    let leader = cluster.wait_until_settled(WAIT_TIMEOUT).unwrap();
    cluster.kill(leader).unwrap();
    cluster.wait_for_leader(Some(leader), WAIT_TIMEOUT).unwrap();
    expect_more_connections(&deployment.balancer);
    wrk.signal(Signal::INT).unwrap();
    assert!(wait_until(WAIT_TIMEOUT, || wrk.exit_status().is_some()));
    let report = wrk.output();
    assert!(report.contains("Requests/sec"), "{report}");
    assert_eq!(refusals(), 0, "{report}\n{}", deployment.balancer.output());

    // The control: the counter shows a refusal.
    let refused = client.enter(|| TcpStream::connect(api_address(leader)));
    assert!(refused.is_err());
    assert_eq!(refusals(), 1);
}

/// Installs the packages into Cargo's `target` directory, once for each version of Python. Returns
/// their directory. If this is not possible, prints the reason and returns `None`, or panics if
/// `CI` is set.
fn python_packages() -> Option<PathBuf> {
    let install = || -> Result<PathBuf> {
        let version = "import sys; print(sys.implementation.cache_tag)";
        let version = run(Command::new("python3").args(["-c", version]))?;
        let directory = format!("../target/python-clients/{}", version.trim());
        let directory = Path::new(env!("CARGO_MANIFEST_DIR")).join(directory);
        let marker_file = directory.join("complete");
        if !marker_file.exists() {
            let mut pip = Command::new("python3");
            pip.args(["-m", "pip", "install", "--quiet", "--upgrade", "--target"]);
            run(pip.arg(&directory).args(PACKAGES))?;
            fs::write(marker_file, PACKAGES.join("\n"))?;
        }
        Ok(directory)
    };
    match install() {
        Ok(directory) => Some(directory),
        Err(error) => {
            assert!(std::env::var_os("CI").is_none(), "{error:#}");
            eprintln!("SKIPPED: this test requires packages of PyPI: {error:#}");
            None
        }
    }
}

fn run(command: &mut Command) -> Result<String> {
    let output = command
        .output()
        .with_context(|| format!("cannot start {command:?}"))?;
    let stderr = String::from_utf8_lossy(&output.stderr);
    ensure!(output.status.success(), "{command:?}: {}", stderr.trim());
    Ok(String::from_utf8(output.stdout)?)
}

/// Starts Redis on a node. The second node is a replica of the first one.
fn start_redis(lab: &Lab, id: usize) -> Result<Process> {
    let mut redis = Command::new("redis-server");
    redis.args([
        "--port",
        "6379",
        "--protected-mode",
        "no",
        "--save",
        "",
        "--repl-diskless-sync-delay",
        "0",
    ]);
    redis.current_dir(lab.data_directory());
    if id != 1 {
        redis.args(["--replicaof", &address::node(1).to_string(), "6379"]);
    }
    lab.node(id)
        .spawn_server(redis, &lab.run_directory().join(format!("redis{id}.log")))
}

/// Failed operations of each client: their start in seconds since 1970, and the error.
type Failures = BTreeMap<String, Vec<(f64, String)>>;

/// The running program `clients.py`.
struct Clients {
    process: Child,
    output: BufReader<ChildStdout>,
}

impl Clients {
    /// Starts the clients, and waits until each has succeeded once.
    fn start(lab: &Lab, packages: &Path) -> Result<Self> {
        let program = concat!(env!("CARGO_MANIFEST_DIR"), "/it/examples/clients.py");
        let mut command = Command::new("python3");
        command.arg(program).arg(address::VIP.to_string());
        command.env("PYTHONPATH", packages);
        command.stdin(Stdio::piped()).stdout(Stdio::piped());
        let log = lab.run_directory().join("clients.log");
        let mut process = lab.client().spawn_piped(command, &log)?;
        let output = process.stdout.take().context("no output")?;
        let mut clients = Self {
            process,
            output: BufReader::new(output),
        };
        let mut first_line = String::new();
        clients.output.read_line(&mut first_line)?;
        ensure!(first_line == "ready\n", "unexpected output: {first_line:?}");
        Ok(clients)
    }

    /// Waits until each client has succeeded once more, and ends them.
    fn stop(mut self) -> Result<Failures> {
        drop(self.process.stdin.take());
        let mut report = String::new();
        self.output.read_to_string(&mut report)?;
        Ok(serde_json::from_str(&report)?)
    }
}

impl Drop for Clients {
    fn drop(&mut self) {
        // No-op if the program has ended.
        let _ = self.process.kill();
        let _ = self.process.wait();
    }
}

/// Returns the time in seconds since 1970.
fn now() -> f64 {
    let now = SystemTime::now().duration_since(UNIX_EPOCH);
    now.unwrap_or_default().as_secs_f64()
}
