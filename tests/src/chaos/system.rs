//! Starts the nodes and the balancers of a [`Layout`].

use std::fs;
use std::os::unix::fs::PermissionsExt as _;
use std::time::Duration;

use anyhow::{Result, ensure};

use super::layout::Layout;
use super::sessions;
use crate::balancer::{Balancer, Configuration, DataPath, Hook, unit};
use crate::cluster::RaftCluster;
use crate::fake::Server;
use crate::lab::address::Family;
use crate::lab::{Lab, Namespace, Spec, ThreadCgroup, ip};
use crate::wait::wait_until;

/// Number of nodes, and of balancers with `[peers]`.
pub const HOSTS: usize = 3;
/// General timeout for waiting. It is long enough for slow machines.
pub const TIMEOUT: Duration = Duration::from_secs(30);
/// Number of log entries between two snapshots. It is low, so that nodes that were down receive
/// snapshots.
const SNAPSHOT_EVERY: u64 = 500;
/// The setting that lets new connections wait for a server. Its timeout is longer than that of the
/// clients.
const QUEUE: &str = "queue_timeout = \"5s\"";

/// The running processes of an episode. The numbers of balancers and nodes start at 1.
#[derive(Debug)]
pub struct System {
    /// The layout.
    pub layout: Layout,
    /// The balancers. Declared before the lab, so that they are dropped first.
    pub balancers: Vec<Balancer>,
    /// The Raft nodes.
    pub cluster: RaftCluster,
    _echo_servers: Vec<Server>,
    /// The lab.
    pub lab: Lab,
}

impl System {
    /// Starts three nodes with frequent snapshots, and the balancers. With the kernel program, the
    /// first balancer also serves `connect()` in `cgroup`. With odd seeds, `lb` uses the nodes'
    /// `/watch` in addition to health checks.
    pub fn start(layout: Layout, seed: u64, cgroup: &ThreadCgroup) -> Result<Self> {
        let spec = Spec::for_test(HOSTS);
        let lab = Lab::new(&match layout {
            Layout::Single => {
                spec.agent_as_root("the clients that use connect() are in another namespace")
            }
            Layout::Dedicated => spec.balancers(HOSTS),
            Layout::Proxy | Layout::Direct | Layout::Nat => spec,
        })?;
        let mut cluster = RaftCluster::new(&lab).snapshot_every(SNAPSHOT_EVERY);
        for id in cluster.ids() {
            cluster.start_node(id)?;
        }
        let mut system = Self {
            layout,
            balancers: Vec::new(),
            cluster,
            _echo_servers: sessions::start_servers(&lab)?,
            lab,
        };
        let mut toml = system.configuration()?.to_toml();
        if seed % 2 == 1 {
            let role = "replica = \"/replica\"";
            toml = toml.replace(role, &format!("{role}, watch = \"/watch\""));
        }
        system.cluster.wait_until_settled(TIMEOUT)?;
        for (number, host) in (1..).zip(system.balancer_hosts().to_vec()) {
            // A program on a cgroup applies to all namespaces, so only one balancer can have one.
            let toml = match number == 1 && layout != Layout::Proxy {
                true => format!("cgroup = {:?}\n{toml}", cgroup.path()),
                false => toml.clone(),
            };
            let mut balancer =
                Balancer::on_host(&system.lab, &host, &format!("lb{number}"), &toml)?;
            balancer.start_process()?;
            system.balancers.push(balancer);
        }
        for balancer in &mut system.balancers {
            balancer.wait_until_serving(TIMEOUT)?;
            let is_ready = wait_until(TIMEOUT, || is_ready(balancer));
            ensure!(is_ready, "lb is not ready:\n{}", balancer.last_lines(20));
        }
        Ok(system)
    }

    fn configuration(&self) -> Result<Configuration> {
        let mut configuration = Configuration {
            write_service: format!("{QUEUE}\nlocal_clients = \"connect\""),
            read_service: format!("{QUEUE}\nlocal_clients = \"connect\"\n"),
            ..Configuration::for_nodes(&self.lab)
        };
        if self.layout == Layout::Proxy {
            configuration.data_path = DataPath::Proxy;
        }
        if self.layout.shares_hosts() {
            // Native XDP on a veth needs a program on the switch port, which nodes do not have.
            configuration.hook = Hook::Tc;
        }
        // Three agents need more CPU time, so answers to checks are later.
        let timeout = if self.layout.has_peers() { 500 } else { 100 };
        configuration.check =
            format!(r#"interval = "100ms", timeout = "{timeout}ms", rise = 1, fall = 2"#);
        if self.layout.has_peers() {
            configuration.top = self.peer_settings()?;
            configuration.pool = sessions::configuration();
        }
        Ok(configuration)
    }

    /// Writes the key of the balancers, and returns the settings for replication.
    fn peer_settings(&self) -> Result<String> {
        let key = self.lab.run_directory().join("peers.key");
        fs::write(&key, "0123456789abcdef".repeat(4))?;
        fs::set_permissions(&key, fs::Permissions::from_mode(0o600))?;
        unit::give_to_user(&key)?;
        let address = |number| match self.layout.shares_hosts() {
            true => Family::V4.node(number).to_string(),
            false => Family::V4.nth_balancer(number).to_string(),
        };
        let balancers: Vec<String> = (1..=HOSTS).map(address).collect();
        let delivery = match self.layout {
            Layout::Direct => "direct",
            _ => "nat",
        };
        Ok(format!(
            "vips = \"external\"\n\
             peers = {{ balancers = {balancers:?}, key_file = {key:?}, delivery = {delivery:?} }}"
        ))
    }

    /// Returns the hosts of all balancers.
    pub fn balancer_hosts(&self) -> &[Namespace] {
        match self.layout.shares_hosts() {
            true => self.lab.nodes(),
            false => self.lab.balancers(),
        }
    }

    /// Returns the host of the clients that use `connect()`.
    pub fn steered_host(&self) -> &Namespace {
        match self.layout.has_peers() {
            true => &self.balancer_hosts()[0],
            false => self.lab.client(),
        }
    }

    /// Returns balancer `number`.
    pub fn balancer(&mut self, number: usize) -> &mut Balancer {
        &mut self.balancers[number - 1]
    }

    /// Connects node `id` to the switch, or disconnects the node.
    pub fn set_node_link(&self, id: usize, is_up: bool) -> Result<()> {
        let state = if is_up { "up" } else { "down" };
        let line = format!("link set n{id} {state}");
        ip::batch(self.lab.switch().name(), &[line])
    }

    /// Connects the host of balancer `number` to the switch, or disconnects the host.
    pub fn set_balancer_link(&self, number: usize, is_up: bool) -> Result<()> {
        match (self.layout.shares_hosts(), is_up) {
            (true, _) => self.set_node_link(number, is_up),
            (false, true) => self.lab.plug_balancer(number),
            (false, false) => self.lab.unplug_balancer(number),
        }
    }

    /// Ends all processes with SIGTERM, and removes the lab.
    ///
    /// # Errors
    /// A process does not exit, or not with status 0.
    pub fn shut_down(mut self) -> Result<()> {
        for balancer in &mut self.balancers {
            let status = balancer.terminate()?;
            ensure!(status.success(), "lb exited with {status}");
        }
        self.cluster.terminate_all()
    }
}

/// Returns true if `lb ready` succeeds.
pub fn is_ready(balancer: &Balancer) -> bool {
    balancer.lb(&["ready"]).is_ok()
}
