//! Checks that log in to PostgreSQL, MySQL and MariaDB: passwords, TLS, a full server, and what
//! failed logins cost the server.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, Permissions};
use std::io::Read as _;
use std::net::{SocketAddr, TcpStream};
use std::os::unix::fs::{MetadataExt as _, PermissionsExt as _, chown};
use std::path::{Path, PathBuf};
use std::time::Instant;

use anyhow::Result;
use lb_tests::balancer::Status;
use lb_tests::lab::address;
use lb_tests::privileged;
use lb_tests::wait::{wait_for, wait_until};
use serde_json::Value;

use super::certificates::Certificates;
use super::failover::WRITE;
use super::servers::NodeFailure;
use super::sql::Database::{Mariadb, Mysql, Postgresql};
use super::sql::{Database, Session, WAIT_TIMEOUT, retry};
use super::sql_site::{Site, replace};

/// The password of the user `lb` in the examples.
const PASSWORD: &str = "change-me-3";
/// Longer than the 20 bytes with which MySQL scrambles a password.
const SECOND_PASSWORD: &str = "a second password with spaces, a # and \"quotes\"";
/// MySQL blocks an address after this number of unfinished handshakes in a row.
const MAX_CONNECT_ERRORS: usize = 3;
/// More sessions than a full server allows. MariaDB's lowest limit is 10.
const SESSIONS: usize = 11;

#[test]
pub fn checks_log_in_to_postgresql() {
    privileged!();
    let Some(mut site) = Logins::start(Postgresql) else {
        return;
    };
    site.check_everything();
    site.administer("SET password_encryption = 'md5'; ALTER ROLE lb PASSWORD 'old-method';");
    let rules = site.data().join("pg_hba.conf");
    replace(&rules, "0.0/24 scram-sha-256", "0.0/24 md5").unwrap();
    site.restart_server();
    site.set_password_file("old-method");
    site.start_lb("");
    site.expect("L7OK");
    assert!(site.server_log().contains("identity=\"lb\" method=md5"));
}

#[test]
fn checks_log_in_to_mysql() {
    privileged!();
    if let Some(mut site) = Logins::start(Mysql) {
        site.check_everything();
        site.check_that_an_address_can_be_blocked();
    }
}

#[test]
fn checks_log_in_to_mariadb() {
    privileged!();
    if let Some(mut site) = Logins::start(Mariadb) {
        site.check_everything();
        site.check_that_an_address_can_be_blocked();
    }
}

/// One server, and `lb` with a password file.
struct Logins {
    site: Site,
    database: Database,
    password_file: PathBuf,
}

impl Logins {
    fn start(database: Database) -> Option<Self> {
        let site = Site::start(database, 1, |directory| prepare(database, directory))?;
        let logins = Self {
            password_file: site.lab.run_directory().join("db.password"),
            site,
            database,
        };
        logins.set_password_file(PASSWORD);
        Some(logins)
    }

    fn check_everything(&mut self) {
        // No client has logged in as `lb` yet, so MySQL asks for the password itself, encrypted
        // with its RSA key.
        self.start_lb("tls = false");
        self.expect("L7OK");
        self.check_that_the_connection_is_kept();
        self.check_changed_password();
        self.check_full_server();
        self.check_greeting();
        self.check_own_query();
        self.check_tls();
    }

    fn check_that_the_connection_is_kept(&self) {
        let last_query = match self.database {
            Postgresql => "SELECT pid, query_start FROM pg_stat_activity WHERE usename = 'lb'",
            Mariadb => "SELECT id, query_id FROM information_schema.processlist WHERE user = 'lb'",
            Mysql => {
                "SELECT thread_id, event_id FROM performance_schema.events_statements_current
                 JOIN performance_schema.threads USING (thread_id) WHERE processlist_user = 'lb'"
            }
        };
        let mut queries = BTreeMap::<String, BTreeSet<String>>::new();
        let is_kept = wait_until(WAIT_TIMEOUT, || {
            for row in self.administer(last_query).lines() {
                let (connection, query) = row.split_once(['|', '\t']).unwrap();
                let known = queries.entry(connection.to_owned()).or_default();
                known.insert(query.to_owned());
            }
            // More queries than one check has.
            queries.values().any(|queries| queries.len() >= 10)
        });
        assert!(is_kept, "{queries:?}");
    }

