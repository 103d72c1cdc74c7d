//! The setup of most tests: servers that return their ID, with `lb` in front of them.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};

use lb_tests::balancer::{Balancer, Configuration, Hook, READ_SERVICE, Stats, TargetCount};
use lb_tests::fake::{FakeNode, ReportedRole};
use lb_tests::http::Connection;
use lb_tests::lab::address::Family;
use lb_tests::lab::{Lab, Namespace, Spec};
use lb_tests::traffic::Failure;
use lb_tests::wait::wait_until;

use super::WAIT_TIMEOUT;

/// Calls `test` for each hook and address family. The third argument of `test` describes the
/// combination, for failure messages.
pub fn for_each_hook_and_family(test: impl Fn(Hook, Family, &str)) {
    for hook in Hook::ALL {
        for family in Family::BOTH {
            test(hook, family, &format!("{hook:?} {family:?}"));
        }
    }
}

/// The configuration line that makes a server a backup server.
pub const BACKUP: &str = "backup = true";

/// Creates a lab with one node for `hook`. All hosts verify checksums.
pub fn strict_lab(hook: Hook) -> Lab {
    let spec = Spec::for_test(1).checksums_verified();
    Lab::new(&hook.adapt_spec(spec)).unwrap()
}

/// A lab with `lb` and a server on each node. The read service uses all servers, and the write
/// service uses the first server.
pub struct Stage {
    /// Declared before the lab, so that it is dropped first.
    pub balancer: Balancer,
    nodes: Vec<Option<FakeNode>>,
    pub lab: Lab,
    family: Family,
}

impl Stage {
    /// Starts three servers with IPv4. `change` modifies the configuration.
    pub fn start(change: impl FnOnce(&mut Configuration)) -> Self {
        Self::with(&Spec::for_test(3), Family::V4, change)
    }

    /// Starts the lab described by `spec`, with IPv4 or IPv6.
    pub fn with(spec: &Spec, family: Family, change: impl FnOnce(&mut Configuration)) -> Self {
        Self::in_lab(Lab::new(spec).unwrap(), family, change)
    }

    /// Same as [`with`](Self::with), in an existing lab.
    pub fn in_lab(lab: Lab, family: Family, change: impl FnOnce(&mut Configuration)) -> Self {
        let mut configuration = Configuration::for_family(&lab, family);
        configuration.read_route = "any";
        // With these settings, the servers stay UP even if their threads have to wait for a CPU.
        configuration.check =
            r#"interval = "250ms", timeout = "250ms", rise = 1, fall = 10"#.to_owned();
        change(&mut configuration);
        let servers = (1..).zip(&configuration.servers);
        let non_backup = servers.filter(|(_, server)| server.keys != BACKUP);
        let non_backup: Vec<usize> = non_backup.map(|(id, _)| id).collect();
        let mut stage = Self {
            nodes: lab.nodes().iter().map(|_| None).collect(),
            balancer: Balancer::with_configuration(&lab, &configuration.to_toml()).unwrap(),
            lab,
            family,
        };
        for id in 1..=stage.nodes.len() {
            stage.start_server(id);
        }
        stage.balancer.start_process().unwrap();
        stage.wait_for_targets(&non_backup);
        stage
    }

    /// Starts the server of node `id`, which must not be running.
    pub fn start_server(&mut self, id: usize) {
        let role = if id == 1 {
            ReportedRole::leader(1)
        } else {
            ReportedRole::replica(1)
        };
        let at = self.lab.node_address(self.family, id);
        let node = FakeNode::start(self.lab.node(id), id as u64, at, role);
        self.nodes[id - 1] = Some(node.unwrap());
    }

    /// Stops the server of node `id`. Its ports then refuse connections.
    pub fn stop_server(&mut self, id: usize) {
        self.nodes[id - 1] = None;
    }

