//! HTTP checks that keep their connection.

use std::sync::atomic::{AtomicUsize, Ordering};

use super::*;
use crate::probe::connect::set_option;

const PLAIN: &str =
    "HTTP/1.1 200 OK\r\nDate: Wed, 30 Dec 2026 12:00:00 GMT\r\nContent-Length: 2\r\n\r\n{}";

fn keeping_check(address: SocketAddr) -> Check {
    check_with(address, true)
}

fn check_with(address: SocketAddr, keep_alive: bool) -> Check {
    let mut pool = pool(address, CheckKind::http_get(Some("/".into())), None);
    pool.check.keep_alive = keep_alive;
    pool.check.interval = Duration::from_millis(1);
    pool.check.timeout = Duration::from_secs(2);
    let settings = Arc::new(CheckSettings::new(&pool));
    let mut check = Check::new(&pool.servers[0], peer(&pool), &settings);
    check.allow_keeping(true);
    check
}

/// Returns the number of the connection that each of eight checks has used. `answer` gets the number
/// of the check.
async fn connections_of_checks(
    new_check: fn(SocketAddr) -> Check,
    answer: fn(usize) -> &'static str,
) -> Vec<usize> {
    let (used, count) = (
        Arc::new(parking_lot::Mutex::new(Vec::new())),
        AtomicUsize::new(0),
    );
    let seen = Arc::clone(&used);
    let address = serve(move |mut stream| {
        let (used, number) = (Arc::clone(&used), count.fetch_add(1, Ordering::Relaxed));
        async move {
            while request(&mut stream).await.is_some() {
                let response = answer(used.lock().len());
                used.lock().push(number);
                stream.write_all(response.as_bytes()).await.unwrap();
            }
        }
    });
    let check = new_check(address.await);
    for _ in 0..8 {
        check.run().await;
    }
    seen.lock().clone()
}

#[tokio::test]
async fn a_connection_serves_five_checks_and_none_after_a_failure() {
    let used = connections_of_checks(keeping_check, |_| PLAIN).await;
    assert_eq!(used, [0, 0, 0, 0, 0, 1, 1, 1]);
    let used = connections_of_checks(keeping_check, |check| match check {
        2 => "HTTP/1.1 503 No\r\nContent-Length: 0\r\n\r\n",
        _ => PLAIN,
    });
    assert_eq!(used.await, [0, 0, 0, 1, 1, 1, 1, 1]);
}

#[tokio::test]
async fn only_a_new_connection_counts_as_reaching_the_service_port() {
    let address = serve(|mut stream| async move {
        while request(&mut stream).await.is_some() {
            stream.write_all(PLAIN.as_bytes()).await.unwrap();
        }
    });
    let address = address.await;
    let check = keeping_check(address);
    let (first, second) = (check.run().await, check.run().await);
    assert!(first.service_port_reached >= Some(first.began));
    assert_eq!(second.service_port_reached, first.service_port_reached);

    let mut pool = pool(address, CheckKind::http_get(Some("/".into())), None);
    pool.servers[0].address.set_port(1);
    pool.check.service_port = false;
    let report = super::check(&pool).await;
    assert!(report.outcome.passed() && report.service_port_reached.is_none());
}

#[tokio::test]
async fn failed_checks_share_a_connection_while_clients_wait() {
    let new_check = |address| {
        let mut check = keeping_check(address);
        check.expect_failures(true);
        check
    };
    let used = connections_of_checks(
        new_check,
        |_| "HTTP/1.1 503 No\r\nContent-Length: 0\r\n\r\n",
    );
    assert_eq!(used.await, [0, 0, 0, 0, 0, 1, 1, 1]);
}

#[tokio::test]
async fn no_header_keeps_a_connection_without_the_key() {
    let used = connections_of_checks(
        |address| check_with(address, false),
        |_| "HTTP/1.1 200 OK\r\nserver: nginx\r\ncontent-length: 0\r\n\r\n",
    );
    assert_eq!(used.await, [0, 1, 2, 3, 4, 5, 6, 7]);
}

#[tokio::test]
async fn a_server_that_closes_a_kept_connection_instead_of_answering_passes() {
    let address = serve(|mut stream| async move {
        request(&mut stream).await;
        stream.write_all(PLAIN.as_bytes()).await.unwrap();
        request(&mut stream).await;
    });
    let check = keeping_check(address.await);
    for _ in 0..4 {
        assert_is(&check.run().await, Outcome::Answered, "L7OK", "200 OK");
    }
}

#[tokio::test]
async fn a_server_passes_although_a_firewall_has_forgotten_the_kept_connection() {
    let address = serve(|mut stream| async move {
        request(&mut stream).await;
        // The socket silently drops each packet with a lower TTL.
        set_option(&stream, libc::IPPROTO_IP, libc::IP_MINTTL, 255);
        stream.write_all(PLAIN.as_bytes()).await.unwrap();
        std::future::pending().await
    });
    let check = keeping_check(address.await);
    for _ in 0..3 {
        assert_is(&check.run().await, Outcome::Answered, "L7OK", "200 OK");
    }
}

#[tokio::test]
async fn a_silent_connection_to_a_closed_port_has_the_result_of_a_new_one() {
    let (address, listener) = hanging_server().await;
    let check = keeping_check(address);
    let answer = async {
        let (mut stream, _) = listener.accept().await.unwrap();
        request(&mut stream).await;
        stream.write_all(PLAIN.as_bytes()).await.unwrap();
        stream
    };
    let _stream = tokio::join!(check.run(), answer).1;
    drop(listener);
    assert_eq!(check.run().await.outcome, Outcome::Refused);
}
