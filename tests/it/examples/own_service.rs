//! Raft programs that know nothing of `lb`. Each one gets its file from the `lb init` in its README.

use std::collections::BTreeSet;
use std::fs;
use std::net::SocketAddr;
use std::path::Path;
use std::process::Command;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use lb_tests::balancer::Balancer;
use lb_tests::http::{self, Connection};
use lb_tests::lab::{Lab, Spec, address};
use lb_tests::{binaries, privilege, privileged};
use serde_json::Value as Json;

use super::servers::{NodeFailure, Servers, directory_of};
use super::systems::retry;

const REQUEST_TIMEOUT: Duration = Duration::from_secs(3);
const ELECTION_TIMEOUT: Duration = Duration::from_secs(120);

struct Program {
    example: &'static str,
    requirements: &'static [&'static str],
    build: fn(&Path) -> Result<()>,
    /// Sends a request that only succeeds on the leader, and returns a text with that node's address.
    ask_leader: fn(SocketAddr) -> Result<String>,
    read_path: &'static str,
    /// Returns true if this node has sent the answer to a read.
    is_from: fn(&Json, usize) -> bool,
    /// True for a counter whose README has `--fresh-reads`.
    has_fresh_reads: bool,
}

impl Program {
    fn expect_failovers(&self) {
        privileged!();
        if !privilege::has_requirements(self.requirements) {
            return;
        }
        let lab = Lab::new(&Spec::for_test(3)).unwrap();
        let mut servers = Servers::start_after(&lab, self.example, self.build).unwrap();
        let file = retry(ELECTION_TIMEOUT, || self.init(&lab));
        let file = file.unwrap_or_else(|error| panic!("{error:#}\n{}", servers.logs()));
        let mut balancer = Balancer::with_configuration(&lab, &file).unwrap();
        balancer.start_process().unwrap();
        // Waits until the writes reach one of the `nodes`, and the reads all the others.
        let expect_leader = |lost: Option<usize>| {
            let nodes = BTreeSet::from_iter((1..=3).filter(|&node| Some(node) != lost));
            let uses_nodes = || {
                let (leader, mut readers) = lab.nat_client().enter(|| self.use_both_services())?;
                let is_spread = readers.insert(leader) && readers == nodes;
                ensure!(is_spread, "n{leader} leads, and {readers:?} are in use");
                Ok(leader)
            };
            let leader = retry(ELECTION_TIMEOUT, uses_nodes).and_then(|leader| {
                if self.has_fresh_reads {
                    let followers = &nodes - &[leader].into();
                    lab.nat_client().enter(|| expect_fresh_reads(&followers))?;
                }
                Ok(leader)
            });
            leader.unwrap_or_else(|error| panic!("{error:#}\n{file}\n{}", balancer.output()))
        };

        let first = expect_leader(None);
        lab.isolate(first).unwrap();
        expect_leader(Some(first));
        lab.end_isolation(first).unwrap();

        let second = expect_leader(None);
        servers.fail_node(&lab, second, NodeFailure::Kill).unwrap();
        expect_leader(Some(second));
        if self.has_fresh_reads {
            // The node has lost its data, and gets the position with a snapshot.
            servers.start_node(&lab, second).unwrap();
            expect_leader(None);
        }
        assert!(balancer.terminate().unwrap().success());
    }

    /// Runs the README's `lb init`, which must write the table `role` that the README shows.
    fn init(&self, lab: &Lab) -> Result<String> {
        let readme = fs::read_to_string(directory_of(self.example).join("README.md"))?;
        let line = readme
            .lines()
            .find_map(|line| line.strip_prefix("lb init "));
        let words = line.context("no lb init")?.split(' ');
        let mut command = Command::new(binaries::find("lb")?);
        command
            .arg("init")
            .args(words.take_while(|word| *word != ">"));
        let output = lab.balancer().enter(|| command.output())?;
        ensure!(
            output.status.success(),
            "{}",
            String::from_utf8_lossy(&output.stderr)
        );
        let file = String::from_utf8(output.stdout)?;
        let role = readme
            .split("```")
            .find_map(|block| block.strip_prefix("toml"));
        ensure!(file.contains(role.context("no table")?), "{file}");
        Ok(file)
    }

    /// Returns the node behind the write service, and those behind the read service.
    fn use_both_services(&self) -> Result<(usize, BTreeSet<usize>)> {
        let mut leader = String::new();
        // A balancer that ignores the roles would reach a follower.
        for _ in 0..6 {
            leader = (self.ask_leader)((address::BALANCER, 5000).into())?;
        }
        let leader = (1..=3).find(|&id| names(&leader, id)).context("no node")?;
        let mut readers = BTreeSet::new();
        for _ in 0..20 {
            let read = http::get((address::BALANCER, 5001), self.read_path, REQUEST_TIMEOUT)?;
            ensure!(read.status == 200);
            readers.extend((1..=3).find(|&id| (self.is_from)(&read.json(), id)));
        }
        Ok((leader, readers))
    }
}

fn names(text: &impl ToString, node: usize) -> bool {
    text.to_string().contains(&address::node(node).to_string())
}

fn is_from_counter(answer: &Json, node: usize) -> bool {
    names(&answer["node"], node)
}

fn increment(service: SocketAddr) -> Result<String> {
    let answer = Connection::open(service, REQUEST_TIMEOUT)?.request("POST", "/counter", None)?;
    ensure!(answer.status == 200);
    Ok(answer.json()["node"].to_string())
}