    /// Waits until exactly these servers get new connections.
    pub fn wait_for_targets(&mut self, ids: &[usize]) {
        let names: Vec<String> = ids.iter().map(|id| format!("n{id}")).collect();
        self.balancer
            .wait_for_status(&format!("waiting for {names:?}"), WAIT_TIMEOUT, |status| {
                status.targets(READ_SERVICE) == names
            })
            .unwrap();
    }

    pub fn client(&self) -> &Namespace {
        self.lab.client()
    }

    /// Opens a connection to the read service from any port.
    pub fn connect(&self) -> Result<ServerConnection, Failure> {
        self.connect_from(self.client(), self.family.unspecified(), 0)
    }

    /// Same as [`connect`](Self::connect), from this client, address and port.
    pub fn connect_from(
        &self,
        client: &Namespace,
        ip: IpAddr,
        port: u16,
    ) -> Result<ServerConnection, Failure> {
        let target = self.family.read();
        client.enter(|| ServerConnection::connect(SocketAddr::new(ip, port), target))
    }

    /// Opens connections one after the other and returns how many each server has answered.
    pub fn connections_by_server(&self, connections: usize) -> BTreeMap<u64, usize> {
        let mut shares = BTreeMap::new();
        for _ in 0..connections {
            let connection = self.connect().unwrap();
            *shares.entry(connection.server).or_default() += 1;
            connection.abort();
        }
        shares
    }

    /// Returns the counters of the read service for a server.
    pub fn target(&self, id: usize) -> TargetCount {
        let name = format!("n{id}");
        let targets = self.balancer.stats().unwrap().targets;
        let mut of_service = targets
            .into_iter()
            .filter(|target| target.service == READ_SERVICE);
        let found = of_service.find(|target| target.server == name);
        found.unwrap_or_else(|| panic!("lb stats has no {name}"))
    }

    /// Waits until `condition` returns true for the output of `lb stats`.
    pub fn wait_for_stats(&self, what: &str, condition: impl Fn(&Stats) -> bool) {
        let mut last = None;
        let reached = wait_until(WAIT_TIMEOUT, || {
            let stats = self.balancer.stats().unwrap();
            let is_met = condition(&stats);
            last = Some(stats);
            is_met
        });
        assert!(reached, "{what}: timeout; last stats: {last:?}");
    }

    /// Waits until `lb` counts no open connections.
    pub fn wait_until_all_closed(&self) {
        self.wait_for_stats("there is no open connection", |stats| {
            stats.targets.iter().all(|target| target.open == 0)
        });
    }
}

/// An open connection and its server.
#[derive(Debug)]
pub struct ServerConnection {
    /// ID of the server's node.
    pub server: u64,
    connection: Connection,
}

impl ServerConnection {
    /// Connects from the calling thread's namespace and requests the server's ID.
    pub fn connect(from: SocketAddr, target: SocketAddr) -> Result<Self, Failure> {
        let connection = Connection::open_from_address(from, target, WAIT_TIMEOUT / 4)?;
        let mut connection = Self {
            server: 0,
            connection,
        };
        connection.server = connection.request_node_id()?;
        Ok(connection)
    }

    /// Checks that the connection still works and reaches the same server.
    pub fn ping(&mut self) -> Result<(), Failure> {
        let server = self.request_node_id()?;
        assert_eq!(server, self.server, "a connection uses another server");
        Ok(())
    }

    /// Returns the client's address and port, in the format of `lb flows`.
    pub fn client(&self) -> String {
        self.connection.local_address().unwrap().to_string()
    }

    /// Ends the connection with a RST.
    pub fn abort(self) {
        self.connection.abort().unwrap();
    }

    fn request_node_id(&mut self) -> Result<u64, Failure> {
        let answer = self.connection.request("GET", "/whoami", None)?;
        let node = answer.json()["node"].as_u64();
        node.ok_or_else(|| Failure::Other("no node ID in the response".into()))
    }
}
