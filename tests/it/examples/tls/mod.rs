//! `lb run URL` and `lb init` with production settings: TLS with client certificates, a certificate for
//! each host name, and passwords. `lb` starts before the servers, and only knows the name of one.

use std::fs;
use std::process::Command;
use std::time::Duration;

use anyhow::{Result, ensure};
use lb_tests::balancer::Balancer;
use lb_tests::lab::{Lab, Namespace, Spec};
use lb_tests::{binaries, privilege, privileged};

use super::Dialect as _;
use super::failover::{READ, WRITE};
use super::patroni::Patroni;
use super::servers::{directory_of, target_nodes};
use super::systems::retry;

const TIMEOUT: Duration = Duration::from_secs(180);

#[test]
pub fn one_name_of_patroni_is_enough() {
    check(include_str!("patroni.sh"), Patroni::REQUIREMENTS);
}

#[test]
fn one_name_of_etcd_is_enough() {
    check(include_str!("etcd.sh"), &["etcd", "etcdctl"]);
}

#[test]
pub fn one_name_of_redis_is_enough() {
    check(
        include_str!("redis.sh"),
        &["redis-server", "redis-sentinel"],
    );
}

/// `system` is a script with the variables `url` and `login`, and the functions `serve ID`, `is_ready`
/// and `write`.
fn check(system: &str, requirements: &[&str]) {
    privileged!();
    if !privilege::has_requirements(&[requirements, &["openssl"]].concat()) {
        return;
    }
    let lab = Lab::new(&Spec::for_test(3).without_peer_program()).unwrap();
    let shell = |line: &str| {
        let script = [include_str!("common.sh"), system, line].concat();
        let mut command = Command::new("unshare");
        command
            .args(["--mount", "sh", "-euc", &script])
            .current_dir(lab.data_directory());
        command
            .env("PATH", binaries::search_path().unwrap())
            .env("EXAMPLES", directory_of(""));
        command
            .env("RUN_DIR", lab.run_directory().join("url"))
            .env("BPFFS", lab.bpffs().join("url"));
        command
    };
    let run = |host: &Namespace, line: &str| -> Result<String> {
        let mut command = shell(line);
        let output = host.enter(|| command.output())?;
        ensure!(output.status.success(), "{line}: {output:?}");
        Ok(String::from_utf8(output.stdout)?)
    };
    run(lab.client(), "create_certificates").unwrap();
    // `Balancer` would pass a file to `lb run`, so it only reads the status.
    let mut balancer = Balancer::on_host(&lab, lab.balancer(), "url", "").unwrap();
    let log = balancer.log().to_owned();
    let start = || lab.balancer().spawn(shell("run_lb"), &log).unwrap();
    let mut agent = start();
    balancer
        .wait_for_status("the agent", TIMEOUT, |_| true)
        .unwrap();
    let nodes = [1, 2, 3].map(|id| {
        let log = lab.run_directory().join(format!("n{id}.log"));
        lab.node(id)
            .spawn_server(shell(&format!("serve {id}")), &log)
            .unwrap()
    });
    let fail = |error: anyhow::Error| -> ! {
        let logs = nodes.each_ref().map(|node| node.last_lines(15)).join("\n");
        panic!("{error:#}\n{}\n{logs}", fs::read_to_string(&log).unwrap())
    };
    let mut expect_writes = |running: &[usize]| {
        let status = balancer.wait_for_status("all running nodes", TIMEOUT, |status| {
            let mut used = [WRITE, READ]
                .map(|service| target_nodes(status, service))
                .concat();
            used.sort_unstable();
            used == running && status.pools[0].leader.is_some() && status.targets(WRITE).len() == 1
        });
        status.unwrap_or_else(|error| fail(error));
        retry(TIMEOUT, || run(lab.client(), "write")).unwrap_or_else(|error| fail(error));
    };
    retry(TIMEOUT, || run(lab.client(), "is_ready")).unwrap_or_else(|error| fail(error));
    expect_writes(&[1, 2, 3]);
    let init = retry(TIMEOUT, || {
        let file = run(lab.balancer(), "lb init n1.db.test $tls $login")?;
        ensure!(
            (1..=3).all(|id| file.contains(&format!("n{id}.db.test"))),
            "{file}"
        );
        Ok(())
    });
    init.unwrap_or_else(|error| fail(error));

    // The second start examines the cluster, and the third one cannot.
    assert!(agent.terminate(TIMEOUT).unwrap().success());
    agent = start();
    expect_writes(&[1, 2, 3]);
    lab.node(1).kill_all().unwrap();
    expect_writes(&[2, 3]);
    assert!(agent.terminate(TIMEOUT).unwrap().success());
    agent = start();
    expect_writes(&[2, 3]);
    assert!(agent.terminate(TIMEOUT).unwrap().success());
}
