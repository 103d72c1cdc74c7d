//! The times and the failures of the last minute.

use std::collections::HashMap;
use std::thread::sleep;
use std::time::Duration;

use lb_api::{LastMinute, Status, Urgency};

use super::*;

const DELAY: Duration = Duration::from_millis(500);

/// Waits until the last minute of the service fulfils the `condition`.
#[track_caller]
pub(super) fn wait_for_minute(
    agent: &Agent,
    condition: impl Fn(&LastMinute) -> bool,
) -> LastMinute {
    wait_for("the last minute", || {
        let status: Status = agent.query("status");
        status.services[0].last_minute.clone().filter(&condition)
    })
}

/// Returns the messages about failing requests.
fn warnings(agent: &Agent) -> Vec<(Urgency, String)> {
    let concerns = agent.query::<Status>("status").concerns.into_iter();
    let failing = concerns.filter(|it| it.what.contains(" fails"));
    failing.map(|it| (it.urgency, it.what)).collect()
}

#[test]
fn a_server_that_answers_500_is_named_and_keeps_its_requests() {
    let (servers, agent) = cluster::<2>(SPREAD);
    let client = connect(agent.address());
    for status in [404; 20].into_iter().chain([500; 12]).chain([501]) {
        send(&client, PUT);
        reply(&servers, &failure(status, "", ""));
        expect_status(&client, status);
    }
    wait_for_minute(&agent, |it| {
        it.all.is_failing && it.all.requests == 33 && it.servers[0].all.is_failing
    });
    let what = "s fails at n1: 13 of 33 requests in the last minute, mostly with 500.";
    assert_eq!(warnings(&agent), [(Urgency::Now, what.to_owned())]);
    for command in [&["status"][..], &["explain", "s"]] {
        let text = agent.lb(command);
        assert!(text.contains(&format!("problem: {what}")), "{text}");
    }
    let events = agent.lb(&["events"]);
    assert!(events.contains("service s fails at p/n1: "), "{events}");
    assert_eq!(servers_of(&servers, &client, &[PUT]), [0]);

    // Enough good requests end the warning.
    servers_of(&servers, &client, &[PUT; 230]);
    wait_for("the end", || {
        let events = agent.lb(&["events"]);
        (events.matches("service s no longer fails").count() == 2).then_some(())
    });
    assert_eq!(warnings(&agent), []);
}

#[test]
fn a_repeat_hides_a_failure_from_the_service_and_a_refusal_is_none() {
    let (servers, agent) = cluster::<2>(SPREAD);
    let client = connect(agent.address());
    let answers = [not_leader(), failure(421, "", ""), failure(503, "", "")];
    for answer in answers.iter().cycle().take(30) {
        send(&client, GET);
        assert_eq!([reply(&servers, answer), reply(&servers, OK)], [1, 0]);
        expect_status(&client, 200);
    }
    let minute = wait_for_minute(&agent, |it| it.servers.iter().any(|it| it.all.is_failing));
    assert_eq!((minute.all.requests, minute.all.failed), (30, 0));
    let what = "p/n2 fails for s: 10 of 30 requests in the last minute, mostly with 503.";
    assert_eq!(warnings(&agent), [(Urgency::Soon, what.to_owned())]);
}

#[test]
fn the_errors_of_lb_count_with_their_name() {
    let (servers, agent) = cluster::<1>(TO_LEADER);
    for _ in 0..10 {
        let client = ask(&agent, PUT);
        receive(&servers);
        expect_status(&client, 502);
    }
    expect_status(ask(&agent, "nonsense\r\n\r\n"), 400);
    let minute = wait_for_minute(&agent, |it| it.all.is_failing && it.all.requests == 11);
    assert_eq!(
        [&minute.all, &minute.servers[0].all].map(|it| it.describe_failures()),
        [
            "10 of 11 requests in the last minute, mostly with 502 connection_terminated",
            "10 of 10 requests in the last minute, mostly with no answer"
        ]
    );
}

