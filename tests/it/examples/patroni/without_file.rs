//! `lb run patroni://HOST` and `lb init HOST` with a replica as the host, and services for several
//! kinds of replicas. They share one cluster, because its start takes most of the time.

use std::collections::BTreeSet;
use std::fs;
use std::net::{IpAddr, SocketAddr};
use std::path::Path;
use std::process::Command;
use std::time::Duration;

use anyhow::Result;
use lb_tests::balancer::{Balancer, Status, unit};
use lb_tests::lab::{Lab, Spec, address};
use lb_tests::wait::wait_for;
use lb_tests::{binaries, http, privilege, privileged};

use super::{API_PORT, Patroni, code_block, node_of, patient_psql};
use crate::examples::Dialect as _;
use crate::examples::servers::{Servers, directory_of};

/// The node of each role.
#[derive(Debug, Clone, Copy)]
struct Roles {
    primary: usize,
    synchronous: usize,
    asynchronous: usize,
}

#[test]
fn one_replica_of_patroni_is_enough_to_find_the_primary_and_all_kinds_of_replicas() {
    privileged!();
    if !privilege::has_requirements(Patroni::REQUIREMENTS) {
        return;
    }
    let lab = Lab::new(&Spec::for_test(3).without_peer_program()).unwrap();
    let servers = Servers::start_after(&lab, Patroni::EXAMPLE, add_synchronous_mode_and_tags);
    let servers = servers.unwrap();
    let roles = wait_for(2 * Patroni::WAIT_TIMEOUT, || find_roles(&lab));
    let roles = roles.unwrap_or_else(|| panic!("no synchronous replica; {}", servers.logs()));
    check_run_with_a_url(&lab, roles);
    let toml = init(&lab, roles.synchronous);
    check_kinds_of_replicas(&lab, roles, toml);
}

/// Gives the cluster one synchronous replica, and node N the tag `zone: zN`.
fn add_synchronous_mode_and_tags(directory: &Path) -> Result<()> {
    let replace = |file: &str, old: &str, new: &str| {
        let text = fs::read_to_string(directory.join(file))?;
        assert!(text.contains(old), "{file} has no {old:?}");
        fs::write(
            directory.join(file),
            text.replace(old, &format!("{old}{new}")),
        )
    };
    replace("patroni.yml", "  dcs:\n", "    synchronous_mode: true\n")?;
    let tags = "    echo \"tags: {zone: z$id}\" >> postgres/patroni.yml\n";
    replace("node.sh", "\"$settings\" postgres/patroni.yml\n", tags)?;
    Ok(())
}

/// Asks Patroni for the roles.
fn find_roles(lab: &Lab) -> Option<Roles> {
    let find = |path: &str| {
        (1..=3).find(|&id| {
            let api = (address::node(id), API_PORT);
            let get = || http::get(api, path, Duration::from_secs(3));
            let response = lab.client().enter(get);
            response.is_ok_and(|response| response.status == 200)
        })
    };
    // Each replica is asynchronous until Patroni has selected one.
    let (primary, synchronous, asynchronous) = (find("/primary")?, find("/sync")?, find("/async")?);
    Some(Roles {
        primary,
        synchronous,
        asynchronous,
    })
}

fn check_run_with_a_url(lab: &Lab, roles: Roles) {
    // `Balancer` passes a file to `lb run`, so here it only prepares the directories and reads the
    // status.
    let mut balancer = Balancer::on_host(lab, lab.balancer(), "url", "").unwrap();
    let mut command = Command::new(binaries::find("lb").unwrap());
    let url = format!("patroni://{}", address::node(roles.asynchronous));
    command.args(["run", &url]);
    command.arg("--bpffs").arg(lab.bpffs().join("url"));
    command
        .arg("--run-dir")
        .arg(lab.run_directory().join("url"));
    unit::restrict(&mut command).unwrap();
    let mut agent = lab.balancer().spawn(command, balancer.log()).unwrap();
    check_writes_and_reads(lab, &mut balancer, roles, "from_url");
    assert!(agent.terminate(Patroni::WAIT_TIMEOUT).unwrap().success());
}

