//! A lab: a switch, a balancer, nodes and clients, each in a network namespace, connected by
//! Ethernet.
//!
//! ```text
//!             client ──┐             ┌── n1
//!  nat-client ── nat ──┤             ├── n2
//!             balancer ┴── switch ───┴── n3      (root: an additional veth, if requested)
//! ```
//!
//! Clients and nodes have a [`firewall`] that drops invalid packets, and the gateway `nat` gives
//! each connection a random port.
//!
//! Each host has an IPv4 and an IPv6 address. A [`Spec`] can add a host behind a router with a
//! smaller MTU, a second NIC of the balancer with the nodes behind it, or more balancers.
//!
//! ```text
//!  client ───┬─ switch ── balancer ── switch ──┬── n1
//!  client2 ──┤  (front)                (back)  └── n2
//!  remote ── router
//! ```
//!
//! Dropping a [`Lab`] removes everything that it has created. If its process is killed, the next
//! lab removes it. Except for the additional veth, nothing outside of the namespaces is changed.
//! For the IP addresses, see [`address`].

pub mod address;
pub mod bpf;
mod cgroup;
pub mod environment;
pub mod firewall;
pub mod ip;
mod loopback;
mod namespace;
mod process;
mod program;
mod record;
mod send_queue;
mod spec;
mod sysctls;
mod tunnel;
mod wiring;

use std::fs;
use std::net::IpAddr;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result};
use rustix::mount::{MountFlags, mount};

use self::address::{Family, Host, Network};
pub use self::cgroup::{Cgroup, ThreadCgroup};
pub use self::loopback::Loopback;
pub use self::namespace::{Namespace, in_new_namespace, join_result};
pub use self::process::{Process, disable_wakeup_preemption, kill_all_with};
pub use self::program::AttachedProgram;
use self::program::Program;
use self::record::OwnedRecord;
pub use self::record::clean_up;
pub use self::send_queue::unacknowledged_bytes;
pub use self::spec::{MEMORY_DIRECTORY, Spec};
use self::spec::{balancer_role, client_role, node_role};
pub use self::sysctls::ReversePathFilter;
pub use self::tunnel::Tunnel;

/// Name of every host's NIC inside its namespace.
pub const NIC: &str = "eth0";
/// Name of the balancer's second NIC.
pub const BACK_NIC: &str = "eth1";
/// Metric of the blackhole routes between two disconnected nodes. It cannot clash with the routes
/// of an isolated node, because their metric is the node's ID, which is always lower.
const DISCONNECTED_METRIC: usize = 1000;

/// A running lab. Dropping it removes everything that it has created and kills all processes in it.
#[derive(Debug)]
pub struct Lab {
    switch: Namespace,
    balancers: Vec<Namespace>,
    nodes: Vec<Namespace>,
    clients: Vec<Namespace>,
    remote: Option<RoutedHost>,
    nat: Option<RoutedHost>,
    agent_is_root: bool,
    nodes_network: Network,
    run: PathBuf,
    bpffs: PathBuf,
    data: PathBuf,
    /// The factor for the timers of a Raft cluster.
    pub(crate) slowdown: u32,
    /// The XDP programs on the switch ports of the balancers. Declared before `_teardown`, so that
    /// they are detached before the ports are removed.
    peer_programs: Vec<AttachedProgram>,
    _teardown: Teardown,
}

/// A host behind a router.
#[derive(Debug)]
struct RoutedHost {
    router: Namespace,
    host: Namespace,
}

