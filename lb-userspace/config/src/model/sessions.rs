//! `sessions`: how a server is asked which of its sessions are idle.

use std::collections::BTreeMap;
use std::time::Duration;

use serde::{Serialize, Serializer};

use super::{Check, CheckKind, Login, Pool, Protocol, Regex, System, Tls, print};
use crate::words;

words! {
    /// What a session does. If a server reports several states, the last one of this list counts.
    pub enum SessionState {
        /// Nothing is lost if it ends.
        Idle = "idle",
        /// The server does not say.
        Unknown = "unknown",
        /// It waits for data, and can write afterwards. A pause closes it; otherwise, it is like `Unknown`.
        Waiting = "waiting",
        /// It waits for messages.
        Subscription = "subscription",
        /// It holds a lock.
        Lock = "lock",
        /// It has an open transaction, cursor or WATCH.
        Transaction = "transaction",
        /// A statement is running.
        Statement = "statement",
    }
}

/// The question for the sessions of a server.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct Sessions {
    /// The protocol of the port for clients.
    #[serde(rename = "type")]
    pub protocol: Protocol,
    /// The queries.
    pub query: Vec<String>,
    /// For Redis: the pattern that the line of a session matches in each state.
    #[serde(serialize_with = "print_states")]
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub states: BTreeMap<SessionState, Regex>,
    /// TLS settings. `None`: those of the check if it has the same protocol, else no TLS.
    #[serde(serialize_with = "print::tls")]
    pub tls: Option<Tls>,
    /// The account. `None`: that of the checks.
    pub login: Option<Login>,
}

fn print_states<S: Serializer>(
    states: &BTreeMap<SessionState, Regex>,
    out: S,
) -> Result<S::Ok, S::Error> {
    let states = states.iter();
    out.collect_map(states.map(|(state, regex)| (state.word(), regex.as_str())))
}

impl Sessions {
    /// Time for an answer. A later one confirms nothing.
    const TIMEOUT: Duration = Duration::from_secs(2);

    /// Returns the built-in system that has the default question for a protocol, and its grants.
    pub fn system_of(protocol: Protocol) -> Option<&'static System> {
        System::find(protocol.word()).filter(|system| system.pool.contains_key("sessions"))
    }
}

impl Pool {
    /// Returns true if the leader still acknowledges writes after a switchover has promoted its
    /// successor, and then loses them. Redis and Valkey do.
    pub fn loses_writes_in_switchover(&self) -> bool {
        let asks_redis = match &self.check.kind {
            // The usual check of HAProxy, as `lb import` converts it.
            CheckKind::Tcp { send, .. } => {
                let send = String::from_utf8_lossy(send).to_ascii_lowercase();
                self.role.is_some() && send.lines().any(|line| line.starts_with("info"))
            }
            kind => kind.protocol() == Some(Protocol::Redis),
        };
        asks_redis || (self.sessions.iter()).any(|sessions| sessions.protocol == Protocol::Redis)
    }

    /// Returns the question for the sessions, in the form of a check.
    ///
    /// # Errors
    /// Why the servers cannot be asked.
    pub fn session_question(&self) -> Result<Check, &'static str> {
        let sessions = self.sessions.as_ref();
        let sessions = sessions.ok_or("lb cannot ask these servers which sessions are idle")?;
        let (tls, login) = if self.check.kind.protocol() == Some(sessions.protocol) {
            (self.check.tls.clone(), self.check.login.clone())
        } else {
            // This password was written for another port, so it is never sent in plain text.
            let login = self.check.login.iter().find(|it| it.token_file.is_none());
            let login = login.map(|login| Login {
                allow_cleartext: false,
                ..login.clone()
            });
            // The server would log each attempt with a guessed user.
            if login.is_none() && sessions.login.is_none() {
                return Err("the pool needs `sessions.login` to ask which sessions are idle");
            }
            (None, login)
        };
        Ok(Check {
            tls: sessions.tls.clone().or(tls),
            login: sessions.login.clone().or(login),
            timeout: Sessions::TIMEOUT,
            ..Check::with_defaults(CheckKind::Query {
                protocol: sessions.protocol,
                query: sessions.query.clone(),
                expect: None,
            })
        })
    }
}
