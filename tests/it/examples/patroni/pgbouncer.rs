//! The example `examples/pgbouncer`: switchovers without any error, with the commands of its README.

use std::fs;
use std::io::{BufRead as _, BufReader, Write as _};
use std::net::{Ipv4Addr, SocketAddr};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use lb_bench::failover::patroni::api::settled_primary;
use lb_tests::lab::{Namespace, address};
use lb_tests::wait::{wait_for, wait_until};
use lb_tests::{binaries, privilege};

use super::{Patroni, code_block, command_of, node_of, patient_psql};
use crate::examples::Dialect as _;
use crate::examples::commands::{commands_of, shell};
use crate::examples::failover::Example;
use crate::examples::servers::directory_of;

const EXAMPLE: &str = "pgbouncer";
const PGBOUNCER: (Ipv4Addr, u16) = (Ipv4Addr::LOCALHOST, 6432);
/// The start of the README's commands that connect to PgBouncer.
const PSQL: &str = "psql 'host=127.0.0.1";
/// Number of sessions that stay open during a switchover.
const SESSIONS: usize = 3;
/// The clients stop after this time, even if the test has failed.
const LOAD_TIMEOUT: Duration = Duration::from_secs(300);
/// Most of the time, each session has an open transaction.
const TRANSACTION: &str = "begin; insert into t values (1); select pg_sleep(0.05); commit;";

/// Checks that clients of PgBouncer see no error during two switchovers.
pub(super) fn check_switchovers(example: &Example<Patroni>) {
    if !privilege::has_requirements(&["pgbouncer", "patronictl"]) {
        return;
    }
    // The copy is next to the copy of the Patroni example, and PgBouncer's user can read it.
    let directory = example.lab.run_directory().join(EXAMPLE);
    fs::create_dir(&directory).unwrap();
    for file in ["pgbouncer.ini", "userlist.txt"] {
        let content = fs::read(directory_of(EXAMPLE).join(file)).unwrap();
        fs::write(directory.join(file), content).unwrap();
    }
    let operator = Operator {
        directory,
        socket: example.balancer.socket(),
    };
    let client = example.lab.client().clone();
    let start = operator.command(&format!("exec {}", commands_of(EXAMPLE, "pgbouncer --")[0]));
    let log = operator.directory.join("pgbouncer.log");
    let pgbouncer = client.spawn_server(start, &log).unwrap();
    let create_table = ["create table if not exists t (x int)"];
    let is_ready = wait_until(Patroni::WAIT_TIMEOUT, || {
        let created = client.enter(|| patient_psql(PGBOUNCER.into(), &create_table));
        created.is_ok()
    });
    assert!(is_ready, "{}", pgbouncer.output());

    let [query, pause, resume] = commands_of(EXAMPLE, PSQL).try_into().unwrap();
    let [switchover, with_drain] = commands_of(EXAMPLE, "lb pause write").try_into().unwrap();
    let balancer = example.lab.balancer().clone();
    operator.run(&client, &query).unwrap();
    check_switchover(example, &log, || {
        operator.run(&client, &pause)?;
        let output = operator.run(&balancer, &switchover);
        operator.run(&client, &resume)?;
        output
    });

    let readme = fs::read_to_string(directory_of(EXAMPLE).join("README.md")).unwrap();
    let file = operator.directory.join("pgbouncer.ini");
    let settings = fs::read_to_string(&file).unwrap() + code_block(&readme, "ini").unwrap();
    fs::write(file, settings).unwrap();
    let reload = pause.replace("PAUSE", "RELOAD");
    operator.run(&client, &reload).unwrap();
    check_switchover(example, &log, || operator.run(&balancer, &with_drain));
}

/// Runs the commands of the README.
struct Operator {
    directory: PathBuf,
    socket: PathBuf,
}

impl Operator {
    fn command(&self, line: &str) -> Command {
        let mut command = shell(line);
        command.current_dir(&self.directory);
        command.env("PATH", binaries::search_path().unwrap());
        command.env("LB_SOCKET", &self.socket);
        command
    }

    /// Runs a command on `host`, and returns its output.
    fn run(&self, host: &Namespace, line: &str) -> Result<String> {
        let output = host.enter(|| self.command(line).output())?;
        ensure!(output.status.success(), "{line}: {output:?}");
        Ok(String::from_utf8(output.stdout)?)
    }
}