impl Lab {
    /// Removes labs without a running process, then creates the lab for `spec`.
    pub fn new(spec: &Spec) -> Result<Self> {
        environment::set_umask();
        let record = spec.record();
        let teardown = Teardown(OwnedRecord::new(record.clone())?);
        let [run, data] = &record.directories[..] else {
            unreachable!("`record` names two directories");
        };
        for directory in [run, data, &record.bpffs] {
            fs::create_dir_all(directory)
                .with_context(|| format!("cannot create {}", directory.display()))?;
        }
        mount("bpf", &record.bpffs, "bpf", MountFlags::empty(), None)
            .with_context(|| format!("cannot mount a bpffs on {}", record.bpffs.display()))?;
        let namespace = |role: &str| Namespace::create(spec.namespace(role), &spec.name);
        let mut lab = Self {
            switch: namespace("switch")?,
            balancers: Vec::new(),
            nodes: Vec::new(),
            clients: Vec::new(),
            remote: None,
            nat: None,
            agent_is_root: spec.agent_is_root,
            nodes_network: if spec.two_arms {
                Network::Back
            } else {
                Network::Front
            },
            run: run.clone(),
            bpffs: record.bpffs.clone(),
            data: data.clone(),
            slowdown: spec.slowdown,
            peer_programs: Vec::new(),
            _teardown: teardown,
        };
        for number in 1..=spec.balancers {
            lab.balancers.push(namespace(&balancer_role(number))?);
        }
        for id in 1..=spec.nodes {
            lab.nodes.push(namespace(&node_role(id))?);
        }
        for number in 1..=spec.clients {
            lab.clients.push(namespace(&client_role(number))?);
        }
        if spec.remote_mtu.is_some() {
            lab.remote = Some(RoutedHost {
                router: namespace("router")?,
                host: namespace("remote")?,
            });
        }
        if spec.connection_tracking {
            lab.nat = Some(RoutedHost {
                router: namespace("nat")?,
                host: namespace("nat-client")?,
            });
        }
        wiring::connect(&lab, spec)?;
        if let Some(nat) = &lab.nat {
            firewall::masquerade(&nat.router)?;
            let remote = lab.remote.iter().map(|remote| &remote.host);
            for host in lab.clients.iter().chain(&lab.nodes).chain(remote) {
                firewall::protect(host)?;
            }
            lab.balancers
                .iter()
                .try_for_each(firewall::deny_by_default)?;
        }
        if spec.peer_program {
            let front = (1..=spec.balancers).map(balancer_role);
            let back = (1..=spec.balancers).filter(|_| spec.two_arms);
            for port in front.chain(back.map(back_port)) {
                let program = AttachedProgram::new(Program::Pass, &lab.switch, &port)?;
                lab.peer_programs.push(program);
            }
        }
        Ok(lab)
    }

    /// Returns the namespace of the first balancer.
    pub fn balancer(&self) -> &Namespace {
        &self.balancers[0]
    }

    /// Returns the namespaces of all balancers.
    pub fn balancers(&self) -> &[Namespace] {
        &self.balancers
    }

    /// Returns the namespace of the first client.
    pub fn client(&self) -> &Namespace {
        &self.clients[0]
    }

    /// Returns the namespaces of all clients.
    pub fn clients(&self) -> &[Namespace] {
        &self.clients
    }

    /// Returns the namespace of the client behind the NAT. Other hosts see it with the address
    /// [`Family::nat`], and with a random port for each connection.
    ///
    /// # Panics
    /// The lab has no NAT: see [`Spec::without_connection_tracking`].
    pub fn nat_client(&self) -> &Namespace {
        &self.client_and_nat().host
    }

    /// Returns the namespace of the NAT gateway.
    ///
    /// # Panics
    /// Same as [`nat_client`](Self::nat_client).
    pub fn nat(&self) -> &Namespace {
        &self.client_and_nat().router
    }

    fn client_and_nat(&self) -> &RoutedHost {
        let nat = self.nat.as_ref();
        nat.expect("a lab without connection tracking has no NAT")
    }

    /// Returns true if agents run without the restrictions of `lb.service`.
    pub(crate) fn agent_is_root(&self) -> bool {
        self.agent_is_root
    }

    /// Returns the namespace of node `id`. IDs start at 1.
    pub fn node(&self, id: usize) -> &Namespace {
        &self.nodes[id - 1]
    }

    /// Returns the namespaces of all nodes, starting with node 1.
    pub fn nodes(&self) -> &[Namespace] {
        &self.nodes
    }

    /// Returns the namespace of the switch. Each port has the name of the host that is connected to
    /// it.
    pub fn switch(&self) -> &Namespace {
        &self.switch
    }

    /// Returns the lab's directory for sockets, configuration and logs.
    pub fn run_directory(&self) -> &Path {
        &self.run
    }

    /// Returns the mount point of the lab's bpffs.
    pub fn bpffs(&self) -> &Path {
        &self.bpffs
    }

    /// Returns the lab's directory for the nodes' data. By default, it is on a disk.
    pub fn data_directory(&self) -> &Path {
        &self.data
    }

    /// Returns the namespace of the host behind the router.
    ///
    /// # Panics
    /// The lab has no such host: see [`Spec::remote_host`].
    pub fn remote(&self) -> &Namespace {
        &self.remote_and_router().host
    }

    /// Returns the namespace of the router.
    ///
    /// # Panics
    /// Same as [`remote`](Self::remote).
    pub fn router(&self) -> &Namespace {
        &self.remote_and_router().router
    }

    fn remote_and_router(&self) -> &RoutedHost {
        let remote = self.remote.as_ref();
        remote.expect("the lab has a remote host (`Spec::remote_host`)")
    }

    /// Returns the address of node `id` in this lab.
    pub fn node_address(&self, family: Family, id: usize) -> IpAddr {
        self.nodes_network.address(family, Host::Node(id))
    }

    /// Disconnects balancer `number` from the switch: its NIC has no carrier. Numbers start at 1.
    pub fn unplug_balancer(&self, number: usize) -> Result<()> {
        self.set_port(&balancer_role(number), "down")
    }

