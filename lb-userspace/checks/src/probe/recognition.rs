//! Keeps passwords and tokens from an address that only a server has announced.
//!
//! Such an address can be wrong: a replica behind a NAT announces its private address, or another
//! program has taken over the address of a former member. That program may log what it receives. So
//! the address first has to answer a check without secrets as a server of the pool would.
//!
//! PostgreSQL and MySQL need no such check, because the server asks for the password in their
//! protocols. A program that imitates a server is only stopped by a verified certificate.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use lb_config::{
    CheckKind, Condition, Header, HeaderSource, Origin, Pattern, Pool, Protocol, Server,
};
use lb_engine::{CheckReport, Identity, Outcome, Role};

use super::check::{Check, CheckSettings};
use super::connect::SourcePorts;
use super::peer::{Peer, PoolCredentials};

/// The check without secrets for one server, and its result.
#[derive(Debug)]
pub struct Recognition {
    server: Server,
    peer: Peer,
    settings: Arc<CheckSettings>,
    is_recognized: AtomicBool,
}

impl Recognition {
    /// Returns true if `server` has to be recognized before it gets the secrets of `pool`.
    pub fn is_needed(pool: &Pool, server: &Server) -> bool {
        let is_verified = pool.check.tls.as_ref().is_some_and(|tls| tls.verify);
        server.origin == Origin::Discovered && !is_verified && sends_secret_unasked(pool)
    }

    /// Returns `None` if the server does not have to be recognized.
    pub fn new(pool: &Pool, server: &Server, ports: SourcePorts) -> Option<Self> {
        let pool = Self::is_needed(pool, server).then(|| without_secrets(pool))?;
        Some(Self {
            server: server.clone(),
            peer: PoolCredentials::new(&pool).to_server(&pool, server, ports),
            settings: Arc::new(CheckSettings::new(&pool)),
            is_recognized: AtomicBool::new(false),
        })
    }

    pub fn is_recognized(&self) -> bool {
        self.is_recognized.load(Ordering::Relaxed)
    }

    /// Checks the server without secrets.
    ///
    /// # Errors
    /// The report of this check, if the server is not recognized.
    pub async fn run(&self) -> Result<(), Box<CheckReport>> {
        // A check that is kept would keep its connection to Redis open.
        let check = Check::new(&self.server, self.peer.clone(), &self.settings);
        let mut report = check.run_once().await;
        if shows_server(&report) {
            self.is_recognized.store(true, Ordering::Relaxed);
            return Ok(());
        }
        if !is_absent(report.outcome) {
            report.detail += "; the login is only sent to a server that is recognized without it, \
                              or that the configuration names";
        }
        Err(Box::new(report))
    }

    /// Notes the outcome of a check with secrets. If the server is gone, the next program at its
    /// address may be another one.
    pub fn record(&self, outcome: Outcome) {
        if is_absent(outcome)
            || matches!(
                outcome,
                Outcome::Closed | Outcome::InvalidAnswer | Outcome::OnlyHttp2
            )
        {
            self.is_recognized.store(false, Ordering::Relaxed);
        }
    }
}

const fn is_absent(outcome: Outcome) -> bool {
    matches!(
        outcome,
        Outcome::Refused | Outcome::ConnectFailed | Outcome::ConnectTimeout
    )
}

/// Returns true if the server has passed, has reported what it is, or has asked for a login.
fn shows_server(report: &CheckReport) -> bool {
    let role = report.role.as_ref().map(|report| report.role);
    report.outcome.passed()
        || report.outcome.is_rejection()
        || matches!(report.http_status, Some(401 | 403))
        || matches!(role, Some(Role::Leader | Role::Replica))
        || report.identity != Identity::default()
}

/// Returns true if the first bytes to a server of `pool` contain a password or a token.
fn sends_secret_unasked(pool: &Pool) -> bool {
    let check = &pool.check;
    let is_auth = |command: &[u8]| {
        let mut words = command.split(u8::is_ascii_whitespace);
        words.any(|word| word.eq_ignore_ascii_case(b"AUTH"))
    };
    match &check.kind {
        CheckKind::Http { .. } | CheckKind::Grpc { .. } => {
            check.login.is_some() || check.headers.iter().any(is_secret)
        }
        CheckKind::Query {
            protocol: Protocol::Redis,
            query,
            ..
        } => check.login.is_some() || query.iter().any(|query| is_auth(query.as_bytes())),
        CheckKind::Query { .. } => false,
        // Only the Sentinels show that the protocol is that of Redis.
        CheckKind::Tcp { send, .. } => {
            let role = pool.role.as_ref();
            is_auth(send) && role.is_some_and(|role| role.sentinel.is_some())
        }
    }
}

/// Returns false for the headers without which a server may not even ask for a login, such as `Host`.
fn is_secret(header: &Header) -> bool {
    let has_word = |word| header.name.as_str().contains(word);
    matches!(header.value, HeaderSource::File { .. })
        || ["auth", "token", "key", "secret"].into_iter().any(has_word)
}

fn without_secrets(pool: &Pool) -> Pool {
    let mut pool = pool.clone();
    pool.check.login = None;
    pool.check.headers.retain(|header| !is_secret(header));
    if !matches!(
        pool.check.kind,
        CheckKind::Http { .. } | CheckKind::Grpc { .. }
    ) {
        pool.check.kind = CheckKind::Query {
            protocol: Protocol::Redis,
            query: vec!["INFO replication".to_owned()],
            expect: Some(Condition::Contains(Pattern::Bytes(b"\"role\":".to_vec()))),
        };
        (pool.role, pool.identity, pool.check.last_resort) = (None, None, None);
    }
    pool
}
