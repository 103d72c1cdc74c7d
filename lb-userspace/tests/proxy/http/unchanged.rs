//! What passes unchanged, and what reaches no server.

use std::net::Shutdown;
use std::time::Duration;

use super::*;
use crate::{exchange, expect_end, expect_reset, expect_text};

#[test]
fn headers_and_trailers_pass_but_not_those_of_the_connection() {
    let (servers, agent) = cluster::<1>(TO_LEADER);
    let head = "POST /a%2Fb//c/../d?x=+ HTTP/1.1\r\nhost: a:9\r\nte: trailers\r\ntrailer: x-sum\r\ntransfer-encoding: chunked\r\n";
    let body = "\r\n2\r\nab\r\n0\r\nx-sum: 7\r\n\r\n";
    let client = ask(
        &agent,
        &format!("{head}connection: x-hop\r\nx-hop: 1\r\n{body}"),
    );
    let server = servers[0].accept();
    expect_text(&server, &format!("{head}{body}"));
    let head = "HTTP/1.1 299 Fine\r\nset-cookie: a\r\nset-cookie: b\r\ntrailer: x-sum\r\ntransfer-encoding: chunked\r\n";
    send(
        &server,
        &format!("{head}keep-alive: timeout=5\r\n\r\n2\r\nab\r\n"),
    );
    expect_text(&client, &format!("{head}\r\n2\r\nab\r\n"));
    send(&server, "0\r\nx-sum: 7\r\n\r\n");
    expect_text(&client, "0\r\nx-sum: 7\r\n\r\n");
}

