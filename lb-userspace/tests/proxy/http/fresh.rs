//! `fresh_reads`. The checks' ports report the positions that the tests set.

use std::thread;
use std::time::{Duration, Instant};

use lb_api::{FreshReads, Status, Urgency};

use super::*;

pub(super) const FRESH: &str = "fresh_reads = true\n";

/// On a busy machine, a read would leave a follower after the default time.
const PATIENT: &str = "catch_up_time = '1s'";

/// The servers of a cluster, and all connections that they have accepted. A read opens a connection
/// before it is known whether that server gets it.
struct Site {
    servers: [Server; 3],
    agent: Agent,
    connections: Vec<(usize, TcpStream)>,
}

impl Site {
    fn start(keys: &str) -> Self {
        Self::with_keys(&format!("{TO_LEADER}{FRESH}{keys}"))
    }

    fn with_keys(keys: &str) -> Self {
        let (servers, agent) = cluster(keys);
        agent.wait_for_status("the followers", |status| {
            let mut followers = status.pools[0].servers[1..].iter();
            followers.all(|it| it.role == Role::Replica)
        });
        let site = Self {
            servers,
            agent,
            connections: Vec::new(),
        };
        site.set_positions([5, 5, 5]);
        site
    }

    fn set_positions(&self, positions: [u64; 3]) {
        for (server, applied) in self.servers.iter().zip(positions) {
            server.set_applied(Some(applied));
        }
    }

    /// Answers a request, if one has arrived, and returns its server.
    fn try_answer(&mut self) -> Option<usize> {
        for (index, server) in self.servers.iter().enumerate() {
            self.connections
                .extend(server.try_accept().map(|it| (index, it)));
        }
        let (index, stream) = self.connections.iter().find(|it| has_data(&it.1))?;
        read(stream);
        send(stream, OK_AND_KEEP);
        Some(*index)
    }

    #[track_caller]
    fn answer(&mut self, client: &TcpStream) -> usize {
        let server = wait_for("a request", || self.try_answer());
        expect_status(client, 200);
        server
    }

    /// Returns the servers of several reads, in ascending order.
    #[track_caller]
    fn readers(&mut self, count: usize) -> Vec<usize> {
        let client = connect(self.agent.address());
        let mut readers = Vec::new();
        for _ in 0..count {
            send(&client, GET);
            readers.push(self.answer(&client));
        }
        readers.sort_unstable();
        readers
    }

    /// Sends a read, and returns its connection after no server has got it for a while.
    #[track_caller]
    fn waiting_read(&mut self) -> TcpStream {
        let (client, start) = (ask(&self.agent, GET), Instant::now());
        while start.elapsed() < Duration::from_millis(400) {
            assert_eq!(self.try_answer(), None);
            thread::sleep(Duration::from_millis(5));
        }
        client
    }

    fn wait_for_counts(&self, condition: impl Fn(&FreshReads) -> bool) {
        self.agent.wait_for_status("the counts", |status| {
            let minute = status.services[0].last_minute.as_ref();
            minute
                .and_then(|it| it.fresh_reads.as_ref())
                .is_some_and(&condition)
        });
    }
}

fn has_data(stream: &TcpStream) -> bool {
    stream.set_nonblocking(true).unwrap();
    let has_data = matches!(stream.peek(&mut [0]), Ok(1));
    stream.set_nonblocking(false).unwrap();
    has_data
}

fn has_concern(status: &Status, urgency: Urgency, text: &str) -> bool {
    let mut concerns = status.concerns.iter();
    concerns.any(|it| it.urgency == urgency && format!("{} {}", it.what, it.mend).contains(text))
}

#[test]
fn a_read_goes_to_a_follower_with_the_position_of_the_leader_or_else_to_the_leader() {
    let mut site = Site::start(PATIENT);
    assert_eq!(site.readers(4), [1, 1, 2, 2]);
    site.set_positions([6, 5, 7]);
    assert_eq!(site.readers(4), [0, 0, 2, 2]);
    // A follower without a position leaves its reads to the other one.
    site.servers[1].set_applied(None);
    assert_eq!(site.readers(2), [2, 2]);
    site.servers[2].set_applied(None);
    assert_eq!(site.readers(1), [0]);
    site.wait_for_counts(|it| (it.at_followers, it.behind, it.no_position) == (8, 2, 1));
    // The connections that have carried no read were kept.
    assert!(site.connections.len() < 9, "{:?}", site.connections);
}

#[test]
fn without_the_key_nothing_is_asked() {
    let mut site = Site::with_keys(SPREAD);
    site.set_positions([6, 5, 5]);
    assert_eq!(site.readers(2), [1, 2]);
    let tasks = std::fs::read_dir(format!("/proc/{}/task", site.agent.pid())).unwrap();
    let names = tasks
        .flatten()
        .filter_map(|it| std::fs::read_to_string(it.path().join("comm")).ok());
    assert!(!Vec::from_iter(names).contains(&"questions\n".to_owned()));

    site.agent
        .configure(&site.servers.each_ref(), &format!("{SPREAD}{FRESH}"));
    site.agent.lb(&["reload"]);
    assert_eq!(site.readers(2), [0, 0]);
}

