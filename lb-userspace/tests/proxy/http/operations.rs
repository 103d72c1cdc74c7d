//! Limits, drains, pauses, reloads and the end of the agent.

use std::io::ErrorKind;
use std::time::Duration;

use rustix::process::Signal;

use super::*;
use crate::{expect_end, expect_reset, expect_text};

#[test]
fn reads_and_writes_share_the_limit_of_a_server() {
    let (servers, mut agent) = ([Server::new(LEADER)], Agent::new(&[], ""));
    agent.configure(&servers.each_ref(), SPREAD);
    let file = std::fs::read_to_string(agent.path("lb.toml")).unwrap();
    agent.write_file(&file.replace("name = \"n1\"", "name = \"n1\", max_connections = 1"));
    agent.run();
    let reader = ask(&agent, GET);
    let (_, first, _) = receive(&servers);
    let writer = ask(&agent, PUT);
    agent.wait_for_queue(|queue| queue.waiting == 1);
    send(&first, OK);
    reply(&servers, OK);
    expect_status(&reader, 200);
    expect_status(&writer, 200);
}

#[test]
fn rules_and_limits_for_clients_apply_to_connections() {
    let (servers, agent) = cluster::<1>(&format!(
        "{TO_LEADER}max_connections = 1\nsource = {{ rate = 1, burst = 2 }}"
    ));
    let first = connect(agent.address());
    servers_of(&servers, &first, &[GET; 5]);
    send(&first, GET);
    let (_, server, _) = receive(&servers);
    let second = ask(&agent, PUT);
    std::thread::sleep(Duration::from_millis(1200));
    assert!(servers[0].try_accept().is_none());
    send(&server, OK);
    expect_status(&first, 200);
    // Only an idle client has to make room.
    expect_end(&first);
    assert_eq!(receive(&servers).2, PUT);
    drop(second);
    agent.configure(
        &servers.each_ref(),
        &format!("{TO_LEADER}deny = '127.0.0.0/8'"),
    );
    agent.lb(&["reload"]);
    // The RST can arrive before `connect()` returns.
    if let Ok(denied) = TcpStream::connect(agent.address()) {
        expect_reset(&denied);
    }
}

#[test]
fn weights_divide_the_requests() {
    let (servers, agent) = cluster::<3>(SPREAD);
    agent.lb(&["set", "p/n2", "weight", "3"]);
    let readers = servers_of(&servers, &connect(agent.address()), &[GET; 40]);
    let share = readers.iter().filter(|&&index| index == 1).count();
    assert!((28..=32).contains(&share), "{readers:?}");
}

#[test]
fn a_drain_ends_with_the_last_answer_and_keeps_the_client() {
    let (servers, agent) = cluster::<3>(SPREAD);
    let client = ask(&agent, GET);
    let (index, server, _) = receive(&servers);
    let name = format!("p/n{}", index + 1);
    std::thread::scope(|scope| {
        let drain = scope.spawn(|| agent.lb(&["drain", &name, "--wait", "--deadline", "5m"]));
        agent.wait_for_status("the drain", |status| !status.draining.is_empty());
        assert_eq!(
            servers_of(&servers, &connect(agent.address()), &[GET; 2]),
            [3 - index; 2]
        );
        assert!(!drain.is_finished());
        send(&server, OK);
    });
    expect_status(&client, 200);
    assert_eq!(servers_of(&servers, &client, &[GET]), [3 - index]);
}

#[test]
fn a_pause_holds_the_requests_of_open_connections() {
    let (servers, agent) = cluster::<1>(TO_LEADER);
    let client = connect(agent.address());
    servers_of(&servers, &client, &[PUT]);
    agent.lb(&["pause", "s", "--timeout", "5m"]);
    send(&client, PUT);
    agent.wait_for_queue(|queue| queue.waiting == 1);
    agent.lb(&["resume", "s"]);
    reply(&servers, OK);
    expect_status(&client, 200);
}

#[test]
fn a_reload_changes_the_next_request_and_keeps_the_running_one() {
    let (servers, agent) = cluster::<2>(SPREAD);
    let client = connect(agent.address());
    for (keys, before, after) in [(TO_LEADER, 1, 0), (SPREAD, 0, 1)] {
        send(&client, GET);
        let (index, server, _) = receive(&servers);
        agent.configure(&servers.each_ref(), keys);
        agent.lb(&["reload"]);
        send(&server, OK);
        expect_status(&client, 200);
        assert_eq!(
            [index, servers_of(&servers, &client, &[GET])[0]],
            [before, after]
        );
    }
    agent.configure(&servers.each_ref(), "route = 'leader'");
    agent.lb(&["reload"]);
    expect_end(&client);
}

#[test]
fn an_idle_client_and_a_stalled_answer_expire() {
    let (servers, agent) = cluster::<1>(TO_LEADER);
    let stalled = ask(&agent, GET);
    let (_, server, _) = receive(&servers);
    let start = "HTTP/1.1 200 OK\r\ncontent-length: 2\r\n\r\no";
    send(&server, start);
    expect_text(&stalled, start);
    agent.configure(
        &servers.each_ref(),
        &format!("{TO_LEADER}idle_timeout = '1s'"),
    );
    agent.lb(&["reload"]);
    expect_end(&connect(agent.address()));
    expect_reset(&stalled);
}

