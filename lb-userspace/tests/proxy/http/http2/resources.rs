//! No client takes more than its share of memory and file descriptors, in either version.

use rustix::net::sockopt;
use socket2::{Domain, Socket, Type};

use super::*;
use crate::{expect_reset, with_timeouts};

/// Starts an agent with the least memory for requests.
fn cluster_with_little_memory() -> ([Server; 1], Agent) {
    let (servers, agent) = cluster::<1>(TO_LEADER);
    let file = std::fs::read_to_string(agent.path("lb.toml")).unwrap();
    agent.write_file(&format!("limits.http_memory = '16MiB'\n{file}"));
    agent.lb(&["reload"]);
    (servers, agent)
}

fn resident_mib(agent: &Agent) -> usize {
    let status = std::fs::read_to_string(format!("/proc/{}/status", agent.pid())).unwrap();
    let line = status
        .lines()
        .find_map(|it| it.strip_prefix("RssAnon:"))
        .unwrap();
    line.trim()
        .trim_end_matches(" kB")
        .parse::<usize>()
        .unwrap()
        >> 10
}

#[test]
fn beyond_the_budget_the_request_that_has_stalled_longest_is_reset() {
    let (servers, agent) = cluster_with_little_memory();
    agent.lb(&["pause", "s", "--timeout", "5m"]);
    let large = format!("GET / HTTP/1.1\r\na: {}\r\n\r\n", "b".repeat(60_000));
    let small = ask(&agent, PUT);
    let first = ask(&agent, &large);
    agent.wait_for_queue(|queue| queue.waiting == 2);
    let mut others = Vec::from_iter((0..300).map(|_| ask(&agent, &large)));
    expect_reset(&first);
    // A request that holds little never has to make room.
    others.clear();
    agent.lb(&["resume", "s"]);
    let server = wait_for("the write", || {
        let server = servers[0].try_accept()?;
        // Late reads can overtake the queue, and reading their large heads would take too long.
        let mut first = [0];
        let is_write = server.peek(&mut first).is_ok() && first == *b"P";
        (is_write && read(&server) == PUT).then_some(server)
    });
    send(&server, OK);
    expect_status(&small, 200);
}

#[test]
fn beyond_the_budget_the_stream_that_has_stalled_longest_is_cut() {
    let (servers, agent) = cluster_with_little_memory();
    run(async {
        let (mut nodes, mut streams) = (Nodes::new(&servers), Vec::new());
        // With so few streams, the windows of each connection stay wide.
        for _ in 0..4 {
            let client = Client::new(&agent).await;
            for _ in 0..24 {
                let response = client.call(READ);
                let mut call = nodes.next().await;
                let mut events = call.begin();
                events.send_data(vec![7; 1 << 19].into(), false).unwrap();
                streams.push((response.await.unwrap(), call, events));
            }
        }
        let reset = poll_fn(|context| streams[0].2.poll_reset(context)).await;
        assert_eq!(reset.unwrap(), Reason::CANCEL);
        let (mut response, _call, mut events) = streams.pop().unwrap();
        events.send_data(Bytes::new(), true).unwrap();
        assert_eq!(read_body(response.body_mut()).await.unwrap().len(), 1 << 19);
    });
}

#[test]
fn many_slow_downloads_get_smaller_parts_instead_of_resets() {
    const LENGTH: usize = 400_000;
    let (servers, agent) = cluster_with_little_memory();
    let head = format!("HTTP/1.1 200 OK\r\ncontent-length: {LENGTH}\r\n\r\n");
    let answer = head + &"a".repeat(LENGTH);
    let start = |_| {
        // With small segments and a small window, the kernel takes little of the answer.
        let socket = Socket::new(Domain::IPV4, Type::STREAM, None).unwrap();
        socket.set_tcp_mss(1000).unwrap();
        socket.set_recv_buffer_size(16 << 10).unwrap();
        socket.connect(&agent.address().into()).unwrap();
        let client = with_timeouts(socket.into());
        send(&client, GET);
        let (_, server, _) = receive(&servers);
        sockopt::set_socket_send_buffer_size(&server, LENGTH).unwrap();
        send(&server, &answer);
        client.peek(&mut [0]).unwrap();
        (client, server)
    };
    let downloads = Vec::from_iter((0..200).map(start));
    assert_eq!(expect_status(&downloads[0].0, 200), answer);
}

#[test]
fn beyond_the_budget_a_new_stream_gets_an_error_and_the_others_go_on() {
    let (servers, agent) = cluster_with_little_memory();
    run(async {
        let (client, mut nodes) = (Client::new(&agent).await, Nodes::new(&servers));
        let (first, value) = (client.call(READ), "a".repeat(12_000));
        let call = nodes.next().await;
        let mut calls = Vec::from_iter((0..400).map(|_| client.call_with(READ, &[("a", &value)])));
        let error = status(calls.pop().unwrap()).await;
        assert!(error.contains("http_memory"), "{error}");
        call.succeed().await;
        assert_eq!(status(first).await, "0");
    });
}

