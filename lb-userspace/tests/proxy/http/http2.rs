//! HTTP/2 and gRPC. The tests play the client and the servers with h2.

mod operators;
mod resources;
mod uploads;

use std::future::poll_fn;
use std::time::{Duration, Instant};

use bytes::Bytes;
use h2::client::{ResponseFuture, SendRequest};
use h2::server::SendResponse;
use h2::{Reason, RecvStream, SendStream};
use http::{HeaderMap, Request, Response};
use rustix::process::Signal;
use tokio::sync::mpsc;
use tokio::task::{AbortHandle, JoinHandle};
use tokio::time::{sleep, timeout};

use super::*;

const READ: &str = "/kv.Store/Get";
const WRITE: &str = "/kv.Store/Put";

fn keys() -> String {
    format!("{SPREAD}read_paths = '{READ}'\n")
}

/// Runs a test that may also block.
pub(super) fn run(test: impl Future<Output = ()>) {
    let mut builder = tokio::runtime::Builder::new_multi_thread();
    let runtime = builder.worker_threads(1).enable_all().build().unwrap();
    let limited = async { timeout(Duration::from_secs(60), test).await };
    runtime.block_on(limited).expect("the test hangs");
}

pub(super) fn to_async(stream: TcpStream) -> tokio::net::TcpStream {
    stream.set_nonblocking(true).unwrap();
    stream.set_nodelay(true).unwrap();
    tokio::net::TcpStream::from_std(stream).unwrap()
}

fn headers(fields: &[(&str, &str)]) -> HeaderMap {
    let parse = |(name, value): &(&str, &str)| (name.parse().unwrap(), value.parse().unwrap());
    fields.iter().map(parse).collect()
}

pub(super) async fn read_body(body: &mut RecvStream) -> Result<Vec<u8>, h2::Error> {
    let mut all = Vec::new();
    while let Some(data) = body.data().await.transpose()? {
        body.flow_control().release_capacity(data.len())?;
        all.extend(data);
    }
    Ok(all)
}

/// Returns the status of a call with its message, and the body.
async fn outcome(response: ResponseFuture) -> (String, Vec<u8>) {
    let (head, mut stream) = response.await.unwrap().into_parts();
    assert_eq!(head.status, 200);
    let body = read_body(&mut stream).await.unwrap();
    let trailers = stream.trailers().await.unwrap().unwrap_or(head.headers);
    let fields = ["grpc-status", "grpc-message"].map(|name| trailers.get(name));
    let fields = fields.iter().flatten().map(|it| it.to_str().unwrap());
    (Vec::from_iter(fields).join(" "), body)
}

async fn status(response: ResponseFuture) -> String {
    outcome(response).await.0
}

struct Client {
    sender: SendRequest<Bytes>,
    connection: JoinHandle<Result<(), h2::Error>>,
}

impl Client {
    async fn new(agent: &Agent) -> Self {
        Self::on(connect(agent.address())).await
    }

    async fn on(stream: TcpStream) -> Self {
        let mut builder = h2::client::Builder::new();
        builder
            .initial_connection_window_size(1 << 24)
            .data_frame_budget(1 << 30)
            .max_concurrent_reset_streams(10_000);
        let (sender, connection) = builder.handshake(to_async(stream)).await.unwrap();
        let connection = tokio::spawn(connection);
        Self { sender, connection }
    }

    fn open(&self, path: &str, fields: &[(&str, &str)]) -> (ResponseFuture, SendStream<Bytes>) {
        let mut request = Request::post(format!("http://kv{path}")).body(()).unwrap();
        *request.headers_mut() =
            headers(&[("content-type", "application/grpc"), ("te", "trailers")]);
        request.headers_mut().extend(headers(fields));
        self.sender.clone().send_request(request, false).unwrap()
    }

    fn call_with(&self, path: &str, fields: &[(&str, &str)]) -> ResponseFuture {
        let (response, mut body) = self.open(path, fields);
        body.send_data("question".into(), true).unwrap();
        response
    }

    fn call(&self, path: &str) -> ResponseFuture {
        self.call_with(path, &[])
    }
}

/// A stream at a server.
struct Call {
    server: usize,
    /// The number of its connection, among those of all servers.
    connection: usize,
    request: Request<RecvStream>,
    respond: SendResponse<Bytes>,
}

