//! Describes the hosts of a lab.

use std::path::Path;
use std::sync::atomic::{AtomicU32, Ordering};

use super::record::{self, Record};

/// Name of the interactive lab.
const INTERACTIVE: &str = "lb";
/// Parent directory of the nodes' data. It must be on a disk, and `/run` may be in memory.
const DATA_DIRECTORY: &str = "/var/tmp";
/// A directory in memory, in which any user may create files.
pub const MEMORY_DIRECTORY: &str = "/dev/shm";

/// Describes the hosts of a lab.
///
/// By default, a lab is as strict as a production network: the agent has the restrictions of
/// `lb.service`, all hosts have a stateful firewall, and one client is behind a NAT. The
/// methods that make a lab less strict take the reason as an argument.
#[derive(Debug, Clone)]
pub struct Spec {
    pub(super) name: String,
    pub(super) balancers: usize,
    pub(super) nodes: usize,
    pub(super) clients: usize,
    pub(super) root_access: bool,
    pub(super) checksums_verified: bool,
    pub(super) peer_program: bool,
    pub(super) remote_mtu: Option<u16>,
    pub(super) two_arms: bool,
    pub(super) connection_tracking: bool,
    pub(super) agent_is_root: bool,
    pub(super) slowdown: u32,
    data_directory: &'static str,
}

impl Spec {
    /// Describes a lab for a test, with a unique name and one client.
    pub fn for_test(nodes: usize) -> Self {
        static SEQUENCE: AtomicU32 = AtomicU32::new(1);
        let sequence = SEQUENCE.fetch_add(1, Ordering::Relaxed);
        Self {
            name: format!("lbt{}x{sequence}", std::process::id()),
            balancers: 1,
            nodes,
            clients: 1,
            root_access: false,
            checksums_verified: false,
            peer_program: true,
            remote_mtu: None,
            two_arms: false,
            connection_tracking: true,
            agent_is_root: false,
            slowdown: 1,
            data_directory: DATA_DIRECTORY,
        }
    }

    /// Describes the interactive lab, which is reachable from the machine's own namespace. Its
    /// names are fixed, so only one interactive lab can run at a time.
    pub fn interactive(nodes: usize) -> Self {
        Self {
            name: INTERACTIVE.to_owned(),
            root_access: true,
            ..Self::for_test(nodes)
        }
    }

    /// Sets the number of balancers. If there are several, the switch does not flood frames for
    /// unknown destinations to them: a real NIC would ignore these frames, but a veth accepts them.
    pub fn balancers(mut self, balancers: usize) -> Self {
        self.balancers = balancers;
        self
    }

    /// Sets the number of clients.
    pub fn clients(mut self, clients: usize) -> Self {
        self.clients = clients;
        self
    }

    /// Disables checksum offload everywhere, so that all checksums are computed and verified. By
    /// default, packets between namespaces have partial checksums that are not verified, and a
    /// wrong rewrite would not be found.
    pub fn checksums_verified(mut self) -> Self {
        self.checksums_verified = true;
        self
    }

    /// Omits the XDP program on the peer of the balancer's veth. Native XDP needs it, but generic
    /// XDP works better without it.
    pub fn without_peer_program(mut self) -> Self {
        self.peer_program = false;
        self
    }

    /// Adds a host behind a router, [`remote`](super::Lab::remote). The router forwards packets of
    /// up to `mtu` bytes. Both ends assume 1500 bytes until they receive an ICMP error from the
    /// router.
    ///
    /// # Panics
    /// `mtu` is less than the minimum of IPv6, or not less than 1500.
    pub fn remote_host(mut self, mtu: u16) -> Self {
        assert!(
            (1280..1500).contains(&mtu),
            "the path MTU must be between 1280 and 1499, not {mtu}"
        );
        self.remote_mtu = Some(mtu);
        self
    }

    /// Adds a second NIC to the balancer, [`BACK_NIC`](super::BACK_NIC), and connects the nodes to
    /// its network. Nodes and clients have no direct route to each other.
    pub fn two_arms(mut self) -> Self {
        self.two_arms = true;
        self
    }

    /// Omits the firewalls and the client behind the NAT. `_reason` tells the reader why the test
    /// cannot have them.
    pub fn without_connection_tracking(mut self, _reason: &'static str) -> Self {
        self.connection_tracking = false;
        self
    }

    /// Runs all agents as root, without the restrictions of `lb.service`. `_reason` tells the
    /// reader why the test needs root.
    pub fn agent_as_root(mut self, _reason: &'static str) -> Self {
        self.agent_is_root = true;
        self
    }

    /// Keeps the nodes' data in memory. If other programs keep the disk busy, an fsync takes longer
    /// than a heartbeat of `raft-node`, and then the cluster cannot keep a leader.
    pub fn data_in_memory(mut self) -> Self {
        self.data_directory = MEMORY_DIRECTORY;
        self
    }

    /// Lets a Raft cluster keep its leader while other tests keep the CPUs and the disk busy. An
    /// election takes about a second then.
    pub fn steady_cluster(mut self) -> Self {
        self.slowdown = self.slowdown.max(4);
        self.data_in_memory()
    }

    /// Lets a Raft cluster keep its leader even if its nodes stall for four seconds. This is for
    /// tests that any election would fail.
    pub fn without_elections(mut self) -> Self {
        self.slowdown = 16;
        self.data_in_memory()
    }

    pub(super) fn namespace(&self, role: &str) -> String {
        format!("{}-{role}", self.name)
    }

    pub(super) fn record(&self) -> Record {
        let run = Path::new(record::DIRECTORY).join(&self.name);
        let remote = self.remote_mtu.map(|_| ["router", "remote"]);
        let nat = self.connection_tracking.then_some(["nat", "nat-client"]);
        let roles = ["switch"]
            .into_iter()
            .chain(remote.into_iter().chain(nat).flatten())
            .map(str::to_owned)
            .chain((1..=self.balancers).map(balancer_role))
            .chain((1..=self.nodes).map(node_role))
            .chain((1..=self.clients).map(client_role));
        Record {
            lab: self.name.clone(),
            owner: std::process::id(),
            namespaces: roles.map(|role| self.namespace(&role)).collect(),
            root_link: self.root_access.then(|| self.namespace("root")),
            bpffs: run.join("bpf"),
            directories: vec![
                run,
                Path::new(self.data_directory).join(format!("lb-lab-{}", self.name)),
            ],
        }
    }
}

pub(super) fn node_role(id: usize) -> String {
    format!("n{id}")
}

pub(super) fn client_role(number: usize) -> String {
    role("client", number)
}

pub(super) fn balancer_role(number: usize) -> String {
    role("balancer", number)
}

/// Returns the name of a host. The first host of a kind has no number, because most labs have only
/// one.
fn role(name: &str, number: usize) -> String {
    if number == 1 {
        name.to_owned()
    } else {
        format!("{name}{number}")
    }
}
