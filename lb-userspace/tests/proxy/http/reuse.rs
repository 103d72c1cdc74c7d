//! Which requests share a connection to a server. A server may leave a body unread, and then takes it for
//! the start of the next request.

use std::io::ErrorKind;

use super::*;
use crate::{expect_end, expect_text};

/// Returns an answer that keeps its connection.
fn keeping(status: u16, header: &str) -> String {
    format!("HTTP/1.1 {status} -\r\n{header}content-length: 0\r\n\r\n")
}

/// Sends reads of other clients, of which each thread gets one. Each must arrive on a new connection.
fn expect_new_connections(servers: &[Server], agent: &Agent) {
    let count = std::thread::available_parallelism().unwrap().get() + 1;
    for client in Vec::from_iter((0..count).map(|_| connect(agent.address()))) {
        servers_of(servers, &client, &[GET]);
    }
}

#[test]
fn a_connection_that_has_carried_a_body_stays_with_its_client() {
    let (servers, agent) = cluster::<1>(TO_LEADER);
    let chunked =
        "POST / HTTP/1.1\r\nhost: a\r\ntransfer-encoding: chunked\r\n\r\n2\r\nab\r\n0\r\n\r\n";
    for (request, status) in [(PUT, 200), (chunked, 404)] {
        let client = ask(&agent, request);
        let server = servers[0].accept();
        // A request without a body does not make the connection clean again.
        for (request, next) in [(request, GET), (GET, "")] {
            expect_text(&server, request);
            send(&client, next);
            send(&server, &keeping(status, ""));
            expect_status(&client, status);
        }
        expect_new_connections(&servers, &agent);
        drop(client);
        expect_end(&server);
    }
}

#[test]
fn clients_share_a_connection_that_has_carried_no_body() {
    let empty = "POST / HTTP/1.1\r\nhost: a\r\ncontent-length: 0\r\n\r\n";
    expect_sharing(TO_LEADER, empty, 401);
}

#[test]
fn clients_share_a_connection_after_a_body_if_the_server_reads_bodies() {
    expect_sharing(&format!("{TO_LEADER}server_reads_bodies = true"), PUT, 200);
}

/// Sends `request` from new clients, until it arrives on the connection of an earlier one.
fn expect_sharing(keys: &str, request: &str, status: u16) {
    let (servers, agent) = cluster::<1>(keys);
    let mut idle: Vec<TcpStream> = Vec::new();
    wait_for("a request on the connection of an earlier client", || {
        let client = ask(&agent, request);
        let has_request = |stream: &TcpStream| {
            let flags = rustix::net::RecvFlags::PEEK | rustix::net::RecvFlags::DONTWAIT;
            matches!(rustix::net::recv(stream, &mut [0], flags), Ok((_, 1)))
        };
        let new = wait_for("the request", || match idle.iter().any(has_request) {
            true => Some(None),
            false => servers[0].try_accept().map(Some),
        });
        let Some(server) = new else { return Some(()) };
        expect_text(&server, request);
        send(&server, &keeping(status, ""));
        expect_status(&client, status);
        idle.push(server);
        None
    });
}

/// Returns true if `lb` has closed this connection.
fn has_ended(server: &TcpStream) -> bool {
    let flags = rustix::net::RecvFlags::PEEK | rustix::net::RecvFlags::DONTWAIT;
    matches!(rustix::net::recv(server, &mut [0], flags), Ok((_, 0)))
}

/// Returns the client, and the server's side of the new connection on which the request has arrived.
fn serve_and_keep(servers: &[Server], agent: &Agent, request: &str) -> (TcpStream, TcpStream) {
    let client = ask(agent, request);
    let (_, server, _) = receive(servers);
    send(&server, OK_AND_KEEP);
    expect_status(&client, 200);
    (client, server)
}

#[test]
fn a_connection_that_has_carried_a_body_ends_before_an_older_one_without() {
    // A busy machine can delay the sweep until both are due.
    wait_for("the end of only the newer connection", || {
        let (servers, agent) = cluster::<1>(TO_LEADER);
        let [reader, writer] = [GET, PUT].map(|it| (ask(&agent, it), receive(&servers).1));
        for (client, server) in [&reader, &writer] {
            send(server, OK_AND_KEEP);
            expect_status(client, 200);
        }
        expect_end(&writer.1);
        std::thread::sleep(std::time::Duration::from_millis(300));
        (!has_ended(&reader.1)).then_some(())
    });
}

