//! Exchanges the login of a check for a token, as etcd requires. A token ends when it expires or its
//! server restarts, so each rejection gets a new one.

use std::time::{Duration, Instant};

use hyper::header::HeaderValue;
use hyper::{Method, StatusCode};
use lb_host::process::panics::catch_panic;
use parking_lot::Mutex;
use serde_json::{Value, json};
use tokio::task::JoinHandle;
use tokio::time::timeout;

use super::{Request, RequestError, Session};
use crate::probe::connect::Purpose;
use crate::probe::peer::Peer;

/// Least time between two logins. Each costs the server a password hash.
const PAUSE: Duration = Duration::from_secs(2);

/// Time for a login. It continues after the timeout of its check, which the hash can exceed.
const LOGIN_TIMEOUT: Duration = Duration::from_secs(10);

/// etcd's errors about the user or the token, which have the status 400.
const LOGIN_ERRORS: [&str; 4] = [
    "etcdserver: user name is empty",
    "etcdserver: user name not found",
    "etcdserver: revision of auth store is old",
    "etcdserver: authentication failed",
];

/// The token for one server.
#[derive(Debug)]
pub struct Token {
    pub(super) path: String,
    user: String,
    value: Mutex<Option<HeaderValue>>,
    login: tokio::sync::Mutex<Login>,
}

#[derive(Debug, Default)]
struct Login {
    running: Option<JoinHandle<LoginResult>>,
    last: Option<(Instant, LoginResult)>,
}

type LoginResult = Result<HeaderValue, Failure>;

#[derive(Clone, Debug)]
enum Failure {
    Rejected(String),
    /// The account is not the cause: the server is a learner, or has no quorum.
    Unavailable(String),
}

/// Returns true for an error of etcd that asks for another login.
pub(super) fn asks_for_login(body: &[u8]) -> bool {
    let body = String::from_utf8_lossy(body);
    LOGIN_ERRORS.iter().any(|error| body.contains(error))
}

impl Token {
    /// Returns a token that `user` can get at `path`.
    pub fn new(path: String, user: String) -> Self {
        Self {
            path,
            user,
            value: Mutex::default(),
            login: tokio::sync::Mutex::default(),
        }
    }

    /// Returns the value of the header `Authorization`, after a login.
    pub fn value(&self) -> Option<HeaderValue> {
        self.value.lock().clone()
    }

    /// Drops the token after a timeout: a restored etcd never answers a token from before the restore.
    pub fn forget(&self) {
        *self.value.lock() = None;
    }

    /// Logs in, or repeats the result of a login that was just made.
    pub(super) async fn renew(&self, peer: &Peer) -> Result<(), RequestError> {
        let mut login = self.login.lock().await;
        let recent = login
            .last
            .clone()
            .filter(|(time, _)| time.elapsed() < PAUSE);
        let result = if let Some((_, result)) = recent {
            result
        } else {
            let result = login
                .running
                .get_or_insert_with(|| self.start(peer.clone()))
                .await;
            let result =
                result.unwrap_or_else(|error| Err(Failure::Unavailable(error.to_string())));
            *login = Login {
                running: None,
                last: Some((Instant::now(), result.clone())),
            };
            result
        };
        *self.value.lock() = result.clone().ok();
        result.map(drop).map_err(|failure| match failure {
            Failure::Rejected(why) => RequestError::LoginRejected(why),
            Failure::Unavailable(why) => RequestError::NoToken(why),
        })
    }

    fn start(&self, peer: Peer) -> JoinHandle<LoginResult> {
        let (path, user) = (self.path.clone(), self.user.clone());
        tokio::spawn(async move {
            let login = timeout(LOGIN_TIMEOUT, log_in(&peer, &path, &user));
            let login = catch_panic(async {
                login
                    .await
                    .map_err(|_| format!("no answer within {LOGIN_TIMEOUT:?}"))
            });
            login
                .await
                .map_err(Failure::Unavailable)?
                .map_err(|error| match error {
                    RequestError::LoginRejected(why) => Failure::Rejected(why),
                    RequestError::NoToken(why) => Failure::Unavailable(why),
                    other => Failure::Unavailable(other.to_string()),
                })
        })
    }
}

async fn log_in(peer: &Peer, path: &str, user: &str) -> Result<HeaderValue, RequestError> {
    let credentials = peer.credentials().await.map_err(RequestError::Connect)?;
    let password = credentials.as_ref().and_then(|it| it.password.as_ref());
    let body = json!({ "name": user, "password": password.map(|it| &it.0) }).to_string();
    let request = Request {
        method: &Method::POST,
        body: &body,
        ..Request::get(path)
    };
    let stream = peer
        .connect(Purpose::Request)
        .await
        .map_err(RequestError::Connect)?;
    let answer = Session::new(peer, stream, &mut Vec::new())
        .send_once(request)
        .await?;
    let json: Value = serde_json::from_slice(&answer.body).unwrap_or_default();
    let token = json["token"]
        .as_str()
        .filter(|_| answer.status == StatusCode::OK);
    let Some(mut value) = token.and_then(|token| HeaderValue::from_str(token).ok()) else {
        let text = peer.quote_line(&answer.body);
        return Err(RequestError::NoToken(format!(
            "{} at {path}: {text}",
            answer.status
        )));
    };
    value.set_sensitive(true);
    Ok(value)
}
