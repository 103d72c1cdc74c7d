//! The example `grpc`: the commands of its README, and its client through a crash of the leader.

use std::collections::BTreeSet;
use std::fs;
use std::net::TcpStream;
use std::process::Command;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use lb_tests::balancer::Balancer;
use lb_tests::lab::{Lab, Spec, address};
use lb_tests::{binaries, privilege, privileged};

use super::own_service::shorten_log_of_pysyncobj;
use super::servers::{NodeFailure, Servers, directory_of};
use super::systems::retry;

const ELECTION_TIMEOUT: Duration = Duration::from_secs(60);
/// The number of calls that show which nodes are in use.
const LAST_CALLS: usize = 6;
const REQUIREMENTS: [&str; 2] = [
    "/usr/lib/python3/dist-packages/grpc/__init__.py",
    "/usr/lib/python3/dist-packages/pysyncobj/__init__.py",
];

/// Returns the file that the README's `lb init` and `echo` write.
fn write_file(lab: &Lab) -> Result<String> {
    let readme = fs::read_to_string(directory_of("grpc").join("README.md"))?;
    let between = |start, end| Some(readme.split_once(start)?.1.split_once(end)?.0);
    let arguments = between("\nlb init ", " > lb.toml").context("no lb init")?;
    let mut init = Command::new(binaries::find("lb")?);
    init.arg("init").args(arguments.split(' '));
    let output = lab.balancer().output(&mut init)?;
    ensure!(output.status.success(), "{output:?}");
    let reads = between("\necho '", "' >> lb.toml").context("no echo")?;
    Ok(String::from_utf8(output.stdout)? + reads)
}

/// Returns the node and the value of each call of a method, or `None` for a call that has failed.
fn answers(output: &str, method: &str) -> Vec<Option<(usize, u64)>> {
    let parse = |answer: &str| {
        let (node, value) = answer.trim().split_once(' ')?;
        let node = (1..=3).find(|&id| address::node(id).to_string() == node)?;
        Some((node, value.parse().ok()?))
    };
    // The client may be writing the last line.
    let lines = output.split_inclusive('\n').filter(|it| it.ends_with('\n'));
    let calls = lines.filter_map(|line| line.strip_prefix(method));
    calls.map(parse).collect()
}

/// Returns the nodes that have answered the last calls of a method.
fn last_nodes(output: &str, method: &str) -> BTreeSet<usize> {
    let answers = answers(output, method).into_iter().rev().take(LAST_CALLS);
    answers.flatten().map(|(node, _)| node).collect()
}

#[test]
fn one_channel_spreads_its_reads_and_follows_the_leader() {
    privileged!();
    if !privilege::has_requirements(&REQUIREMENTS) {
        return;
    }
    let lab = Lab::new(&Spec::for_test(3)).unwrap();
    let mut servers = Servers::start_after(&lab, "grpc", shorten_log_of_pysyncobj).unwrap();
    let file = retry(ELECTION_TIMEOUT, || write_file(&lab));
    let file = file.unwrap_or_else(|error| panic!("{error:#}\n{}", servers.logs()));
    let mut balancer = Balancer::with_configuration(&lab, &file).unwrap();
    balancer.start_process().unwrap();
    let port = (address::BALANCER, 8080);
    let connect = || Ok(lab.nat_client().enter(|| TcpStream::connect(port))?);
    retry(ELECTION_TIMEOUT, connect).unwrap();

    let mut client = Command::new("/usr/bin/python3");
    client.arg(servers.directory().join("client.py"));
    client.arg(format!("{}:8080", address::BALANCER));
    // grpcio would use a proxy of the host, which the lab cannot reach.
    client.env("no_grpc_proxy", address::BALANCER.to_string());
    let log = lab.run_directory().join("client.log");
    let client = lab.nat_client().spawn(client, &log).unwrap();
    // Waits until one of the `nodes` gets the writes, and all others get the reads.
    let expect_leader = |nodes: &BTreeSet<usize>| {
        let uses_nodes = || {
            let output = client.output();
            ensure!(answers(&output, "Add").len() >= LAST_CALLS, "{output}");
            let writers = last_nodes(&output, "Add");
            ensure!(writers.len() == 1 && writers.is_subset(nodes), "{output}");
            ensure!(last_nodes(&output, "Get") == nodes - &writers, "{output}");
            writers.first().copied().context("no leader")
        };
        retry(ELECTION_TIMEOUT, uses_nodes)
            .unwrap_or_else(|error| panic!("{error:#}\n{file}\n{}", balancer.output()))
    };

    let mut nodes = BTreeSet::from([1, 2, 3]);
    let first = expect_leader(&nodes);
    servers.fail_node(&lab, first, NodeFailure::Kill).unwrap();
    nodes.remove(&first);
    expect_leader(&nodes);
    // The node has lost its data, and gets the position with a snapshot.
    servers.start_node(&lab, first).unwrap();
    nodes.insert(first);
    expect_leader(&nodes);

    let output = client.output();
    let lines = output.split_inclusive('\n').filter(|it| it.ends_with('\n'));
    let mut written = 0;
    for line in lines {
        if let [Some((_, value))] = answers(line, "Add")[..] {
            written = value;
        } else if let [Some((_, value))] = answers(line, "Get")[..] {
            assert!(value >= written, "a stale read: {line}{output}");
        }
    }
    assert!(!answers(&output, "Get").contains(&None), "{output}");
    // Only the write that was running in the crash can fail, and no write is applied twice.
    let writes = answers(&output, "Add");
    let acknowledged = writes.iter().flatten().count();
    assert!(writes.len() - acknowledged <= 1, "{output}");
    let (_, value) = writes.iter().flatten().next_back().unwrap();
    let possible = acknowledged as u64..=writes.len() as u64;
    assert!(possible.contains(value), "{output}");
    assert!(balancer.terminate().unwrap().success());
}