#[test]
fn a_slow_answer_gets_its_own_timeout() {
    let keys = format!("{TO_LEADER}idle_timeout = '1s'\nanswer_timeout = '3s'");
    let (servers, agent) = cluster::<1>(&keys);
    let client = ask(&agent, GET);
    let _unanswered = receive(&servers);
    expect_status(&client, 504);
}

#[test]
fn neither_a_slow_reader_nor_an_upload_that_waits_fills_the_memory() {
    /// Far more than the kernel holds for the sockets.
    const LENGTH: usize = 1 << 28;
    let expect_blocked = |mut stream: &TcpStream| {
        stream
            .set_write_timeout(Some(Duration::from_millis(500)))
            .unwrap();
        let mut parts = (0..LENGTH >> 16).map(|_| stream.write_all(&[0; 1 << 16]));
        assert_eq!(
            parts.find_map(Result::err).unwrap().kind(),
            ErrorKind::WouldBlock
        );
    };
    let (servers, agent) = cluster::<1>(TO_LEADER);
    let _reader = ask(&agent, GET);
    let (_, server, _) = receive(&servers);
    send(
        &server,
        &format!("HTTP/1.1 200 OK\r\ncontent-length: {LENGTH}\r\n\r\n"),
    );
    expect_blocked(&server);
    agent.lb(&["pause", "s", "--timeout", "5m"]);
    expect_blocked(&ask(
        &agent,
        &format!("PUT / HTTP/1.1\r\ncontent-length: {LENGTH}\r\n\r\n"),
    ));
}

#[test]
fn a_client_that_closes_right_after_its_request_does_not_keep_a_silent_stream() {
    let (servers, agent) = cluster::<1>(TO_LEADER);
    // The FIN arrives with the request, so it could be that of a client that still reads.
    agent.while_stopped(|| drop(ask(&agent, GET)));
    let (_, server, _) = receive(&servers);
    send(
        &server,
        "HTTP/1.1 200 OK\r\ntransfer-encoding: chunked\r\n\r\n",
    );
    expect_reset(&server);
}

#[test]
fn at_the_end_of_the_agent_a_request_that_waits_is_not_applied() {
    let (servers, mut agent) = cluster::<2>(SPREAD);
    servers[0].set_role(REPLICA);
    wait_for_leader(&agent, None);
    let (reader, writer) = (ask(&agent, GET), ask(&agent, PUT));
    let (_, server, _) = receive(&servers);
    agent.wait_for_queue(|queue| queue.waiting == 1);
    agent.signal(Signal::TERM);
    // New requests go on while these two get their time.
    servers_of(&servers, &connect(agent.address()), &[GET; 3]);
    send(&server, OK);
    expect_status(&reader, 200);
    assert!(expect_status(&writer, 503).contains(r#""may_be_applied":false"#));
    assert!(agent.stop(Signal::TERM).success());
    expect_end(&reader);
}

#[test]
fn at_a_busy_stop_each_write_that_waits_gets_its_answer() {
    const COUNT: usize = 600;
    let (_servers, mut agent) = cluster::<1>(TO_LEADER);
    agent.lb(&["pause", "s", "--timeout", "5m"]);
    let request = large_put(20_000);
    let writers = Vec::from_iter((0..COUNT).map(|_| ask(&agent, &request)));
    agent.wait_for_queue(|queue| queue.waiting as usize == COUNT);
    assert!(agent.stop(Signal::TERM).success());
    for writer in &writers {
        expect_status(writer, 503);
    }
}

#[test]
fn a_server_that_closes_its_listener_finishes_its_write() {
    let role = format!(
        "check = {{ type = 'http', interval = '50ms', timeout = '60s' }}\nrole.leader = '{LEADER}'"
    );
    for mode in ["proxy", "http"] {
        for (route, keys) in [
            ("any", "check = { type = 'tcp', interval = '50ms' }"),
            ("leader", &role),
        ] {
            let server = Server::refusing_on(crate::server::Port::new(), LEADER);
            let (address, check_port) = (server.address(), server.check_port);
            let listener = std::net::TcpListener::bind(address).unwrap();
            let mut agent = Agent::new(&[], "");
            agent.write_file(&format!(
                "hook = 'none'
                web = {{ listen = 'none' }}
                service.s = {{ listen = '{}', pool = 'p', route = '{route}', mode = '{mode}' }}
                [pool.p]
                server = {{ address = '{address}', check_port = {check_port} }}
                {keys}",
                agent.address()
            ));
            agent.run();
            let client = ask(&agent, PUT);
            // The connections of the checks have no request.
            let mut accepted = listener.incoming().flatten().map(crate::with_timeouts);
            let upstream = accepted.find(|it| try_read(it).is_ok()).unwrap();
            drop(listener);
            agent.wait_for_status("DOWN", |status| {
                status.pools[0].servers[0].state == lb_api::ServerState::Down
            });
            send(&upstream, OK);
            expect_status(&client, 200);
        }
    }
}
