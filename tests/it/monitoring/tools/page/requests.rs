//! Tests the rows of a service in the mode `http`.

use std::io::{self, BufRead as _, BufReader, Write as _};
use std::net::TcpStream;
use std::thread;
use std::time::Duration;

use lb_tests::fake::ReportedRole;
use lb_tests::http::Connection;
use lb_tests::lab::address::{self, WRITE};
use lb_tests::{privilege, privileged};

use super::cluster::ClusterPage;
use crate::fixture::{Site, WAIT_TIMEOUT};

const HTTP: &str = "mode = 'http'\nreads = 'replicas-first'\nqueue_timeout = '2s'";
const SERVICE: &str = ".requests .service";
const FIRST_SERVER: &str = ".requests .place";
const IN_LB: &str = ".requests .place:last-child";

/// Answers requests without a body: `/fail` with 500, and `/slow` after 3 s.
fn serve(stream: TcpStream) -> io::Result<()> {
    let mut status = 200;
    for line in BufReader::new(&stream).lines() {
        match line?.as_str() {
            "" => {
                let head = format!("HTTP/1.1 {status} X\r\ncontent-length: 0\r\n\r\n");
                (&stream).write_all(head.as_bytes())?;
                status = 200;
            }
            line if line.contains(" /fail ") => status = 500,
            line if line.contains(" /slow ") => thread::sleep(Duration::from_secs(3)),
            _ => {}
        }
    }
    Ok(())
}

fn open_page() -> ClusterPage {
    let builder = Site::builder().leader_serves(serve);
    ClusterPage::open(builder.start_with(|it| it.write_service = HTTP.to_owned()))
}

impl ClusterPage {
    fn connect(&self) -> Connection {
        let open = || Connection::open(WRITE, WAIT_TIMEOUT);
        self.site.client().enter(open).unwrap()
    }

    /// Sends a write on each of `count` connections at the same time, and checks their status.
    fn write(&self, count: usize, path: &str, status: u16) {
        let mut clients = Vec::from_iter((0..count).map(|_| self.connect()));
        for client in &mut clients {
            client.send("POST", path, None).unwrap();
        }
        for client in &mut clients {
            assert_eq!(client.receive().unwrap().status, status);
        }
    }

    /// Waits until the line of the chart of requests has left 0.
    #[track_caller]
    fn expect_in_chart(&mut self, series: &str) {
        self.expect("#request-chart h2", "Requests");
        self.wait_until(&format!(
            r"/ \d\d?\./.test(document.querySelector('[data-series={series}]').getAttribute('d'))"
        ));
    }
}

#[test]
fn requests_have_their_own_columns_and_idle_connections_are_listed() {
    privileged!();
    if !privilege::has_requirements(&["chromium"]) {
        return;
    }
    let mut page = open_page();
    page.expect(
        SERVICE,
        "0 connections serves requests n1 leader n2, n3 replicas, else leader 0/s – – –$",
    );
    let mut clients = Vec::from_iter((0..5).map(|_| page.connect()));
    for method in ["GET", "GET", "POST"].repeat(20) {
        let answer = clients[0].request(method, "/whoami", None).unwrap();
        assert_eq!(answer.status, 200);
    }
    let columns = r"(0\.0*)?[1-9][\d.]*/s 0 % [\d.]+ m?s [\d.]+ m?s";
    page.expect(SERVICE, &format!("5 connections .* {columns}$"));
    let servers = format!("at n1 {columns} at n2 {columns} at n3 {columns} in lb 0 ms");
    page.expect(".requests tbody", &servers);
    page.expect_in_chart("requests");
    page.expect(".servers [data-slot=connections]", "^0$");
    page.expect_good_layout();

    page.wait_until("document.getElementById('clients').open = true");
    let client = format!("^{}: 5 connections$", address::client(1));
    page.expect("#clients li", &client);

    // The row moves to the other table if a reload changes the mode.
    page.reload_with(HTTP, "");
    page.expect(".services tbody", "kv-read.*kv-write");
    page.wait_until("!document.querySelector('.requests').checkVisibility()");
    page.expect_good_layout();
}

#[test]
fn a_slow_server_a_failing_server_and_a_missing_leader_look_different() {
    privileged!();
    if !privilege::has_requirements(&["chromium"]) {
        return;
    }
    // Each step has most of the requests so far, so it determines the medians.
    let mut page = open_page();
    page.write(2, "/slow", 200);
    page.expect(SERVICE, r"serves requests .* 0 % [\d.]+ s [\d.]+ s$");
    page.expect(FIRST_SERVER, r"^at n1 .* 0 % [234](\.\d)? s [\d.]+ s$");
    page.expect(IN_LB, "^in lb 0 ms 0 ms$");
    page.expect("#headline", "^No problems");
    page.expect_good_layout();

    page.write(18, "/fail", 500);
    page.expect("#headline", "kv-write fails at n1.* 500");
    page.expect("#events", "kv-write.* 500");
    page.expect(SERVICE, r"requests fail .* 90 % status 500 [\d.]+ ms");
    page.expect(FIRST_SERVER, "^at n1 .* 90 % status 500");
    page.expect(IN_LB, "^in lb 0 ms 0 ms$");
    page.expect_in_chart("failed");
    page.wait_until("document.getElementById('wrong').click() === undefined");
    page.expect("#found", "^1 of 3 servers$");
    page.expect(SERVICE, "^kv-write");
    page.expect_good_layout();

    page.site.set_role(1, ReportedRole::none());
    page.site.wait_for_writer(None);
    page.write(40, "/", 503);
    page.expect("#headline", "no leader");
    page.expect(SERVICE, "has no server for writes no server leader .* 503");
    page.expect(IN_LB, r"^in lb [\d.]+ s [\d.]+ s$");
    page.expect_good_layout();
}