/// Runs `switch_over` under load. No client may see an error, and the new primary must have all
/// transactions.
fn check_switchover(
    example: &Example<Patroni>,
    log: &Path,
    switch_over: impl FnOnce() -> Result<String>,
) {
    // Patroni rejects a switchover while it has no healthy replica.
    let old_primary = wait_for(2 * Patroni::WAIT_TIMEOUT, || settled_primary(&example.lab));
    let old_primary = old_primary.unwrap_or_else(|| panic!("no replicas; {}", example.logs()));
    let client = example.lab.client();
    let ask = |statement: &str| client.enter(|| patient_psql(PGBOUNCER.into(), &[statement]));
    ask("truncate t").unwrap();
    let load = Load::default();
    let (output, errors) = thread::scope(|scope| {
        let clients = (0..=SESSIONS).map(|number| {
            let load = &load;
            scope.spawn(move || client.enter(|| load.run_client(number)))
        });
        let clients: Vec<_> = clients.collect();
        let output = load.wait_for_progress().and_then(|()| switch_over());
        let output = output.and_then(|output| load.wait_for_progress().map(|()| output));
        load.is_stopped.store(true, Ordering::Relaxed);
        let results = clients.into_iter().map(|thread| thread.join().unwrap());
        (output, results.filter_map(Result::err).collect::<Vec<_>>())
    });
    let logs = || fs::read_to_string(log).unwrap() + &example.logs();
    assert!(errors.is_empty(), "{errors:?}; {output:?}\n{}", logs());
    let output = output.unwrap_or_else(|error| panic!("{error:#}\n{}", logs()));
    let primary = node_of(&ask("select inet_server_addr()").unwrap()).unwrap();
    assert_ne!(primary, old_primary, "{output}\n{}", logs());
    let status = example.balancer.status().unwrap();
    let mut servers = status.pools[0].servers.iter();
    let server = servers.find(|server| server.address.ip() == address::node(primary));
    let resumed = format!("write: resumed, {} leads\n", server.unwrap().name);
    // `lb` resumes as soon as it sees the new leader, which can be before patronictl does.
    assert!(output.contains(&resumed), "{output}");
    let rows = ask("select count(*) from t").unwrap();
    assert_eq!(rows.trim(), load.counts().iter().sum::<usize>().to_string());
}

/// Clients that repeat [`TRANSACTION`]. The last one opens a new session for each transaction.
#[derive(Default)]
struct Load {
    /// The committed transactions of each client.
    committed: [AtomicUsize; SESSIONS + 1],
    is_stopped: AtomicBool,
}

impl Load {
    fn counts(&self) -> [usize; SESSIONS + 1] {
        let counts = self.committed.each_ref();
        counts.map(|count| count.load(Ordering::Relaxed))
    }

    /// Waits until each client has begun and committed another transaction.
    fn wait_for_progress(&self) -> Result<()> {
        let before = self.counts();
        let has_progressed = wait_until(Patroni::WAIT_TIMEOUT, || {
            let mut counts = before.into_iter().zip(self.counts());
            counts.all(|(before, now)| now >= before + 2)
        });
        ensure!(has_progressed, "a client commits no transactions");
        Ok(())
    }

    /// Runs a client until the load is stopped, or until its first error.
    fn run_client(&self, number: usize) -> Result<()> {
        let deadline = Instant::now() + LOAD_TIMEOUT;
        let is_running = || !self.is_stopped.load(Ordering::Relaxed) && Instant::now() < deadline;
        let limit = LOAD_TIMEOUT.as_secs().to_string();
        while is_running() {
            let mut command = command_of(&["timeout", &limit, "psql"], SocketAddr::from(PGBOUNCER));
            command.env("PGCONNECT_TIMEOUT", &limit);
            command.stdin(Stdio::piped()).stderr(Stdio::piped());
            let mut session = command.stdout(Stdio::piped()).spawn()?;
            let mut input = session.stdin.take().unwrap();
            let mut lines = BufReader::new(session.stdout.take().unwrap()).lines();
            // After an error, `psql` exits without printing the word.
            while writeln!(input, "{TRANSACTION} \\echo committed").is_ok()
                && lines.any(|line| line.is_ok_and(|line| line == "committed"))
            {
                self.committed[number].fetch_add(1, Ordering::Relaxed);
                if number == SESSIONS || !is_running() {
                    break;
                }
            }
            drop(input);
            let output = session.wait_with_output()?;
            let is_clean = output.status.success() && output.stderr.is_empty();
            ensure!(is_clean, "client {number}: {output:?}");
        }
        Ok(())
    }
}
