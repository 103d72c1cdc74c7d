//! A server that exchanges the login for a token, as etcd does.

use parking_lot::Mutex;

use super::*;

#[derive(Default)]
struct Etcd {
    logins: usize,
    /// The tokens up to this number have ended.
    ended: usize,
    /// The answer to such a token. A restored etcd gives none.
    error: Option<(u16, &'static str)>,
    login_error: Option<(u16, &'static str)>,
    login_time: Duration,
    has_seen_basic: bool,
}

impl Etcd {
    fn answer(&mut self, request: &str) -> (Duration, u16, String) {
        self.has_seen_basic |= request.contains("Basic");
        let has_token = |number| request.contains(&format!("authorization: t{number}\r\n"));
        let answer = match (1..=self.logins).find(|&number| has_token(number)) {
            None if request.contains(r#""password":"se\"cret""#) => match self.login_error {
                None => {
                    self.logins += 1;
                    return (
                        self.login_time,
                        200,
                        format!(r#"{{"token":"t{}"}}"#, self.logins),
                    );
                }
                error => error,
            },
            None => Some((400, "etcdserver: user name is empty")),
            Some(number) if number <= self.ended => self.error,
            Some(_) => Some((200, r#"{"leader":"7","header":{"member_id":"7"}}"#)),
        };
        answer.map_or(
            (Duration::from_secs(60), 504, String::new()),
            |(status, body)| (Duration::ZERO, status, body.to_owned()),
        )
    }

    async fn start(self) -> (Arc<Mutex<Self>>, Check) {
        let etcd = Arc::new(Mutex::new(self));
        let shared = Arc::clone(&etcd);
        let address = serve(move |mut stream| {
            let etcd = Arc::clone(&shared);
            async move {
                let mut buffer = [0; 2048];
                while let Ok(length @ 1..) = stream.read(&mut buffer).await {
                    let (delay, status, body) = etcd
                        .lock()
                        .answer(&String::from_utf8_lossy(&buffer[..length]));
                    tokio::time::sleep(delay).await;
                    let answer = format!(
                        "HTTP/1.1 {status} X\r\nContent-Length: {}\r\n\r\n{body}",
                        body.len()
                    );
                    let _ = stream.write_all(answer.as_bytes()).await;
                }
            }
        })
        .await;
        (
            etcd,
            databases::check_of(
                address,
                "system = 'etcd'\nlogin = { user = 'lb', password = 'se\"cret' }",
            ),
        )
    }
}

async fn wait_for(check: &Check, outcome: Outcome) {
    let deadline = Instant::now() + Duration::from_secs(30);
    while check.run().await.outcome != outcome {
        assert!(Instant::now() < deadline, "{:?}", check.run().await);
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
}

#[tokio::test]
async fn the_check_logs_in_once_and_again_when_its_token_has_ended() {
    for error in [
        Some((401, "etcdserver: invalid auth token")),
        Some((400, "etcdserver: user name not found")),
        None,
    ] {
        let (etcd, check) = Etcd {
            error,
            ..Etcd::default()
        }
        .start()
        .await;
        for (ended, logins) in [(0, 1), (0, 1), (1, 2)] {
            etcd.lock().ended = ended;
            wait_for(&check, Outcome::Answered).await;
            assert_eq!(etcd.lock().logins, logins);
        }
        assert!(!etcd.lock().has_seen_basic);
    }
}

#[tokio::test]
async fn a_login_may_take_longer_than_a_check() {
    let (_, check) = Etcd {
        login_time: Duration::from_millis(1500),
        ..Etcd::default()
    }
    .start()
    .await;
    wait_for(&check, Outcome::Answered).await;
}

#[tokio::test]
async fn a_learner_is_told_from_a_wrong_password() {
    for (error, outcome) in [
        (
            "etcdserver: rpc not supported for learner",
            Outcome::UnexpectedStatus,
        ),
        (
            "etcdserver: authentication failed, invalid user ID or password",
            Outcome::LoginRejected,
        ),
    ] {
        let (_, check) = Etcd {
            login_error: Some((400, error)),
            ..Etcd::default()
        }
        .start()
        .await;
        wait_for(&check, outcome).await;
    }
}
