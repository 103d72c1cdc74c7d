//! `raft-node client`: sends one request to the cluster's leader, within a time limit.
//!
//! A node that is not the leader names the leader, in its answer, and the next attempt goes to that
//! leader. If a node does not answer, the next endpoint is tried.

use std::time::{Duration, Instant};

use anyhow::{Context, bail};
use bytes::Bytes;
use hyper::{Method, StatusCode};
use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};
use serde::Deserialize;
use serde_json::json;

use crate::bench;
use crate::cluster::{Member, NodeId};
use crate::config::raw::{ClientArgs, ClientCommand, ClientRequest, Endpoint, Peer};
use crate::http_client::{HttpAnswer, HttpClient};
use crate::membership::MemberList;

/// Time limit for one attempt to read or write a key. Longer than the default `--write-timeout` of
/// a node, so that the node's own timeout answer arrives.
const ATTEMPT_TIMEOUT: Duration = Duration::from_millis(2500);
/// Delay after each round of failed attempts at all endpoints, and between two consecutive
/// redirects.
const RETRY_DELAY: Duration = Duration::from_millis(50);

/// Result of one attempt.
enum Attempt {
    Answered(HttpAnswer),
    /// The node is not the leader, and has named this endpoint as the leader.
    Redirected(Endpoint),
    /// Try the next endpoint, or try again later.
    Failed(String),
}

#[derive(Deserialize)]
struct ErrorBody {
    leader: Option<LeaderAddress>,
}

#[derive(Deserialize)]
struct LeaderAddress {
    api: std::net::SocketAddr,
}

#[derive(Deserialize)]
struct ValueBody {
    value: String,
}

#[derive(Deserialize)]
struct TransferBody {
    leader: NodeId,
    term: u64,
}

/// Runs the command in `args` and returns the text to print.
///
/// # Errors
/// If the cluster rejects the request, or does not answer in time.
pub async fn run(args: &ClientArgs) -> anyhow::Result<String> {
    let client_request = match &args.command {
        ClientCommand::Request(request) => request,
        ClientCommand::Bench(bench) => return bench::run(&args.endpoints, bench).await,
    };
    let request = EncodedRequest::new(client_request);
    let (endpoint, answer) = send_with_retries(&args.endpoints, &request, args.timeout).await?;
    let body = || String::from_utf8_lossy(&answer.body).into_owned();
    let line = match client_request {
        ClientRequest::Put { .. } | ClientRequest::Delete { .. } => Ok(body()),
        ClientRequest::Get { .. } => {
            serde_json::from_slice(&answer.body).map(|ValueBody { value }| value)
        }
        ClientRequest::Members | ClientRequest::Add { .. } | ClientRequest::Remove { .. } => {
            serde_json::from_slice(&answer.body).map(|listing| format_members(&listing))
        }
        ClientRequest::Transfer { .. } => serde_json::from_slice(&answer.body)
            .map(|TransferBody { leader, term }| format!("node {leader} leads, term {term}")),
    };
    line.with_context(|| format!("{endpoint} sent an invalid answer: {}", body()))
}

/// Formats the member list: a line that says how current the list is, then one line per member.
fn format_members(listing: &MemberList) -> String {
    let index = listing
        .index
        .map_or_else(|| "none".to_owned(), |index| index.to_string());
    let changing = if listing.changing { ", changing" } else { "" };
    let mut lines = format!(
        "node {}: term {}, member list from log entry {index}, last applied entry {}{changing}",
        listing.node, listing.term, listing.commit_index
    );
    for entry in &listing.members {
        let role = match (entry.leader, entry.voter) {
            (true, _) => "leader",
            (false, true) => "voter",
            (false, false) => "learner",
        };
        let Member { raft, api, health } = &entry.member;
        lines.push_str(&format!(
            "\n{:>4}  {role:<7}  api {api}  health {health}  raft {raft}",
            entry.id
        ));
    }
    lines
}

/// An encoded HTTP request.
struct EncodedRequest {
    method: Method,
    path: String,
    body: Bytes,
    /// Time limit for one attempt.
    attempt_timeout: Duration,
}

