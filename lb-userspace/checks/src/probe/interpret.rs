//! Interprets given answers with the code that the agent uses, without any IO.

use std::sync::Arc;
use std::time::{Duration, Instant};

use futures_util::FutureExt as _;
use hyper::{HeaderMap, StatusCode};
use lb_config::{CheckKind, Pool, Server};
use lb_engine::{CheckReport, Outcome, WatchReport};
use serde_json::Value as Json;

use super::check::{Check, CheckSettings};
use super::http::{Request, RequestError, Response};
use super::http_check::{self, Client};
use super::inspect::source_ports;
use super::member_hosts::MemberHosts;
use super::peer::{Peer, PoolCredentials};
use super::sentinel::{ParsedLine, SentinelWatch};
use super::watch::Watch;

/// A server that answers at once.
pub trait Answers {
    /// Returns the HTTP status and the body for a path.
    fn page(&self, path: &str) -> (u16, Json);
    /// Returns the results of the check's queries, as one object.
    fn results(&self) -> Json;
}

impl<A: Answers> Client for &A {
    async fn send(&mut self, request: Request<'_>) -> Result<Response, RequestError> {
        let (status, body) = self.page(request.path);
        Ok(Response {
            status: StatusCode::from_u16(status).map_err(|_| RequestError::NotHttp)?,
            headers: HeaderMap::new(),
            body: body.to_string().into_bytes(),
            truncated: false,
        })
    }
}

/// Interprets the answers of one server.
pub struct Interpreter {
    pool: Pool,
    peer: Peer,
    check: Check,
}

impl Interpreter {
    /// Uses the settings of `pool`, which must have an HTTP check or a check with queries.
    pub fn new(pool: &Pool, server: &Server) -> Self {
        let peer = PoolCredentials::new(pool).to_server(pool, server, source_ports());
        let check = Check::new(server, peer.clone(), &Arc::new(CheckSettings::new(pool)));
        let pool = pool.clone();
        Self { pool, peer, check }
    }

    /// Returns the result of a check.
    pub fn check(&self, mut answers: &impl Answers, began: Instant) -> CheckReport {
        let mut found = self.check.no_findings();
        let (outcome, detail) = match &self.pool.check.kind {
            CheckKind::Query { expect, .. } => {
                self.check
                    .check_results(answers.results(), expect.as_ref(), &mut found)
            }
            kind => {
                let settings = (kind, self.pool.role.as_ref());
                let check = http_check::run(&self.peer, settings, &mut answers, &mut found);
                let result = check.now_or_never().expect("no request waits");
                result.unwrap_or_else(|error| (Outcome::InvalidAnswer, error.to_string()))
            }
        };
        CheckReport {
            outcome,
            detail,
            role: found.role,
            identity: found.identity,
            http_status: found.http_status,
            began,
            took: Duration::ZERO,
            service: None,
        }
    }

    /// Returns the report for a line of a watch, or for a message of a Sentinel without host names.
    pub fn watch(&self, line: &str) -> Option<WatchReport> {
        if let Some(watch) = Watch::new(&self.pool, &self.peer) {
            return watch.parse_line(line.as_bytes()).map(WatchReport::Role);
        }
        let sentinels = SentinelWatch::new(&self.pool, &self.peer, &MemberHosts::default())?;
        match sentinels.parse_line(line.as_bytes()).now_or_never()? {
            Ok(ParsedLine::OurPrimary(leader)) => Some(WatchReport::SentinelLeader(leader)),
            Ok(_) | Err(_) => None,
        }
    }
}
