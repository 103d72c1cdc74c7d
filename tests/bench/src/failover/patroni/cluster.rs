//! Three nodes with Patroni, PostgreSQL and vip-manager, an etcd on another host, and their faults.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context as _, Result, ensure};
use lb_lab::lab::{Lab, NIC, Process, address, ip};
use rustix::process::Signal;
use serde_json::{Value, json};

use super::settings::MANAGED_VIP;
use super::{TIMEOUT, api};
use crate::failover::harness::{NODES, set_link, third_host, third_namespace};
use crate::options::Fault;

/// PostgreSQL's port.
pub(crate) const PORT: u16 = 5432;
/// The port of Patroni's API.
pub(crate) const API_PORT: u16 = 8008;
/// vip-manager 1 polls etcd, by default once per second. Later versions watch the key, and a short
/// interval comes close to that.
const VIP_MANAGER_INTERVAL_MS: &str = "50";

#[derive(Debug)]
struct Node {
    patroni: Process,
    vip_manager: Option<Process>,
}

/// The running cluster. Dropping the lab ends PostgreSQL.
#[derive(Debug)]
pub(crate) struct Cluster {
    nodes: Vec<Node>,
    etcd: Process,
}

impl Cluster {
    /// Starts all processes. Does not wait for a primary.
    pub(crate) fn start(lab: &Lab, has_vip_manager: bool) -> Result<Self> {
        let uses_v2 = has_vip_manager && vip_manager_needs_v2()?;
        let url = etcd_url();
        let mut etcd = Command::new("etcd");
        etcd.arg("--data-dir")
            .arg(lab.data_directory().join("etcd"));
        etcd.args([
            "--listen-client-urls",
            &url,
            "--advertise-client-urls",
            &url,
        ]);
        etcd.args(uses_v2.then_some("--enable-v2"));
        let etcd =
            third_namespace(lab).spawn_server(etcd, &lab.run_directory().join("etcd.log"))?;
        let mut nodes = Vec::new();
        for id in NODES {
            let directory = directory_of(lab, id);
            let mut install = Command::new("install");
            let created = install.args(["-d", "-o", "postgres"]).arg(&directory);
            ensure!(created.status()?.success(), "cannot create {directory:?}");
            let settings = patroni_settings(id, &directory, uses_v2)?;
            // JSON is valid YAML.
            fs::write(settings_file(lab, id), settings.to_string())?;
            nodes.push(Node {
                patroni: start_patroni(lab, id)?,
                vip_manager: has_vip_manager
                    .then(|| start_vip_manager(lab, id))
                    .transpose()?,
            });
        }
        Ok(Self { nodes, etcd })
    }

    /// Injects the fault into the primary `id`. A switchover returns when it is complete.
    pub(crate) fn inject(&mut self, lab: &Lab, fault: Fault, id: usize) -> Result<()> {
        let node = &mut self.nodes[id - 1];
        match fault {
            Fault::Switchover => api::switch_over(lab, id),
            Fault::Stop => node.patroni.signal(Signal::TERM),
            Fault::Kill => {
                // The processes of PostgreSQL are only known by their namespace. vip-manager is not
                // part of this fault, so it starts again.
                lab.node(id).kill_all()?;
                if let Some(vip_manager) = &mut node.vip_manager {
                    *vip_manager = start_vip_manager(lab, id)?;
                }
                Ok(())
            }
            Fault::PowerLoss => {
                set_link(lab, id, "down")?;
                lab.node(id).kill_all()
            }
        }
    }

    /// Kills Patroni, but not PostgreSQL. The repair is that of [`Fault::Kill`].
    pub(crate) fn kill_patroni(&mut self, id: usize) -> Result<()> {
        self.nodes[id - 1].patroni.signal(Signal::KILL)
    }

    /// Sends a signal to etcd.
    pub(crate) fn signal_etcd(&mut self, signal: Signal) -> Result<()> {
        self.etcd.signal(signal)
    }

    /// Starts what the fault has stopped.
    pub(crate) fn repair(&mut self, lab: &Lab, fault: Fault, id: usize) -> Result<()> {
        let node = &mut self.nodes[id - 1];
        match fault {
            Fault::Switchover => return Ok(()),
            Fault::Stop => drop(node.patroni.terminate(TIMEOUT)?),
            Fault::Kill => {}
            Fault::PowerLoss if node.vip_manager.is_none() => set_link(lab, id, "up")?,
            Fault::PowerLoss => {
                // A host boots without the VIP.
                let vip = format!("{MANAGED_VIP}/{}", address::PREFIX_LENGTH);
                ip::batch(lab.node(id).name(), &[format!("addr del {vip} dev {NIC}")])?;
                set_link(lab, id, "up")?;
                node.vip_manager = Some(start_vip_manager(lab, id)?);
            }
        }
        node.patroni = start_patroni(lab, id)?;
        Ok(())
    }
}