    /// Runs the check that `lb import` writes for `option mysql-check`.
    fn check_greeting(&mut self) {
        if self.database == Postgresql {
            return;
        }
        let (server, listen) = (address::node(1), self.service());
        self.site.restart_lb(&format!(
            r"pool.db.server = '{server}:3306'
            pool.db.check = {{ type = 'tcp', expect = {{ regex = '(?s-u)^...\x00\x0a' }}, interval = '50ms', timeout = '9s' }}
            service.write = {{ listen = '{listen}', pool = 'db', route = 'any' }}"
        ));
        let checks = || -> usize {
            let row = self.administer("SHOW GLOBAL STATUS LIKE 'Aborted_connects'");
            row.split_whitespace().last().unwrap().parse().unwrap()
        };
        let enough = checks() + 5 * MAX_CONNECT_ERRORS;
        assert!(
            wait_until(WAIT_TIMEOUT, || checks() > enough),
            "{}",
            self.site.logs()
        );
        self.expect("L7OK");
        self.write();
    }

    fn check_changed_password(&mut self) {
        let mut session = self.open_session();
        let (started, log_before) = (Instant::now(), self.server_log().lines().count());
        let failed_before = self.failed_logins();
        let change = match self.database {
            Postgresql => "ALTER ROLE lb PASSWORD",
            Mysql | Mariadb => "ALTER USER lb@'10.87.0.10' IDENTIFIED BY",
        };
        self.administer(&format!("{change} '{SECOND_PASSWORD}';"));
        self.administer(self.disconnect_statement());
        self.expect("L7AUTH");
        self.expect_in_status("password");
        self.wait_for_failed_logins(failed_before);
        // Without a pause between the logins, there would be five in each second.
        let logins = self.failed_logins() - failed_before;
        let lines = self.server_log().lines().count() - log_before;
        let limit = 1 + usize::try_from(started.elapsed().as_secs()).unwrap();
        assert!(logins <= limit && lines <= 5 * limit, "{logins}, {lines}");
        session.check().unwrap();
        self.write();

        self.set_password_file(SECOND_PASSWORD);
        self.expect("L7OK");
        session.check().unwrap();
    }

    fn check_full_server(&mut self) {
        let mut sessions: Vec<_> = (0..SESSIONS).map(|_| self.open_session()).collect();
        // PostgreSQL has its limit from the start. MySQL admits its administrator only if exactly
        // one more connection is needed, so everything happens in one session.
        let mut statements = self.disconnect_statement().to_owned();
        if self.database != Postgresql {
            statements.insert_str(0, "SET GLOBAL max_connections = 10;");
        }
        self.administer(&statements);
        self.expect("L7FULL");
        self.expect_in_status("max_connections");
        assert_eq!(self.site.balancer.status().unwrap().targets(WRITE).len(), 1);
        for session in &mut sessions {
            session.check().unwrap();
        }
        drop(sessions);
        self.expect("L7OK");
    }

