//! The manifests in `deploy/kubernetes`: they match the schemas, and the capabilities and mounts of
//! the DaemonSet are sufficient. The tests do not need a Kubernetes cluster.

use std::fs;
use std::io::ErrorKind;
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};
use std::process::Command;

use lb_tests::balancer::{Balancer, Status};
use lb_tests::fake::{FakeNode, ReportedRole};
use lb_tests::http::Connection;
use lb_tests::lab::{Cgroup, Lab, Spec, address};
use lb_tests::privilege::has_requirements;
use lb_tests::traffic::connections::request_node_id;
use lb_tests::{binaries, privileged};

use crate::fixture::WAIT_TIMEOUT;

const MANIFESTS: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../deploy/kubernetes");
/// Installed by `cargo xtask test tools`.
const VALIDATOR: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../target/kubernetes-validate");
const DAEMONSET: &str = include_str!("../../../deploy/kubernetes/node/daemonset.yaml");
const CONFIGURATION: &str = include_str!("../../../deploy/kubernetes/node/lb.toml");
/// The address of the write service in the configuration.
const WRITE: ([u8; 4], u16) = ([192, 0, 2, 10], 5432);

/// Writes a script that starts `lb` as the container of the DaemonSet does: with its capabilities,
/// in a cgroup namespace, and with the cgroups of the host at another path. Returns its path.
fn write_container_script(lab: &Lab) -> PathBuf {
    let (_, list) = DAEMONSET.split_once("add: [").unwrap();
    let (list, _) = list.split_once(']').unwrap();
    let capabilities = list.to_lowercase().replace(", ", ",+");
    let mount_point = lab.run_directory().join("host-cgroup");
    fs::create_dir(&mount_point).unwrap();
    let script = format!(
        "#!/bin/sh\n\
         exec unshare --mount --cgroup sh -c '\n\
         mount --rbind /sys/fs/cgroup {} && umount --recursive /sys/fs/cgroup &&\n\
         exec setpriv --bounding-set=-all,+{capabilities} {} \"$@\"' lb \"$@\"\n",
        mount_point.display(),
        binaries::find("lb").unwrap().display(),
    );
    let program = lab.run_directory().join("container");
    fs::write(&program, script).unwrap();
    fs::set_permissions(&program, fs::Permissions::from_mode(0o755)).unwrap();
    program
}

#[test]
fn pods_reach_the_leader_through_the_daemonset() {
    privileged!(LocalClients);
    // The manifest balances the root cgroup. Use a separate cgroup, so that `lb` does not affect
    // other processes on this host.
    let cgroup = Cgroup::enter().unwrap();
    let spec = Spec::for_test(2).agent_as_root("the DaemonSet has its own user and capabilities");
    let lab = Lab::new(&spec).unwrap();
    let roles = [ReportedRole::leader(1), ReportedRole::replica(1)];
    let nodes = (1..).zip(roles);
    let nodes = nodes.map(|(id, role)| {
        FakeNode::start(lab.node(id), id as u64, address::node(id), role).unwrap()
    });
    let nodes: Vec<FakeNode> = nodes.collect();

    let mut toml = CONFIGURATION.to_owned();
    for (in_cluster, in_lab) in [
        (
            "cgroup = \"/\"",
            &*format!("cgroup = \"{}\"", cgroup.path()),
        ),
        (
            r#"kubernetes = { service = "db", namespace = "default", port = 5432 }"#,
            r#"server = ["db-0:8081", "db-1:8081"]"#,
        ),
        ("port = 8008", "port = 10001"),
        ("\"primary\", \"master\"", "\"leader\""),
        ("\"/timeline\"", "\"/term\""),
    ] {
        assert!(toml.contains(in_cluster), "{in_cluster}");
        toml = toml.replace(in_cluster, in_lab);
    }
    let mut balancer = Balancer::with_configuration(&lab, &toml).unwrap();
    let names = (0..).zip([address::node(1), address::node(2)]);
    let names = names.map(|(pod, ip)| format!("{ip} db-{pod}\n"));
    let run_directory = lab.run_directory();
    fs::write(run_directory.join("hosts"), names.collect::<String>()).unwrap();
    fs::write(run_directory.join("resolv.conf"), "").unwrap();
    balancer.use_own_resolver_files();
    balancer.set_program(write_container_script(&lab));
    balancer.start_process().unwrap();
    let leads = |server: &'static str| move |status: &Status| status.targets("write") == [server];
    let serving = balancer.wait_for_status("db-0 leads", WAIT_TIMEOUT, leads("db-0"));
    serving.unwrap_or_else(|error| panic!("{error:#}\n{}", balancer.output()));

    // A pod has its own network namespace.
    let pod = lab.client();
    assert_eq!(pod.enter(|| request_node_id(WRITE)), Ok(1));
    let mut idle = pod.enter(|| Connection::open(WRITE, WAIT_TIMEOUT)).unwrap();
    nodes[0].set_role(ReportedRole::replica(2));
    nodes[1].set_role(ReportedRole::leader(2));
    let error = idle.receive().unwrap_err().kind();
    let reset = [ErrorKind::ConnectionAborted, ErrorKind::ConnectionReset];
    assert!(reset.contains(&error), "{error:?}");
    let serving = balancer.wait_for_status("db-1 leads", WAIT_TIMEOUT, leads("db-1"));
    serving.unwrap();
    assert_eq!(pod.enter(|| request_node_id(WRITE)), Ok(2));
}

#[test]
fn the_configurations_are_valid() {
    let lb = binaries::find("lb").unwrap();
    for file in ["node/lb.toml", "apiserver/lb.toml"] {
        let mut check = Command::new(&lb);
        check
            .args(["check", "--offline", "-f"])
            .arg(Path::new(MANIFESTS).join(file));
        let output = check.output().unwrap();
        assert!(output.status.success(), "{output:?}");
    }
}

mod tools {
    use super::*;

    #[test]
    fn manifests_fit_the_published_schemas() {
        if !has_requirements(&[&format!("{VALIDATOR}/kubernetes_validate/__main__.py")]) {
            return;
        }
        let files = [
            "postgresql.yaml",
            "node/daemonset.yaml",
            "apiserver/static-pod.yaml",
        ];
        let mut validator = Command::new("python3");
        validator
            .env("PYTHONPATH", VALIDATOR)
            .current_dir(MANIFESTS);
        validator.args(["-m", "kubernetes_validate", "--strict"]);
        let output = validator.args(files).output().unwrap();
        let text = String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned();
        assert!(output.status.success(), "{text}");
        for file in files {
            assert!(text.contains(&format!("{file} passed")), "{text}");
        }
    }
}
