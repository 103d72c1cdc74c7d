//! `--fresh-reads` of `lb init` and `lb run URL`.

use std::io::BufReader;

use lb_config::Route;

use super::http_option::{agent_with_http, ask_node, expect_refusal, run_init};
use super::*;

const OPTIONS: [&str; 2] = ["--http=8080", "--fresh-reads"];
const HEADER: &str = "X-Raft-Last-Applied: 1234";

fn expect_no_start(url: &str, reason: &str) {
    let (mut agent, _http, _read_port) = agent_with_http(url);
    agent.arguments.push("--fresh-reads".to_owned());
    agent.spawn();
    let status = wait_for("the end of the agent", || agent.exit_status());
    assert_eq!(status.code(), Some(2));
    assert!(agent.log().contains(reason), "{}", agent.log());
}

#[test]
fn only_the_port_of_http_gets_both_keys() {
    let cluster = Cluster::start(many_pages);
    cluster.positions.store(0b111, SeqCst);
    for (path, more, route) in [
        ("", &[][..], Route::ReplicasFirst),
        ("/names", &["--reads=leader"], Route::Leader),
    ] {
        let (file, report) = run_init(&[cluster.url(path)], &[&OPTIONS[..], more].concat());
        let services = Config::parse(&file).expect(&report).services;
        assert_eq!(services["http"].reads, Some(Route::ReplicasFirst));
        let (others, http) = file.split_once("[service.http]").unwrap();
        assert!(http.contains("fresh_reads = true") && !others.contains("fresh_reads"));
        assert_eq!(services["read"].route, route);
        let has_note = report.contains("port 5001 can be stale");
        assert_eq!(has_note, more.is_empty(), "{report}");
        assert!(!report.contains(HEADER), "{report}");
    }
}

#[test]
fn nodes_without_a_position_are_shown_the_header() {
    let cluster = Cluster::start(many_pages);
    for path in ["", "/names"] {
        expect_refusal(&[cluster.url(path)], &OPTIONS, HEADER);
    }
    expect_no_start(&cluster.url(""), HEADER);

    // A leader that was just elected must not prevent the start.
    cluster.positions.store(0b110, SeqCst);
    let (file, report) = run_init(&[cluster.url("")], &OPTIONS);
    let warning = format!("no position from {}. Such", cluster.all[0]);
    assert!(!file.is_empty() && report.contains(&warning), "{report}");
}

#[test]
fn a_node_that_serves_one_connection_at_a_time_is_refused() {
    let listener = TcpListener::bind("127.0.0.31:0").unwrap();
    let url = format!("raft://{}", listener.local_addr().unwrap());
    thread::spawn(move || {
        for mut stream in listener.incoming().flatten() {
            let mut request = [0; 4096];
            let _ = stream.read(&mut request);
            let status = if request.starts_with(b"GET /primary ") {
                200
            } else {
                404
            };
            let _ = stream.write_all(format!("HTTP/1.0 {status} -\r\n{HEADER}\r\n\r\n").as_bytes());
        }
    });
    expect_no_start(&url, "one connection at a time");
}

#[test]
fn the_position_of_a_system_does_not_count() {
    let silent = Port::new();
    expect_no_start(&format!("etcd://{}", silent.address), "remove the option");
}

#[test]
fn the_option_needs_the_port() {
    for command in ["init", "run"] {
        let error = Agent::new(&[], "").error(&[command, "raft://127.0.0.31:1", "--fresh-reads"]);
        assert!(error.contains("--http <PORT>"), "{error}");
    }
}

#[test]
fn a_url_only_gives_reads_to_the_followers_with_a_position() {
    let cluster = Cluster::start(many_pages);
    cluster.positions.store(0b011, SeqCst);
    let (mut agent, http, read_port) = agent_with_http(&cluster.url(""));
    agent.arguments.push("--fresh-reads".to_owned());
    agent.spawn();
    expect_readers(&agent, &read_port, &cluster, &[0]);
    let mut connection = BufReader::new(connect(http.address));
    let mut readers = Vec::new();
    wait_for("reads at a follower", || {
        readers.push(ask_node(&mut connection, "GET"));
        (readers.iter().filter(|&&node| node == 1).count() == 4).then_some(())
    });
    assert!(!readers.contains(&2), "{readers:?}");
}
