//! Starts an example's servers on the lab's nodes with the example's `node.sh`.

use std::fs::{self, Permissions};
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context as _, Result};
use lb_tests::balancer::Status;
use lb_tests::binaries;
use lb_tests::lab::{Lab, Process, address};

use crate::fixture::ip;

/// How a node fails.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum NodeFailure {
    /// All its processes are killed with SIGKILL. Its kernel closes their connections.
    Kill,
    /// The processes are killed, and their kernel sends no packets, as in a power failure.
    Power,
}

/// The servers of a lab. Dropping it kills them.
pub struct Servers {
    /// The copy of the example.
    directory: PathBuf,
    /// The process of each node's `node.sh`, or `None` after a failure.
    running: Vec<Option<Process>>,
}

impl Servers {
    /// Starts all nodes.
    pub fn start(lab: &Lab, example: &str) -> Result<Self> {
        Self::start_after(lab, example, |_| Ok(()))
    }

    /// Starts all nodes after `change` has modified the copy of the example.
    pub fn start_after(
        lab: &Lab,
        example: &str,
        change: impl FnOnce(&Path) -> Result<()>,
    ) -> Result<Self> {
        // Copy the example to a directory that only root can read, like a clone in root's home
        // directory. The example must work from there although some servers do not run as root.
        let directory = lab.run_directory().join(example);
        copy(&directory_of(example), &directory)?;
        fs::set_permissions(&directory, Permissions::from_mode(0o700))?;
        change(&directory)?;
        let mut servers = Self {
            directory,
            running: lab.nodes().iter().map(|_| None).collect(),
        };
        for id in 1..=servers.running.len() {
            servers.start_node(lab, id)?;
        }
        Ok(servers)
    }

    /// Returns the copy of the example.
    pub fn directory(&self) -> &Path {
        &self.directory
    }

    /// Starts all servers of node `id`, with the data from the previous run.
    pub fn start_node(&mut self, lab: &Lab, id: usize) -> Result<()> {
        self.start_node_with(lab, id, &[])
    }

    /// Starts a node like [`start_node`](Self::start_node), with additional environment variables.
    pub fn start_node_with(
        &mut self,
        lab: &Lab,
        id: usize,
        environment: &[(&str, &str)],
    ) -> Result<()> {
        self.spawn(lab, id, environment, None)
    }

    /// Starts node `id` as a replica of node `primary`, in an example with a manual failover.
    pub fn start_replica(&mut self, lab: &Lab, id: usize, primary: usize) -> Result<()> {
        self.spawn(lab, id, &[], Some(primary))
    }

    fn spawn(
        &mut self,
        lab: &Lab,
        id: usize,
        environment: &[(&str, &str)],
        primary: Option<usize>,
    ) -> Result<()> {
        let node = lab.node(id);
        ip(lab.switch(), &format!("link set n{id} up"));
        let mut command = Command::new("sh");
        command.current_dir(&self.directory);
        command.arg("node.sh").arg(id.to_string());
        command.arg(lab.data_directory().join(format!("n{id}")));
        command.args(primary.map(|primary| address::node(primary).to_string()));
        command.env("PATH", binaries::search_path()?);
        command.envs(environment.iter().copied());
        let log = lab.run_directory().join(format!("n{id}.log"));
        self.running[id - 1] = Some(node.spawn_server(command, &log)?);
        Ok(())
    }

    /// Makes node `id` fail, with all its servers.
    pub fn fail_node(&mut self, lab: &Lab, id: usize, failure: NodeFailure) -> Result<()> {
        if failure == NodeFailure::Power {
            ip(lab.switch(), &format!("link set n{id} down"));
        }
        lab.node(id).kill_all()?;
        self.running[id - 1] = None;
        Ok(())
    }

    /// Returns the log of a running node.
    pub fn log(&self, id: usize) -> String {
        let process = self.running[id - 1].as_ref();
        process.expect("the node is running").output()
    }

    /// Returns the last log lines of all nodes, for error messages.
    pub fn logs(&self) -> String {
        let running = (1..).zip(&self.running);
        let logs = running.map(|(id, process)| match process {
            Some(process) => format!("the log of n{id} ends with:\n{}\n", process.last_lines(20)),
            None => format!("n{id} is not running\n"),
        });
        logs.collect()
    }
}

/// Returns the directory of an example.
pub fn directory_of(example: &str) -> PathBuf {
    Path::new(concat!(env!("CARGO_MANIFEST_DIR"), "/../examples")).join(example)
}

/// Returns the nodes that get the connections of a service, sorted by ID.
pub fn target_nodes(status: &Status, service: &str) -> Vec<usize> {
    let targets = status.targets(service);
    let servers = status.pools.iter().flat_map(|pool| &pool.servers);
    let mut nodes: Vec<usize> = servers
        .filter(|server| targets.contains(&server.name.as_str()))
        .filter_map(|server| (1..=3).find(|&id| server.address.ip() == address::node(id)))
        .collect();
    nodes.sort_unstable();
    nodes
}

/// Copies the files of a directory.
pub fn copy(from: &Path, to: &Path) -> Result<()> {
    fs::create_dir_all(to)?;
    let entries =
        fs::read_dir(from).with_context(|| format!("there is no example {}", from.display()))?;
    for entry in entries {
        let entry = entry?;
        fs::copy(entry.path(), to.join(entry.file_name()))?;
    }
    Ok(())
}
