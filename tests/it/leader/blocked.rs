//! Clients that wait for a response of a failed leader. They send no packets that the balancer
//! could answer with a RST, so the balancer must send the RST on its own initiative.

use std::io::ErrorKind;
use std::thread;
use std::time::{Duration, Instant};

use lb_tests::balancer::{DataPath, WRITE_SERVICE};
use lb_tests::deployment::Deployment;
use lb_tests::fake::ReportedRole;
use lb_tests::http::Connection;
use lb_tests::lab::{Spec, address, firewall};
use lb_tests::traffic::Failure;
use lb_tests::traffic::connections::request_node_id;
use lb_tests::wait::wait_until;
use serde_json::{Value, json};

use super::trial::name;
use crate::fixture::{Site, WAIT_TIMEOUT, ip, test_each_data_path};

/// Pause after a refused connection.
const RETRY_PAUSE: Duration = Duration::from_millis(50);

test_each_data_path!(
    idle_clients_of_a_stopped_leader_are_reset,
    a_retransmitted_syn_reaches_the_new_leader,
    a_connection_that_loses_its_server_during_the_handshake_is_counted_as_refused,
    idle_clients_of_an_unreachable_leader_are_reset,
);

fn idle_clients_of_a_stopped_leader_are_reset(path: DataPath) {
    let mut deployment = Deployment::start_on(path, &Spec::for_test(3).steady_cluster()).unwrap();
    let blocked = Blocked::connect(&deployment);
    let old_leader = blocked.leader;
    // From now on, the node's kernel acknowledges packets, but there is no response.
    blocked.check(&mut deployment, |deployment| {
        deployment.cluster.suspend(old_leader).unwrap()
    });
    deployment.cluster.resume(old_leader).unwrap();
    deployment.cluster.wait_until_settled(WAIT_TIMEOUT).unwrap();
    deployment.shut_down().unwrap();
}

fn a_retransmitted_syn_reaches_the_new_leader(path: DataPath) {
    let deployment = Deployment::start_on(path, &Spec::for_test(3).steady_cluster()).unwrap();
    let old_leader = deployment.cluster.wait_until_settled(WAIT_TIMEOUT).unwrap();
    let [all_before, leaderless_before] = refusals(&deployment);
    ip(
        deployment.lab.switch(),
        &format!("link set {} down", name(old_leader)),
    );
    let connecting = deployment.lab.client().background(move || {
        let start = Instant::now();
        let mut refused = 0;
        // The kernel retransmits the SYN after one second, and again after two more. If the
        // election takes longer than that, there is no leader, and the client is refused and tries
        // again.
        let outcome = loop {
            let outcome = Connection::open(address::WRITE, WAIT_TIMEOUT)
                .and_then(|mut connection| connection.request("GET", "/whoami", None));
            match outcome.map_err(Failure::from) {
                Err(failure) if failure == path.rejection() && start.elapsed() < WAIT_TIMEOUT => {
                    refused += 1;
                    thread::sleep(RETRY_PAUSE);
                }
                other => break other,
            }
        };
        let node = outcome.map(|answer| answer.json()["node"].clone());
        (start.elapsed(), refused, node)
    });
    let new_leader = deployment
        .cluster
        .wait_for_leader(Some(old_leader), WAIT_TIMEOUT)
        .unwrap();
    let (took, refused, outcome) = connecting.join().unwrap();
    println!("{outcome:?} after {took:?} and {refused} refused connections");
    assert_eq!(outcome.unwrap(), new_leader);
    // No connection may be refused for any reason other than a missing leader.
    let expected = [all_before + refused, leaderless_before + refused];
    let are_counted = wait_until(WAIT_TIMEOUT, || refusals(&deployment) == expected);
    assert!(
        are_counted,
        "{:?} instead of {expected:?}",
        refusals(&deployment)
    );
    ip(
        deployment.lab.switch(),
        &format!("link set {} up", name(old_leader)),
    );
    deployment.cluster.wait_until_settled(WAIT_TIMEOUT).unwrap();
    deployment.shut_down().unwrap();
}

