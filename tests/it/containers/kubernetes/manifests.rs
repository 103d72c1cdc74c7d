//! The manifests in `deploy/kubernetes`, and those of the last release.

use lb_tests::containers::has_programs;
use lb_tests::lab::address::BALANCER;
use lb_tests::privileged;

use super::agents::Agents;
use super::node::{API_ADDRESS, Node};
use super::patroni::{self, Patroni};
use crate::packaging::released::FIRST;

const APPLY: &str = "kubectl apply -k deploy/kubernetes/node";
/// The copy of the manifests that the test edits.
const CONFIGURATION: &str = "/tmp/deploy/kubernetes/node/lb.toml";

#[test]
fn the_daemonset_and_the_static_pod_work_as_in_the_manual() {
    privileged!();
    if !has_programs() {
        return;
    }
    let node = Node::start(patroni::build_image);
    let clean = node.kernel_state();
    run_the_daemonset(&node);
    assert_eq!(node.kernel_state(), clean);

    node.scenario("the static pod");
    node.run_from_manual("mkdir -p /etc/lb && cp deploy/kubernetes/apiserver/lb.toml /etc/lb/");
    // Only one API server exists.
    node.run(&format!(
        "sed -i '/\"n[23]\"/d; s/10.0.0.11/{BALANCER}/' /etc/lb/lb.toml"
    ));
    node.run_from_manual(
        "cp deploy/kubernetes/apiserver/static-pod.yaml /etc/kubernetes/manifests/lb.yaml",
    );
    node.wait_for(&format!(
        "kubectl get nodes --request-timeout 3s --server https://{API_ADDRESS}:6443"
    ));
    node.stop();
}

fn run_the_daemonset(node: &Node) {
    node.scenario("the manifests of the first release");
    let mut db = Patroni::start(node);
    let version = env!("CARGO_PKG_VERSION");
    node.run(&format!(
        "git -c safe.directory=/repo archive {FIRST} deploy/kubernetes/node | tar -x -C /tmp
         cd /tmp && sed -i 's/image: .*/image: lb:{version}/' deploy/kubernetes/node/*.yaml
         {APPLY}"
    ));
    let mut agents = Agents::ready(node, "lb", "daemonset/lb");
    let writer = db.writer("db-write");

    node.scenario("the update to the current manifests");
    let count = writer.count();
    node.run_from_manual(APPLY);
    agents.wait_for_new_pods();
    agents.wait_for_servers(&db.pods);
    writer.wait_for_writes_to(&db.leader);
    assert_eq!(writer.failures_since(count), [""; 0]);
    agents.assert_metrics_reach(&writer.name);
    agents.assert_memory_request_is_enough();
    agents.assert_least_permissions();

    node.scenario("a typing error");
    node.run("cp -r deploy /tmp");
    let mut edit = |change: &str| {
        node.run(&format!(
            "sed -i '{change}' {CONFIGURATION}; cd /tmp; {APPLY}"
        ));
        agents.wait_for_new_pods();
    };
    edit(r#"s/route = "leader"/route = "leadr"/"#);
    let status = node.run_from_manual("kubectl -n lb exec ds/lb -- lb status");
    assert!(status.lines().next().unwrap().contains("leadr"), "{status}");

    node.scenario("a fourth pod becomes the leader");
    db.scale(4);
    db.switch_to("db-3");
    writer.wait_for_writes_to(&db.leader);

    node.scenario("removal");
    edit(r#"s/leadr/leader/; s/"leave"/"detach"/"#);
    node.run_from_manual(
        "kubectl -n lb rollout status ds/lb
         kubectl delete -k deploy/kubernetes/node",
    );
}
