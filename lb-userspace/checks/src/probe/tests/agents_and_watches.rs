//! Agent checks, watches and Sentinels.

use lb_config::Pattern;
use lb_engine::{AdminState, AgentReport, OperationalState, SentinelLeader, Share, WatchReport};

use super::*;
use crate::probe::agent_check::AgentCheck;
use crate::probe::member_hosts::MemberHosts;
use crate::probe::sentinel::SentinelWatch;
use crate::probe::watch::Watch;

async fn run_agent_check(agent: SocketAddr, send: &[u8]) -> Result<AgentReport, String> {
    let mut pool = pool(agent, CheckKind::CONNECT, None);
    pool.servers[0].agent_address = Some(agent);
    pool.check.agent.send = send.to_vec();
    let peer = PoolCredentials::new(&pool).to_agent(&pool.servers[0], ports());
    let agent = AgentCheck::new(&pool, peer.unwrap());
    agent.run_once().await
}

#[tokio::test]
async fn only_the_first_line_of_an_agent_is_read() {
    for line in ["50% drain\n", "50%\tdrain\r\nup maint 3%\n", "drain,50%\r"] {
        let agent = serve(move |mut stream| async move {
            stream.write_all(line.as_bytes()).await.unwrap();
        });
        let expected = AgentReport {
            share: Some(Share::Percent(50)),
            admin: Some(AdminState::Drain),
            ..AgentReport::default()
        };
        assert_eq!(
            run_agent_check(agent.await, b"").await,
            Ok(expected),
            "{line:?}"
        );
    }
}

#[tokio::test]
async fn the_configured_text_is_sent_to_the_agent() {
    let agent = serve(|mut stream| async move {
        let mut request = [0; 4];
        stream.read_exact(&mut request).await.unwrap();
        let answer: &[u8] = if &request == b"n1?\n" {
            b"up\n"
        } else {
            b"down\n"
        };
        stream.write_all(answer).await.unwrap();
    });
    let report = run_agent_check(agent.await, b"n1?\n").await.unwrap();
    assert_eq!(report.operating, Some(OperationalState::Up));
}

