//! Tests of when checks run, and when their results are reported.

use super::*;

fn config(addresses: &[SocketAddr], interval: Duration) -> Config {
    let mut pool = pool(addresses[0], CheckKind::CONNECT, None);
    pool.check.interval = interval;
    pool.check.down_interval = interval;
    let server = |(index, &address): (usize, &SocketAddr)| {
        Server::new(format!("n{index}").into(), address, None, None)
    };
    pool.servers = addresses.iter().enumerate().map(server).collect();
    Config {
        pools: [(pool.name.clone(), pool)].into(),
        services: [].into(),
        ..sample_config()
    }
}

async fn reports_within(probes: &Probes, time: Duration) -> usize {
    tokio::time::sleep(time).await;
    probes.take_reports().len()
}

/// Waits for at least `count` results, and returns the server and the start of each check.
async fn next_checks(probes: &Probes, count: usize) -> Vec<(String, Instant)> {
    let started = Instant::now();
    let mut checks = Vec::new();
    while checks.len() < count {
        assert!(started.elapsed() < Duration::from_secs(30), "{checks:?}");
        tokio::time::sleep(Duration::from_millis(10)).await;
        checks.extend(probes.take_reports().into_iter().map(|event| match event {
            Event::Checked { server, report, .. } => (server.to_string(), report.began),
            other => panic!("{other:?}"),
        }));
    }
    checks
}

const HOUR: Duration = Duration::from_secs(3600);

#[tokio::test]
async fn a_requested_check_does_not_wait_for_the_interval_and_requests_are_merged() {
    let (address, _listener) = hanging_server().await;
    let probes = Probes::start(&config(&[address], HOUR), &mpsc::channel(1).0).unwrap();
    next_checks(&probes, 1).await;
    for _ in 0..5 {
        probes.check_now(&"kv".into(), &"n0".into());
    }
    let first = next_checks(&probes, 1).await.len();
    assert!(first + reports_within(&probes, Duration::from_millis(100)).await < 5);
}

#[tokio::test]
async fn the_check_interval_can_be_changed() {
    let (address, _listener) = hanging_server().await;
    let mut config = config(&[address], HOUR);
    let pool = config.pools.values_mut().next().unwrap();
    pool.check.down_interval = Duration::from_millis(400);
    let probes = Probes::start(&config, &mpsc::channel(1).0).unwrap();
    next_checks(&probes, 1).await;
    probes.set_interval(&"kv".into(), &"n0".into(), CheckInterval::Fast);
    next_checks(&probes, 3).await;
    probes.set_interval(&"kv".into(), &"n0".into(), CheckInterval::Down);
    let changed = Instant::now();
    drop(probes.take_reports());
    // With the fast interval, these checks would take 200 ms.
    next_checks(&probes, 4).await;
    assert!(changed.elapsed() > Duration::from_millis(400));
}

#[tokio::test]
async fn the_first_checks_do_not_wait_for_the_interval() {
    let (address, _listener) = hanging_server().await;
    let probes = Probes::start(&config(&[address; 5], HOUR), &mpsc::channel(1).0).unwrap();
    assert_eq!(next_checks(&probes, 5).await.len(), 5);
}

#[tokio::test]
async fn later_checks_are_spread_over_the_interval() {
    const SERVERS: u32 = 5;
    let interval = Duration::from_millis(1500);
    let (address, _listener) = hanging_server().await;
    let started = Instant::now();
    let config = config(&[address; SERVERS as usize], interval);
    let probes = Probes::start(&config, &mpsc::channel(1).0).unwrap();
    let checks = next_checks(&probes, 3 * SERVERS as usize).await;
    let second_check = |number: u32| {
        let mut own = checks
            .iter()
            .filter(|(name, _)| *name == format!("n{number}"));
        own.nth(1).expect("a second check").1
    };
    // On a busy machine, a check may be late, but never early.
    for number in 1..SERVERS {
        assert!(second_check(number) >= started + interval * number / SERVERS);
    }
}

