//! `cgroup = "/"` in a container that does not have the cgroups of its host.

use std::fs::{self, Permissions};
use std::os::unix::fs::PermissionsExt as _;

use lb_tests::balancer::Balancer;
use lb_tests::fake::{FakeNode, ReportedRole};
use lb_tests::lab::{Cgroup, Lab, Spec, address};
use lb_tests::{binaries, privileged};

use crate::fixture::WAIT_TIMEOUT;

#[test]
fn an_agent_that_only_steers_its_own_container_is_not_ready() {
    privileged!(LocalClients);
    let _cgroup = Cgroup::enter().unwrap();
    let lab = Lab::new(&Spec::for_test(1).agent_as_root("unshare needs CAP_SYS_ADMIN")).unwrap();
    let server = address::node(1);
    let _node = FakeNode::start(lab.node(1), 1, server, ReportedRole::leader(1)).unwrap();
    // If any other cgroup were mounted, the agent could attach to the root of this host.
    let script = format!(
        "#!/bin/sh\n\
         exec unshare --mount --cgroup sh -ec '\n\
         umount --all --lazy --types cgroup2; mount -t cgroup2 none /sys/fs/cgroup\n\
         test $(grep -c \" - cgroup2 \" /proc/self/mountinfo) = 1\n\
         exec {} \"$@\"' lb \"$@\"\n",
        binaries::find("lb").unwrap().display(),
    );
    let program = lab.run_directory().join("container");
    fs::write(&program, script).unwrap();
    fs::set_permissions(&program, Permissions::from_mode(0o755)).unwrap();
    let toml = format!(
        "cgroup = \"/\"\n[pool.p]\nserver = \"{server}:8081\"\n\
         [service.s]\nlisten = \"192.0.2.10:80\"\npool = \"p\"\nroute = \"any\""
    );
    let mut balancer = Balancer::with_configuration(&lab, &toml).unwrap();
    balancer.set_program(program);
    balancer.start_process().unwrap();
    let serving = balancer.wait_for_status("a target", WAIT_TIMEOUT, |status| {
        !status.targets("s").is_empty()
    });
    serving.unwrap();
    let error = balancer.lb(&["ready"]).unwrap_err().to_string();
    assert!(
        error.contains("Only programs in the container of lb can connect"),
        "{error}"
    );
    assert!(
        balancer
            .lb(&["status"])
            .unwrap()
            .contains("for example at /host/cgroup")
    );
}
