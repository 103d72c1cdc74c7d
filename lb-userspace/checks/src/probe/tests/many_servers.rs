//! Many servers that do not answer, with a low limit for open connections.

use std::collections::BTreeMap;

use tokio::runtime::Handle;

use super::*;
use crate::probe::reports::Reports;
use crate::probe::schedule::{Intervals, Schedule};
use crate::probe::scheduler::{CheckScheduler, CheckedServer};

#[tokio::test]
async fn silent_servers_do_not_delay_checks_of_others() {
    const SILENT_SERVERS: usize = 60;
    /// There is one connection for five silent servers, so on average a check can only take a fifth
    /// of the interval.
    const MAX_CONNECTIONS: usize = 12;
    const INTERVAL: Duration = Duration::from_millis(1500);
    let silent = serve(|mut stream| async move {
        request(&mut stream).await;
        std::future::pending::<()>().await;
    });
    let silent = silent.await;
    let healthy = pages(&[("GET /health", "200 OK", "", "")], AfterAnswer::Close).await;
    // The checks of this server take long, but they find the leader, so they are not aborted to
    // start other checks.
    let leader = serve(|mut stream| async move {
        request(&mut stream).await;
        tokio::time::sleep(INTERVAL / 3).await;
        let answer = b"HTTP/1.1 200 OK\r\nContent-Length: 0\r\n\r\n";
        stream.write_all(answer).await.unwrap();
    });
    let leader = leader.await;
    let reports = Arc::<Reports>::default();
    let mut scheduler =
        CheckScheduler::start(&Handle::current(), Arc::clone(&reports), MAX_CONNECTIONS);
    let epoch = tokio::time::Instant::now();
    let servers = [silent; SILENT_SERVERS]
        .into_iter()
        .chain([healthy, leader]);
    for (number, address) in servers.enumerate() {
        let (kind, role) = match address == leader {
            true => (CheckKind::http_get(None), Some(roles())),
            false => (CheckKind::http_get(Some("/health".into())), None),
        };
        let mut pool = pool(address, kind, role);
        pool.check.timeout = INTERVAL;
        let settings = Arc::new(CheckSettings::new(&pool));
        let intervals = Intervals {
            normal: INTERVAL,
            fast: INTERVAL,
            queue: INTERVAL,
            down: INTERVAL,
            space_failures: false,
        };
        let offset = number as f64 / (SILENT_SERVERS + 2) as f64;
        let name = match address {
            _ if address == healthy => "healthy".to_owned(),
            _ if address == leader => "leader".to_owned(),
            _ => format!("silent{number}"),
        };
        scheduler.add(CheckedServer::new(
            ("kv".into(), name.into()),
            Check::new(&pool.servers[0], peer(&pool), &settings),
            Schedule::new(intervals, epoch, offset, 20 * number as u32),
            2,
        ));
    }
    tokio::time::sleep(4 * INTERVAL).await;
    let mut events = reports.take();
    let mut take_events = |name: &str| -> Vec<Event> {
        let has_name = |event: &mut Event| matches!(event, Event::Checked { server, .. } if *server == name.into());
        events.extract_if(.., has_name).collect()
    };
    let (healthy, leader) = (take_events("healthy"), take_events("leader"));
    let silent = events;
    assert!((3..=5).contains(&healthy.len()), "{healthy:?}");
    assert!((3..=5).contains(&leader.len()), "{leader:?}");
    let outcomes = |events: &[Event]| -> Vec<Outcome> {
        let outcome = |event: &Event| match event {
            Event::Checked { report, .. } => report.outcome,
            other => panic!("{other:?}"),
        };
        events.iter().map(outcome).collect()
    };
    let is_healthy = |outcome: &Outcome| outcome.passed();
    assert!(outcomes(&healthy).iter().all(is_healthy), "{healthy:?}");
    assert!(outcomes(&leader).iter().all(is_healthy), "{leader:?}");
    assert!(silent.len() >= 3 * SILENT_SERVERS, "{}", silent.len());
    // An aborted check does not count as a failure. The next check of that server runs until its
    // timeout.
    let mut counts = BTreeMap::new();
    for outcome in outcomes(&silent) {
        *counts.entry(outcome.code().word()).or_insert(0) += 1;
    }
    let codes: Vec<&str> = counts.keys().copied().collect();
    assert_eq!(codes, ["L7TOUT", "SOCKERR"], "{counts:?}");
    assert!(counts["L7TOUT"] >= MAX_CONNECTIONS, "{counts:?}");
}
