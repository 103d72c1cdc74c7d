//! The example `examples/patroni`: PostgreSQL with Patroni.

mod pgbouncer;
mod trial;
mod without_file;

use std::fs::{self, Permissions};
use std::io::{BufRead as _, BufReader};
use std::net::{Ipv4Addr, SocketAddr};
use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;
use std::process::{Command, Stdio};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use lb_simulator::servers::System;
use lb_tests::http::Connection;
use lb_tests::lab::address;
use lb_tests::privileged;
use lb_tests::wait::{wait_uninterrupted, wait_until};
use serde_json::json;

use super::Dialect;
use super::certificates::Certificates;
use super::dialect::{IdleSession, SessionEnd};
use super::failover::Example;
use super::servers::NodeFailure;

/// Message of `psql` when the connection was closed. It is the same for a FIN and a RST.
const CLOSED: &str = "server closed the connection unexpectedly";

/// PostgreSQL's error for a write on a server that was not promoted yet.
const READ_ONLY: &str = "in a read-only transaction";
/// Port of Patroni's API.
const API_PORT: u16 = 8008;

#[derive(Default)]
pub(super) struct Patroni {
    /// True if Patroni's API uses TLS, with the settings from the example's README.
    uses_tls: bool,
    /// True if a write was sent to a server that does not accept writes.
    wrote_to_replica: AtomicBool,
}

impl Dialect for Patroni {
    const EXAMPLE: &'static str = "patroni";
    const REQUIREMENTS: &'static [&'static str] = &[
        "patroni",
        "etcd",
        "postgres",
        "psql",
        "user postgres",
        "curl",
    ];
    const PORT: u16 = 5432;
    const SERVICES: [u16; 2] = [5000, 5001];
    // Reads are distributed by client address.
    const READERS: usize = 1;
    const COMMAND: Option<&'static str> = Some("psql 'host=10.87.0.100 port=5000");
    const WAIT_TIMEOUT: Duration = Duration::from_secs(60);

    fn prepare(&self, directory: &Path, toml: &mut String) -> Result<()> {
        if !self.uses_tls {
            return Ok(());
        }
        // Patroni does not run as root, and cannot read the copy of the example.
        let readable_directory = directory.with_file_name("certificates");
        fs::create_dir(&readable_directory)?;
        let certificates = Certificates::make(&readable_directory, "localhost")?;
        fs::set_permissions(&certificates.key, Permissions::from_mode(0o644))?;
        let readme = fs::read_to_string(directory.join("README.md"))?;
        let (_, readme) = readme.split_once("## Over TLS").context("no section")?;
        // Returns the README's code block in the language `kind`, with the paths under /etc
        // replaced by those of the test's certificates.
        let block = |kind: &str| {
            let mut block = code_block(readme, kind)?;
            let mut replaced = String::new();
            while let Some((before, after)) = block.split_once("/etc/") {
                let end = after.find(['"', '\n']).context("the path has no end")?;
                let file = match &after[..end] {
                    file if file.ends_with("ca.crt") => &certificates.authority,
                    file if file.ends_with(".crt") => &certificates.certificate,
                    _ => &certificates.key,
                };
                replaced += &format!("{before}{}", file.display());
                block = &after[end..];
            }
            anyhow::Ok(replaced + block)
        };
        let yaml = directory.join("patroni.yml");
        let original = fs::read_to_string(&yaml)?;
        fs::write(&yaml, original.replace("restapi:\n", &block("yaml")?))?;
        let system = "system = \"patroni\"\n";
        *toml = toml.replace(system, &format!("{system}{}", block("toml")?));
        Ok(())
    }

    fn write(&self, target: SocketAddr, key: &str, value: &str) -> Result<usize> {
        let table = "create table if not exists kv (key text primary key, value text)";
        let insert = format!("insert into kv values ('{key}', '{value}')");
        let server_address = "select inet_server_addr()";
        let answer = psql(target, &[table, &insert, server_address]);
        if let Err(error) = &answer
            && error.to_string().contains(READ_ONLY)
        {
            self.wrote_to_replica.store(true, Ordering::Relaxed);
        }
        node_of(&answer?)
    }

    fn read(&self, target: SocketAddr, key: &str) -> Result<(usize, Option<String>)> {
        let value = format!("select max(value) from kv where key = '{key}'");
        let answer = psql(target, &[&value, "select inet_server_addr()"])?;
        let value = answer.lines().next().filter(|value| !value.is_empty());
        Ok((node_of(&answer)?, value.map(str::to_owned)))
    }

    fn session(&self, target: SocketAddr, limit: Duration) -> Result<IdleSession> {
        let mut command = command(target);
        command.args(["-c", "select 1", "-c", "select pg_sleep(600)"]);
        let mut session = command
            .stdout(Stdio::piped())
            .stderr(Stdio::piped())
            .spawn()?;
        let stdout = session.stdout.take().context("psql has no output")?;
        let mut first_line = String::new();
        BufReader::new(stdout).read_line(&mut first_line)?;
        ensure!(
            first_line == "1\n",
            "unexpected output of psql: {first_line:?}"
        );
        Ok(Box::new(move || {
            let ended = wait_uninterrupted(limit, || session.try_wait().ok().flatten());
            if ended.is_none() {
                // Ignore the error if the process has already ended.
                let _ = session.kill();
            }
            match session.wait_with_output() {
                _ if ended.is_none() => {
                    SessionEnd::Other(format!("still no result after {limit:?}"))
                }
                Ok(output) => session_end(&String::from_utf8_lossy(&output.stderr)),
                Err(error) => SessionEnd::Other(error.to_string()),
            }
        }))
    }
}