impl Call {
    fn begin(&mut self) -> SendStream<Bytes> {
        let head = Response::new(());
        self.respond.send_response(head, false).unwrap()
    }

    async fn succeed(mut self) -> usize {
        assert_eq!(
            read_body(self.request.body_mut()).await.unwrap(),
            b"question"
        );
        let mut stream = self.begin();
        stream.send_data("answer".into(), false).unwrap();
        stream
            .send_trailers(headers(&[("grpc-status", "0")]))
            .unwrap();
        self.server
    }

    fn fail(mut self, status: &str, message: &str) -> usize {
        let mut head = Response::new(());
        *head.headers_mut() = headers(&[("grpc-status", status), ("grpc-message", message)]);
        self.respond.send_response(head, true).unwrap();
        self.server
    }
}

struct Nodes<'a> {
    servers: &'a [Server],
    streams_max: u32,
    connections: Vec<AbortHandle>,
    calls: (mpsc::UnboundedSender<Call>, mpsc::UnboundedReceiver<Call>),
}

impl<'a> Nodes<'a> {
    fn new(servers: &'a [Server]) -> Self {
        Self {
            servers,
            streams_max: 10_000,
            connections: Vec::new(),
            calls: mpsc::unbounded_channel(),
        }
    }

    async fn next(&mut self) -> Call {
        loop {
            for (index, server) in self.servers.iter().enumerate() {
                if let Some(stream) = server.try_accept() {
                    self.serve(index, stream);
                }
            }
            if let Ok(call) = timeout(Duration::from_millis(2), self.calls.1.recv()).await {
                return call.unwrap();
            }
        }
    }

    fn serve(&mut self, server: usize, stream: TcpStream) {
        let (connection, calls) = (self.connections.len(), self.calls.0.clone());
        let handshake = h2::server::Builder::new()
            .max_concurrent_streams(self.streams_max)
            .max_pending_accept_reset_streams(10_000)
            .initial_connection_window_size(1 << 24)
            .handshake(to_async(stream));
        let task = tokio::spawn(async move {
            let mut streams = handshake.await.unwrap();
            while let Some(Ok((request, respond))) = streams.accept().await {
                let _ = calls.send(Call {
                    server,
                    connection,
                    request,
                    respond,
                });
            }
        });
        self.connections.push(task.abort_handle());
    }

    fn kill(&self, call: &Call) {
        self.connections[call.connection].abort();
    }

    /// Makes a call that succeeds, and returns its server.
    async fn server_of(&mut self, client: &Client, path: &str) -> usize {
        let response = client.call(path);
        let server = self.next().await.succeed().await;
        assert_eq!(outcome(response).await, ("0".into(), b"answer".into()));
        server
    }
}

#[test]
fn a_fresh_read_only_reaches_a_follower_that_has_the_position_of_the_leader() {
    let (servers, agent) = cluster::<2>(&(keys() + fresh::FRESH));
    agent.wait_for_status("the follower", |it| {
        it.pools[0].servers[1].role == Role::Replica
    });
    run(async {
        let (client, mut nodes) = (Client::new(&agent).await, Nodes::new(&servers));
        servers[0].set_applied(Some(6));
        for (applied, reader) in [(6, 1), (5, 0), (6, 1)] {
            servers[1].set_applied(Some(applied));
            assert_eq!(nodes.server_of(&client, READ).await, reader);
        }
    });
}

#[test]
fn each_call_of_one_channel_is_routed() {
    let (servers, agent) = cluster::<3>(&keys());
    run(async {
        let (client, mut nodes) = (Client::new(&agent).await, Nodes::new(&servers));
        let mut served = Vec::new();
        for path in [WRITE, READ, READ, WRITE, READ, READ] {
            served.push(nodes.server_of(&client, path).await);
        }
        served[1..].sort_unstable();
        assert_eq!(served, [0, 0, 1, 1, 2, 2]);
        assert_eq!(nodes.connections.len(), 3);

        let _response = client.call_with(WRITE, &[("token-bin", "AAE")]);
        let (head, _) = nodes.next().await.request.into_parts();
        assert_eq!(head.uri, "http://kv/kv.Store/Put");
        let fields = [
            ("content-type", "application/grpc"),
            ("te", "trailers"),
            ("token-bin", "AAE"),
        ];
        assert_eq!(head.headers, headers(&fields));
    });
}