impl EncodedRequest {
    fn new(request: &ClientRequest) -> Self {
        let key_path = |key: &str| format!("/kv/{}", utf8_percent_encode(key, NON_ALPHANUMERIC));
        let json = |body: serde_json::Value| Bytes::from(body.to_string());
        let (method, path, body) = match request {
            ClientRequest::Put { key, value } => {
                let body = json!({"key": key, "value": value});
                (Method::POST, "/kv".to_owned(), json(body))
            }
            ClientRequest::Get { key, consistency } => {
                let path = format!("{}?consistency={}", key_path(key), consistency.name());
                (Method::GET, path, Bytes::new())
            }
            ClientRequest::Delete { key } => (Method::DELETE, key_path(key), Bytes::new()),
            ClientRequest::Members => (Method::GET, "/members".to_owned(), Bytes::new()),
            ClientRequest::Add { member, learner } => {
                let Peer { id, member } = member;
                let body = json!({"id": id, "raft": member.raft, "api": member.api, "health": member.health, "voter": !learner});
                (Method::POST, "/members".to_owned(), json(body))
            }
            ClientRequest::Remove { id } => {
                (Method::DELETE, format!("/members/{id}"), Bytes::new())
            }
            ClientRequest::Transfer { to } => {
                let body = json!({"to": to});
                (Method::POST, "/transfer".to_owned(), json(body))
            }
        };
        Self {
            method,
            path,
            body,
            attempt_timeout: match request {
                // Only the overall time limit applies to these requests, because they can take
                // long: a new node, for example, may have to receive the whole log first.
                ClientRequest::Add { .. }
                | ClientRequest::Remove { .. }
                | ClientRequest::Transfer { .. } => Duration::MAX,
                _ => ATTEMPT_TIMEOUT,
            },
        }
    }
}

async fn send_with_retries(
    endpoints: &[Endpoint],
    request: &EncodedRequest,
    limit: Duration,
) -> anyhow::Result<(String, HttpAnswer)> {
    let http_client = HttpClient::default();
    let deadline = Instant::now() + limit;
    let mut endpoint_cycle = endpoints.iter().cycle();
    let mut redirect_target = None;
    let mut last_error = String::from("no endpoint");
    let mut failed_attempts = 0;
    loop {
        let time_left = deadline.saturating_duration_since(Instant::now());
        let was_redirected = redirect_target.is_some();
        let Some(endpoint) = redirect_target
            .take()
            .or_else(|| endpoint_cycle.next().cloned())
            .filter(|_| !time_left.is_zero())
        else {
            bail!("no success within {limit:?}; last error: {last_error}");
        };
        let attempt_limit = time_left.min(request.attempt_timeout);
        match send_once(&http_client, &endpoint, request, attempt_limit).await? {
            Attempt::Answered(answer) => return Ok((endpoint.url(""), answer)),
            Attempt::Redirected(leader) => {
                last_error = format!(
                    "{} names {} as the leader",
                    endpoint.url(""),
                    leader.url("")
                );
                // Wait between two redirects: during an election, two nodes may each name the other
                // one as the leader.
                if was_redirected {
                    tokio::time::sleep(RETRY_DELAY.min(time_left)).await;
                }
                redirect_target = Some(leader);
            }
            Attempt::Failed(reason) => {
                last_error = reason;
                failed_attempts += 1;
                if failed_attempts % endpoints.len() == 0 {
                    tokio::time::sleep(RETRY_DELAY.min(time_left)).await;
                }
            }
        }
    }
}

async fn send_once(
    http_client: &HttpClient,
    endpoint: &Endpoint,
    request: &EncodedRequest,
    limit: Duration,
) -> anyhow::Result<Attempt> {
    let url = endpoint.url(&request.path);
    let (method, body) = (request.method.clone(), request.body.clone());
    let answer = match http_client.send(method, &url, body, limit).await {
        Ok(answer) => answer,
        Err(error) => return Ok(Attempt::Failed(error.to_string())),
    };
    let text = || String::from_utf8_lossy(&answer.body).into_owned();
    match answer.status {
        StatusCode::OK => Ok(Attempt::Answered(answer)),
        StatusCode::NOT_FOUND if request.path.starts_with("/kv/") => bail!("no such key"),
        status if status.is_server_error() => {
            let reported_leader = serde_json::from_slice(&answer.body)
                .ok()
                .and_then(|ErrorBody { leader }| leader);
            Ok(match reported_leader {
                Some(leader) => Attempt::Redirected(Endpoint::from_api_address(leader.api)),
                None => {
                    Attempt::Failed(format!("{} answered {status} {}", endpoint.url(""), text()))
                }
            })
        }
        status => bail!(
            "{} rejected the request: {status} {}",
            endpoint.url(""),
            text()
        ),
    }
}