/// Returns the first code block of `page` in the language `kind`.
fn code_block<'a>(page: &'a str, kind: &str) -> Result<&'a str> {
    let block = page.split_once(&format!("```{kind}\n"));
    let (_, block) = block.with_context(|| format!("no code block with {kind}"))?;
    let (block, _) = block.split_once("```").context("the block has no end")?;
    Ok(block)
}

fn command(target: SocketAddr) -> Command {
    command_of(&["psql"], target)
}

/// Returns a `psql` command that connects to `target`. `program` is the start of the command line:
/// `psql` itself, or a wrapper that ends with `psql`.
pub fn command_of(program: &[&str], target: SocketAddr) -> Command {
    let mut command = Command::new(program[0]);
    command.args(&program[1..]);
    command.args(["--no-psqlrc", "--quiet", "--tuples-only", "--no-align"]);
    command.args(["--set", "ON_ERROR_STOP=1", "--username", "postgres"]);
    command.args(["--host", &target.ip().to_string()]);
    command.args(["--port", &target.port().to_string()]);
    // The password from `patroni.yml`.
    command.env("PGPASSWORD", "change-me-1");
    command.env("PGCONNECT_TIMEOUT", "3");
    command.stdin(Stdio::null());
    command
}

/// Runs statements on one connection and returns their output.
pub fn psql(target: SocketAddr, statements: &[&str]) -> Result<String> {
    run_statements(command(target), statements)
}

/// Same as [`psql`], for a connection that must succeed even if the machine stalls.
fn patient_psql(target: SocketAddr, statements: &[&str]) -> Result<String> {
    let mut command = command(target);
    command.env("PGCONNECT_TIMEOUT", "60");
    run_statements(command, statements)
}

fn run_statements(mut command: Command, statements: &[&str]) -> Result<String> {
    for statement in statements {
        command.args(["-c", statement]);
    }
    let output = command.output().context("cannot start psql")?;
    let stderr = String::from_utf8_lossy(&output.stderr);
    ensure!(output.status.success(), "psql: {}", stderr.trim());
    Ok(String::from_utf8(output.stdout)?)
}

/// Returns the ID of the node that has the IP address in the last line of `answer`.
pub fn node_of(answer: &str) -> Result<usize> {
    let ip: Ipv4Addr = answer.lines().last().context("no result")?.parse()?;
    let node = (1..=3).find(|&id| address::node(id) == ip);
    node.with_context(|| format!("{ip} is not the address of a node"))
}

fn session_end(stderr: &str) -> SessionEnd {
    if stderr.contains(CLOSED) {
        SessionEnd::Closed
    } else {
        SessionEnd::Other(stderr.trim().to_owned())
    }
}