#[test]
fn a_call_fails_by_its_status_in_the_head_or_in_the_trailers() {
    let (servers, agent) = cluster::<1>(TO_LEADER);
    run(async {
        let (client, mut nodes) = (Client::new(&agent).await, Nodes::new(&servers));
        nodes.server_of(&client, WRITE).await;
        for code in ["5", "13"] {
            let response = client.call(WRITE);
            nodes.next().await.fail(code, "early");
            status(response).await;
            let response = client.call(WRITE);
            let trailers = headers(&[("grpc-status", code)]);
            nodes.next().await.begin().send_trailers(trailers).unwrap();
            status(response).await;
        }
        nodes.server_of(&client, WRITE).await;
    });
    let minute = times::wait_for_minute(&agent, |it| {
        it.all.requests == 6 && it.servers.iter().any(|it| it.all.requests == 6)
    });
    for requests in [&minute.all, &minute.servers[0].all] {
        let expected = "2 of 6 requests in the last minute, mostly with 500";
        assert_eq!(requests.describe_failures(), expected);
    }
}

#[test]
fn a_stream_runs_in_both_directions_until_its_client_cancels_it() {
    let (servers, agent) = cluster::<1>(TO_LEADER);
    run(async {
        let (client, mut nodes) = (Client::new(&agent).await, Nodes::new(&servers));
        let (response, mut to_server) = client.open(WRITE, &[]);
        let mut call = nodes.next().await;
        let mut to_client = call.begin();
        let mut from_server = response.await.unwrap().into_body();
        for text in ["one", "two", "three"] {
            to_server.send_data(text.into(), false).unwrap();
            let data = call.request.body_mut().data().await.unwrap().unwrap();
            to_client.send_data(data, false).unwrap();
            assert_eq!(from_server.data().await.unwrap().unwrap(), text);
        }
        to_server.send_reset(Reason::CANCEL);
        let reset = poll_fn(|context| to_client.poll_reset(context)).await;
        assert_eq!(reset.unwrap(), Reason::CANCEL);
        assert_eq!(nodes.server_of(&client, WRITE).await, 0);
    });
}

/// Sends until the windows stay closed. Returns the number of bytes.
async fn fill(stream: &mut SendStream<Bytes>) -> usize {
    let mut sent = 0;
    while sent < 1 << 24 {
        stream.reserve_capacity(1 << 14);
        let room = poll_fn(|context| stream.poll_capacity(context));
        let Ok(room) = timeout(Duration::from_millis(300), room).await else {
            break;
        };
        let length = room.unwrap().unwrap();
        stream.send_data(vec![7; length].into(), false).unwrap();
        sent += length;
    }
    sent
}

#[test]
fn a_stalled_stream_takes_little_memory_and_blocks_no_other() {
    let (servers, agent) = cluster::<1>(TO_LEADER);
    run(async {
        let (client, mut nodes) = (Client::new(&agent).await, Nodes::new(&servers));
        let (response, mut to_server) = client.open(WRITE, &[]);
        let mut call = nodes.next().await;
        let mut to_client = call.begin();
        let (down, up) = tokio::join!(fill(&mut to_client), fill(&mut to_server));
        assert!(down.max(up) < 1 << 20, "{down} {up}");
        nodes.server_of(&client, WRITE).await;

        // The upload also goes on while its own answer is stalled.
        to_server.send_trailers(headers(&[("sum", "7")])).unwrap();
        let body = call.request.body_mut();
        assert_eq!(read_body(body).await.unwrap(), vec![7; up]);
        assert_eq!(body.trailers().await.unwrap().unwrap()["sum"], "7");
        to_client
            .send_trailers(headers(&[("grpc-status", "0")]))
            .unwrap();
        assert_eq!(outcome(response).await, ("0".into(), vec![7; down]));
    });
}

#[test]
fn an_answer_stays_whole_if_its_server_then_stops_the_upload() {
    let (servers, agent) = cluster::<1>(TO_LEADER);
    run(async {
        let (client, mut nodes) = (Client::new(&agent).await, Nodes::new(&servers));
        // The larger answer exceeds the client's window, so a part of it is in `lb` at the reset.
        for answer in [vec![1; 10], vec![2; 200_000]] {
            let (response, mut to_server) = client.open(WRITE, &[]);
            let mut call = nodes.next().await;
            fill(&mut to_server).await;
            call.begin().send_data(answer.clone().into(), true).unwrap();
            // h2 then resets the stream with NO_ERROR, as Go does (RFC 9113, 8.1).
            drop(call);
            assert_eq!(outcome(response).await.1, answer);
            let reset = poll_fn(|context| to_server.poll_reset(context)).await;
            assert_eq!(reset.unwrap(), Reason::NO_ERROR);
        }
    });
}

