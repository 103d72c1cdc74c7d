//! What operators see of a service in the mode `http`.

use std::collections::HashMap;
use std::fs;
use std::io::{BufRead as _, BufReader, Read as _, Write as _};
use std::net::TcpStream;
use std::process::Stdio;
use std::thread;
use std::time::Duration;

use lb_api::{Flows, RequestCounts, ServiceState, Stats, Status};
use rustix::process::Signal;
use serde_json::Value;

use crate::agent::Agent;
use crate::server::{LEADER, Port, REPLICA, Server};
use crate::{connect, wait_for};

/// A leader, a replica, and an agent with the service `s` for requests and `write` at layer 4.
struct Cluster {
    leader: Server,
    replica: Server,
    agent: Agent,
    write: Port,
    web: Port,
}

impl Cluster {
    fn start(reads: &str) -> Self {
        let (leader, replica) = (Server::new(LEADER), Server::new(REPLICA));
        let (write, web) = (Port::new(), Port::new());
        let keys = format!(
            "mode = 'http'\nroute = 'leader'\nreads = '{reads}'\nqueue_timeout = '60s'
            [service.write]\nlisten = '{}'\npool = 'p'\nroute = 'leader'",
            write.address
        );
        let mut agent = Agent::new(&[&leader, &replica], &keys);
        let file = fs::read_to_string(agent.path("lb.toml")).unwrap();
        let listen = format!("listen = '{}'", web.address);
        agent.write_file(&file.replace("listen = \"none\"", &listen));
        agent.run();
        let cluster = Self {
            leader,
            replica,
            agent,
            write,
            web,
        };
        cluster.wait_for_targets();
        cluster
    }

    fn wait_for_targets(&self) {
        self.agent.wait_for_status("the targets", |status| {
            let targets = status.services[0].all_targets();
            targets.map(|it| it.server.as_str()).eq(["n1", "n2"])
        });
    }

    /// Returns a new connection, on which a request has been sent.
    fn send(&self, request: &str) -> TcpStream {
        let client = connect(self.agent.address());
        send(&client, request);
        client
    }

    fn metrics(&self) -> String {
        let (mut client, mut text) = (connect(self.web.address), String::new());
        client
            .write_all(b"GET /metrics HTTP/1.0\r\nHost: localhost\r\n\r\n")
            .unwrap();
        client.read_to_string(&mut text).unwrap();
        text
    }

    /// Checks that no view has the internal name or address of the reads.
    #[track_caller]
    fn expect_one_service(&self) {
        let agent = &self.agent;
        let mut texts = vec![agent.log(), self.metrics(), agent.lb(&["stats", "--csv"])];
        for command in [
            "status",
            "stats",
            "flows",
            "events",
            "explain s",
            "trace 127.0.0.1 s",
            "trace 127.0.0.1 other",
            "rebalance other",
            "pause other --drain",
        ] {
            for format in ["", "--json"] {
                let line = format!("{command} {format}");
                let output = agent.output(&Vec::from_iter(line.split_whitespace()));
                texts.push(String::from_utf8([output.stdout, output.stderr].concat()).unwrap());
            }
        }
        for text in texts {
            assert!(
                !text.contains("@reads") && !text.contains("239.0.0.1"),
                "{text}"
            );
        }
    }
}

fn send(mut client: &TcpStream, request: &str) {
    let head = format!("{request} HTTP/1.1\r\nHost: lb\r\nContent-Length: 0\r\n\r\n");
    client.write_all(head.as_bytes()).unwrap();
}

/// Reads the head of a message, and returns its first line.
fn read_head(stream: &TcpStream) -> String {
    let lines = BufReader::new(stream).lines().map(Result::unwrap);
    Vec::from_iter(lines.take_while(|line| !line.is_empty())).remove(0)
}

fn answer(mut server: &TcpStream, status: u16) {
    read_head(server);
    let head = format!("HTTP/1.1 {status} -\r\nConnection: close\r\nContent-Length: 0\r\n\r\n");
    server.write_all(head.as_bytes()).unwrap();
}

/// Sends four requests on one connection: a write, a read, a read that is repeated, and a write in doubt.
fn play_requests(cluster: &Cluster) -> TcpStream {
    let client = cluster.send("PUT /a?token=secret");
    answer(&cluster.leader.accept(), 201);
    assert!(read_head(&client).contains(" 201"));
    send(&client, "GET /b");
    answer(&cluster.replica.accept(), 404);
    assert!(read_head(&client).contains(" 404"));
    send(&client, "GET /c");
    answer(&cluster.replica.accept(), 421);
    answer(&cluster.leader.accept(), 200);
    assert!(read_head(&client).contains(" 200"));
    send(&client, "POST /d");
    read_head(&cluster.leader.accept());
    assert!(read_head(&client).contains(" 502"));
    client
}

/// Checks that a line of `text` has these words.
#[track_caller]
fn expect_line(text: &str, words: &str) {
    let is_wanted = |line: &str| line.split_whitespace().eq(words.split(' '));
    assert!(text.lines().any(is_wanted), "no {words:?} in\n{text}");
}