#[test]
fn the_first_checks_begin_with_one_server_of_each_pool() {
    let address = SocketAddr::from(([127, 0, 0, 1], 80));
    let mut config = config(&[address; 3], HOUR);
    let mut small = config.pools["kv"].clone();
    small.name = "small".into();
    small.servers.pop();
    config.pools.insert(small.name.clone(), small);
    let order =
        in_check_order(&config).map(|(pool, server)| format!("{}/{}", pool.name, server.name));
    let order: Vec<String> = order.collect();
    assert_eq!(order, ["kv/n0", "small/n0", "kv/n1", "kv/n2", "small/n1"]);
}

#[tokio::test]
async fn only_new_results_notify_the_agent() {
    let (address, listener) = hanging_server().await;
    let interval = Duration::from_millis(100);
    let config = config(&[address], interval);
    let probes = Probes::start(&config, &mpsc::channel(1).0).unwrap();
    // The results are new until the server is UP. They leave one notification.
    let rise = config.pools["kv"].check.rise as usize;
    next_checks(&probes, rise + 1).await;
    probes.wait_for_notification().await;
    let notification = tokio::time::timeout(5 * interval, probes.wait_for_notification()).await;
    assert!(notification.is_err(), "the result is the same");
    next_checks(&probes, 3).await;
    probes.check_now(&"kv".into(), &"n0".into());
    probes.wait_for_notification().await;
    drop(listener);
    probes.wait_for_notification().await;
    let refused = |report: &Event| match report {
        Event::Checked { report, .. } => report.outcome == Outcome::Refused,
        _ => false,
    };
    assert!(probes.take_reports().last().is_some_and(refused));
}

#[tokio::test]
async fn a_removed_server_is_not_reported_even_during_a_check() {
    let silent = serve(|mut stream| async move {
        request(&mut stream).await;
        std::future::pending::<()>().await;
    });
    let silent = silent.await;
    let mut config = config(&[silent], HOUR);
    let pool = config.pools.values_mut().next().unwrap();
    pool.check = lb_config::Check {
        timeout: Duration::from_secs(1),
        ..lb_config::Check::with_defaults(CheckKind::http_get(Some("/health".into())))
    };
    let mut probes = Probes::start(&config, &mpsc::channel(1).0).unwrap();
    // The server's first check starts at once and runs until its timeout.
    assert_eq!(reports_within(&probes, Duration::from_millis(50)).await, 0);
    config.pools.clear();
    probes.stop_removed(&config).await;
    assert_eq!(
        reports_within(&probes, Duration::from_millis(1200)).await,
        0
    );
}

#[tokio::test]
async fn a_timeout_that_is_noticed_late_is_not_blamed_on_the_server() {
    // The server blocks the only thread of the runtime until long after the timeout.
    let address = serve(|mut stream| async move {
        request(&mut stream).await;
        std::thread::sleep(TIMEOUT + TIMEOUT / 2);
        std::future::pending::<()>().await;
    });
    let kind = CheckKind::http_get(Some("/health".into()));
    let pool = pool(address.await, kind, None);
    let settings = Arc::new(CheckSettings::new(&pool));
    let check_of_agent = Check::new(&pool.servers[0], peer(&pool), &settings);
    let report = check_of_agent.run().await;
    assert_is(&report, Outcome::NotChecked, "SOCKERR", "had no CPU time");
    assert_eq!(check(&pool).await.outcome, Outcome::AnswerTimeout);
}

#[tokio::test]
async fn finished_member_list_requests_are_removed() {
    let (address, _listener) = hanging_server().await;
    let mut config = config(&[address], HOUR);
    let pool = config.pools.values_mut().next().unwrap();
    pool.check.timeout = Duration::from_millis(1);
    pool.discover = sample_config().pools["kv"].discover.clone();
    let (events, mut event_receiver) = mpsc::channel(1);
    let mut probes = Probes::start(&config, &events).unwrap();
    for _ in 0..20 {
        probes.request_members(&config, &"kv".into(), &"n0".into());
        assert!(matches!(
            event_receiver.recv().await,
            Some(Event::MembersListed { .. })
        ));
    }
    let task_counts = probes.running.values().map(|running| running.tasks.len());
    assert!(task_counts.sum::<usize>() < 5);
}

#[tokio::test]
async fn dropping_the_probes_ends_their_tasks() {
    let (events, mut event_receiver) = mpsc::channel(1000);
    drop(Probes::start(&config(&[closed_port().await], HOUR), &events).unwrap());
    drop(events);
    while event_receiver.recv().await.is_some() {}
}