#[test]
fn stalled_streams_of_small_messages_do_not_end_their_connection() {
    /// Of two streams, h2 would not hold so many.
    const COUNT: usize = 40_000;
    let (servers, agent) = cluster::<1>(TO_LEADER);
    run(async {
        let (client, mut nodes) = (Client::new(&agent).await, Nodes::new(&servers));
        let mut streams = Vec::new();
        for _ in 0..2 {
            let response = client.call(READ);
            let mut call = nodes.next().await;
            let mut events = call.begin();
            // This fills the client's window.
            events.send_data(vec![7; 1 << 17].into(), false).unwrap();
            for _ in 0..COUNT {
                events.send_data(Bytes::from_static(&[7]), false).unwrap();
            }
            events
                .send_trailers(headers(&[("grpc-status", "0")]))
                .unwrap();
            streams.push((response, call));
        }
        // The server takes turns among its streams, so this answer ends after most of the messages.
        let response = client.call(READ);
        let mut last = nodes.next().await;
        let mut messages = last.begin();
        for _ in 0..COUNT {
            messages.send_data(Bytes::from_static(&[7]), false).unwrap();
        }
        messages
            .send_trailers(headers(&[("grpc-status", "0")]))
            .unwrap();
        assert_eq!(status(response).await, "0");
        for (response, _call) in streams {
            let (status, body) = outcome(response).await;
            assert_eq!((&*status, body.len()), ("0", (1 << 17) + COUNT));
        }
    });
}

/// Accepts a connection without h2, and reads its first call.
fn accept_call(server: &Server) -> TcpStream {
    let mut stream = server.accept();
    stream.write_all(&[0, 0, 0, 4, 0, 0, 0, 0, 0]).unwrap();
    let mut received = Vec::new();
    while !received.ends_with(b"question") {
        received.push(0);
        stream
            .read_exact(received.last_chunk_mut::<1>().unwrap())
            .unwrap();
    }
    stream
}

#[test]
fn a_refused_stream_only_proves_that_a_whole_write_was_not_applied_after_a_goaway() {
    let (servers, agent) = cluster::<1>(&keys());
    run(async {
        let (client, mut nodes) = (Client::new(&agent).await, Nodes::new(&servers));
        let response = client.call(WRITE);
        let mut first = accept_call(&servers[0]);
        // This GOAWAY only announces the end, and excludes no stream.
        let goaway = [0, 0, 8, 7, 0, 0, 0, 0, 0, 127, 255, 255, 255, 0, 0, 0, 0];
        let refusal = [0, 0, 4, 3, 0, 0, 0, 0, 1, 0, 0, 0, 7];
        first.write_all(&[&goaway[..], &refusal].concat()).unwrap();
        nodes.next().await.succeed().await;
        assert_eq!(status(response).await, "0");

        let grpc = &[("content-type", "application/grpc")][..];
        let plain = &[("content-type", "text/plain")][..];
        let with_length = &[plain[0], ("content-length", "7")][..];
        let message = "\0\0\0\0\x02ab";
        for (path, content, body, is_end, is_repeated) in [
            (READ, grpc, message, true, true),
            (WRITE, grpc, message, true, false),
            (WRITE, grpc, message, false, false),
            (WRITE, grpc, &message[..6], false, true),
            (WRITE, plain, message, true, false),
            (WRITE, plain, message, false, true),
            (WRITE, with_length, message, false, false),
            (WRITE, with_length, &message[..6], false, true),
        ] {
            let (response, mut upload) = client.open(path, content);
            upload.send_data(body.into(), is_end).unwrap();
            let mut call = nodes.next().await;
            let received = call.request.body_mut();
            assert_eq!(received.data().await.unwrap().unwrap(), body);
            assert!(!is_end || received.data().await.is_none());
            call.respond.send_reset(Reason::REFUSED_STREAM);
            match (is_repeated, content == grpc) {
                (true, _) => {
                    nodes.next().await.fail("5", "repeated");
                    assert_eq!(
                        response.await.unwrap().headers()["grpc-message"],
                        "repeated"
                    );
                }
                (false, true) => {
                    let response = response.await.unwrap();
                    let message = response.headers()["grpc-message"].to_str().unwrap();
                    assert!(message.ends_with("may have been applied"), "{message}");
                }
                (false, false) => assert_eq!(response.await.unwrap().status(), 502),
            }
        }
    });
}

