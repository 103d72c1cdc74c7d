//! The example `examples/d-engine`, with the real crate. Everything runs on one host.

use std::collections::BTreeSet;
use std::net::Ipv4Addr;
use std::process::Command;
use std::time::Duration;

use anyhow::{Result, ensure};
use lb_tests::balancer::Balancer;
use lb_tests::http::{self, Connection};
use lb_tests::lab::{Lab, Spec};
use lb_tests::wait::wait_for;
use lb_tests::{binaries, privilege, privileged};
use serde_json::json;

use super::servers::directory_of;
use super::systems::retry;

const PROGRAMS: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../target/d-engine/debug");
const TIMEOUT: Duration = Duration::from_secs(60);

#[test]
fn a_url_follows_the_leader() {
    check_failover(&["d-engine://localhost"], (5000, 5001));
}

#[test]
fn the_file_for_haproxy_follows_the_leader() {
    check_failover(&["--haproxy-config", "haproxy.cfg"], (8080, 8080));
}

fn check_failover(arguments: &[&str], ports: (u16, u16)) {
    privileged!();
    if !privilege::has_requirements(&[&format!("{PROGRAMS}/d-engine-node")]) {
        return;
    }
    let lab = Lab::new(&Spec::for_test(1).without_peer_program()).unwrap();
    let (host, lb) = (lab.balancer(), || {
        Command::new(binaries::find("lb").unwrap())
    });
    // `Balancer` would pass a file to `lb run`, so it only provides the directories.
    let balancer = Balancer::on_host(&lab, host, "url", "").unwrap();
    let mut run = lb();
    run.current_dir(directory_of("d-engine"))
        .arg("run")
        .args(arguments);
    run.arg("--run-dir").arg(lab.run_directory().join("url"));
    run.arg("--bpffs").arg(lab.bpffs().join("url"));
    let mut agent = host.spawn(run, balancer.log()).unwrap();
    let mut nodes = ["1", "2", "3"].map(|id| {
        let mut node = Command::new("sh");
        node.arg(directory_of("d-engine/node.sh"))
            .arg(id)
            .arg(lab.data_directory().join(id));
        node.env("PATH", format!("{PROGRAMS}:/usr/bin:/bin"));
        host.spawn_server(node, &lab.run_directory().join(format!("n{id}.log")))
            .unwrap()
    });
    let written = host.enter(|| write_and_read(ports, "blue"));
    written.unwrap_or_else(|error| panic!("{error:#}\n{}\n{}", agent.output(), nodes[0].output()));

    // d-engine starts a node only while it reaches all others.
    for port in 8081..=8083 {
        host.enter(|| write_and_read((ports.0, port), "blue"))
            .unwrap();
    }

    let file = host
        .enter(|| lb().args(["init", "localhost"]).output())
        .unwrap();
    let file = String::from_utf8(file.stdout).unwrap();
    assert!(
        file.contains("\"d-engine\"") && file.contains("8083\", check_port = 10003"),
        "{file}"
    );

    let leads = |index: &u16| {
        http::get((Ipv4Addr::LOCALHOST, 10001 + index), "/primary", TIMEOUT)
            .is_ok_and(|answer| answer.status == 200)
    };
    let leader = host
        .enter(|| wait_for(TIMEOUT, || (0..3).find(leads)))
        .unwrap();
    let follower = (Ipv4Addr::LOCALHOST, 8081 + (leader + 1) % 3);
    let refusal = host
        .enter(|| {
            Connection::open(follower, TIMEOUT)?.request("POST", "/kv/refused", Some(&json!(1)))
        })
        .unwrap();
    assert_eq!(
        (refusal.status, refusal.json()),
        (503, json!({ "error": "not_leader" }))
    );
    let is_one_port = ports.0 == ports.1;
    let expect_readers = |count| {
        let readers = host.enter(|| retry(TIMEOUT, || mix_requests(ports.0, count)));
        readers.unwrap_or_else(|error| panic!("{error:#}\n{}", balancer.output()));
    };
    if is_one_port {
        expect_readers(3);
        let status = balancer.lb(&["status"]).unwrap();
        assert_eq!(status.matches(" UP ").count(), 3, "{status}");
    }

    nodes[usize::from(leader)].kill().unwrap();
    let written = host.enter(|| write_and_read(ports, "green"));
    written.unwrap_or_else(|error| panic!("{error:#}\n{}", agent.output()));
    if is_one_port {
        expect_readers(2);
    }
    assert!(agent.terminate(TIMEOUT).unwrap().success());
}

/// Writes and reads in turn on one connection. Fails unless `count` nodes have answered the reads.
fn mix_requests(port: u16, count: usize) -> Result<()> {
    let mut connection = Connection::open((Ipv4Addr::LOCALHOST, port), TIMEOUT)?;
    let mut readers = BTreeSet::new();
    for _ in 0..30 {
        let written = connection.request("POST", "/kv/other", Some(&json!(1)))?;
        let read = connection.request("GET", "/kv/color", None)?;
        let statuses = [written.status, read.status];
        ensure!(statuses == [200; 2], "statuses {statuses:?}");
        readers.insert(read.header("served-by").map(str::to_owned));
    }
    ensure!(readers.len() == count, "the reads went to {readers:?}");
    Ok(())
}

fn write_and_read((write, read): (u16, u16), color: &str) -> Result<()> {
    retry(TIMEOUT, || {
        // Followers reject writes, so a balancer that ignores the roles fails here.
        for _ in 0..20 {
            let mut connection = Connection::open((Ipv4Addr::LOCALHOST, write), TIMEOUT)?;
            let status = connection
                .request("POST", "/kv/color", Some(&json!(color)))?
                .status;
            ensure!(status == 200, "status {status}");
        }
        ensure!(http::get((Ipv4Addr::LOCALHOST, read), "/kv/color", TIMEOUT)?.json() == color);
        Ok(())
    })
}