#[test]
fn a_read_waits_for_a_follower_that_catches_up_but_a_write_waits_for_nothing() {
    let mut site = Site::start("catch_up_time = '10s'");
    site.set_positions([6, 5, 5]);
    let reader = site.waiting_read();
    site.servers[0].set_applied(None);
    assert_eq!(site.answer(&ask(&site.agent, PUT)), 0);
    // Later writes do not count for this read.
    site.set_positions([9, 6, 6]);
    assert_ne!(site.answer(&reader), 0);
}

#[test]
fn followers_that_keep_missing_the_time_are_skipped_and_the_status_says_so() {
    let mut site = Site::start("catch_up_time = '100ms'");
    site.set_positions([6, 5, 5]);
    assert_eq!(site.readers(100), [0; 100]);
    site.wait_for_counts(|it| it.behind == 100 && (10.0..100.0).contains(&it.mean_wait_ms));
    site.agent.wait_for_status("the note", |it| {
        has_concern(it, Urgency::Note, "catch_up_time")
    });
    assert!(
        site.agent
            .lb(&["status"])
            .contains("100 of 100 at the leader")
    );
    let explanation = site.agent.lb(&["explain", "p/n1"]);
    assert!(
        explanation.contains("for which no follower"),
        "{explanation}"
    );
    site.set_positions([6, 6, 6]);
    wait_for("reads at followers", || {
        (site.readers(2) == [1, 2]).then_some(())
    });
}

#[test]
fn a_follower_that_does_not_answer_leaves_its_reads_to_the_other_one() {
    let site = Site::start(PATIENT);
    site.servers[1].while_checks_hang(|| {
        let client = ask(&site.agent, GET);
        let (_, stream, _) = receive(&site.servers[2..]);
        for _ in 0..3 {
            send(&stream, OK_AND_KEEP);
            expect_status(&client, 200);
            send(&client, GET);
            read(&stream);
        }
    });
}

#[test]
fn max_queue_limits_the_reads_that_ask_again() {
    let mut site = Site::start("max_queue = 1");
    for _ in 0..2 {
        site.servers[0].set_applied(None);
        let readers = [(); 2].map(|()| ask(&site.agent, GET));
        let refused = wait_for("an answer", || readers.iter().position(has_data));
        assert!(expect_status(&readers[refused], 503).contains("connection_limit_reached"));
        site.servers[0].set_applied(Some(5));
        site.answer(&readers[1 - refused]);
    }
}

#[test]
fn while_the_leader_is_drained_a_read_waits_for_the_followers() {
    let mut site = Site::start(PATIENT);
    site.agent.lb(&["drain", "p/n1"]);
    assert_eq!(site.readers(2), [1, 2]);
    site.set_positions([6, 5, 5]);
    let reader = site.waiting_read();
    site.set_positions([7, 5, 6]);
    assert_eq!(site.answer(&reader), 2);
}

#[test]
fn a_read_waits_for_an_election_and_for_the_first_entry_of_the_new_leader() {
    let mut site = Site::start(PATIENT);
    site.servers[0].set_role(REPLICA);
    let reader = site.waiting_read();
    site.servers[1].set_applied(None);
    site.servers[1].set_role(LEADER);
    wait_for_leader(&site.agent, Some(1));
    let second = site.waiting_read();
    site.set_positions([5, 6, 5]);
    for _ in 0..2 {
        assert_eq!(wait_for("a request", || site.try_answer()), 1);
    }
    expect_status(&reader, 200);
    expect_status(&second, 200);
}

#[test]
fn a_follower_with_a_newer_term_keeps_the_read_from_the_replaced_leader() {
    let mut site = Site::start(PATIENT);
    for (server, role) in site.servers.iter().zip([LEADER, REPLICA, REPLICA]) {
        server.set_role_in_term(role, 1);
    }
    site.agent
        .wait_for_status("the term", |it| it.pools[0].term == Some(1));
    site.servers[1].set_role_in_term(REPLICA, 2);
    site.servers[2].set_role_in_term(REPLICA, 2);
    let reader = site.waiting_read();
    site.servers[2].set_applied(Some(6));
    site.servers[2].lead_in_term(2);
    assert_eq!(site.answer(&reader), 2);
}

#[test]
fn without_a_position_of_the_leader_the_status_names_the_header() {
    let site = Site::with_keys(&format!(
        "mode = 'http'\nroute = 'leader'\nqueue_timeout = '1s'\n{FRESH}"
    ));
    site.servers[0].set_applied(None);
    assert!(expect_status(&ask(&site.agent, GET), 503).contains("has applied all writes"));
    let is_named = |it: &Status| has_concern(it, Urgency::Now, "X-Raft-Last-Applied");
    site.agent.wait_for_status("the problem", is_named);
    site.servers[0].set_applied(Some(5));
    site.agent.wait_for_status("its end", |it| !is_named(it));
}

#[test]
fn a_position_does_not_count_for_a_later_connection() {
    let mut site = Site::start(PATIENT);
    assert_eq!(site.readers(2), [1, 2]);
    // Both followers restart with less data.
    site.set_positions([5, 0, 0]);
    site.connections.clear();
    assert_eq!(site.readers(2), [0, 0]);
}