/// vip-manager 1 only knows version 2 of etcd's API, and later versions only version 3.
fn vip_manager_needs_v2() -> Result<bool> {
    let version = Command::new("vip-manager").arg("--version").output();
    let version = version.context("cannot start vip-manager")?.stdout;
    Ok(String::from_utf8_lossy(&version).contains(" 1."))
}

/// Returns the path of Patroni's configuration on a node.
fn settings_file(lab: &Lab, id: usize) -> PathBuf {
    directory_of(lab, id).join("patroni.yml")
}

fn etcd_url() -> String {
    format!("http://{}:2379", third_host())
}

fn directory_of(lab: &Lab, id: usize) -> PathBuf {
    lab.data_directory().join(format!("n{id}"))
}

/// Returns the directory with the programs of the newest PostgreSQL.
fn postgresql_programs() -> Result<PathBuf> {
    let root = Path::new("/usr/lib/postgresql");
    let versions = fs::read_dir(root).into_iter().flatten().flatten();
    let versions = versions.filter_map(|entry| entry.file_name().to_str()?.parse::<u32>().ok());
    let programs = |version: u32| root.join(format!("{version}/bin"));
    let servers = versions.filter(|&version| programs(version).join("postgres").exists());
    let newest = servers.max().context("PostgreSQL is not installed")?;
    Ok(programs(newest))
}

fn patroni_settings(id: usize, directory: &Path, uses_v2: bool) -> Result<Value> {
    let host = address::node(id);
    let etcd = if uses_v2 { "etcd" } else { "etcd3" };
    let create_table = "psql -c 'create table writes (at timestamptz default now())'";
    Ok(json!({
        "scope": "bench",
        "name": format!("n{id}"),
        etcd: { "url": etcd_url() },
        "restapi": {
            "listen": format!("0.0.0.0:{API_PORT}"),
            "connect_address": format!("{host}:{API_PORT}"),
        },
        "bootstrap": {
            // The shortest `ttl`. It only sets how long all ways wait after a crash.
            "dcs": {
                "ttl": 20,
                "loop_wait": 2,
                "retry_timeout": 8,
                "postgresql": { "use_pg_rewind": true },
            },
            "initdb": ["data-checksums", "no-sync", { "locale": "C.UTF-8" }],
            "post_bootstrap": create_table,
        },
        "postgresql": {
            "listen": format!("0.0.0.0:{PORT}"),
            "connect_address": format!("{host}:{PORT}"),
            "data_dir": directory.join("data"),
            "pgpass": directory.join("pgpass"),
            "bin_dir": postgresql_programs()?,
            "authentication": {
                "superuser": { "username": "postgres" },
                "replication": { "username": "replicator" },
            },
            // All nodes share a disk and the CPUs, so fsync and password hashes would add noise.
            "parameters": { "fsync": "off", "unix_socket_directories": "..", "bench.node": id },
            "pg_hba": ["host all all all trust", "host replication all all trust"],
        },
    }))
}

fn start_patroni(lab: &Lab, id: usize) -> Result<Process> {
    let mut command = Command::new("setpriv");
    command.args([
        "--reuid",
        "postgres",
        "--regid",
        "postgres",
        "--init-groups",
    ]);
    // PostgreSQL requires a data directory that other users cannot read.
    command.args(["sh", "-c", "umask 077 && exec patroni patroni.yml"]);
    command.current_dir(directory_of(lab, id));
    let log = lab.run_directory().join(format!("n{id}.log"));
    lab.node(id).spawn_server(command, &log)
}

fn start_vip_manager(lab: &Lab, id: usize) -> Result<Process> {
    let mut command = Command::new("vip-manager");
    command.args(["--ip", &MANAGED_VIP.to_string(), "--interface", NIC]);
    command.args(["--netmask", &address::PREFIX_LENGTH.to_string()]);
    command.args(["--trigger-key", "/service/bench/leader"]);
    command.args(["--trigger-value", &format!("n{id}")]);
    command.args(["--dcs-endpoints", &etcd_url()]);
    command.args(["--interval", VIP_MANAGER_INTERVAL_MS]);
    let log = lab.run_directory().join(format!("vip-manager-n{id}.log"));
    lab.node(id).spawn_server(command, &log)
}
