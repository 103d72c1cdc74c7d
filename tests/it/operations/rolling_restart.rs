//! The manual's recipe that restarts a whole cluster without a failed request.

use std::process::Command;

use lb_tests::balancer::Balancer;
use lb_tests::cluster::{RaftCluster, api_address};
use lb_tests::http::Connection;
use lb_tests::lab::{Lab, Spec, address};
use lb_tests::traffic::sampling::Sampler;
use lb_tests::traffic::writes::{Plan, WriteStream};
use lb_tests::{binaries, privileged};

use crate::fixture::WAIT_TIMEOUT;

const PAGE: &str = include_str!("../../../docs/guides/changes.md");
const HTTP_PORT: u16 = 8080;

#[test]
fn the_recipe_restarts_a_cluster_without_a_failed_request() {
    privileged!();
    let lab = Lab::new(&Spec::for_test(3).steady_cluster()).unwrap();
    let mut cluster = RaftCluster::start(&lab).unwrap();
    let leader = cluster.wait_until_settled(WAIT_TIMEOUT).unwrap();
    let mut balancer = Balancer::with_configuration(&lab, &lb_toml()).unwrap();
    balancer.start_process().unwrap();
    wait_for_all_nodes(&mut balancer);

    let port = (address::BALANCER, HTTP_PORT);
    let plan = Plan {
        timeout: WAIT_TIMEOUT,
        duration_max: 10 * WAIT_TIMEOUT,
        ..Plan::steady("restart")
    };
    let writes = WriteStream::start(lab.client(), port, &plan);
    let reader = lab.client().enter(|| Connection::open(port, WAIT_TIMEOUT));
    let mut reader = reader.unwrap();
    let reads = Sampler::start(lab.client(), plan.pause, move || {
        let answer = reader.request("GET", "/kv/absent", None);
        answer.map(|it| it.status).map_err(|error| error.kind())
    });

    for node in [leader % 3 + 1, (leader + 1) % 3 + 1, leader] {
        assert!(writes.wait_for_more(20, WAIT_TIMEOUT));
        if node == leader {
            let address = api_address(leader).to_string();
            let pause = command_of_recipe("lb pause").replace("n1:8081", &address);
            run(&lab, &balancer, &pause);
        }
        let for_node = |start| command_of_recipe(start).replace("$1", &format!("n{node}"));
        run(&lab, &balancer, &for_node("lb drain"));
        // After SIGTERM, `raft-node` would finish its requests by itself, also without the recipe.
        cluster.kill(node).unwrap();
        cluster.start_node(node).unwrap();
        cluster.wait_until_settled(WAIT_TIMEOUT).unwrap();
        run(&lab, &balancer, &for_node("lb clear"));
    }
    wait_for_all_nodes(&mut balancer);
    assert!(writes.wait_for_more(20, WAIT_TIMEOUT));

    let (writes, reads) = (writes.stop(), reads.stop());
    let failures: Vec<_> = writes.failures().collect();
    assert!(failures.is_empty(), "{failures:?}\n{}", balancer.output());
    let failure = reads.iter().find(|read| read.value != Ok(404));
    assert!(failure.is_none(), "{failure:?}\n{}", balancer.output());
    assert_eq!(writes.lost(lab.client(), port).unwrap(), [""; 0]);
}

fn lb_toml() -> String {
    let servers = [1, 2, 3].map(|id| {
        let address = address::node(id);
        format!(r#"{{ name = "n{id}", address = "{address}" }}"#)
    });
    let servers = servers.join(", ");
    format!(
        r#"hook = "none"
[pool.kv]
system = "raft-node"
server = [{servers}]
[service]
write = {{ listen = "*:5000", pool = "kv", route = "leader" }}
read = {{ listen = "*:5001", pool = "kv", route = "replicas" }}
http = {{ listen = "*:{HTTP_PORT}", pool = "kv", mode = "http", route = "leader", reads = "replicas-first" }}
"#
    )
}

fn wait_for_all_nodes(balancer: &mut Balancer) {
    let status = balancer.wait_for_status("waiting for all nodes", WAIT_TIMEOUT, |status| {
        status.targets("write").len() == 1 && status.targets("read").len() == 2
    });
    status.unwrap();
}

/// Returns the line of the recipe that begins with `start`.
fn command_of_recipe(start: &str) -> &'static str {
    let (_, recipe) = PAGE.split_once("## Restart a whole cluster").unwrap();
    let mut lines = recipe.lines().map(|line| line.trim_matches([' ', '&']));
    lines.find(|line| line.starts_with(start)).unwrap()
}

fn run(lab: &Lab, balancer: &Balancer, command: &str) {
    let mut words = command.split(' ').skip(1);
    let mut lb = Command::new(binaries::find("lb").unwrap());
    lb.args(words.next()).arg("--socket").arg(balancer.socket());
    lb.args(words).env("no_proxy", "*");
    let output = lab.balancer().output(&mut lb).unwrap();
    assert!(output.status.success(), "{command}: {output:?}");
}