#[test]
fn all_views_count_the_requests_of_one_service() {
    let cluster = Cluster::start("replicas-first");
    let (agent, _client) = (&cluster.agent, play_requests(&cluster));
    let stats: Stats = agent.query("stats");
    let expected = RequestCounts {
        total: 4,
        status_2xx: 2,
        status_4xx: 1,
        status_5xx: 1,
        repeats: 1,
        errors: 1,
        failed: 1,
        ..RequestCounts::default()
    };
    assert_eq!(
        (stats.services[0].requests, stats.services[0].open),
        (Some(expected), Some(1))
    );
    assert_eq!(
        (stats.services[1].requests, stats.services.len()),
        (None, 2)
    );

    assert_eq!(agent.query::<Status>("status").proxied, 1);

    let status = agent.lb(&["status"]);
    let listen = agent.address();
    expect_line(
        &status,
        &format!("s {listen} leader p serving 1 0 n1; reads (replicas-first): n2"),
    );
    expect_line(&status, "s 4 0 2 0 1 1 0 1 1");
    let stats = agent.lb(&["stats"]);
    expect_line(&stats, "s n1 3 0 2 0 0 0 0 1");
    expect_line(&stats, "s n2 2 0 0 0 2 0 1 0");
    let explanation = agent.lb(&["explain", "n2"]);
    expect_line(
        &explanation,
        "service s: gets no new writes: not the leader",
    );
    expect_line(&explanation, "service s: gets new reads");
    expect_line(&explanation, "service s: 2 requests, 2 with 4xx, 1 repeat");
    assert!(
        agent
            .lb(&["trace", "127.0.0.1", "s"])
            .contains("reads (replicas-first): n2")
    );

    let metrics = cluster.metrics();
    for line in [
        r#"lb_service_requests_total{service="s"} 4"#,
        r#"lb_service_responses_total{service="s",code="5xx"} 1"#,
        r#"lb_service_request_failures_total{service="s"} 1"#,
        r#"lb_target_request_failures_total{service="s",server="n1"} 1"#,
        r#"lb_service_client_connections{service="s"} 1"#,
        r#"lb_service_read_targets{service="s"} 1"#,
        r#"lb_target_request_repeats_total{service="s",server="n2"} 1"#,
    ] {
        expect_line(&metrics, line);
    }

    wait_for("the times", || {
        let metrics = cluster.metrics();
        let lines = [
            r#"lb_service_response_seconds_count{service="s",kind="write"} 2"#,
            r#"lb_target_response_seconds_count{service="s",server="n2",kind="read"} 2"#,
            r#"lb_service_usual_failure{service="s",failure="502 connection_terminated"} 1"#,
        ];
        lines.iter().all(|it| metrics.contains(it)).then_some(())
    });

    let csv = agent.lb(&["stats", "--csv"]);
    let cells = |prefix: &str, columns: &str| {
        let line = csv.lines().find(|line| line.starts_with(prefix)).unwrap();
        let names = csv.lines().next().unwrap().split(',');
        let cells: HashMap<_, _> = names.zip(line.split(',')).collect();
        Vec::from_iter(columns.split(' ').map(|name| cells[name])).join(" ")
    };
    assert_eq!(
        cells("s,FRONTEND", "mode scur stot req_tot hrsp_2xx ereq"),
        "http 1 1 4 2 1"
    );
    assert_eq!(cells("s,n2", "status req_tot hrsp_4xx wredis"), "UP 2 2 1");
    assert_eq!(cells("s,BACKEND", "act hrsp_5xx wredis eresp"), "2 1 1 1");
    assert_eq!(cells("write,FRONTEND", "mode req_tot"), "tcp ");
    assert!(
        agent
            .error(&["rebalance", "s"])
            .contains("needs no rebalancing")
    );
    cluster.expect_one_service();
}

#[test]
fn the_log_has_a_line_for_each_request_but_no_query() {
    let mut cluster = Cluster::start("replicas-first");
    let path = cluster.agent.path("connections.log");
    let wait_for_lines = |count: usize| {
        wait_for("the lines", || {
            let log = fs::read_to_string(&path).ok()?;
            assert!(!log.contains("secret"), "{log}");
            let lines = log
                .lines()
                .filter_map(|line| serde_json::from_str(line).ok());
            let lines = lines.map(|line: Value| {
                let keys = [
                    "frontend_name",
                    "method",
                    "path",
                    "server_name",
                    "status_code",
                    "retries",
                    "end",
                ];
                keys.map(|key| line[key].to_string().replace('"', ""))
                    .join(" ")
            });
            Some(Vec::from_iter(lines)).filter(|lines| lines.len() >= count)
        })
    };
    play_requests(&cluster);
    let failed = "s POST /d n1 502 0 connection_terminated";
    assert_eq!(
        wait_for_lines(4),
        [
            "s PUT /a n1 201 0 answered",
            "s GET /b n2 404 0 answered",
            "s GET /c n1 200 1 answered",
            failed
        ]
    );
    let agent = &cluster.agent;
    assert_eq!(
        agent
            .query::<Status>("status")
            .connection_log
            .unwrap()
            .lines,
        4
    );

    let file = fs::read_to_string(agent.path("lb.toml")).unwrap();
    agent.write_file(&file.replace("\"all\"", "\"refused\""));
    cluster.agent.stop(Signal::TERM);
    cluster.agent.run();
    cluster.wait_for_targets();
    play_requests(&cluster);
    assert_eq!(wait_for_lines(5)[4..], [failed]);
}

