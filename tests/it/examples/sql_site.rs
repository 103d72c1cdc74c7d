//! The servers of a database example with a manual failover, and `lb` in front of them.

use std::fs;
use std::path::Path;

use anyhow::{Result, ensure};
use lb_tests::balancer::{Balancer, Status};
use lb_tests::lab::{Lab, Spec, address};
use lb_tests::privilege;

use super::servers::Servers;
use super::sql::{Database, WAIT_TIMEOUT, retry};

/// A lab with the example of a database.
pub struct Site {
    // The order of the fields is the order in which they are dropped.
    pub balancer: Balancer,
    pub servers: Servers,
    pub lab: Lab,
    pub database: Database,
}

impl Site {
    /// Starts the servers after `change` has modified the copy of the example, but does not start
    /// `lb`. If a requirement is missing, prints its name and returns `None`.
    pub fn start(
        database: Database,
        nodes: usize,
        change: impl FnOnce(&Path) -> Result<()>,
    ) -> Option<Self> {
        if !privilege::has_requirements(&[database.requirements(), &["openssl"]].concat()) {
            return None;
        }
        let lab = Lab::new(&Spec::for_test(nodes).without_peer_program()).unwrap();
        let servers = Servers::start_after(&lab, database.system(), |directory| {
            if database == Database::Mariadb {
                replace(&directory.join("node.sh"), "${MYSQLD:-mysqld}", "mariadbd")?;
            }
            change(directory)
        });
        let site = Self {
            balancer: Balancer::with_configuration(&lab, "").unwrap(),
            servers: servers.unwrap(),
            lab,
            database,
        };
        let primary = (address::node(1), database.port()).into();
        let written = site.in_client(|| retry(|| database.write(primary, "first")));
        written.unwrap_or_else(|error| panic!("{error:#}\n{}", site.logs()));
        Some(site)
    }

    /// Starts `lb` with this configuration. Stops a running `lb` first.
    pub fn restart_lb(&mut self, toml: &str) {
        self.stop_lb();
        fs::write(self.balancer.configuration(), toml).unwrap();
        self.balancer.start_process().unwrap();
    }

    /// Stops `lb`; no-op if it is not running.
    pub fn stop_lb(&mut self) {
        if self.balancer.pid().is_some() {
            assert!(self.balancer.terminate().unwrap().success());
        }
    }

    /// Runs statements as the administrator of a node, and returns their rows.
    pub fn administer(&self, id: usize, statements: &str) -> String {
        let rows = self.database.administer(&self.lab, id, statements);
        rows.unwrap_or_else(|error| panic!("{error:#}\n{}", self.logs()))
    }

    pub fn in_client<T: Send>(&self, work: impl FnOnce() -> T + Send) -> T {
        self.lab.client().enter(work)
    }

    pub fn wait_for(&mut self, what: &str, condition: impl FnMut(&Status) -> bool) -> Status {
        let found = self.balancer.wait_for_status(what, WAIT_TIMEOUT, condition);
        found.unwrap_or_else(|error| panic!("{error:#}\n{}", self.logs()))
    }

    /// Returns the status and the logs, for error messages.
    pub fn logs(&self) -> String {
        let status = self.balancer.lb(&["status"]);
        format!(
            "lb status:\n{}\nlb's log:\n{}\n{}",
            status.unwrap_or_else(|error| error.to_string()),
            self.balancer.output(),
            self.servers.logs()
        )
    }
}

/// Replaces a text in a file, which must contain it.
pub fn replace(file: &Path, old: &str, new: &str) -> Result<()> {
    let text = fs::read_to_string(file)?;
    ensure!(text.contains(old), "{} has no {old:?}", file.display());
    Ok(fs::write(file, text.replace(old, new))?)
}
