//! Questions for the position of a server.

use std::sync::atomic::{AtomicU64, Ordering::SeqCst};

use super::grpc::{grpc_pool, health_server};
use super::*;
use crate::probe::questions::{Position, Questioner, Questions};

/// Returns the questioner for the only server of `pool`, and the owner of its thread.
pub(super) fn start(pool: &Pool) -> (Questioner, Questions) {
    let (mut config, mut questions) = (sample_config(), Questions::default());
    config.pools.insert(pool.name.clone(), pool.clone());
    config
        .services
        .values_mut()
        .for_each(|it| it.fresh_reads = true);
    questions.prepare(&config).unwrap();
    questions.configure(&config);
    (questions.get(pool, &pool.servers[0]).unwrap(), questions)
}

fn raft_pool(address: SocketAddr, keys: &str) -> Pool {
    let text = format!("server = '{address}'\nsystem = 'raft'\ncheck.timeout = '30s'\n{keys}");
    Pool::from_keys("kv", text.parse().unwrap()).unwrap()
}

fn summary(answer: &Position) -> (bool, bool, Option<u64>, Option<u64>) {
    (
        answer.has_passed,
        answer.is_leader,
        answer.term,
        answer.applied,
    )
}

#[tokio::test]
async fn callers_only_share_a_question_that_begins_after_them() {
    let (asked, connections) = (Arc::new(AtomicU64::new(0)), Arc::new(AtomicU64::new(0)));
    let (arrivals, mut arrived) = mpsc::unbounded_channel();
    let counters = (Arc::clone(&asked), Arc::clone(&connections));
    let address = serve(move |mut stream| {
        let (asked, arrivals) = (Arc::clone(&counters.0), arrivals.clone());
        counters.1.fetch_add(1, SeqCst);
        async move {
            while request(&mut stream).await.is_some() {
                let number = asked.fetch_add(1, SeqCst) + 1;
                let (release, released) = tokio::sync::oneshot::channel::<()>();
                drop(arrivals.send(release));
                let _ = released.await;
                let answer = format!(
                    "HTTP/1.1 200 OK\r\nX-Raft-Last-Applied: {number}\r\nContent-Length: 0\r\n\r\n"
                );
                stream.write_all(answer.as_bytes()).await.unwrap();
            }
        }
    })
    .await;
    let (questioner, _thread) = start(&raft_pool(address, ""));
    let first = questioner.ask(Role::Leader);
    let release = arrived.recv().await;
    let later = [(); 20].map(|()| questioner.ask(Role::Leader));
    drop((release, arrived));
    assert_eq!(first.await.applied, Some(1));
    for answer in later {
        assert_eq!(answer.await.applied, Some(2));
    }

    let start = Instant::now();
    for _ in 0..200 {
        questioner.ask(Role::Leader).await;
    }
    assert!(start.elapsed() >= Duration::from_millis(198));
    tokio::time::sleep(Duration::from_millis(50)).await;
    assert_eq!((asked.load(SeqCst), connections.load(SeqCst)), (202, 1));
}

#[tokio::test]
async fn the_position_is_in_the_header_or_where_the_file_says() {
    const HEADERS: &str = "X-Raft-Term: 3\r\nX-Raft-Last-Applied: 8\r\n";
    const BODY: &str = r#"{"state": "follower", "applied_index": 9}"#;
    const FOLLOWER: &[Page] = &[
        ("GET /primary", "503 -", HEADERS, BODY),
        ("GET /replica", "200 OK", HEADERS, BODY),
    ];
    const UNFIT: &[Page] = &[("GET /", "503 -", HEADERS, BODY)];
    const WITHOUT_HEADER: &[Page] = &[("GET /", "200 OK", "", BODY)];
    let by_answer = "role = { path = '/replica', leader = { body = 'leader' }, replica = { body = 'follower' } }";
    for (served, keys, expected) in [
        (FOLLOWER, "", (true, false, Some(3), Some(8))),
        (FOLLOWER, by_answer, (true, false, Some(3), Some(8))),
        (
            FOLLOWER,
            "role.position = '/applied_index'",
            (true, false, Some(3), Some(9)),
        ),
        (
            FOLLOWER,
            "role.position = '/other'",
            (true, false, Some(3), None),
        ),
        // A check hides the term of a follower without a path for replicas.
        (
            &FOLLOWER[..1],
            "role.follower_status = 503",
            (true, false, Some(3), Some(8)),
        ),
        (UNFIT, "", (false, false, Some(3), Some(8))),
        (WITHOUT_HEADER, "", (true, false, None, None)),
    ] {
        for after_answer in [AfterAnswer::Hang, AfterAnswer::Close] {
            let (questioner, _thread) = start(&raft_pool(pages(served, after_answer).await, keys));
            for _ in 0..2 {
                assert_eq!(
                    summary(&questioner.ask(Role::Replica).await),
                    expected,
                    "{keys}"
                );
            }
        }
    }
}

#[tokio::test]
async fn with_grpc_the_position_is_in_the_metadata() {
    let address = health_server().await;
    for (keys, role, expected) in [
        (
            "role.leader.service = '1'",
            Role::Leader,
            (true, true, Some(7), Some(42)),
        ),
        (
            "role.leader.service = '2'",
            Role::Replica,
            (true, false, Some(7), Some(42)),
        ),
        (
            "role = { leader.service = '1', replica.service = '2' }",
            Role::Replica,
            (false, false, Some(7), Some(42)),
        ),
        (
            "role.leader.service = 'code-14'",
            Role::Leader,
            (false, false, None, None),
        ),
    ] {
        let (questioner, _thread) = start(&grpc_pool(address, keys));
        assert_eq!(summary(&questioner.ask(role).await), expected, "{keys}");
    }
}

#[tokio::test]
async fn a_question_ends_with_the_timeout_of_a_check() {
    let (address, _listener) = hanging_server().await;
    let mut pool = raft_pool(address, "");
    pool.check.timeout = Duration::from_millis(50);
    let (questioner, _thread) = start(&pool);
    assert_eq!(questioner.ask(Role::Leader).await, Position::default());
}
