//! Requests that leave the queue.

use lb_api::{Flows, Status};

use super::*;

#[test]
fn a_request_counts_against_the_limit_of_handshakes_until_the_server_accepts() {
    let (servers, agent) = cluster::<1>(TO_LEADER);
    agent.lb(&["pause", "s", "--timeout", "5m"]);
    let client = ask(&agent, PUT);
    agent.wait_for_queue(|queue| queue.waiting == 1);
    let _queued = servers[0].stop_answering();
    agent.lb(&["resume", "s"]);
    wait_for("the handshake", || {
        agent.query::<Flows>("flows").flows.first()?.server
    });
    let queue = agent.query::<Status>("status").services[0].queue.unwrap();
    assert_eq!((queue.waiting, queue.admitted), (1, 0));

    drop(servers[0].accept());
    let (_, server, _) = receive(&servers);
    agent.wait_for_queue(|queue| (queue.waiting, queue.admitted) == (0, 1));
    send(&server, OK);
    expect_status(&client, 200);
}

#[test]
fn a_request_whose_server_refuses_it_has_not_given_up() {
    let mut servers = [Server::refusing_on(crate::server::Port::new(), LEADER)];
    let agent = Agent::start(&servers.each_ref(), TO_LEADER);
    agent.lb(&["pause", "s", "--timeout", "5m"]);
    let client = ask(&agent, PUT);
    agent.wait_for_queue(|queue| queue.waiting == 1);
    agent.lb(&["resume", "s"]);
    agent.wait_for_queue(|queue| queue.admitted > 0);
    servers[0].listen();
    reply(&servers, OK);
    expect_status(&client, 200);
    agent.wait_for_queue(|queue| (queue.waiting, queue.abandoned) == (0, 0));
}

#[test]
fn the_event_after_an_election_counts_requests() {
    let (servers, agent) = cluster::<1>(TO_LEADER);
    servers[0].set_role(REPLICA);
    wait_for_leader(&agent, None);
    let client = ask(&agent, PUT);
    agent.wait_for_queue(|queue| queue.waiting == 1);
    servers[0].set_role(LEADER);
    reply(&servers, OK);
    expect_status(&client, 200);
    let has_event = || agent.lb(&["events"]).contains("1 request waited");
    wait_for("the event", || has_event().then_some(()));
}
