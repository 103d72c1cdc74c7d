//! Runs SQL with the command-line clients of PostgreSQL and MariaDB.

use std::io::{BufRead as _, BufReader, Read as _, Write as _};
use std::net::SocketAddr;
use std::process::{Child, ChildStdout, Command, Stdio};
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use lb_tests::lab::Lab;
use lb_tests::wait::{wait_for, wait_uninterrupted};

use super::dialect::SessionEnd;

/// Timeout for the start of a server, and for a failover.
pub const WAIT_TIMEOUT: Duration = Duration::from_secs(120);
/// The password of the examples' user for clients.
const PASSWORD: &str = "change-me-1";
/// The path of MySQL's server. The name alone could also be a link to MariaDB's server.
const MYSQLD: &str = "/opt/lb-test-servers/bin/mysqld";

/// A database server.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Database {
    Postgresql,
    Mysql,
    Mariadb,
}

impl Database {
    /// Returns the programs and users that must exist.
    pub const fn requirements(self) -> &'static [&'static str] {
        match self {
            Self::Postgresql => &["postgres", "psql", "user postgres"],
            Self::Mysql => &[MYSQLD, "mariadb", "user mysql"],
            Self::Mariadb => &["mariadbd", "mariadb-install-db", "mariadb", "user mysql"],
        }
    }

    /// Returns the name of its system, and of its example with a manual failover.
    pub const fn system(self) -> &'static str {
        match self {
            Self::Postgresql => "postgresql",
            Self::Mysql | Self::Mariadb => "mysql",
        }
    }

    /// Returns the port of its servers, and of the examples' write service.
    pub const fn port(self) -> u16 {
        match self {
            Self::Postgresql => 5432,
            Self::Mysql | Self::Mariadb => 3306,
        }
    }

    /// Runs statements as a client in the calling thread's namespace, and returns their rows.
    pub fn query(self, target: SocketAddr, statements: &str) -> Result<String> {
        run(self.client(target), statements)
    }

    /// Runs statements as the administrator of a node, through its Unix socket.
    pub fn administer(self, lab: &Lab, id: usize, statements: &str) -> Result<String> {
        // For this statement, MariaDB reads its option file again, and no longer as root.
        if statements.contains("INSTALL SONAME") {
            let examples = std::fs::read_dir(lab.run_directory())?.flatten();
            for example in examples.filter(|it| it.path().join("my.cnf").exists()) {
                let mode = std::os::unix::fs::PermissionsExt::from_mode(0o755);
                std::fs::set_permissions(example.path(), mode)?;
            }
        }
        let directory = lab.data_directory().join(format!("n{id}"));
        let mut command = self.program();
        if self == Self::Postgresql {
            command.arg("--host").arg(directory);
        } else {
            command.args(["--user=root", "--socket"]);
            command.arg(directory.join("socket"));
        }
        run(command, statements)
    }

    /// Writes a row, and returns the node that has processed the write.
    pub fn write(self, target: SocketAddr, key: &str) -> Result<usize> {
        let statements = format!(
            "CREATE TABLE IF NOT EXISTS kv (k varchar(20) PRIMARY KEY);
             DELETE FROM kv WHERE k = '{key}'; INSERT INTO kv VALUES ('{key}'); SELECT {};",
            self.node_id()
        );
        Ok(self.query(target, &statements)?.parse()?)
    }

    /// Returns the node that answers, and whether it has the row.
    pub fn read(self, target: SocketAddr, key: &str) -> Result<(usize, bool)> {
        let node = self.node_id();
        let statement = format!("SELECT {node}; SELECT count(*) FROM kv WHERE k = '{key}';");
        let rows = self.query(target, &statement)?;
        let (node, count) = rows.split_once('\n').context("a row is missing")?;
        Ok((node.parse()?, count == "1"))
    }

    /// Returns the node that answers.
    pub fn node_at(self, target: SocketAddr) -> Result<usize> {
        let statement = format!("SELECT {};", self.node_id());
        Ok(self.query(target, &statement)?.parse()?)
    }

    /// Returns an expression for the ID of the server's node: the last digit of its address.
    const fn node_id(self) -> &'static str {
        match self {
            Self::Postgresql => "right(host(inet_server_addr()), 1)",
            Self::Mysql => "right(@@report_host, 1)",
            // A Galera node has no `report_host`.
            Self::Mariadb => "right(coalesce(@@report_host, @@wsrep_node_name), 1)",
        }
    }

    fn client(self, target: SocketAddr) -> Command {
        let mut command = self.program();
        command.arg(format!("--host={}", target.ip()));
        command.arg(format!("--port={}", target.port()));
        if self != Self::Postgresql {
            command.args(["--user=app", &format!("--password={PASSWORD}"), "app"]);
        }
        command
    }

    fn program(self) -> Command {
        let mut command;
        if self == Self::Postgresql {
            command = Command::new("psql");
            command.args(["--no-psqlrc", "--quiet", "--tuples-only", "--no-align"]);
            command.args(["--set=ON_ERROR_STOP=1", "--username=postgres"]);
            command.env("PGPASSWORD", PASSWORD);
            command.env("PGCONNECT_TIMEOUT", "20");
        } else {
            command = Command::new("mariadb");
            command.args(["--no-defaults", "--skip-column-names", "--unbuffered"]);
            command.args(["--skip-reconnect", "--connect-timeout=20"]);
        }
        command.stdin(Stdio::piped());
        command.stdout(Stdio::piped()).stderr(Stdio::piped());
        command
    }
}