#[tokio::test]
async fn an_agent_check_without_a_complete_line_fails_within_the_timeout() {
    let (silent_agent, _listener) = hanging_server().await;
    let endless_agent =
        serve(|mut stream| async move { while stream.write_all(&[b'x'; 512]).await.is_ok() {} });
    let slow_agent = serve(|mut stream| async move {
        while stream.write_all(b"u").await.is_ok() {
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
    });
    let agent_with_incomplete_line = serve(|mut stream| async move {
        stream.write_all(b"maxconn:1").await.unwrap();
    });
    let table = [
        (
            agent_with_incomplete_line.await,
            "the responder's line is incomplete",
        ),
        (closed_port().await, "the responder: connection refused"),
        (silent_agent, "no line from the responder within 1s"),
        (endless_agent.await, "longer than 1024 bytes"),
        (slow_agent.await, "no line from the responder within 1s"),
    ];
    for (agent, why) in table {
        let error = run_agent_check(agent, b"").await.unwrap_err();
        assert!(error.contains(why), "{error}");
    }
}

/// Starts a watch on `server` and returns its events.
fn start_watch(server: SocketAddr) -> mpsc::Receiver<Event> {
    let mut role = roles();
    role.watch = Some("/watch".into());
    let pool = pool(server, CheckKind::http_get(None), Some(role));
    let (events, event_receiver) = mpsc::channel(16);
    let watch = Watch::new(&pool, &peer(&pool)).unwrap();
    tokio::spawn(watch.run(("kv".into(), "n1".into()), events));
    event_receiver
}

async fn next_report(event_receiver: &mut mpsc::Receiver<Event>) -> WatchReport {
    let event = tokio::time::timeout(Duration::from_secs(20), event_receiver.recv()).await;
    match event.expect("no event").unwrap() {
        Event::Watched { report, .. } => report,
        other => panic!("{other:?}"),
    }
}

fn watch_message(role: Role, term: u64) -> WatchReport {
    WatchReport::Role(RoleReport {
        role,
        term: Some(term),
        ..RoleReport::default()
    })
}

const HEAD: &str = "HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n";

/// Returns a chunk of a body.
fn chunk(text: &str) -> String {
    format!("{:x}\r\n{text}\r\n", text.len())
}

#[tokio::test]
async fn watch_messages_are_reported_in_both_formats() {
    let server = serve(|mut stream| async move {
        request(&mut stream).await;
        let parts = [
            HEAD.to_owned(),
            chunk("{\"role\":\"leader\",\"term\":5}\n{\"role\":\"repl"),
            chunk("ica\",\"term\":6}\n"),
            chunk(": comment\n\nevent: role\ndata: {\"role\":\"unknown\",\"term\":6}\n\n"),
            chunk("no JSON\n{\"term\":9}\n"),
        ];
        for part in parts {
            stream.write_all(part.as_bytes()).await.unwrap();
        }
        std::future::pending::<()>().await;
    });
    let mut event_receiver = start_watch(server.await);
    assert_eq!(
        next_report(&mut event_receiver).await,
        watch_message(Role::Leader, 5)
    );
    assert_eq!(
        next_report(&mut event_receiver).await,
        watch_message(Role::Replica, 6)
    );
    assert_eq!(
        next_report(&mut event_receiver).await,
        watch_message(Role::Unknown, 6)
    );
    let next_event = tokio::time::timeout(Duration::from_millis(100), event_receiver.recv()).await;
    assert!(next_event.is_err(), "{next_event:?}");
}

#[tokio::test]
async fn a_closed_or_silent_watch_reconnects() {
    let server = serve(|mut stream| async move {
        request(&mut stream).await;
        let text = format!("{HEAD}{}", chunk("{\"role\":\"replica\",\"term\":5}\n"));
        stream.write_all(text.as_bytes()).await.unwrap();
        // Then the server sends nothing more, like a host that has lost power.
        std::future::pending::<()>().await;
    });
    let mut event_receiver = start_watch(server.await);
    for _ in 0..2 {
        assert_eq!(
            next_report(&mut event_receiver).await,
            watch_message(Role::Replica, 5)
        );
        let report = next_report(&mut event_receiver).await;
        assert_eq!(
            report,
            WatchReport::Disconnected("no message for 3s".into())
        );
    }

    let closing_server = server_with_answer(format!("{HEAD}0\r\n\r\n"), AfterAnswer::Close).await;
    let report = next_report(&mut start_watch(closing_server)).await;
    assert_eq!(
        report,
        WatchReport::Disconnected("the server closed the connection".into())
    );
    let server_without_path = pages(&[], AfterAnswer::Hang).await;
    let report = next_report(&mut start_watch(server_without_path)).await;
    assert_eq!(
        report,
        WatchReport::Disconnected("404 Not Found at /watch".into())
    );
    let report = next_report(&mut start_watch(closed_port().await)).await;
    assert_eq!(
        report,
        WatchReport::Disconnected("connection refused".into())
    );
}

#[tokio::test]
async fn a_watch_without_complete_lines_times_out() {
    let server = serve(|mut stream| async move {
        request(&mut stream).await;
        stream.write_all(HEAD.as_bytes()).await.unwrap();
        while stream.write_all(chunk(" ").as_bytes()).await.is_ok() {
            tokio::time::sleep(Duration::from_millis(200)).await;
        }
    });
    let report = next_report(&mut start_watch(server.await)).await;
    assert_eq!(
        report,
        WatchReport::Disconnected("no message for 3s".into())
    );
}

#[tokio::test]
async fn a_failing_watch_retries_with_growing_pauses() {
    let mut event_receiver = start_watch(closed_port().await);
    let started = Instant::now();
    for _ in 0..4 {
        next_report(&mut event_receiver).await;
    }
    let elapsed = started.elapsed();
    // 100, 200 and 400 ms between the attempts.
    assert!(elapsed >= Duration::from_millis(700), "{elapsed:?}");
}

#[tokio::test]
async fn an_endless_line_ends_the_watch() {
    let server = serve(|mut stream| async move {
        request(&mut stream).await;
        stream.write_all(HEAD.as_bytes()).await.unwrap();
        let endless = chunk(&"x".repeat(4096));
        while stream.write_all(endless.as_bytes()).await.is_ok() {}
    });
    let report = next_report(&mut start_watch(server.await)).await;
    assert_eq!(
        report,
        WatchReport::Disconnected("a line is longer than 16384 bytes".into())
    );
}

/// The server sends what Redis 7 answers to the request of a check and to a subscription.
#[tokio::test]
async fn each_message_about_the_primary_is_reported_with_its_sentinel() {
    let server = serve(|mut stream| async move {
        let mut request = vec![0; 48];
        stream.read_exact(&mut request).await.unwrap();
        assert_eq!(
            request,
            b"INFO replication\r\nSUBSCRIBE __sentinel__:hello\r\n"
        );
        let hello = |name: &str, epoch: u64| {
            let text = format!("10.0.0.12,26379,0af,{epoch},{name},10.0.0.11,6379,{epoch}");
            let length = text.len();
            format!("*3\r\n$7\r\nmessage\r\n$18\r\n__sentinel__:hello\r\n${length}\r\n{text}\r\n")
        };
        let parts = [
            "$20\r\n# Replication\r\nrole:\r\n".to_owned(),
            "*3\r\n$9\r\nsubscribe\r\n$18\r\n__sentinel__:hello\r\n:1\r\n".to_owned(),
            hello("other", 9),
            hello("cache", 5) + &hello("cache", 5),
            hello("cache", 6),
        ];
        for part in parts {
            for piece in part.as_bytes().chunks(50) {
                stream.write_all(piece).await.unwrap();
            }
        }
    });
    let mut role = roles();
    role.sentinel = Some(lb_config::Sentinel::Named("cache".into()));
    let kind = CheckKind::Tcp {
        send: b"INFO replication\r\n".to_vec(),
        expect: Some(Pattern::Bytes("role".into())),
    };
    let pool = pool(server.await, kind, Some(role));
    let (events, mut event_receiver) = mpsc::channel(16);
    let sentinels = SentinelWatch::new(&pool, &peer(&pool), &MemberHosts::default()).unwrap();
    tokio::spawn(sentinels.run(("kv".into(), "n1".into()), events));
    for term in [5, 5, 6] {
        let address = "10.0.0.11:6379".parse().unwrap();
        let name = "cache".to_owned();
        let expected = WatchReport::SentinelLeader(SentinelLeader {
            name,
            address,
            term,
        });
        assert_eq!(next_report(&mut event_receiver).await, expected);
    }
    let report = next_report(&mut event_receiver).await;
    assert_eq!(
        report,
        WatchReport::Disconnected("the server closed the connection".into())
    );
}

/// Returns the first report that is no message of the primary's own Sentinel. The other Sentinel has the ID
/// `lost`, publishes only once, and sends these `replies`, one for each command.
async fn report_after_silence(replies: &'static [&'static str]) -> WatchReport {
    let lost = serve(move |mut stream| async move {
        for reply in replies {
            if stream.read(&mut [0; 200]).await.is_ok() {
                let _ = stream
                    .write_all(reply.replace('|', "\r\n").as_bytes())
                    .await;
            }
        }
    });
    let port = lost.await.port();
    let primary = serve(move |mut stream| async move {
        let mut sender = format!("127.0.0.1,{port},lost");
        for _ in 0..20 {
            let hello = format!("{sender},5,cache,10.0.0.11,6379,5\r\n");
            let _ = stream.write_all(hello.as_bytes()).await;
            sender = format!("127.0.0.1,{port},own");
            tokio::time::sleep(Duration::from_millis(400)).await;
        }
    });
    let mut role = roles();
    role.sentinel = Some(lb_config::Sentinel::Named("cache".into()));
    let pool = pool(primary.await, CheckKind::CONNECT, Some(role));
    let (events, mut event_receiver) = mpsc::channel(16);
    let sentinels = SentinelWatch::new(&pool, &peer(&pool), &MemberHosts::default()).unwrap();
    tokio::spawn(sentinels.run(("kv".into(), "n1".into()), events));
    loop {
        match next_report(&mut event_receiver).await {
            WatchReport::SentinelLeader(SentinelLeader { term: 5, .. }) => {}
            other => return other,
        }
    }
}

#[tokio::test]
async fn a_sentinel_that_has_stopped_publishing_is_asked() {
    const EPOCH: &str = "*4|$2|ip|$9|10.0.0.11|$12|config-epoch|$1|6|";
    const ADDRESS: &str = "*2|$9|10.0.0.12|$4|6379|";
    let (failover, protected, stranger) = tokio::join!(
        report_after_silence(&["$4|lost|", EPOCH, ADDRESS]),
        report_after_silence(&["-NOAUTH Authentication required.|"]),
        report_after_silence(&["$5|other|", EPOCH, ADDRESS]),
    );
    let successor = SentinelLeader {
        name: "cache".to_owned(),
        address: "10.0.0.12:6379".parse().unwrap(),
        term: 6,
    };
    assert_eq!(failover, WatchReport::SentinelLeader(successor));
    assert_eq!(protected, WatchReport::SentinelWithholds);
    assert!(
        matches!(stranger, WatchReport::Disconnected(_)),
        "{stranger:?}"
    );
}
