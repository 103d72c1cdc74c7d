//! A server may confirm a request first, and read its body afterwards.

use std::io::ErrorKind;

use super::*;
use crate::{expect_end, expect_text};

const ACCEPTED: &str = "HTTP/1.1 202 Accepted\r\ncontent-length: 2\r\n\r\nok";

/// Returns the head and the body of a request.
fn split(request: &str) -> (&str, &str) {
    request.split_at(request.find("\r\n\r\n").unwrap() + 4)
}

#[test]
fn a_body_follows_a_success_and_the_connection_goes_on() {
    let (servers, agent) = cluster::<1>(TO_LEADER);
    let chunked =
        "POST / HTTP/1.1\r\nhost: a\r\ntransfer-encoding: chunked\r\n\r\n2\r\nab\r\n0\r\n\r\n";
    for (head, body) in [PUT, chunked].map(split) {
        let client = ask(&agent, head);
        let server = servers[0].accept();
        expect_text(&server, head);
        send(&server, ACCEPTED);
        expect_text(&client, ACCEPTED);
        send(&client, &format!("{body}{GET}"));
        expect_text(&server, &format!("{body}{GET}"));
    }
}

#[test]
fn a_confirmed_body_arrives_although_its_client_has_left() {
    let (servers, agent) = cluster::<1>(TO_LEADER);
    // The FIN of a client whose request has waited usually means that it has given up.
    agent.lb(&["pause", "s", "--timeout", "5m"]);
    let request = large_put(20 << 20);
    let (head, body) = split(&request);
    let client = ask(&agent, head);
    agent.wait_for_queue(|queue| queue.waiting == 1);
    agent.lb(&["resume", "s"]);
    let server = servers[0].accept();
    expect_text(&server, head);
    send(&server, ACCEPTED);
    expect_text(&client, ACCEPTED);
    std::thread::scope(|scope| {
        scope.spawn(move || send(client, body));
        let mut received = Vec::new();
        (&server).read_to_end(&mut received).unwrap();
        assert!(received == body.as_bytes(), "{} bytes", received.len());
    });
}

#[test]
fn a_server_that_confirms_and_closes_still_reaches_a_client_that_only_sends() {
    let (servers, agent) = cluster::<1>(TO_LEADER);
    let client = connect(agent.address());
    std::thread::scope(|scope| {
        scope.spawn(|| {
            let server = servers[0].accept();
            read_head(&server);
            send(&server, OK);
        });
        send(&client, &large_put(20 << 20));
    });
    expect_status(&client, 200);
    expect_end(&client);
}

#[test]
fn a_success_without_an_invitation_ends_the_connection() {
    let (servers, agent) = cluster::<1>(TO_LEADER);
    let head = "PUT / HTTP/1.1\r\nhost: a\r\nexpect: 100-continue\r\ncontent-length: 2\r\n\r\n";
    // On a busy machine, `lb` can invite the body before the answer arrives.
    wait_for("an answer before the invitation", || {
        let client = ask(&agent, head);
        let server = servers[0].accept();
        expect_text(&server, head);
        send(&server, ACCEPTED);
        let answer = read(&client);
        let is_first = answer.starts_with("HTTP/1.1 202");
        is_first.then(|| assert!(answer.contains("connection: close"), "{answer}"))
    });
}

mod endurance {
    use super::*;

    #[test]
    #[ignore = "waits for half a minute"]
    fn a_server_that_never_reads_does_not_hold_the_request() {
        let (servers, agent) = cluster::<1>(&format!("{TO_LEADER}idle_timeout = '1h'"));
        let request = large_put(40 << 20);
        let (head, body) = split(&request);
        let mut client = ask(&agent, head);
        let server = servers[0].accept();
        send(&server, ACCEPTED);
        let error = client.write_all(body.as_bytes()).unwrap_err().kind();
        assert!(
            matches!(error, ErrorKind::ConnectionReset | ErrorKind::BrokenPipe),
            "{error}"
        );
    }
}