#[test]
fn uploads_that_wait_leave_room_for_those_that_have_a_server() {
    let (servers, agent) = cluster::<2>(&keys());
    servers[0].set_role(REPLICA);
    wait_for_leader(&agent, None);
    run(async {
        let (client, mut nodes) = (Client::new(&agent).await, Nodes::new(&servers));
        let mut writes = Vec::from_iter((0..300).map(|_| client.open(WRITE, &[])));
        let part = Bytes::from(vec![7; 1 << 18]);
        for (_, body) in &mut writes {
            body.send_data(part.clone(), true).unwrap();
        }
        // The streams of the client take turns, so the writes fill their windows before this read ends.
        let (response, mut body) = client.open(READ, &[]);
        body.send_data(vec![7; 1 << 20].into(), true).unwrap();
        let mut call = nodes.next().await;
        assert_eq!(
            read_body(call.request.body_mut()).await.unwrap().len(),
            1 << 20
        );
        call.fail("0", "read");
        assert_eq!(status(response).await, "0 read");
        agent.wait_for_queue(|queue| queue.waiting == 300);
    });
}

#[test]
fn small_messages_for_a_frozen_client_are_joined() {
    const COUNT: usize = 150_000;
    let (servers, agent) = cluster::<1>(TO_LEADER);
    let mut client = connect(agent.address());
    sockopt::set_socket_recv_buffer_size(&client, 4096).unwrap();
    // The settings and an update open the windows. Two streams send a GET, and the client reads nothing.
    client
        .write_all(b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n")
        .unwrap();
    client
        .write_all(b"\0\0\x06\x04\0\0\0\0\0\0\x04\x40\0\0\0\0\0\x04\x08\0\0\0\0\0\x40\0\0\0")
        .unwrap();
    for id in [1, 3] {
        client
            .write_all(&[0, 0, 6, 1, 5, 0, 0, 0, id, 0x82, 0x86, 0x84, 1, 1, b'k'])
            .unwrap();
    }
    run(async {
        let mut nodes = Nodes::new(&servers);
        let (mut large, mut small) = (nodes.next().await, nodes.next().await);
        let (mut download, mut events) = (large.begin(), small.begin());
        fill(&mut download).await;
        let before = resident_mib(&agent);
        for _ in 0..COUNT {
            events.send_data(Bytes::from_static(&[7]), false).unwrap();
        }
        // There is room again once `lb` has got nearly all of them.
        events.reserve_capacity(1);
        poll_fn(|context| events.poll_capacity(context))
            .await
            .unwrap()
            .unwrap();
        fill(&mut events).await;
        // A frame for each message would take 40 MiB.
        assert!(resident_mib(&agent) < before + 15);
    });
}

#[test]
fn requests_wait_for_a_descriptor_and_leave_those_of_the_checks() {
    const FILES: u32 = 256;
    let (servers, mut agent) = (
        [Server::new(LEADER), Server::new(REPLICA)],
        Agent::new(&[], ""),
    );
    agent.configure(&servers.each_ref(), TO_LEADER);
    agent.files_max = Some(FILES);
    agent.run();
    wait_for_leader(&agent, Some(0));
    run(async {
        let (client, mut nodes) = (Client::new(&agent).await, Nodes::new(&servers));
        // Each stream needs its own connection.
        nodes.streams_max = 1;
        let mut open = Vec::new();
        let waiting = loop {
            assert!(open.len() < FILES as usize);
            let response = client.call(WRITE);
            let has_waited = async {
                sleep(Duration::from_millis(100)).await;
                while agent.query::<lb_api::Stats>("stats").services[0]
                    .requests
                    .is_none_or(|it| it.waits == 0)
                {
                    sleep(Duration::from_millis(100)).await;
                }
            };
            tokio::select! {
                call = nodes.next() => open.push((response, call)),
                () = has_waited => break response,
            }
        };
        servers[1].set_role("/none");
        agent.wait_for_status("a check", |status| {
            status.pools[0].servers[1].role != Role::Replica
        });
        open.pop().unwrap().1.succeed().await;
        nodes.next().await.succeed().await;
        assert_eq!(status(waiting).await, "0");
    });
}

#[test]
fn the_head_of_a_stream_counts_for_the_bytes_of_its_server() {
    let (servers, agent) = cluster::<1>(TO_LEADER);
    run(async {
        let (client, mut nodes) = (Client::new(&agent).await, Nodes::new(&servers));
        let request = Request::get("http://kv/a/long/path").body(()).unwrap();
        let _response = client.sender.clone().send_request(request, true).unwrap();
        let _call = nodes.next().await;
        let stats: lb_api::Stats = agent.query("stats");
        assert!(stats.targets[0].bytes_in >= "/a/long/path".len() as u64);
    });
}