/// Returns the file that `lb init` writes for a node.
fn init(lab: &Lab, node: usize) -> String {
    let mut command = Command::new(binaries::find("lb").unwrap());
    command.args(["init", &address::node(node).to_string()]);
    let output = lab.balancer().enter(|| command.output()).unwrap();
    assert!(output.status.success(), "{output:?}");
    let toml = String::from_utf8(output.stdout).unwrap();
    // The node also runs PostgreSQL and etcd.
    assert!(toml.contains("system = \"patroni\""), "{toml}");
    toml
}

/// Adds the README's service to the file of `lb init`, once for each kind of replicas.
fn check_kinds_of_replicas(lab: &Lab, roles: Roles, mut toml: String) {
    let readme = fs::read_to_string(directory_of(Patroni::EXAMPLE).join("README.md")).unwrap();
    let service = code_block(&readme, "toml").unwrap();
    let tag = |id: usize| format!("/replica?tag_zone=z{id}");
    let kinds = [
        ("sync", 5002, "/sync".to_owned(), Some(roles.synchronous)),
        ("async", 5003, "/async".to_owned(), Some(roles.asynchronous)),
        ("tag", 5004, tag(roles.synchronous), Some(roles.synchronous)),
        ("tag-of-primary", 5005, tag(roles.primary), None),
    ];
    for (name, port, path, _) in &kinds {
        toml += &service
            .replace("service.sync", &format!("service.{name}"))
            .replace("5002", &port.to_string())
            .replace("\"postgres\"", "\"db\"")
            .replace("/sync", path);
    }
    let mut balancer = Balancer::with_configuration(lab, &toml).unwrap();
    balancer.start_process().unwrap();
    check_writes_and_reads(lab, &mut balancer, roles, "from_init");
    for (name, port, _, node) in kinds {
        wait_for_targets(&mut balancer, name, node.as_slice());
        if let Some(node) = node {
            assert_eq!(answering_node(lab, (address::VIP, port).into()), node);
        }
    }
    assert!(balancer.terminate().unwrap().success());
}

/// Checks the ports 5000 and 5001 of the balancer's own address.
fn check_writes_and_reads(lab: &Lab, balancer: &mut Balancer, roles: Roles, table: &str) {
    let replicas = [roles.synchronous, roles.asynchronous];
    wait_for_targets(balancer, "write", &[roles.primary]);
    wait_for_targets(balancer, "read", &replicas);
    let statements = [
        &format!("create table {table} (x int)"),
        "select inet_server_addr()",
    ];
    let write = (address::BALANCER, 5000).into();
    let answer = lab
        .client()
        .enter(|| patient_psql(write, &statements))
        .unwrap();
    assert_eq!(node_of(&answer).unwrap(), roles.primary);
    let reader = answering_node(lab, (address::BALANCER, 5001).into());
    assert!(replicas.contains(&reader), "n{reader} is no replica");
}

/// Waits until exactly these nodes get the connections of a service.
fn wait_for_targets(balancer: &mut Balancer, service: &str, nodes: &[usize]) {
    let expected: BTreeSet<IpAddr> = nodes.iter().map(|&id| address::node(id).into()).collect();
    let has_targets = |status: &Status| {
        let targets = status.targets(service);
        let servers = status.pools[0].servers.iter();
        let servers = servers.filter(|server| targets.contains(&server.name.as_str()));
        expected == servers.map(|server| server.address.ip()).collect()
    };
    let description = format!("{service} with {expected:?}");
    let status = balancer.wait_for_status(&description, Patroni::WAIT_TIMEOUT, has_targets);
    status.unwrap();
}

fn answering_node(lab: &Lab, target: SocketAddr) -> usize {
    let ask = || patient_psql(target, &["select inet_server_addr()"]);
    node_of(&lab.client().enter(ask).unwrap()).unwrap()
}