#[test]
fn a_write_is_repeated_only_if_it_was_not_applied() {
    let (servers, agent) = cluster::<1>(TO_LEADER);
    run(async {
        let (client, mut nodes) = (Client::new(&agent).await, Nodes::new(&servers));
        // This server has got the stream, but its GOAWAY says that it has processed none.
        let response = client.call(WRITE);
        let mut first = accept_call(&servers[0]);
        first
            .write_all(&[&[0, 0, 8, 7][..], &[0; 13]].concat())
            .unwrap();
        nodes.next().await.succeed().await;
        assert_eq!(status(response).await, "0");

        let response = client.call(WRITE);
        nodes.next().await.fail("9", "not_leader");
        nodes.next().await.succeed().await;
        assert_eq!(status(response).await, "0");

        let response = client.call(WRITE);
        nodes.next().await.fail("14", "leader changed");
        assert_eq!(status(response).await, "14 leader changed");

        let response = client.call(WRITE);
        nodes
            .next()
            .await
            .respond
            .send_reset(Reason::INTERNAL_ERROR);
        assert!(status(response).await.ends_with("may have been applied"));

        let response = client.call(WRITE);
        let call = nodes.next().await;
        nodes.kill(&call);
        let status = status(response).await;
        assert!(
            status.starts_with("14 lb:") && status.ends_with("may have been applied"),
            "{status}"
        );
    });
}

#[test]
fn a_read_takes_another_server_until_its_answer_begins() {
    let (servers, agent) = cluster::<3>(&keys());
    run(async {
        let (client, mut nodes) = (Client::new(&agent).await, Nodes::new(&servers));
        let response = client.call(READ);
        let first = nodes.next().await.fail("14", "no leader");
        let second = nodes.next().await;
        nodes.kill(&second);
        assert_eq!(
            [first + second.server, nodes.next().await.succeed().await],
            [3, 0]
        );
        assert_eq!(status(response).await, "0");

        let response = client.call(READ);
        nodes.next().await.fail("5", "no such key");
        assert_eq!(status(response).await, "5 no such key");

        for content in ["application/grpc", "text/plain"] {
            let response = client.call_with(READ, &[("content-type", content)]);
            let mut call = nodes.next().await;
            let _stream = call.begin();
            let mut body = response.await.unwrap().into_body();
            nodes.kill(&call);
            match content {
                "text/plain" => assert!(read_body(&mut body).await.is_err()),
                _ => assert_eq!(body.trailers().await.unwrap().unwrap()["grpc-status"], "14"),
            }
        }
    });
}

#[test]
fn only_a_read_is_repeated_if_its_status_follows_an_empty_head() {
    let (servers, agent) = cluster::<1>(&keys());
    run(async {
        let (client, mut nodes) = (Client::new(&agent).await, Nodes::new(&servers));
        for (path, expected) in [(READ, "0"), (WRITE, "14 leader changed")] {
            let response = client.call(path);
            let mut call = nodes.next().await;
            let mut head = Response::new(());
            *head.headers_mut() = headers(&[("content-type", "application/grpc")]);
            let trailers = headers(&[("grpc-status", "14"), ("grpc-message", "leader changed")]);
            // `lb` gets both frames at once, however slow this test is.
            agent.signal(Signal::STOP);
            let mut stream = call.respond.send_response(head, false).unwrap();
            stream.send_trailers(trailers).unwrap();
            sleep(Duration::from_millis(200)).await;
            agent.signal(Signal::CONT);
            if path == READ {
                nodes.next().await.succeed().await;
            }
            assert_eq!(status(response).await, expected);
        }
    });
}

