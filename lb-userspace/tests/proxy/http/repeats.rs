//! Which requests wait, and which are sent again.

use std::net::Shutdown;
use std::thread;
use std::time::Duration;

use super::*;

#[test]
fn a_refused_write_reaches_the_next_leader_with_its_body() {
    let (servers, agent) = cluster::<2>(TO_LEADER);
    let redirect = failure(
        307,
        &format!("location: http://{}/kv\r\n", servers[1].address()),
        "",
    );
    let (client, request) = (connect(agent.address()), large_put(1 << 20));
    for (leader, refusal) in [(0, redirect), (1, not_leader()), (0, failure(421, "", ""))] {
        let stream = thread::scope(|scope| {
            scope.spawn(|| send(&client, &request));
            let (index, stream, _) = receive(&servers);
            assert_eq!(index, leader);
            stream
        });
        servers[leader].set_role(REPLICA);
        send(&stream, &refusal);
        servers[1 - leader].set_role(LEADER);
        let (index, stream, repeated) = receive(&servers);
        assert!(index == 1 - leader && repeated == request);
        send(&stream, OK);
        expect_status(&client, 200);
    }
}

#[test]
fn the_client_gets_the_last_refusal_when_the_retries_are_used_up() {
    for retries in [0, 2] {
        let (servers, agent) = cluster::<1>(&format!("{TO_LEADER}retries = {retries}"));
        let client = ask(&agent, PUT);
        (0..=retries).for_each(|_| _ = reply(&servers, &not_leader()));
        assert!(expect_status(&client, 503).ends_with(r#""not_leader"}"#));
        assert!(servers[0].try_accept().is_none());
    }
}

#[test]
fn the_client_gets_a_redirect_that_is_no_refusal() {
    let (servers, agent) = cluster::<2>(&format!("{TO_LEADER}redirect_is_refusal = false"));
    let location = format!("location: http://{}/kv\r\n", servers[1].address());
    for request in [PUT, GET] {
        let client = ask(&agent, request);
        reply(&servers, &failure(421, "", ""));
        reply(&servers, &failure(307, &location, ""));
        assert!(expect_status(&client, 307).contains(&location));
    }
}

#[test]
fn without_retries_no_read_is_sent_twice() {
    let (servers, agent) = cluster::<2>(&format!("{SPREAD}retries = 0"));
    let location = format!("location: http://{}/kv\r\n", servers[0].address());
    let client = connect(agent.address());
    for (answer, status) in [
        (&*failure(307, &location, ""), 307),
        (&failure(503, "", "busy"), 503),
        ("", 502),
    ] {
        send(&client, GET);
        reply(&servers, answer);
        expect_status(&client, status);
    }
    // So it takes no connection that its server may be closing.
    send(&client, GET);
    let (_, old, _) = receive(&servers);
    send(&old, OK_AND_KEEP);
    expect_status(&client, 200);
    thread::sleep(Duration::from_millis(600));
    assert_eq!(servers_of(&servers, &client, &[GET]), [1]);
}

#[test]
fn a_write_that_may_have_been_applied_is_not_repeated() {
    let (servers, agent) = cluster::<2>(&format!("{TO_LEADER}answer_timeout = '5m'"));
    let client = ask(&agent, PUT);
    reply(&servers, &failure(503, "", "leadership lost"));
    assert!(expect_status(&client, 503).ends_with("leadership lost"));

    send(&client, PUT);
    drop(receive(&servers));
    let answer = expect_status(&client, 502);
    assert!(
        answer.contains("proxy-status: lb; error=connection_terminated"),
        "{answer}"
    );
    assert!(answer.contains(r#""may_be_applied":true"#), "{answer}");

    send(&client, PUT);
    let _unanswered = receive(&servers);
    servers[0].set_role(REPLICA);
    servers[1].set_role(LEADER);
    assert!(expect_status(&client, 504).contains(r#""may_be_applied":true"#));

    agent.configure(
        &servers.each_ref(),
        &format!("{TO_LEADER}answer_timeout = '50ms'"),
    );
    agent.lb(&["reload"]);
    send(&client, PUT);
    let _too_slow = receive(&servers);
    expect_status(&client, 504);
    assert!(servers.iter().all(|server| server.try_accept().is_none()));
}

#[test]
fn a_body_without_a_copy_is_not_repeated() {
    let (servers, agent) = cluster::<1>(TO_LEADER);
    let client = connect(agent.address());
    thread::scope(|scope| {
        scope.spawn(|| send(&client, &large_put((1 << 20) + 1)));
        reply(&servers, &not_leader());
    });
    expect_status(&client, 503);
    assert!(servers[0].try_accept().is_none());
}

#[test]
fn a_replaced_leader_of_raft_can_still_answer() {
    let (servers, mut agent) = (
        [Server::new(LEADER), Server::new(REPLICA)],
        Agent::new(&[], ""),
    );
    agent.configure(&servers.each_ref(), TO_LEADER);
    let file = std::fs::read_to_string(agent.path("lb.toml")).unwrap();
    agent.write_file(&file.replace("role = {", "role = { evidence = 'raft',"));
    agent.run();
    let client = ask(&agent, PUT);
    let (_, old, _) = receive(&servers);
    servers[0].set_role(REPLICA);
    servers[1].set_role(LEADER);
    // `lb status` starts a process, which could take longer than the old leader has.
    let probe = wait_for("the new leader", || {
        let probe = ask(&agent, PUT);
        // If the leader changes during a handshake, `lb` closes that connection without a request.
        let index = wait_for("the request", || {
            servers.iter().position(|server| {
                let stream = server.try_accept().filter(|it| try_read(it).is_ok());
                stream.map(|it| send(it, OK)).is_some()
            })
        });
        (index == 1).then_some(probe)
    });
    send(&old, OK);
    expect_status(&client, 200);
    expect_status(&probe, 200);
}

#[test]
fn a_read_tries_the_replicas_and_then_the_leader() {
    let (servers, agent) = cluster::<3>(SPREAD);
    let client = ask(&agent, GET);
    let busy = failure(503, "", "busy");
    let mut tried = [reply(&servers, &busy), reply(&servers, &busy)];
    tried.sort_unstable();
    assert_eq!((tried, reply(&servers, OK)), ([1, 2], 0));
    expect_status(&client, 200);

    send(&client, GET);
    reply(&servers, &not_leader());
    assert_eq!(reply(&servers, OK), 0);
    expect_status(&client, 200);
}

#[test]
fn a_read_that_kills_its_server_only_gets_one_more() {
    let (servers, agent) = cluster::<4>(SPREAD);
    let client = ask(&agent, GET);
    assert_ne!(reply(&servers, ""), reply(&servers, OK));
    expect_status(&client, 200);
    send(&client, GET);
    assert_ne!(reply(&servers, ""), reply(&servers, ""));
    expect_status(&client, 502);
}

#[test]
fn a_read_leaves_a_server_that_is_down() {
    let (servers, agent) = cluster::<3>(&format!("{SPREAD}on_down = 'keep'"));
    let client = ask(&agent, GET);
    let (hanging, _unanswered, _) = receive(&servers);
    servers[hanging].set_role("no role");
    assert_eq!(reply(&servers, OK), 3 - hanging);
    expect_status(&client, 200);
}

#[test]
fn a_write_waits_for_a_server_that_refuses_connections() {
    let mut server = Server::refusing_on(crate::server::Port::new(), LEADER);
    let agent = Agent::start(&[&server], &format!("{TO_LEADER}retries = 0"));
    let client = ask(&agent, PUT);
    wait_for("two refusals", || {
        (agent
            .query::<lb_api::Stats>("stats")
            .targets
            .first()?
            .refused
            > 1)
        .then_some(())
    });
    server.listen();
    reply(&[server], OK);
    expect_status(&client, 200);
}

#[test]
fn a_wait_ends_with_an_answer_that_says_not_applied() {
    let (servers, agent) = cluster::<1>(&TO_LEADER.replace("5m", "100ms"));
    servers[0].set_role(REPLICA);
    wait_for_leader(&agent, None);
    let answer = expect_status(&ask(&agent, PUT), 503);
    assert!(
        answer.contains("retry-after: 1\r\n") && answer.contains(r#""may_be_applied":false"#),
        "{answer}"
    );
}

/// Longer than the time in which a FIN is taken for the end of a request.
const LATE: Duration = Duration::from_millis(300);

#[test]
fn the_write_of_a_client_that_has_given_up_reaches_no_server() {
    let (servers, agent) = cluster::<1>(TO_LEADER);
    servers[0].set_role(REPLICA);
    wait_for_leader(&agent, None);
    let (gone, stays) = (
        ask(&agent, &PUT.replace("value", "wrong")),
        ask(&agent, PUT),
    );
    agent.wait_for_queue(|queue| queue.waiting == 2);
    thread::sleep(LATE);
    drop(gone);
    agent.wait_for_queue(|queue| queue.waiting == 1);
    servers[0].set_role(LEADER);
    let (_, stream, request) = receive(&servers);
    assert_eq!(request, PUT);
    send(&stream, OK);
    expect_status(&stays, 200);
}

#[test]
fn a_fin_behind_an_unread_body_leaves_that_body_incomplete() {
    let (servers, agent) = cluster::<1>(TO_LEADER);
    servers[0].set_role(REPLICA);
    wait_for_leader(&agent, None);
    let client = connect(agent.address());
    rustix::net::sockopt::set_socket_send_buffer_size(&client, 1 << 20).unwrap();
    // This fits into the buffers of both sockets, but not into that of the balancer alone.
    send(&client, &large_put(400_000));
    agent.wait_for_queue(|queue| queue.waiting == 1);
    thread::sleep(LATE);
    // A close would send no FIN while the child of another test, before its exec, has a copy of the socket.
    client.shutdown(Shutdown::Write).unwrap();
    servers[0].set_role(LEADER);
    assert!(try_read(&servers[0].accept()).is_err());
}

#[test]
fn an_invalid_answer_is_named_at_once() {
    let (servers, agent) = cluster::<1>(TO_LEADER);
    for answer in [
        "220 mail.example ESMTP\r\n",
        "HTTP/1.1 200 OK\r\ncache status: miss\r\n\r\n",
        "HTTP/1.1 200 OK\r\ntransfer-encoding: identity\r\ncontent-length: 2\r\n\r\nok",
    ] {
        let client = ask(&agent, PUT);
        let (_, server, _) = receive(&servers);
        send(&server, answer);
        let error = expect_status(&client, 502);
        assert!(error.contains("error=http_protocol_error"), "{error}");
        assert!(error.contains("may have been applied"), "{error}");
    }
}
