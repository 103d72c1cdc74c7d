//! Tests `lb handover`.

use std::sync::Mutex;

use lb_api::{PauseResponse, PeerStatus, Status};
use lb_shell::operator::admin::Query;
use serde_json::{Value, json};

use crate::agent::{Agent, answer, status};
use crate::{assert_fails, text};

const ADVICE: &str = "to switch anyway, move the VIPs without this command, for example by stopping \
                      keepalived: these clients must then connect again";

/// Returns a status with 3 connections and a connected peer balancer. The connections are
/// replicated to the peer, except those in `missing`, which has pairs of a reason and a count.
fn with_peer(missing: &[(&str, u64)]) -> Status {
    let mut peer = PeerStatus::new([10, 0, 0, 9].into());
    peer.connected = true;
    peer.updated_ms = Some(1);
    peer.connections = 3;
    peer.replicated = 3;
    for &(reason, connections) in missing {
        peer.replicated -= connections;
        peer.add_missing(reason, connections);
    }
    Status {
        peers: vec![peer],
        ..status()
    }
}

#[test]
fn a_handover_pauses_all_services_until_the_vips_have_moved() {
    let agent = Agent::start(|query| match query {
        Query::Status(reply) => drop(reply.send(Ok(with_peer(&[])))),
        Query::Resume(..) => panic!("the services must stay paused"),
        other => answer(other),
    });
    let output = agent.lb(&["handover", "--timeout", "7s"]);
    let expected =
        "3 connections continue on 10.0.0.9; new ones wait for 7s, or until the VIPs have moved\n";
    assert_eq!(text(&output.stderr), "");
    assert_eq!(text(&output.stdout), expected);
    let output = agent.lb(&["handover", "--json"]);
    let printed: Value = serde_json::from_slice(&output.stdout).unwrap();
    let expected =
        json!({ "handed_over": true, "peer": "10.0.0.9", "connections": 3, "reason": null });
    assert_eq!(printed, expected);
}

#[test]
fn a_handover_that_would_lose_connections_changes_nothing() {
    let agent = Agent::start(|query| match query {
        Query::Status(reply) => {
            let reason = "the server is in MAINT on the other balancer";
            drop(reply.send(Ok(with_peer(&[(PeerStatus::PENDING, 1), (reason, 2)]))));
        }
        Query::Pause(..) => panic!("nothing may change"),
        other => answer(other),
    });
    let reason = "2 connections would be lost: the server is in MAINT on the other balancer";
    let line = format!("lb: not handed over: {reason}; {ADVICE}");
    assert_fails(&agent.lb(&["handover"]), 1, &line);
    let output = agent.lb(&["handover", "--json"]);
    let printed: Value = serde_json::from_slice(&output.stdout).unwrap();
    let expected =
        json!({ "handed_over": false, "peer": null, "connections": null, "reason": reason });
    assert_eq!((output.status.code(), printed), (Some(1), expected));
}

#[test]
fn a_few_requests_pause_a_thousand_services_and_resume_them_after_a_failure() {
    /// The number of services in each pause and each resume.
    static REQUESTS: Mutex<Vec<usize>> = Mutex::new(Vec::new());
    let agent = Agent::start(|query| {
        let mut requests = REQUESTS.lock().unwrap();
        let (first, further, reply) = match query {
            Query::Status(reply) => {
                let mut status = with_peer(&[]);
                status.peers[0].connected = requests.is_empty();
                status.services = vec![status.services[0].clone(); 1001];
                for (index, service) in status.services.iter_mut().enumerate() {
                    service.name = format!("{index:x>63}").as_str().into();
                }
                return drop(reply.send(Ok(status)));
            }
            Query::Pause(request, reply) => (request.service, request.further_services, reply),
            Query::Resume(request, reply) => (request.service, request.further_services, reply),
            other => return answer(other),
        };
        let services = [vec![first], further].concat();
        requests.push(services.len());
        drop(reply.send(Ok(PauseResponse {
            services,
            held: Vec::new(),
            peers: Vec::new(),
        })));
    });
    let output = agent.lb(&["handover"]);
    assert!(text(&output.stderr).contains("cannot take over"));
    assert_eq!(*REQUESTS.lock().unwrap(), [500, 500, 1, 500, 500, 1]);
}

#[test]
fn a_single_balancer_cannot_hand_over() {
    let agent = Agent::start(answer);
    let line = "lb: not handed over: connections are not replicated, because the configuration \
                has no [peers]";
    assert_fails(&agent.lb(&["handover"]), 1, &format!("{line}; {ADVICE}"));
}

#[test]
fn every_balancer_that_may_get_the_vips_must_have_the_connections() {
    fn with_three_peers(missing: &[(&str, u64)]) -> Status {
        let mut status = with_peer(&[]);
        let mut second = with_peer(missing).peers.remove(0);
        second.address = [10, 0, 0, 8].into();
        let mut off = PeerStatus::new([10, 0, 0, 7].into());
        off.problem = Some("no answer".to_owned());
        status.peers = vec![off, status.peers.remove(0), second];
        status.services[0].resumes_in_ms = Some(60_000);
        status
    }
    let agent = Agent::start(|query| match query {
        Query::Status(reply) => drop(reply.send(Ok(with_three_peers(&[])))),
        other => answer(other),
    });
    let paused = &status().services[0].name;
    let expected = format!(
        "3 connections continue on 10.0.0.9 or 10.0.0.8; new ones wait for 20s, or until the VIPs \
         have moved\n\
         warning: balancer 10.0.0.7 cannot take over: no answer\n\
         warning: the pause of {paused} ends if the VIPs move to 10.0.0.9 or 10.0.0.8\n"
    );
    assert_eq!(text(&agent.lb(&["handover"]).stdout), expected);
    let agent = Agent::start(|query| match query {
        Query::Status(reply) => drop(reply.send(Ok(with_three_peers(&[("no room", 2)])))),
        Query::Pause(..) => panic!("nothing may change"),
        other => answer(other),
    });
    let line = "lb: not handed over: 2 connections would be lost on 10.0.0.8: no room";
    assert_fails(&agent.lb(&["handover"]), 1, &format!("{line}; {ADVICE}"));
}
