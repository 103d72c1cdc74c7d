//! Tests `lb handover`.

use lb_api::{PeerStatus, Status};
use lb_userspace::shell::operator::admin::Query;
use serde_json::{Value, json};

use crate::agent::{Agent, answer, status};
use crate::{assert_fails, text};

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
        peer: Some(peer),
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
    let line = format!("lb: not handed over: {reason}");
    assert_fails(&agent.lb(&["handover"]), 1, &line);
    let output = agent.lb(&["handover", "--json"]);
    let printed: Value = serde_json::from_slice(&output.stdout).unwrap();
    let expected =
        json!({ "handed_over": false, "peer": null, "connections": null, "reason": reason });
    assert_eq!((output.status.code(), printed), (Some(1), expected));
}

#[test]
fn a_single_balancer_cannot_hand_over() {
    let agent = Agent::start(answer);
    let line = "lb: not handed over: connections are not replicated, because the configuration \
                has no [peers]";
    assert_fails(&agent.lb(&["handover"]), 1, line);
}