/// Checks at the port of `--http` that each of the `followers` gets a read after a write.
///
/// # Panics
/// A read misses a write.
fn expect_fresh_reads(followers: &BTreeSet<usize>) -> Result<()> {
    let request = |method| -> Result<Json> {
        let mut connection = Connection::open((address::BALANCER, 8080), REQUEST_TIMEOUT)?;
        let answer = connection.request(method, "/counter", None)?;
        ensure!(answer.status == 200, "{answer:?}");
        Ok(answer.json())
    };
    let read_after = |write: &Json| -> Result<Option<usize>> {
        let read = request("GET")?;
        let is_fresh = read["value"].as_u64() >= write["value"].as_u64();
        assert!(is_fresh, "{read} after {write}");
        Ok((1..=3).find(|&id| is_from_counter(&read, id)))
    };
    let mut write = Json::Null;
    for _ in 0..20 {
        write = retry(ELECTION_TIMEOUT, || request("POST"))?;
        retry(ELECTION_TIMEOUT, || read_after(&write))?;
    }
    let mut readers = BTreeSet::new();
    retry(ELECTION_TIMEOUT, || {
        readers.extend(read_after(&write)?);
        ensure!(readers.is_superset(followers), "only {readers:?} get reads");
        Ok(())
    })
}

/// Replaces a text in a file of the example's copy.
fn replace_in(file: &Path, old: &str, new: &str) -> Result<()> {
    let text = fs::read_to_string(file)?;
    ensure!(text.contains(old), "{} lacks {old}", file.display());
    Ok(fs::write(file, text.replace(old, new))?)
}

/// Makes a counter on PySyncObj take a snapshot after a few writes.
pub(super) fn shorten_log_of_pysyncobj(directory: &Path) -> Result<()> {
    let settings = "SyncObjConf(logCompactionMinEntries=5, ";
    replace_in(&directory.join("counter.py"), "SyncObjConf(", settings)
}

#[test]
fn pysyncobj_is_followed_through_a_partition_and_a_crash() {
    let program = Program {
        example: "pysyncobj",
        requirements: &["/usr/lib/python3/dist-packages/pysyncobj/__init__.py"],
        build: shorten_log_of_pysyncobj,
        ask_leader: increment,
        read_path: "/counter",
        is_from: is_from_counter,
        has_fresh_reads: true,
    };
    program.expect_failovers();
}

mod raft_programs {
    use std::os::unix::fs::symlink;

    use serde_json::json;

    use super::*;

    const EZRAFT_PROGRAMS: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../target/ezraft/bin");
    const KVSTORE: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../target/ezraft/bin/kvstore");

    fn build_counter(directory: &Path) -> Result<()> {
        let snapshots = "config.SnapshotThreshold, config.TrailingLogs = 5, 1
            config.SnapshotInterval = 20 * time.Millisecond
            var members";
        replace_in(&directory.join("counter.go"), "var members", snapshots)?;
        for arguments in [["test", "."], ["build", "counter.go"]] {
            let mut go = Command::new("go");
            go.args(arguments).current_dir(directory);
            go.envs([("GO111MODULE", "off"), ("GOPATH", "/usr/share/gocode")]);
            let output = go.env("GOCACHE", directory.join("cache")).output()?;
            ensure!(output.status.success(), "{output:?}");
        }
        Ok(())
    }

    #[test]
    fn hashicorp_raft_is_followed_through_a_partition_and_a_crash() {
        let program = Program {
            example: "hashicorp-raft",
            requirements: &[
                "go",
                "/usr/share/gocode/src/github.com/hashicorp/raft/api.go",
            ],
            build: build_counter,
            ask_leader: increment,
            read_path: "/counter",
            is_from: is_from_counter,
            has_fresh_reads: true,
        };
        program.expect_failovers();
    }

    /// Followers forward other requests, so only this page shows which master has answered.
    fn ask_master(service: SocketAddr) -> Result<String> {
        let status = http::get(service, "/cluster/status", REQUEST_TIMEOUT)?.json();
        ensure!(status["IsLeader"] == true);
        Ok(status["Leader"].to_string())
    }

    #[test]
    fn seaweedfs_is_followed_through_a_partition_and_a_crash() {
        let program = Program {
            example: "seaweedfs",
            requirements: &["weed"],
            build: |_| Ok(()),
            ask_leader: ask_master,
            read_path: "/cluster/status",
            is_from: |status, node| !names(&status["Peers"], node),
            has_fresh_reads: false,
        };
        program.expect_failovers();
    }

    /// Returns the address of the node that has sent these metrics of openraft.
    fn sender_of(metrics: &Json) -> &Json {
        &metrics["membership_config"]["membership"]["nodes"][metrics["id"].to_string()]
    }

    /// Followers forward a write, so only the metrics show which node has got it.
    fn write_to_store(service: SocketAddr) -> Result<String> {
        let mut connection = Connection::open(service, REQUEST_TIMEOUT)?;
        let write = json!({ "Set": { "key": "a", "value": "1" } });
        ensure!(
            connection
                .request("POST", "/api/write", Some(&write))?
                .status
                == 200
        );
        let metrics = connection.request("GET", "/api/metrics", None)?.json();
        ensure!(metrics["state"] == "Leader");
        Ok(sender_of(&metrics).to_string())
    }

    #[test]
    fn openraft_is_followed_through_a_partition_and_a_crash() {
        let program = Program {
            example: "ezraft",
            requirements: &[KVSTORE],
            build: |directory| Ok(symlink(EZRAFT_PROGRAMS, directory.join("bin"))?),
            ask_leader: write_to_store,
            read_path: "/api/metrics",
            is_from: |metrics, node| names(sender_of(metrics), node),
            has_fresh_reads: false,
        };
        program.expect_failovers();
    }
}