fn run(mut command: Command, statements: &str) -> Result<String> {
    let mut client = command.spawn().context("cannot start the client")?;
    let mut input = client.stdin.take().context("no input")?;
    // This fails if the client could not connect. Its own message is more useful.
    let _ = writeln!(input, "{statements}");
    drop(input);
    let output = client.wait_with_output()?;
    let stderr = String::from_utf8_lossy(&output.stderr);
    ensure!(output.status.success(), "{statements}: {}", stderr.trim());
    Ok(String::from_utf8(output.stdout)?.trim().to_owned())
}

/// Repeats `attempt` until it succeeds, and returns its result or its last error.
pub fn retry<T>(mut attempt: impl FnMut() -> Result<T>) -> Result<T> {
    wait_for(WAIT_TIMEOUT, || attempt().ok()).map_or_else(attempt, Ok)
}

/// A client that keeps its connection, and never reconnects.
pub struct Session {
    database: Database,
    client: Child,
    output: BufReader<ChildStdout>,
}

impl Session {
    /// Connects from the calling thread's namespace.
    pub fn open(database: Database, target: SocketAddr) -> Result<Self> {
        let mut client = database.client(target).spawn()?;
        let output = BufReader::new(client.stdout.take().context("no output")?);
        let mut session = Self {
            database,
            client,
            output,
        };
        session.check()?;
        Ok(session)
    }

    /// Returns an error if the server does not answer in this session.
    pub fn check(&mut self) -> Result<()> {
        self.send("SELECT 1;")?;
        let mut line = String::new();
        self.output.read_line(&mut line)?;
        ensure!(line == "1\n", "the session has ended: {}", self.errors());
        Ok(())
    }

    /// Runs statements without rows, and waits for their end.
    pub fn run(&mut self, statements: &str) -> Result<()> {
        self.send(statements)?;
        self.check()
    }

    /// Starts a query that takes longer than the test. The client then sends nothing, so only a
    /// packet from the server or from the balancer can end the session.
    pub fn sleep(&mut self) -> Result<()> {
        self.send(match self.database {
            Database::Postgresql => "SELECT pg_sleep(3600);",
            Database::Mysql | Database::Mariadb => "SELECT sleep(3600);",
        })
    }

    /// Waits for the end of a session that sleeps. Without TLS, the clients report a RST like a FIN.
    pub fn wait_for_end(mut self, limit: Duration) -> SessionEnd {
        let has_ended = || self.client.try_wait().ok().flatten();
        if wait_uninterrupted(limit, has_ended).is_none() {
            return SessionEnd::Other(format!("still open after {limit:?}"));
        }
        let errors = self.errors();
        let closed = [
            "server closed the connection",
            "Lost connection",
            "has gone away",
        ];
        if errors.contains("Connection reset by peer") {
            SessionEnd::Reset
        } else if closed.iter().any(|message| errors.contains(message)) {
            SessionEnd::Closed
        } else {
            SessionEnd::Other(errors)
        }
    }

    /// Waits for the end of a session that sleeps, and panics if it was not disconnected.
    pub fn expect_disconnect(self) {
        let end = self.wait_for_end(WAIT_TIMEOUT);
        assert!(
            matches!(end, SessionEnd::Reset | SessionEnd::Closed),
            "{end:?}"
        );
    }

    /// Sends a statement, and does not wait for its end.
    pub fn send(&mut self, statement: &str) -> Result<()> {
        let input = self.client.stdin.as_mut().context("no input")?;
        Ok(writeln!(input, "{statement}")?)
    }

    /// Ends the client, and returns what it has written to standard error.
    fn errors(&mut self) -> String {
        let _ = self.client.kill();
        let mut errors = String::new();
        if let Some(mut stderr) = self.client.stderr.take() {
            let _ = stderr.read_to_string(&mut errors);
        }
        errors
    }
}

impl Drop for Session {
    fn drop(&mut self) {
        // No-op if the client has ended.
        let _ = self.client.kill();
        let _ = self.client.wait();
    }
}

/// Opens a session that [sleeps](Session::sleep) from the lab's client.
pub fn sleeping_session(lab: &Lab, database: Database, target: SocketAddr) -> Session {
    let session = lab.client().enter(|| Session::open(database, target));
    let mut session = session.unwrap();
    session.sleep().unwrap();
    session
}
