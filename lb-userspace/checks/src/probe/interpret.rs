//! Interprets given answers with the code that the agent uses, without any IO.

use std::sync::Arc;
use std::time::{Duration, Instant};

use futures_util::FutureExt as _;
use hyper::{HeaderMap, StatusCode};
use lb_config::{CheckKind, Pool, Server};
use lb_engine::{CheckReport, Outcome, WatchReport};
use serde_json::Value as Json;

use super::check::{Check, CheckResult, CheckSettings, Findings};
use super::http::{Request, RequestError, Response};
use super::http_check::{self, Client};
use super::inspect::{Page, source_ports};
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
        response(status, body.to_string().into_bytes())
    }
}

/// The responses that a server has given, each with its path. It has no other pages.
struct Recording<'a>(&'a [(String, Page)]);

impl Client for Recording<'_> {
    async fn send(&mut self, request: Request<'_>) -> Result<Response, RequestError> {
        let recorded = self.0.iter().find(|(path, _)| path == request.path);
        let (status, body) = match recorded {
            Some((_, page)) => (page.status, page.body.clone()),
            None => (StatusCode::NOT_FOUND.as_u16(), Vec::new()),
        };
        response(status, body)
    }
}

fn response(status: u16, body: Vec<u8>) -> Result<Response, RequestError> {
    Ok(Response {
        status: StatusCode::from_u16(status).map_err(|_| RequestError::NotHttp)?,
        headers: HeaderMap::new(),
        body,
        truncated: false,
    })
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
        let result = match &self.pool.check.kind {
            CheckKind::Query { expect, .. } => {
                self.check
                    .check_results(answers.results(), expect.as_ref(), &mut found)
            }
            _ => self.check_http(&mut answers, &mut found),
        };
        report_of(result, found, began)
    }

    /// Returns the result of an HTTP check of a server that has these pages.
    pub fn check_pages(&self, pages: &[(String, Page)]) -> CheckReport {
        let mut found = self.check.no_findings();
        let result = self.check_http(&mut Recording(pages), &mut found);
        report_of(result, found, Instant::now())
    }

    fn check_http(&self, client: &mut impl Client, found: &mut Findings) -> CheckResult {
        let settings = (&self.pool.check.kind, self.pool.role.as_ref());
        let check = http_check::run(&self.peer, settings, client, found);
        let result = check.now_or_never().expect("no request waits");
        result.unwrap_or_else(|error| (Outcome::InvalidAnswer, error.to_string()))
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

fn report_of((outcome, detail): CheckResult, found: Findings, began: Instant) -> CheckReport {
    CheckReport {
        outcome,
        detail,
        role: found.role,
        identity: found.identity,
        http_status: found.http_status,
        began,
        took: Duration::ZERO,
        service: None,
        only_service_port_fails: false,
        service_port_reached: None,
        certificate: None,
    }
}