    /// Connects balancer `number` again.
    pub fn plug_balancer(&self, number: usize) -> Result<()> {
        self.set_port(&balancer_role(number), "up")
    }

    fn set_port(&self, port: &str, state: &str) -> Result<()> {
        ip::batch(self.switch.name(), &[format!("link set {port} {state}")])
    }

    /// Disconnects node `id` from all other nodes, in both directions. The balancer and the clients
    /// can still reach it.
    pub fn isolate(&self, id: usize) -> Result<()> {
        self.change_routes(id, "add")
    }

    /// Ends the isolation of node `id`.
    pub fn end_isolation(&self, id: usize) -> Result<()> {
        self.change_routes(id, "del")
    }

    /// Adds or removes the blackhole routes between node `id` and all other nodes, in both
    /// directions. The metric is `id`, so that two isolated nodes have separate routes: if the
    /// isolation of one node ends, the other node stays isolated.
    fn change_routes(&self, id: usize, action: &str) -> Result<()> {
        let blackhole =
            |to: usize| Family::BOTH.map(|family| self.blackhole(family, to, action, id));
        let peers = || (1..=self.nodes.len()).filter(|&peer| peer != id);
        let lines: Vec<String> = peers().flat_map(blackhole).collect();
        ip::batch(self.node(id).name(), &lines)?;
        for peer in peers() {
            ip::batch(self.node(peer).name(), &blackhole(id))?;
        }
        Ok(())
    }

    /// Disconnects two nodes from each other. Both still reach all other hosts.
    pub fn disconnect_nodes(&self, first: usize, second: usize) -> Result<()> {
        self.change_routes_between(first, second, "add")
    }

    /// Connects two nodes again after [`disconnect_nodes`](Self::disconnect_nodes).
    pub fn reconnect_nodes(&self, first: usize, second: usize) -> Result<()> {
        self.change_routes_between(first, second, "del")
    }

    fn change_routes_between(&self, first: usize, second: usize, action: &str) -> Result<()> {
        for (from, to) in [(first, second), (second, first)] {
            let line = |family| self.blackhole(family, to, action, DISCONNECTED_METRIC);
            ip::batch(self.node(from).name(), &Family::BOTH.map(line))?;
        }
        Ok(())
    }

    fn blackhole(&self, family: Family, to: usize, action: &str, metric: usize) -> String {
        let (to, length) = (self.node_address(family, to), family.host_prefix_length());
        format!("route {action} blackhole {to}/{length} metric {metric}")
    }

    /// Lets node `id` receive tunneled packets, IPv4 in IPv4 and IPv6 in IPv6, until the returned
    /// value is dropped.
    pub fn attach_decapsulation(&self, id: usize) -> Result<AttachedProgram> {
        AttachedProgram::new(Program::Decapsulate, self.node(id), NIC)
    }

    /// Simulates another application: attaches a program to TC ingress of the balancer's NIC. It
    /// accepts all packets, so later programs do not see them.
    pub fn attach_foreign_tc_program(&self) -> Result<AttachedProgram> {
        AttachedProgram::new(Program::Accept, self.balancer(), NIC)
    }

    /// Simulates another application: attaches an XDP program to the balancer's NIC. It sends all
    /// packets back.
    pub fn attach_foreign_xdp_program(&self) -> Result<AttachedProgram> {
        AttachedProgram::new(Program::Bounce, self.balancer(), NIC)
    }

    /// Adds the VIPs of both families to the loopback interface of node `id`, without announcing
    /// them. The node then accepts packets to the VIPs and answers from them, so the balancer can
    /// forward packets without changing their addresses.
    pub fn add_vips_to_loopback(&self, id: usize) -> Result<()> {
        let node = self.node(id);
        // Only answer and send ARP for addresses of the NIC itself. IPv6 needs no setting for this.
        node.set_sysctl("ipv4/conf/all/arp_ignore", "1")?;
        node.set_sysctl("ipv4/conf/all/arp_announce", "2")?;
        let lines = Family::BOTH
            .map(|family| wiring::add_address(family.vip(), family.host_prefix_length(), "lo"));
        ip::batch(node.name(), &lines)
    }
}

/// Returns the name of the switch port for a balancer's second NIC.
fn back_port(balancer: usize) -> String {
    format!("{}-back", balancer_role(balancer))
}

/// Removes the lab when dropped, even if it was only created in part.
#[derive(Debug)]
struct Teardown(OwnedRecord);

impl Drop for Teardown {
    fn drop(&mut self) {
        if let Err(error) = self.0.release() {
            eprintln!("the lab could not be removed; the next start tries again: {error:#}");
        }
    }
}
