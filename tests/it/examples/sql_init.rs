//! `lb init` with a real database: it detects the system, and its file works as soon as the
//! operator has done what it prints.

use std::fs;
use std::path::Path;
use std::process::Command;

use lb_tests::balancer::Balancer;
use lb_tests::binaries;
use lb_tests::lab::{Lab, address};
use lb_tests::wait::wait_until;

use super::servers::target_nodes;
use super::sql::{Database, WAIT_TIMEOUT, retry};

/// A user that the examples do not have.
const USER: &str = "checker";
const PASSWORD: &str = "from-lb-init";
/// The port of the write service in the file.
const WRITE: u16 = 5000;

/// A running cluster.
pub struct Cluster<'a> {
    pub lab: &'a Lab,
    pub database: Database,
    pub system: &'a str,
    /// The node that accepts the statements for the new user.
    pub primary: usize,
    /// The nodes that must get the reads. `lb init` gets only the last one.
    pub readers: &'a [usize],
}

impl Cluster<'_> {
    /// Follows the instructions of `lb init`, and restarts `balancer` with the new file.
    pub fn check_init(&self, balancer: &mut Balancer) {
        let password_file = self.lab.run_directory().join("init.password");
        fs::write(&password_file, PASSWORD).unwrap();
        let (toml, findings) = self.init(self.primary, &password_file);
        let system = format!("system = \"{}\"", self.system);
        assert!(toml.contains(&system), "{toml}\n{findings}");
        println!("{findings}");
        self.follow(&findings);
        if self.database == Database::Postgresql {
            let (toml, findings) = self.init(self.primary, &password_file);
            let is_listed = |&id| toml.contains(&address::node(id).to_string());
            assert!(self.readers.iter().all(is_listed), "{toml}\n{findings}");
        }

        let replica = *self.readers.last().unwrap();
        let (toml, findings) = self.init(replica, &password_file);
        println!("{findings}\n{toml}");
        assert!(toml.contains(&system), "{toml}\n{findings}");
        assert!(balancer.terminate().unwrap().success());
        fs::write(balancer.configuration(), toml).unwrap();
        balancer.start_process().unwrap();
        let serving = balancer.wait_for_status("the file of lb init", WAIT_TIMEOUT, |status| {
            target_nodes(status, "read") == self.readers && !status.targets("write").is_empty()
        });
        serving.unwrap();
        let write = || {
            self.database
                .write((address::BALANCER, WRITE).into(), "init")
        };
        let writer = self.lab.client().enter(write).unwrap();
        // Each node of Galera accepts writes.
        assert!(writer == self.primary || self.system == "galera");
        let status = balancer.lb(&["status"]).unwrap();
        assert!(!status.contains("privilege"), "{status}");
    }

    /// Runs `lb init` on the balancer's host. Returns the file and the findings.
    fn init(&self, id: usize, password_file: &Path) -> (String, String) {
        let mut init = Command::new(binaries::find("lb").unwrap());
        init.args(["init", &address::node(id).to_string(), "--user", USER]);
        init.arg("--password-file").arg(password_file);
        let output = self.lab.balancer().enter(|| init.output()).unwrap();
        let [toml, findings] =
            [output.stdout, output.stderr].map(|bytes| String::from_utf8(bytes).unwrap());
        assert!(output.status.success(), "{findings}");
        (toml, findings)
    }

    /// Runs the statements in the findings, and adds their line to `pg_hba.conf`.
    fn follow(&self, findings: &str) {
        let other_database = match self.database {
            Database::Mariadb => "MySQL",
            Database::Mysql | Database::Postgresql => "MariaDB",
        };
        let (mut statements, mut is_skipped) = (String::new(), false);
        let mut rules = Vec::new();
        for line in findings.lines().map(str::trim) {
            if line.ends_with(':') {
                is_skipped = line.starts_with(other_database);
            } else if line.ends_with(';') && !is_skipped {
                statements += &line.replace("'PASSWORD'", &format!("'{PASSWORD}'"));
            } else if line.starts_with("host  ") {
                rules.push(line);
            }
        }
        assert!(statements.contains("CREATE"), "{findings}");
        let run = |id, statements: &str| self.database.administer(self.lab, id, statements);
        // The last user shows that a replica has applied all statements.
        run(self.primary, &(statements + "CREATE USER last;")).unwrap();
        let has_last_user = match self.database {
            Database::Postgresql => "SET ROLE last;",
            Database::Mysql | Database::Mariadb => "SHOW GRANTS FOR last;",
        };
        for &id in self.readers.iter().chain([&self.primary]) {
            retry(|| run(id, has_last_user)).unwrap();
            if self.database == Database::Postgresql {
                self.allow_only(id, &rules);
            }
        }
    }

    /// Adds the rules to `pg_hba.conf`, where no other rule may admit the new user.
    fn allow_only(&self, id: usize, rules: &[&str]) {
        let path = format!("n{id}/data/pg_hba.conf");
        let path = self.lab.data_directory().join(path);
        let old = fs::read_to_string(&path).unwrap();
        let old = old.replace("host all all 10.", "host all postgres 10.");
        fs::write(path, old + &rules.join("\n")).unwrap();
        let run = |statement| self.database.administer(self.lab, id, statement).unwrap();
        let loaded_at = run("SELECT pg_conf_load_time();");
        run("SELECT pg_reload_conf();");
        let is_loaded = || run("SELECT pg_conf_load_time();") != loaded_at;
        assert!(wait_until(WAIT_TIMEOUT, is_loaded));
    }
}