fn cluster_with_limit(limit: usize) -> ([Server; 1], Agent) {
    let (servers, agent) = cluster::<1>(TO_LEADER);
    let file = std::fs::read_to_string(agent.path("lb.toml")).unwrap();
    let server = format!("name = \"n1\", max_connections = {limit}");
    agent.write_file(&file.replace("name = \"n1\"", &server));
    agent.lb(&["reload"]);
    (servers, agent)
}

#[test]
fn idle_connections_count_against_the_limit_of_a_server() {
    let (servers, agent) = cluster_with_limit(2);
    let mut all = Vec::new();
    for _ in 0..8 {
        all.push(serve_and_keep(&servers, &agent, PUT));
        let open = all.iter().filter(|(_, server)| !has_ended(server));
        assert!(open.count() <= 2);
    }
}

#[test]
fn all_threads_share_the_idle_connections_to_a_server_with_a_limit() {
    let (servers, agent) = cluster_with_limit(1);
    let (_first, server) = serve_and_keep(&servers, &agent, GET);
    for client in [(); 4].map(|()| connect(agent.address())) {
        send(&client, GET);
        expect_text(&server, GET);
        send(&server, OK_AND_KEEP);
        expect_status(&client, 200);
    }
}

#[test]
fn no_request_follows_a_body_that_is_probably_unread() {
    let (servers, agent) = cluster::<2>(&format!("{TO_LEADER}retries = 0"));
    let location = format!("location: http://{}/kv\r\n", servers[1].address());
    let rejected = [307, 401, 403, 405, 413, 421, 503].map(|status| ("PUT", status));
    let unusual = ["GET", "HEAD", "OPTIONS", "DELETE"].map(|method| (method, 200));
    let client = connect(agent.address());
    for (method, status) in rejected.into_iter().chain(unusual) {
        send(&client, &PUT.replace("PUT", method));
        let (_, server, _) = receive(&servers);
        send(&client, GET);
        send(&server, &keeping(status, &location));
        expect_status(&client, status);
        expect_end(&server);
        reply(&servers, OK);
        expect_status(&client, 200);
    }
}

#[test]
fn the_repeat_of_a_refused_write_takes_another_connection() {
    let (servers, agent) = cluster::<1>(TO_LEADER);
    let client = ask(&agent, PUT);
    let (_, first, _) = receive(&servers);
    send(&first, &not_leader().replace("connection: close\r\n", ""));
    expect_end(&first);
    reply(&servers, OK);
    expect_status(&client, 200);
}

#[test]
fn a_login_with_a_body_keeps_its_connection() {
    let (servers, agent) = cluster::<1>(TO_LEADER);
    let login = PUT.replace("host: a\r\n", "host: a\r\nauthorization: NTLM AA\r\n");
    let client = ask(&agent, &login);
    let (_, server, _) = receive(&servers);
    send(&server, &keeping(401, "www-authenticate: NTLM BB\r\n"));
    expect_status(&client, 401);
    send(&client, &login);
    expect_text(&server, &login);
}

mod endurance {
    use super::*;

    #[test]
    #[ignore = "opens thousands of connections"]
    fn clients_that_connect_for_each_write_leave_source_ports_free() {
        let range = std::fs::read_to_string("/proc/sys/net/ipv4/ip_local_port_range").unwrap();
        let range = Vec::from_iter(
            range
                .split_whitespace()
                .map(|it| it.parse::<usize>().unwrap()),
        );
        let (servers, agent) = cluster::<1>(TO_LEADER);
        // One after the other, they would be too slow for the limit of a minute.
        let batch = 50;
        let has_reset = |_: &usize| {
            let clients = Vec::from_iter((0..batch).map(|_| ask(&agent, PUT)));
            let connections = Vec::from_iter((0..batch).map(|_| receive(&servers).1));
            for connection in &connections {
                send(connection, OK_AND_KEEP);
            }
            for client in clients {
                expect_status(&client, 200);
                // The test must not use up the ports either.
                rustix::net::sockopt::set_socket_linger(&client, Some(std::time::Duration::ZERO))
                    .unwrap();
            }
            let mut ends = connections.iter().map(|mut it| it.read(&mut [0]));
            ends.any(|end| end.is_err_and(|error| error.kind() == ErrorKind::ConnectionReset))
        };
        let ports = range[1] - range[0];
        let first_reset = (0..ports / 2).step_by(batch).find(has_reset);
        assert!(
            first_reset.is_some_and(|it| it > ports / 10),
            "{first_reset:?}"
        );
    }
}