#[test]
fn a_call_that_waits_loses_that_time_and_can_be_cancelled() {
    let (servers, agent) = cluster::<1>(TO_LEADER);
    run(async {
        let (client, mut nodes) = (Client::new(&agent).await, Nodes::new(&servers));
        agent.lb(&["pause", "s", "--timeout", "5m"]);
        let cancelled = client.call("/kv.Store/Cancelled");
        let expired = client.call_with(WRITE, &[("grpc-timeout", "100m")]);
        let patient = client.call_with(WRITE, &[("grpc-timeout", "90S")]);
        agent.wait_for_queue(|queue| queue.waiting == 3);
        drop(cancelled);
        agent.wait_for_queue(|queue| queue.waiting == 2);
        sleep(Duration::from_millis(200)).await;
        agent.lb(&["resume", "s"]);
        let call = nodes.next().await;
        let left = call.request.headers()["grpc-timeout"].to_str().unwrap();
        assert!(
            left.strip_suffix('u').unwrap().parse::<u32>().unwrap() <= 89_800_000,
            "{left}"
        );
        call.succeed().await;
        assert_eq!(status(patient).await, "0");
        let status = status(expired).await;
        assert!(
            status.starts_with("4 lb:") && status.ends_with("was not applied"),
            "{status}"
        );
    });
}

#[test]
fn only_a_call_gets_an_error_of_lb_as_a_status_of_grpc() {
    let (servers, agent) = cluster::<1>("mode = 'http'\nroute = 'leader'\nqueue_timeout = '100ms'");
    servers[0].set_role(REPLICA);
    wait_for_leader(&agent, None);
    run(async {
        let client = Client::new(&agent).await;
        assert_eq!(
            status(client.call(WRITE)).await,
            "14 lb: no server is available; the request was not applied"
        );
        let response = client.call_with(WRITE, &[("content-type", "text/plain")]);
        assert_eq!(response.await.unwrap().status(), 503);
    });
}

#[test]
fn the_error_names_a_server_without_http2() {
    let (servers, agent) = cluster::<1>(&format!("{TO_LEADER}retries = 0"));
    run(async {
        let response = Client::new(&agent).await.call(WRITE);
        let server = servers[0].accept();
        send(&server, "HTTP/1.1 400 Bad Request\r\n\r\n");
        let status = status(response).await;
        assert!(
            status.contains("does not speak HTTP/2") && status.ends_with("was not applied"),
            "{status}"
        );
    });
}

#[test]
fn the_error_names_a_server_with_only_http2() {
    let (servers, agent) = cluster::<1>(TO_LEADER);
    let client = ask(&agent, PUT);
    reply(&servers, "\0\0\0\x04\0\0\0\0\0");
    assert!(expect_status(&client, 502).contains("only speaks HTTP/2"));
}

#[test]
fn streams_beyond_the_limit_of_a_server_and_other_clients_get_their_own_connections() {
    let (servers, agent) = cluster::<1>(TO_LEADER);
    run(async {
        let (client, mut nodes) = (Client::new(&agent).await, Nodes::new(&servers));
        nodes.streams_max = 2;
        let other = Client::new(&agent).await;
        let _responses = [&client, &client, &client, &other].map(|it| it.call(WRITE));
        let mut calls = Vec::new();
        while calls.len() < 4 {
            calls.push(nodes.next().await);
        }
        assert_eq!(nodes.connections.len(), 3);
    });
}

#[test]
fn the_preface_can_follow_the_header_of_another_balancer() {
    let (servers, agent) = cluster::<1>(&format!(
        "{TO_LEADER}accept_proxy = '127.0.0.0/8'\nforwarded_for = true"
    ));
    run(async {
        // The agent reads both at once.
        agent.signal(Signal::STOP);
        let stream = ask(&agent, "PROXY TCP4 192.0.2.100 192.0.2.200 40000 8080\r\n");
        let (client, mut nodes) = (Client::on(stream).await, Nodes::new(&servers));
        agent.signal(Signal::CONT);
        let _response = client.call(WRITE);
        assert_eq!(
            nodes.next().await.request.headers()["x-forwarded-for"],
            "192.0.2.100"
        );
    });
}