    fn check_own_query(&mut self) {
        let (table, user) = match self.database {
            Postgresql => ("kv", "lb"),
            Mysql | Mariadb => ("app.kv", "lb@'10.87.0.10'"),
        };
        self.administer(&format!("GRANT SELECT ON {table} TO {user};"));
        self.start_lb(&format!(
            "query = \"SELECT count(*) AS stop FROM {table} WHERE k = 'stop'\"
             expect = {{ pointer = \"/stop\", equals = 0 }}
             [pool.db.role]
             leader = {{ pointer = \"/stop\", equals = 0 }}"
        ));
        self.expect("L7OK");
        self.site
            .wait_for("a leader", |status| !status.targets(WRITE).is_empty());
        self.administer(&format!("INSERT INTO {table} VALUES ('stop');"));
        self.site.wait_for("a failed check", is_down);
        self.administer(&format!("DELETE FROM {table} WHERE k = 'stop';"));
        self.expect("L7OK");
    }

    fn check_tls(&mut self) {
        let [right, wrong] = ["right", "wrong"].map(|name| {
            let directory = self.site.lab.run_directory().join(name);
            fs::create_dir(&directory).unwrap();
            Certificates::make(&directory, "localhost").unwrap()
        });
        let trusting = |certificates: &Certificates| {
            format!("tls = {{ ca_file = {:?} }}", certificates.authority)
        };
        self.require_tls(&right);
        self.check_failure_without_login();
        self.restart_server();
        // The restart has also emptied MySQL's cache of passwords.
        self.start_lb(&trusting(&right));
        self.expect("L7OK");
        self.start_lb("tls = false");
        self.expect("L7AUTH");
        self.expect_in_status(match self.database {
            Postgresql => "no encryption",
            Mysql => "require_secure_transport",
            Mariadb => "requires TLS",
        });

        self.site.stop_lb();
        // A server that has worked would only count as unchecked.
        let record = self.site.balancer.socket().with_file_name("clusters.json");
        std::fs::remove_file(record).unwrap();
        let failed_before = self.failed_logins();
        self.start_lb(&trusting(&wrong));
        self.expect("L6RSP");
        self.expect_in_status("ca_file");
        assert!(
            self.site
                .balancer
                .status()
                .unwrap()
                .targets(WRITE)
                .is_empty()
        );
        if self.database != Postgresql {
            self.wait_for_failed_logins(failed_before);
        }
        // The system's default uses TLS, and accepts any certificate.
        self.start_lb("");
        self.expect("L7OK");
        self.write();
    }

    /// Shows that the server of this test does block addresses, although it has not blocked `lb`.
    fn check_that_an_address_can_be_blocked(&mut self) {
        self.site.stop_lb();
        let greeting = || -> Result<String> {
            let mut stream = TcpStream::connect((address::node(1), self.database.port()))?;
            stream.set_read_timeout(Some(WAIT_TIMEOUT))?;
            let mut bytes = [0; 300];
            let length = stream.read(&mut bytes)?;
            Ok(String::from_utf8_lossy(&bytes[..length]).into_owned())
        };
        let is_blocked = || greeting().is_ok_and(|text| text.contains("is blocked"));
        let balancer = self.site.lab.balancer();
        assert!(balancer.enter(|| wait_until(WAIT_TIMEOUT, is_blocked)));
        self.start_lb("");
        self.expect("L7AUTH");
        self.expect_in_status("blocked");
    }

    /// From its next start, the server has a certificate, and rejects logins without TLS.
    fn require_tls(&self, certificates: &Certificates) {
        let owner = fs::metadata(self.data()).unwrap().uid();
        chown(&certificates.key, Some(owner), None).unwrap();
        fs::set_permissions(&certificates.key, Permissions::from_mode(0o600)).unwrap();
        let [certificate, key] = [&certificates.certificate, &certificates.key];
        let (certificate, key) = (certificate.display(), key.display());
        if self.database == Postgresql {
            self.administer(&format!(
                "ALTER SYSTEM SET ssl_cert_file = '{certificate}';
                 ALTER SYSTEM SET ssl_key_file = '{key}'; ALTER SYSTEM SET ssl = on;"
            ));
            let rules = self.data().join("pg_hba.conf");
            replace(&rules, "host all all 10.", "hostssl all all 10.").unwrap();
        } else {
            let settings = format!(
                "[mysqld]\nssl_cert = {certificate}\nssl_key = {key}\nrequire_secure_transport = ON"
            );
            let file = self.site.servers.directory().join("my.cnf");
            replace(&file, "[mysqld]", &settings).unwrap();
        }
    }

    /// Kills the server while the password is wrong. `lb` must notice that without a login.
    fn check_failure_without_login(&mut self) {
        self.set_password_file("wrong");
        // The open connection stays in use.
        let status = || self.site.balancer.lb(&["status"]).unwrap();
        assert!(wait_until(WAIT_TIMEOUT, || status().contains("a new login fails")));
        self.administer(self.disconnect_statement());
        self.expect("L7AUTH");
        let Site { servers, lab, .. } = &mut self.site;
        servers.fail_node(lab, 1, NodeFailure::Kill).unwrap();
        self.site.wait_for("the failure", is_down);
        self.set_password_file(SECOND_PASSWORD);
    }

    fn restart_server(&mut self) {
        self.site.stop_lb();
        let Site { servers, lab, .. } = &mut self.site;
        servers.fail_node(lab, 1, NodeFailure::Kill).unwrap();
        // PostgreSQL does not start while a process with the old ID exists, even a zombie.
        let _ = fs::remove_file(lab.data_directory().join("n1/data/postmaster.pid"));
        let _ = fs::remove_file(lab.data_directory().join("n1/.s.PGSQL.5432.lock"));
        servers.start_node(lab, 1).unwrap();
        let statement = match self.database {
            Postgresql => "SELECT 1;",
            Mysql | Mariadb => "SET GLOBAL read_only = OFF;",
        };
        let started = retry(|| self.database.administer(&self.site.lab, 1, statement));
        started.unwrap_or_else(|error| panic!("{error:#}\n{}", self.site.logs()));
    }

    /// Starts or restarts `lb`, with these keys in `check`.
    fn start_lb(&mut self, check: &str) {
        let toml = format!(
            r#"
            [service.write]
            listen = "{}"
            pool = "db"
            route = "leader"

            [pool.db]
            system = "{}"
            server = ["{}"]
            login = {{ user = "lb", password_file = {:?} }}

            [pool.db.check]
            interval = "200ms"
            # On a busy machine, a slow answer must not reset the sessions.
            timeout = "60s"
            connect_timeout = "60s"
            {check}
            "#,
            self.service(),
            self.database.system(),
            address::node(1),
            self.password_file,
        );
        self.site.restart_lb(&toml);
    }

    /// Waits until the last check has this result code.
    fn expect(&self, code: &str) {
        let has_code = wait_until(WAIT_TIMEOUT, || self.has_code(code));
        assert!(has_code, "no {code}\n{}", self.site.logs());
    }

    fn has_code(&self, code: &str) -> bool {
        let status = self.site.balancer.query::<Value>("status");
        status.is_ok_and(|status| status["pools"][0]["servers"][0]["check"]["code"] == code)
    }

    fn expect_in_status(&self, text: &str) {
        let status = self.site.balancer.lb(&["status"]);
        let status = status.unwrap_or_else(|error| error.to_string());
        println!("{status}");
        assert!(status.contains(text), "no {text:?} in:\n{status}");
    }

    /// Returns a statement that ends the connection of the checks.
    const fn disconnect_statement(&self) -> &'static str {
        match self.database {
            Postgresql => {
                "SELECT pg_terminate_backend(pid) FROM pg_stat_activity WHERE usename = 'lb';"
            }
            Mariadb => "KILL USER lb;",
            Mysql => {
                "SET @kill = (SELECT concat('KILL ', max(id))
                FROM performance_schema.processlist WHERE user = 'lb');
                PREPARE kill_check FROM @kill; EXECUTE kill_check;"
            }
        }
    }

    /// Waits until the server has rejected more logins than it allows unfinished handshakes.
    fn wait_for_failed_logins(&self, before: usize) {
        let enough = || (self.failed_logins() > before + MAX_CONNECT_ERRORS).then_some(());
        wait_for(WAIT_TIMEOUT, enough).unwrap_or_else(|| panic!("{}", self.site.logs()));
    }

    fn failed_logins(&self) -> usize {
        if self.database == Postgresql {
            return self.server_log().matches("authentication failed").count();
        }
        let row = self.administer("SHOW GLOBAL STATUS LIKE 'Aborted_connects';");
        row.split_once('\t').unwrap().1.parse().unwrap()
    }

    /// Replaces the file in one step, so that `lb` cannot read half of it.
    fn set_password_file(&self, password: &str) {
        let new = self.password_file.with_extension("new");
        fs::write(&new, format!("{password}\n")).unwrap();
        fs::rename(new, &self.password_file).unwrap();
    }

    fn open_session(&self) -> Session {
        let open = || Session::open(self.database, self.service());
        self.site.in_client(open).unwrap()
    }

    fn write(&self) {
        let write = || self.database.write(self.service(), "key");
        let written = self.site.in_client(write);
        written.unwrap_or_else(|error| panic!("{error:#}\n{}", self.site.logs()));
    }

    fn administer(&self, statements: &str) -> String {
        self.site.administer(1, statements)
    }

    fn server_log(&self) -> String {
        self.site.servers.log(1)
    }

    fn service(&self) -> SocketAddr {
        (address::VIP, self.database.port()).into()
    }

    fn data(&self) -> PathBuf {
        self.site.lab.data_directory().join("n1/data")
    }
}

fn is_down(status: &Status) -> bool {
    status.pools[0].servers[0].state == "DOWN"
}

/// Gives the server its low limits.
fn prepare(database: Database, directory: &Path) -> Result<()> {
    let script = directory.join("node.sh");
    if database == Postgresql {
        // Clients log in as a superuser, so a few of them leave no connection for `lb`.
        let settings = "-c superuser_reserved_connections=95 -c log_connections=on";
        return replace(
            &script,
            "exec postgres",
            &format!("exec postgres {settings}"),
        );
    }
    let limit = format!("[mysqld]\nmax_connect_errors = {MAX_CONNECT_ERRORS}");
    replace(&directory.join("my.cnf"), "[mysqld]", &limit)?;
    // The server only counts the errors of an address that it could look up. So it gets its own
    // /etc/hosts.
    let hosts = format!("127.0.0.1 localhost\n{} balancer\n", address::BALANCER);
    fs::write(directory.join("hosts"), hosts)?;
    let with_hosts = r#"exec unshare --mount sh -c 'mount --bind "$0" /etc/hosts && exec "$@"' \
        "$here/hosts" "$mysqld""#;
    replace(&script, r#"exec "$mysqld""#, with_hosts)
}