#[test]
fn writes_follow_the_primary_of_patroni_and_reads_its_replicas() {
    privileged!();
    let Some(mut example) = Example::start(Patroni::default(), |_| {}) else {
        return;
    };
    example.expect_models(System::Patroni);
    check_query_cancellation_through_the_read_service(&example);
    check_writes_while_patroni_cannot_query_the_primary(&mut example);
    pgbouncer::check_switchovers(&example);
    trial::check_beside_haproxy(&example);
    example.wait_for_all_nodes();
    // With this setting, a promoted server holds the leader lock for three seconds before it
    // accepts writes.
    let primary = example.write_until_success(Duration::ZERO);
    let slow_promotion = json!({ "postgresql": { "pre_promote": "sleep 3" } });
    let patched = example.in_client(|_| {
        let api = (address::node(primary), API_PORT);
        Connection::open(api, Duration::from_secs(3))?.request(
            "PATCH",
            "/config",
            Some(&slow_promotion),
        )
    });
    assert_eq!(patched.unwrap().status, 200);
    // One failure is enough, because each takes as long as Patroni's `ttl`.
    let failed_node = example.fail_primary(NodeFailure::Power);
    let wrote_to_replica =
        example.in_client(|patroni| patroni.wrote_to_replica.load(Ordering::Relaxed));
    assert!(
        !wrote_to_replica,
        "a write went to a replica; {}",
        example.logs()
    );
    example.restart_as_replica(failed_node);
    example.finish();
}

/// Cancels queries with Ctrl-C. `psql` sends the cancel request on a second connection.
fn check_query_cancellation_through_the_read_service(example: &Example<Patroni>) {
    // Send SIGINT after two seconds, and SIGKILL five seconds later if the query was not cancelled.
    let with_timeout = ["timeout", "--signal=INT", "--kill-after=5", "2", "psql"];
    const KILLED: i32 = 128 + 9;
    let target = (address::VIP, Patroni::SERVICES[1]).into();
    let mut cancelled = 0;
    for _ in 0..5 {
        let mut query = command_of(&with_timeout, target);
        query.args(["-c", "select pg_sleep(60)"]);
        let output = example.in_client(|_| query.output()).unwrap();
        assert_ne!(
            output.status.code(),
            Some(KILLED),
            "the query was not canceled"
        );
        let stderr = String::from_utf8_lossy(&output.stderr);
        cancelled += usize::from(stderr.contains("canceling statement due to user request"));
    }
    assert!(cancelled > 0, "no query was canceled");
}

/// Ends Patroni's own database session repeatedly. Patroni then still returns 200 for /primary, but
/// without a timeline.
fn check_writes_while_patroni_cannot_query_the_primary(example: &mut Example<Patroni>) {
    let primary = example.write_until_success(Duration::ZERO);
    let node = (address::node(primary), Patroni::PORT).into();
    let terminate_sessions = "select pg_terminate_backend(pid) from pg_stat_activity \
               where pid <> pg_backend_pid() and backend_type = 'client backend'";
    let log_length = example.balancer.output().len();
    let omits_timeline = wait_until(Patroni::WAIT_TIMEOUT, || {
        example
            .in_client(|_| psql(node, &[terminate_sessions]))
            .unwrap();
        let status = example.balancer.status().unwrap();
        let mut servers = status.pools[0].servers.iter();
        servers.any(|server| server.role == "leader" && server.term.is_none())
    });
    assert!(
        omits_timeline,
        "Patroni never omitted the timeline; {}",
        example.logs()
    );
    assert_eq!(example.write_until_success(Duration::ZERO), primary);
    let new_log = &example.balancer.output()[log_length..];
    assert!(!new_log.contains("no longer leads"), "{new_log}");
}

mod extended {
    use super::*;

    #[test]
    fn health_checks_can_use_a_client_certificate_for_patroni() {
        privileged!();
        let patroni = Patroni {
            uses_tls: true,
            ..Patroni::default()
        };
        let Some(mut example) = Example::start(patroni, |_| {}) else {
            return;
        };
        example.write_until_success(Duration::ZERO);
        example.finish();
    }
}