#[test]
fn the_time_at_a_server_is_apart_from_the_wait_in_lb() {
    let (servers, agent) = cluster::<2>(SPREAD);
    let reader = ask(&agent, GET);
    let (_, slow, _) = receive(&servers);
    agent.lb(&["pause", "s", "--timeout", "120s"]);
    let writer = ask(&agent, PUT);
    agent.wait_for_queue(|queue| queue.waiting == 1);
    sleep(DELAY);
    agent.lb(&["resume", "s"]);
    reply(&servers, OK);
    send(&slow, OK);
    expect_status(&writer, 200);
    expect_status(&reader, 200);

    let minute = wait_for_minute(&agent, |it| it.all.requests == 2 && it.servers.len() == 2);
    let [leader, replica] = [0, 1].map(|index| &minute.servers[index].all);
    let (write, wait) = (minute.all.writes.unwrap(), minute.wait.unwrap());
    let (at_leader, at_replica) = (leader.writes.unwrap(), replica.reads.unwrap());
    assert!(wait.p99_ms >= 500.0 && wait.median_ms == 0.0, "{minute:?}");
    assert!(
        (write.p99_ms - wait.p99_ms - at_leader.p99_ms).abs() < 0.1,
        "{minute:?}"
    );
    assert!(at_replica.median_ms >= 500.0, "{minute:?}");
    assert_eq!((leader.reads, replica.writes), (None, None));
    assert_eq!(warnings(&agent), []);

    let reads = minute.all.reads.unwrap();
    for command in ["status", "stats"] {
        let text = agent.lb(&[command]);
        let text = Vec::from_iter(text.split_whitespace()).join(" ");
        assert!(
            text.contains(&format!("{reads} {write} {wait} 0 - s n1")),
            "{text}"
        );
        assert!(text.contains(&format!("{at_replica} - - 0 -")), "{text}");
    }
    let text = agent.lb(&["explain", "s"]);
    assert!(
        text.contains(&format!("writes {write}, in lb {wait}\n")),
        "{text}"
    );
    let line = format!("service s, last minute: 0 of 1 failed; median/p99: reads {at_replica}\n");
    assert!(text.contains(&line), "{text}");

    let csv = agent.lb(&["stats", "--csv"]);
    let [at_server, backend] = ["s,n2,", "s,BACKEND,"].map(|prefix| {
        let line = csv.lines().find(|line| line.starts_with(prefix)).unwrap();
        let names = csv.lines().next().unwrap().split(',');
        let cells: HashMap<_, _> = names.zip(line.split(',')).collect();
        ["ctime", "rtime", "ttime"].map(|name| cells[name].parse::<f64>().unwrap())
    });
    assert!(replica.connect_ms > 0.0, "{minute:?}");
    assert!(
        (at_server[0] + at_server[1] - at_replica.mean_ms).abs() <= 1.0,
        "{csv}"
    );
    assert!(backend[2] >= backend[1] + 240.0, "{csv}");
}

#[test]
fn a_request_whose_client_gives_up_has_a_time_but_is_no_failure() {
    let (servers, agent) = cluster::<1>(TO_LEADER);
    let (at_server, _unanswered) = (ask(&agent, PUT), receive(&servers));
    agent.lb(&["pause", "s", "--timeout", "120s"]);
    let in_queue = ask(&agent, GET);
    agent.wait_for_queue(|queue| queue.waiting == 1);
    sleep(DELAY);
    drop((at_server, in_queue));
    let minute = wait_for_minute(&agent, |it| it.all.requests == 2 && it.servers.len() == 1);
    let server = &minute.servers[0].all;
    assert_eq!(
        (minute.all.failed, server.failed, server.requests),
        (0, 0, 1)
    );
    for times in [server.writes, minute.all.reads, minute.wait] {
        assert!(times.unwrap().p99_ms >= 500.0, "{minute:?}");
    }
}