#[test]
fn targets_and_names_pass_as_they_arrive_also_in_pieces() {
    let (servers, agent) = cluster::<1>(TO_LEADER);
    let client = connect(agent.address());
    client.set_nodelay(true).unwrap();
    let long = format!("/q?\"{}", "x".repeat(20_000));
    for (target, cut) in [(r#"/q?q=up{job="x"}"#, 0), ("/a`<ä>", 2), (&long, 1448)] {
        let request = format!("PUT {target} HTTP/1.1\r\nHOST: a\r\nSOAPAction: 1\r\n\r\n");
        send(&client, &request[..cut]);
        std::thread::sleep(Duration::from_millis(20));
        send(&client, &request[cut..]);
        let server = servers[0].accept();
        expect_text(&server, &request);
        send(&server, OK);
        expect_status(&client, 200);
    }
}

#[test]
fn thousands_of_headers_pass_in_both_directions() {
    let (servers, agent) = cluster::<1>(TO_LEADER);
    let cookies = |count| String::from_iter((0..count).map(|it| format!("cookie: c{it}=1\r\n")));
    let request = format!("GET / HTTP/1.1\r\nhost: a\r\n{}\r\n", cookies(3_000));
    let client = ask(&agent, &request);
    let (_, server, received) = receive(&servers);
    assert_eq!(received, request);
    let answer = format!(
        "HTTP/1.1 200 OK\r\n{}content-length: 0\r\n\r\n",
        cookies(6_000)
    );
    send(&server, &answer);
    expect_text(&client, &answer);
}

#[test]
fn early_hints_and_the_trailer_of_a_failed_export_reach_the_client() {
    let (servers, agent) = cluster::<1>(TO_LEADER);
    let client = ask(&agent, GET);
    let (_, server, _) = receive(&servers);
    for part in [
        "HTTP/1.1 103 Early Hints\r\nLink: </a>\r\n\r\n",
        "HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n3\r\nro",
        "w\r\n0\r\nX-Export-Error: disk\r\n\r\n",
    ] {
        send(&server, part);
        expect_text(&client, part);
    }
}

#[test]
fn a_request_that_has_waited_leaves_in_one_segment() {
    let (servers, agent) = cluster::<1>(TO_LEADER);
    agent.lb(&["pause", "s", "--timeout", "5m"]);
    let client = ask(&agent, PUT.trim_end_matches("value"));
    agent.wait_for_queue(|queue| queue.waiting == 1);
    send(&client, "value");
    agent.lb(&["resume", "s"]);
    let mut buffer = [0; 1000];
    let length = servers[0].accept().read(&mut buffer).unwrap();
    assert_eq!(str::from_utf8(&buffer[..length]), Ok(PUT));
}

#[test]
fn bytes_behind_an_answer_close_the_connection_of_its_server() {
    let (servers, agent) = cluster::<1>(TO_LEADER);
    let client = ask(&agent, GET);
    let (_, server, _) = receive(&servers);
    send(&server, &OK_AND_KEEP.repeat(2));
    expect_text(&client, OK_AND_KEEP);
    assert_eq!(servers_of(&servers, &client, &[GET]), [0]);
    expect_end(&server);
}

#[test]
fn a_connection_to_a_server_carries_further_reads() {
    let (servers, agent) = cluster::<1>(TO_LEADER);
    let head = GET.replace("GET", "HEAD");
    let client = ask(&agent, &format!("{head}{GET}{GET}"));
    client.shutdown(Shutdown::Write).unwrap();
    let server = servers[0].accept();
    for (request, answer) in [
        (&*head, OK_AND_KEEP.trim_end_matches("ok")),
        (GET, OK_AND_KEEP),
        (GET, OK_AND_KEEP),
    ] {
        expect_text(&server, request);
        send(&server, answer);
        expect_text(&client, answer);
    }
    expect_end(&client);
    // It was idle for too long.
    expect_end(&server);
}

#[test]
fn a_write_takes_no_connection_that_its_server_may_be_closing() {
    let (servers, agent) = cluster::<1>(TO_LEADER);
    let client = ask(&agent, PUT);
    let (_, old, _) = receive(&servers);
    send(&old, OK_AND_KEEP);
    expect_status(&client, 200);
    std::thread::sleep(std::time::Duration::from_millis(1100));
    assert_eq!(servers_of(&servers, &client, &[PUT]), [0]);
    expect_end(&old);
}

#[test]
fn http_1_0_works_at_either_end() {
    let (servers, agent) = cluster::<1>(TO_LEADER);
    let client = ask(&agent, GET);
    reply(&servers, "HTTP/1.0 200 OK\r\n\r\nab");
    expect_text(
        &client,
        "HTTP/1.1 200 OK\r\ntransfer-encoding: chunked\r\n\r\n2\r\nab\r\n0\r\n\r\n",
    );
    send(&client, "GET / HTTP/1.0\r\n\r\n");
    reply(
        &servers,
        "HTTP/1.1 200 OK\r\ntransfer-encoding: chunked\r\n\r\n2\r\nab\r\n0\r\n\r\n",
    );
    expect_text(&client, "HTTP/1.0 200 OK\r\n\r\nab");
    expect_end(&client);
}

#[test]
fn a_cut_answer_does_not_look_complete() {
    let (servers, agent) = cluster::<1>(TO_LEADER);
    let client = ask(&agent, "GET / HTTP/1.0\r\n\r\n");
    let (_, server, _) = receive(&servers);
    send(
        &server,
        "HTTP/1.1 200 OK\r\ntransfer-encoding: chunked\r\n\r\n2\r\nab\r\n",
    );
    expect_text(&client, "HTTP/1.0 200 OK\r\n\r\nab");
    drop(server);
    expect_reset(&client);
}

#[test]
fn the_server_decides_whether_a_body_continues() {
    let (servers, agent) = cluster::<1>(TO_LEADER);
    let head = "PUT / HTTP/1.1\r\nhost: a\r\nexpect: 100-continue\r\ncontent-length: 2\r\n\r\n";
    let client = ask(&agent, head);
    let server = servers[0].accept();
    expect_text(&server, head);
    send(&server, "HTTP/1.1 100 Continue\r\n\r\n");
    expect_text(&client, "HTTP/1.1 100 Continue\r\n\r\n");
    send(&client, "ab");
    expect_text(&server, "ab");
    send(&server, OK);
    expect_status(&client, 200);
}

#[test]
fn a_body_that_has_arrived_does_not_wait_for_an_invitation() {
    let (servers, agent) = cluster::<1>(TO_LEADER);
    let request = PUT.replace("host: a", "host: a\r\nexpect: 100-continue");
    let client = ask(&agent, &request);
    reply(&servers, OK);
    // After its wait, `lb` would have sent 100 itself.
    expect_status(&client, 200);
}

#[test]
fn an_early_answer_reaches_a_client_that_first_sends_its_whole_body() {
    let (servers, agent) = cluster::<1>(TO_LEADER);
    let client = connect(agent.address());
    std::thread::scope(|scope| {
        scope.spawn(|| {
            let server = servers[0].accept();
            read_head(&server);
            send(&server, &failure(413, "", "too large"));
        });
        send(&client, &large_put(20 << 20));
    });
    assert!(expect_status(&client, 413).contains("connection: close"));
}

#[test]
fn an_upgrade_takes_the_route_and_follows_the_table_of_open_connections() {
    let (servers, agent) = cluster::<2>(SPREAD);
    let client = ask(
        &agent,
        "GET / HTTP/1.1\r\nhost: a\r\nconnection: Upgrade\r\nupgrade: websocket\r\n\r\nearly",
    );
    let (index, server, request) = receive(&servers);
    assert!(
        index == 0 && request.contains("upgrade: websocket\r\n"),
        "{request}"
    );
    let answer = "HTTP/1.1 101 Switching Protocols\r\nconnection: Upgrade\r\nupgrade: websocket\r\n\r\nhello";
    send(&server, answer);
    expect_text(&client, answer);
    expect_text(&server, "early");
    exchange(&client, &server);
    servers[0].set_role(REPLICA);
    servers[1].set_role(LEADER);
    expect_reset(&client);
}

#[test]
fn connect_is_a_write_and_after_a_success_a_tunnel() {
    let (servers, agent) = cluster::<2>(&format!("{SPREAD}read_paths = '/'"));
    for target in ["a:1", "/_goRPC_"] {
        let request = format!("CONNECT {target} HTTP/1.1\r\nhost: a:1\r\n\r\n");
        let client = ask(&agent, &request);
        assert_eq!(reply(&servers, &failure(407, "", "")), 0);
        expect_status(&client, 407);
        send(&client, &format!("{request}early"));
        let (index, server, received) = receive(&servers);
        assert_eq!((index, received), (0, request));
        let answer = "HTTP/1.1 200 Connection established\r\n\r\nhello";
        send(&server, answer);
        expect_text(&client, answer);
        expect_text(&server, "early");
        exchange(&client, &server);
    }
}

#[test]
fn a_connection_with_a_login_serves_no_other_client_and_keeps_its_server() {
    let (servers, agent) = cluster::<3>(SPREAD);
    let client = ask(
        &agent,
        "GET / HTTP/1.1\r\nhost: a\r\nauthorization: NTLM AA\r\n\r\n",
    );
    let (_, own, _) = receive(&servers);
    for _ in 0..2 {
        send(&own, OK_AND_KEEP);
        expect_status(&client, 200);
        // With two replicas and two threads, one of these would get that connection.
        (0..4).for_each(|_| _ = servers_of(&servers, &connect(agent.address()), &[GET; 2]));
        send(&client, GET);
        expect_text(&own, GET);
    }
}

#[test]
fn the_proxy_protocol_names_each_client_at_both_ends() {
    let (servers, mut agent) = ([Server::new(LEADER)], Agent::new(&[], ""));
    agent.configure(
        &servers.each_ref(),
        &format!("{TO_LEADER}accept_proxy = '127.0.0.0/8'\nforwarded_for = true"),
    );
    let file = std::fs::read_to_string(agent.path("lb.toml")).unwrap();
    agent.write_file(&file.replace("[pool.p]", "[pool.p]\nsend_proxy = 'v1'"));
    agent.run();
    for address in ["192.0.2.1", "192.0.2.2"] {
        let header = format!("PROXY TCP4 {address} 192.0.2.9 1000 80\r\n");
        let client = ask(&agent, &format!("{header}{GET}"));
        let (_, server, request) = receive(&servers);
        assert_eq!(
            request,
            format!("{header}GET /kv HTTP/1.1\r\nhost: a\r\nx-forwarded-for: {address}\r\n\r\n")
        );
        send(&server, OK_AND_KEEP);
        expect_status(&client, 200);
        drop(client);
        expect_end(&server);
    }
}

#[test]
fn bad_input_reaches_no_server() {
    let (servers, agent) = cluster::<1>(TO_LEADER);
    let with = |header: &str| format!("POST / HTTP/1.1\r\nhost: a\r\n{header}\r\n\r\n");
    let slow = ask(&agent, "GET / HTTP/1.1\r\nhost:");
    let idle = connect(agent.address());
    for (request, status) in [
        ("hello\r\n\r\n".to_owned(), 400),
        (with("host: b"), 400),
        (with("content-length: 1\r\ncontent-length: 2"), 400),
        (with("content-length: -1"), 400),
        (with("transfer-encoding: gzip"), 400),
        (with("a b: c"), 400),
        (with("transfer-encoding: chunked") + "zz\r\n", 400),
        (with(&format!("a: {}", "b".repeat(70_000))), 431),
        (with(&["a: b"; 11_000].join("\r\n")), 431),
    ] {
        expect_status(&ask(&agent, &request), status);
    }
    expect_status(&slow, 408);
    // The broken body is only found when it is sent.
    assert!(try_read_until(&servers[0].accept(), "P").is_err());
    assert!(servers[0].try_accept().is_none());
    assert_eq!(servers_of(&servers, &idle, &[GET]), [0]);
}