#[test]
fn reads_without_a_server_are_a_problem_of_their_service() {
    let cluster = Cluster::start("replicas");
    let agent = &cluster.agent;
    let running = cluster.send("GET /running");
    let at_replica = cluster.replica.accept();
    agent.lb(&["drain", "p/n2"]);
    let waiting = cluster.send("GET /waiting");
    agent.wait_for_queue(|queue| queue.waiting == 1);
    let status = agent.lb(&["status"]);
    assert!(
        status.contains("problem: s has no server, so new reads wait"),
        "{status}"
    );
    assert!(status.contains("n1; reads (replicas): -"), "{status}");
    assert!(status.contains("\ns (reads) "), "{status}");
    let flows = agent.lb(&["flows", "--service", "s", "--json"]);
    let flows: Flows = serde_json::from_str(&flows).unwrap();
    let states = [&running, &waiting].map(|client| {
        let mut flows = flows.flows.iter();
        let flow = flows.find(|it| it.client == client.local_addr().unwrap());
        flow.unwrap().state.as_str()
    });
    assert_eq!((states, flows.total), (["established", "waiting"], 2));
    cluster.expect_one_service();

    answer(&at_replica, 200);
    agent.lb(&["clear", "p/n2"]);
    answer(&cluster.replica.accept(), 200);
    read_head(&waiting);
    assert_eq!(
        agent.query::<Status>("status").services[0]
            .requests
            .unwrap()
            .waits,
        1
    );
    let events = wait_for("the end of the wait", || {
        Some(agent.lb(&["events"])).filter(|it| it.contains("service s (reads) resumed after"))
    });
    assert!(
        events.contains("service s (reads) has no server"),
        "{events}"
    );
    cluster.expect_one_service();
}

#[test]
fn a_tls_handshake_gets_a_note_with_the_port_at_layer_4() {
    let cluster = Cluster::start("replicas-first");
    let mut client = connect(cluster.agent.address());
    client
        .write_all(b"\x16\x03\x01\x00\x05\x01\x00\x00\x01\x00")
        .unwrap();
    let status = wait_for("the note", || {
        Some(cluster.agent.lb(&["status"]))
            .filter(|it| it.contains("note: 127.0.0.1 has begun a TLS handshake with s"))
    });
    assert!(
        status.contains(&format!("use write at {}", cluster.write.address)),
        "{status}"
    );
}

#[test]
fn the_command_of_a_pause_waits_for_open_writes_but_not_for_reads() {
    let cluster = Cluster::start("replicas-first");
    let agent = &cluster.agent;
    let (reader, at_replica) = (cluster.send("GET /long"), cluster.replica.accept());
    agent.lb(&["drain", "p/n2"]);
    for options in ["", "--drain"] {
        let (writer, at_leader) = (cluster.send("PUT /a"), cluster.leader.accept());
        let line = format!("pause write --timeout 120s --settle 0s {options} -- touch started");
        let mut command = agent.command(&Vec::from_iter(line.split_whitespace()));
        let mut pause = command.stdout(Stdio::piped()).spawn().unwrap();
        let mut lines = BufReader::new(pause.stdout.take().unwrap()).lines();
        assert_eq!(lines.nth(1).unwrap().unwrap(), "s: its writes wait, too");
        thread::sleep(Duration::from_millis(500));
        assert!(!agent.path("started").exists(), "{options}");
        answer(&at_leader, 200);
        assert!(read_head(&writer).contains(" 200"));
        assert!(pause.wait().unwrap().success());
        fs::remove_file(agent.path("started")).unwrap();
    }
    answer(&at_replica, 200);
    assert!(read_head(&reader).contains(" 200"));
}

#[test]
fn held_writes_name_the_pause_that_holds_them() {
    let cluster = Cluster::start("replicas-first");
    let agent = &cluster.agent;
    expect_line(
        &agent.lb(&["pause", "write", "--timeout", "120s"]),
        "s: its writes wait, too",
    );
    let status = agent.lb(&["status"]);
    assert!(
        status.contains("The writes of s wait, because write is paused. `lb resume write`"),
        "{status}"
    );
    assert!(status.contains("-; reads (replicas-first): n2"), "{status}");
    assert!(
        agent
            .error(&["resume", "s"])
            .contains("run `lb resume write`")
    );
    agent.lb(&["resume", "write"]);
    agent.wait_for_status("the end of the pause", |status| {
        status.services[0].state == ServiceState::Serving
    });
}