#[test]
fn no_forged_address_survives_replace() {
    let (servers, agent) = cluster::<1>(&format!("{TO_LEADER}forwarded_for = 'replace'"));
    run(async {
        let (client, mut nodes) = (Client::new(&agent).await, Nodes::new(&servers));
        let forged = [("x-forwarded-for", "forged"), ("x_forwarded_for", "forged")];
        for others in [&[][..], &[("sum", "7")]] {
            let (_response, mut body) = client.open(WRITE, &forged);
            body.send_data("question".into(), false).unwrap();
            let trailers = headers(&[&forged[..], others].concat());
            body.send_trailers(trailers).unwrap();
            let mut call = nodes.next().await;
            let head = call.request.headers();
            assert_eq!(head["x-forwarded-for"], "127.0.0.1");
            assert!(head.values().all(|value| value != "forged"), "{head:?}");
            let body = call.request.body_mut();
            assert_eq!(read_body(body).await.unwrap(), b"question");
            let trailers = body.trailers().await.unwrap();
            assert_eq!(trailers.unwrap_or_default(), headers(others));
        }
    });
}

#[test]
fn a_client_that_cancels_too_many_streams_has_to_reconnect() {
    let (servers, agent) = cluster::<1>(TO_LEADER);
    run(async {
        let (client, mut nodes) = (Client::new(&agent).await, Nodes::new(&servers));
        let response = client.call(WRITE);
        let call = nodes.next().await;
        agent.lb(&["pause", "s", "--timeout", "5m"]);
        let send = |request: Request<()>| client.sender.clone().send_request(request, true);
        for count in [990, 20].into_iter().cycle() {
            let open = |_| send(Request::post("http://kv/").body(()).unwrap());
            let _cancelled = Vec::from_iter((0..count).map(open));
            // `lb` answers this itself, after it has read the others.
            let invalid = Request::get("http://kv/")
                .header("host", "kv")
                .header("host", "kv");
            let Ok((last, _)) = send(invalid.body(()).unwrap()) else {
                break;
            };
            let _ = last.await;
        }
        call.succeed().await;
        assert_eq!(status(response).await, "0");
    });
}

#[test]
fn an_idle_connection_gets_a_goaway_and_a_call_that_waits_does_not() {
    let (servers, agent) = cluster::<1>(&format!("{TO_LEADER}idle_timeout = '1s'"));
    run(async {
        agent.lb(&["pause", "s", "--timeout", "5m"]);
        let waiting = Client::new(&agent).await;
        let response = waiting.call(WRITE);
        for _ in 0..2 {
            let idle = Client::new(&agent).await;
            idle.connection.await.unwrap().unwrap();
        }
        agent.lb(&["resume", "s"]);
        Nodes::new(&servers).next().await.succeed().await;
        assert_eq!(status(response).await, "0");
    });
}

#[test]
fn at_the_end_of_the_agent_calls_finish_and_streams_end() {
    let (servers, mut agent) = cluster::<1>(TO_LEADER);
    run(async {
        let (client, mut nodes) = (Client::new(&agent).await, Nodes::new(&servers));
        let watch = client.call(READ);
        let mut watched = nodes.next().await;
        let _events = watched.begin();
        agent.signal(Signal::TERM);
        let signalled = Instant::now();
        sleep(Duration::from_secs(3)).await;
        let late_watch = client.call(READ);
        let mut late = nodes.next().await;
        let mut late_events = late.begin();
        late_events.send_data("created".into(), false).unwrap();
        let slow_call = client.call(READ);
        let mut slow = nodes.next().await;
        let mut slow_answer = slow.begin();
        // The last of these calls is open when the GOAWAY arrives.
        while client.sender.clone().ready().await.is_ok() {
            let request = Request::post("http://kv/").body(()).unwrap();
            let Ok((response, mut body)) = client.sender.clone().send_request(request, false)
            else {
                break;
            };
            body.send_data("question".into(), true).unwrap();
            let call = nodes.next().await;
            sleep(Duration::from_millis(300)).await;
            call.succeed().await;
            assert_eq!(status(response).await, "0");
        }
        assert!(signalled.elapsed() >= Duration::from_secs(5));
        // An early head does not make a call a stream.
        sleep(Duration::from_secs(1)).await;
        slow_answer.send_data("answer".into(), false).unwrap();
        let trailers = headers(&[("grpc-status", "0")]);
        slow_answer.send_trailers(trailers).unwrap();
        assert_eq!(status(slow_call).await, "0");
        for stream in [watch, late_watch] {
            assert!(status(stream).await.starts_with("14 lb: lb is stopping"));
        }
        // The late stream does not get its own 5 s, in which the reconnected clients would wait.
        assert!(signalled.elapsed() < Duration::from_secs(8));
        client.connection.await.unwrap().unwrap();
    });
    assert!(agent.stop(Signal::TERM).success());
}
