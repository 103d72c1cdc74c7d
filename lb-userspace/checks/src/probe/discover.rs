//! Requests the list of cluster members from a server.

use std::net::SocketAddr;
use std::sync::Arc;

use hyper::StatusCode;
use lb_config::{Check, Discover, ListRequest, MemberList, Pool, RoleRequest, Server};
use serde_json::Value as Json;
use tokio::time::{Instant, timeout};

use super::database::Database;
use super::http::{Request, send_single};
use super::member_hosts::MemberHosts;
use super::peer::Peer;

/// Maximum number of characters of a problem, which may quote the list.
const PROBLEM_MAX: usize = 300;

/// A request to one server for its list of cluster members.
pub struct MemberListRequest {
    discover: Discover,
    check: Check,
    server: SocketAddr,
    peer: Peer,
    database: Option<Arc<Database>>,
}

impl MemberListRequest {
    /// Creates a request to `server`. Returns `None` if `pool` does not use `discover`.
    pub fn new(
        pool: &Pool,
        server: &Server,
        peer: &Peer,
        database: Option<Arc<Database>>,
    ) -> Option<Self> {
        let (discover, mut peer) = (pool.discover.clone()?, peer.clone());
        peer.address
            .set_port(discover.port.unwrap_or(peer.address.port()));
        peer.uses_http2 = false;
        Some(Self {
            discover,
            check: pool.check.clone(),
            server: server.address,
            peer,
            database,
        })
    }

    /// Returns the members. The request has the timeout of a check. Resolving the members' host
    /// names may take longer.
    ///
    /// # Errors
    /// The reason why there is no list, for the operator.
    pub async fn run(&self, member_hosts: &MemberHosts) -> Result<MemberList, String> {
        let answer = self.fetch().await?;
        let hosts = self.discover.host_names(&answer, self.server.port());
        let addresses = member_hosts.resolve_all(hosts, self.server).await;
        let members = self
            .discover
            .parse_members(&self.check, self.server, &answer, &addresses);
        let escape = |why: String| self.peer.escape(why.as_bytes(), PROBLEM_MAX);
        let MemberList { members, skipped } = members.map_err(escape)?;
        Ok(MemberList {
            members,
            skipped: skipped.map(escape),
        })
    }

    /// Returns the server's response.
    ///
    /// # Errors
    /// The reason why there is none.
    pub async fn fetch(&self) -> Result<Json, String> {
        self.peer
            .recognize()
            .await
            .map_err(|report| report.detail)?;
        let limit = self.check.timeout;
        match (&self.discover.request, &self.database) {
            (ListRequest::Http(page), _) => {
                let answer = timeout(limit, self.fetch_page(page)).await;
                answer.map_err(|_| format!("no complete answer within {limit:?}"))?
            }
            (ListRequest::Query { query }, Some(database)) => {
                let response = database.list(query, Instant::now() + limit).await;
                Ok(response.map_err(|(_, why)| why)?.to_list())
            }
            (ListRequest::Query { .. }, None) => Err("the check sends no queries".to_owned()),
        }
    }

    async fn fetch_page(&self, page: &RoleRequest) -> Result<Json, String> {
        let answer = send_single(&self.peer, Request::configured(page)).await?;
        if answer.status != StatusCode::OK {
            return Err(format!("status {}", answer.status.as_u16()));
        }
        let json = serde_json::from_slice(&answer.body);
        json.map_err(|error| {
            let problem = answer.encoding_problem(&self.peer);
            problem.unwrap_or_else(|| format!("the answer is not JSON: {error}"))
        })
    }
}
