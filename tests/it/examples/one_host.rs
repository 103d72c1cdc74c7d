//! The example `examples/one-host`: everything on one host, without a NIC.

use std::fs;
use std::net::SocketAddr;
use std::process::Command;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use lb_tests::balancer::{Balancer, Status};
use lb_tests::http::Connection;
use lb_tests::lab::{Cgroup, Lab, Process, Spec};
use lb_tests::wait::wait_for;
use lb_tests::{binaries, privileged};
use serde_json::json;

use super::servers::directory_of;
use crate::fixture::WAIT_TIMEOUT;

const EXAMPLE: &str = "one-host";
const TIMEOUT: Duration = Duration::from_secs(3);

/// The addresses for clients in the example's README.
const WRITE: ([u8; 4], u16) = ([127, 0, 0, 1], 8080);
const READ: ([u8; 4], u16) = ([127, 0, 0, 1], 8090);

fn start_node(lab: &Lab, id: usize) -> Result<Process> {
    let mut command = Command::new("sh");
    command.arg(directory_of(EXAMPLE).join("node.sh"));
    command.arg(id.to_string());
    command.arg(lab.data_directory().join(format!("n{id}")));
    command.env("PATH", binaries::search_path()?);
    let log = lab.run_directory().join(format!("n{id}.log"));
    lab.balancer().spawn_server(command, &log)
}

/// Writes a value and returns the node that has processed the write.
fn write(value: usize) -> Result<usize> {
    let body = json!({ "key": "color", "value": value.to_string() });
    let mut connection = Connection::open(SocketAddr::from(WRITE), TIMEOUT)?;
    let answer = connection.request("POST", "/kv", Some(&body))?;
    ensure!(answer.status == 200, "status {}", answer.status);
    Ok(answer
        .header("x-raft-node")
        .context("no node ID")?
        .parse()?)
}

/// Reads the value. Returns the node and the value.
fn read() -> Result<(usize, String)> {
    let mut connection = Connection::open(SocketAddr::from(READ), TIMEOUT)?;
    let answer = connection.request("GET", "/kv/color", None)?;
    let node = answer
        .header("x-raft-node")
        .context("no node ID")?
        .parse()?;
    let value = answer.json()["value"].as_str().map(str::to_owned);
    Ok((node, value.context("no value")?))
}

mod lab {
    use super::*;

    #[test]
    fn one_host_without_a_nic_survives_its_leader_and_its_balancer() {
        privileged!();
        let cgroup = Cgroup::enter().unwrap();
        let lab = Lab::new(&Spec::for_test(0)).unwrap();
        let mut nodes: Vec<_> = (1..=3).map(|id| start_node(&lab, id).unwrap()).collect();
        let toml = fs::read_to_string(directory_of(EXAMPLE).join("lb.toml")).unwrap();
        let cgroup_line = "cgroup = \"/one-host\"";
        assert_eq!(toml.matches(cgroup_line).count(), 1);
        // Use another cgroup, because the example may be running on this machine.
        let toml = toml.replace(cgroup_line, &format!("cgroup = \"{}\"", cgroup.path()));
        // On a busy machine, a late check could leave the tables without a leader just before the kill.
        let toml = toml.replace("[pool.kv]\n", "[pool.kv]\ncheck.timeout = \"10s\"\n");
        let mut balancer = Balancer::with_configuration(&lab, &toml).unwrap();
        balancer.start_process().unwrap();

        let host = lab.balancer().clone();
        let must_write = |value, timeout| {
            let written = host.enter(|| wait_for(timeout, || write(value).ok()));
            written.unwrap_or_else(|| panic!("{:?}", host.enter(|| write(value))))
        };
        let leader = must_write(1, WAIT_TIMEOUT);
        // Until a replica is UP, reads go to the leader.
        let read_from_replica = || read().ok().filter(|(reader, _)| *reader != leader);
        let (_, value) = host
            .enter(|| wait_for(WAIT_TIMEOUT, read_from_replica))
            .unwrap();
        assert_eq!(value, "1");

        let mut session =
            host.enter(|| Connection::open(SocketAddr::from(WRITE), WAIT_TIMEOUT).unwrap());
        session.request("GET", "/whoami", None).unwrap();
        nodes[leader - 1].kill().unwrap();
        assert!(session.receive().is_err());
        let next_leader = must_write(2, WAIT_TIMEOUT);
        assert_ne!(next_leader, leader);
        assert_eq!(host.enter(read).unwrap().1, "2");

        balancer.kill().unwrap();
        assert_eq!(must_write(3, Duration::ZERO), next_leader);
        balancer.start_process().unwrap();
        let serves = |status: &Status| status.targets("write") == [format!("n{next_leader}")];
        let result = balancer.wait_for_status("the next agent", WAIT_TIMEOUT, serves);
        result.unwrap();
        nodes[leader - 1] = start_node(&lab, leader).unwrap();
        must_write(4, WAIT_TIMEOUT);
        assert!(balancer.terminate().unwrap().success());
        assert!(host.enter(|| write(5)).is_err());
    }
}