/// Returns the number of refused connections to the write service, and how many of them were
/// refused because it had no target.
fn refusals(deployment: &Deployment) -> [u64; 2] {
    let stats: Value = deployment.balancer.query("stats").unwrap();
    let mut services = stats["services"].as_array().unwrap().iter();
    let service = services
        .find(|service| service["service"] == WRITE_SERVICE)
        .unwrap();
    [&service["refused"], &service["refusals"]["no_target"]].map(|count| count.as_u64().unwrap())
}

fn a_connection_that_loses_its_server_during_the_handshake_is_counted_as_refused(path: DataPath) {
    let site = Site::on(path).start();
    firewall::drop_retransmitted_syns(site.client()).unwrap();
    ip(site.lab.switch(), "link set n1 down");
    let client = site.client().background(|| request_node_id(address::WRITE));
    site.wait_for_packets("opened", 1);
    site.set_role(2, ReportedRole::replica(2));
    site.set_role(3, ReportedRole::replica(2));
    assert_eq!(client.join().unwrap(), Err(path.rejection()));
    site.wait_for_stats("the refusal", |stats| {
        stats.service(WRITE_SERVICE).refused == 1
    });
}

fn idle_clients_of_an_unreachable_leader_are_reset(path: DataPath) {
    let mut deployment = Deployment::start_on(path, &Spec::for_test(3).steady_cluster()).unwrap();
    let blocked = Blocked::connect(&deployment);
    let port = name(blocked.leader);
    // Not even the node's kernel answers.
    blocked.check(&mut deployment, |deployment| {
        ip(deployment.lab.switch(), &format!("link set {port} down"));
    });
    ip(deployment.lab.switch(), &format!("link set {port} up"));
    deployment.cluster.wait_until_settled(WAIT_TIMEOUT).unwrap();
    deployment.shut_down().unwrap();
}

/// Connections to the write service that were answered by the leader.
struct Blocked {
    leader: usize,
    /// Sends nothing after the leader has failed.
    idle: Connection,
    /// Sends half of a request after the leader has failed.
    half_sent: Connection,
    /// Sends a complete request after the leader has failed.
    waiting: Connection,
}

impl Blocked {
    fn connect(deployment: &Deployment) -> Self {
        let leader = deployment.cluster.wait_until_settled(WAIT_TIMEOUT).unwrap();
        let connect = || {
            let mut connection = Connection::open(address::WRITE, WAIT_TIMEOUT).unwrap();
            let answer = connection.request("GET", "/whoami", None).unwrap();
            assert_eq!(answer.json()["node"], leader, "the leader has changed");
            connection
        };
        let [idle, half_sent, waiting] = deployment
            .lab
            .client()
            .enter(|| [(); 3].map(|()| connect()));
        Self {
            leader,
            idle,
            half_sent,
            waiting,
        }
    }

    /// Makes the leader fail. All three connections must be reset, after `lb` has removed the
    /// leader.
    fn check(self, deployment: &mut Deployment, inject_fault: impl FnOnce(&mut Deployment)) {
        let Self {
            leader,
            idle,
            mut half_sent,
            mut waiting,
        } = self;
        inject_fault(deployment);
        half_sent
            .send_bytes(b"POST /kv HTTP/1.1\r\nhost: lab\r\ncontent-le")
            .unwrap();
        let body = json!({ "key": "blocked", "value": "for ever" });
        waiting.send("POST", "/kv", Some(&body)).unwrap();
        for (client, mut connection) in [
            ("idle", idle),
            ("half-sent", half_sent),
            ("unanswered", waiting),
        ] {
            let error = connection.receive().unwrap_err().kind();
            assert_eq!(error, ErrorKind::ConnectionReset, "the {client} connection");
        }
        let status = deployment.balancer.status().unwrap();
        assert_ne!(status.targets(WRITE_SERVICE), [name(leader)]);
    }
}
